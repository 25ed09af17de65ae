//! A node that was restored, or that replaces a server, may have missed expulsions and uses of
//! codes. It *doubts* its state until it has compared rosters with an earlier member.

use opus_core::NodeId;

use super::{Admission, Doubt};
use crate::{statement::Claim, wire::Refusal};

/// Members return within this time. Until then a new node with a doubted code waits, seconds.
const PATIENCE_S: u64 = 60;

impl Admission {
    /// Suspends the open codes until an earlier member has connected.
    pub fn doubt(&mut self, now_s: u64) {
        let guests = self.guests();
        self.stored.doubt = Some(Doubt {
            since_s: now_s,
            codes: guests.open(now_s).map(crate::Invitation::id).collect(),
            guests: guests.admitted().len(),
        });
        self.revision += 1;
    }

    /// Returns whether the network may know expulsions or uses of codes that this node lacks.
    pub const fn is_in_doubt(&self) -> bool {
        self.stored.doubt.is_some()
    }

    /// Records that this node has learnt all that `peer` knows.
    pub(crate) fn on_compared(&mut self, peer: NodeId) {
        let Some(doubt) = &self.stored.doubt else {
            return;
        };

        // A recovered guest is also late in the list, but has joined before.
        let mut later_guests = self.guests().admitted().iter().skip(doubt.guests);
        let is_later_guest =
            later_guests.any(|guest| guest.node == peer && guest.joined_s >= doubt.since_s);
        let has_other_inviter = self
            .machine(peer)
            .inviters
            .iter()
            .any(|&other| other != self.me);
        if is_later_guest && !has_other_inviter {
            return;
        }

        // Released members do not state which code they have used.
        let doubt = self.stored.doubt.take().expect("checked above");
        if self
            .roster
            .nodes()
            .into_iter()
            .any(|node| self.is_unknown_guest(node))
        {
            for code in &doubt.codes {
                self.cancel(code);
            }
        }
        self.revision += 1;
    }

    /// Returns whether a node with this code has to wait. Errors: it has waited long enough.
    pub(super) fn suspends(&self, now_s: u64, code: &str) -> Result<bool, Refusal> {
        match &self.stored.doubt {
            Some(doubt) if doubt.codes.contains(code) => {
                let is_recent = now_s.abs_diff(doubt.since_s) < PATIENCE_S;
                is_recent.then_some(true).ok_or(Refusal::Unknown)
            }
            Some(_) | None => Ok(false),
        }
    }

    /// Whether `node` has a certificate from this inviter, which knows nothing else of it.
    fn is_unknown_guest(&self, node: NodeId) -> bool {
        let (mut is_certified, mut is_announced) = (false, node == self.me);
        for statement in self.roster.about(node) {
            if let Claim::Certificate(certificate) = &statement.claim {
                is_certified |= certificate.permit().claim().node == self.me;
            } else if let Claim::Invited { inviter, .. } = statement.claim {
                is_announced |= inviter == self.me;
            }
        }
        is_certified && !is_announced
    }
}
