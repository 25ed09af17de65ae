//! A node that was restored, or that replaces a server, may have missed expulsions and uses of
//! codes. It *doubts* its state until it has compared rosters with an earlier member.

use std::collections::BTreeSet;

use opus_core::NodeId;

use super::{Admission, Doubt};
use crate::{statement::Claim, wire::Refusal};

/// Members return within this time. Until then a new node with a doubted code waits, seconds.
const PATIENCE_S: u64 = 60;
/// The first member to return may be an expelled one. The others redial within this time, seconds.
const SETTLING_S: u64 = 15;
/// A network without an earlier member after this time has none, seconds.
const DOUBT_MAX_S: u64 = 24 * 3_600;

impl Admission {
    /// Suspends the open codes until the earlier members have had the time to connect.
    pub fn doubt(&mut self, now_s: u64) {
        let guests = self.guests();
        self.stored.doubt = Some(Doubt {
            since_s: now_s,
            codes: guests.open(now_s).map(crate::Invitation::id).collect(),
            later_guests: BTreeSet::new(),
            compared_s: None,
        });
        self.revision += 1;
    }

    /// Returns whether the network may know expulsions or uses of codes that this node lacks.
    pub fn is_in_doubt(&self, now_s: u64) -> bool {
        self.stored.doubt.as_ref().is_some_and(|doubt| {
            doubt.compared_s.is_none() && now_s.abs_diff(doubt.since_s) < DOUBT_MAX_S
        })
    }

    /// Records that this node has learnt all that `peer` knows.
    pub(crate) fn on_compared(&mut self, now_s: u64, peer: NodeId) {
        let Some(doubt) = &self.stored.doubt else {
            return;
        };

        let has_other_inviter = self
            .machine(peer)
            .inviters
            .iter()
            .any(|&other| other != self.me);
        if doubt.later_guests.contains(&peer) && !has_other_inviter {
            return;
        }

        // A certificate without its statement does not show which code was used.
        let has_unknown_guest = !doubt.codes.is_empty()
            && self
                .roster
                .nodes()
                .into_iter()
                .any(|node| self.is_unknown_guest(node));
        let doubt = self.stored.doubt.as_mut().expect("checked above");
        if doubt.compared_s.is_none() {
            doubt.compared_s = Some(now_s);
            self.revision += 1;
        }
        if has_unknown_guest {
            for code in std::mem::take(&mut doubt.codes) {
                self.cancel(&code);
            }
        }
    }

    /// Returns whether a node with this code has to wait. Errors: it has waited long enough.
    pub(super) fn suspends(&self, now_s: u64, code: &str) -> Result<bool, Refusal> {
        match &self.stored.doubt {
            Some(doubt) if doubt.codes.contains(code) => {
                if let Some(compared_s) = doubt.compared_s {
                    return Ok(now_s.abs_diff(compared_s) < SETTLING_S);
                }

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
                is_certified |= certificate.inviter() == self.me;
            } else if let Claim::Invited { inviter, .. } = statement.claim {
                is_announced |= inviter == self.me;
            }
        }
        is_certified && !is_announced
    }
}
