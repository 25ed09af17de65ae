//! An inviter's record of its codes, and of the nodes that they admitted.

use std::fmt;

use data_encoding::HEXLOWER;
use opus_core::NodeId;
use serde::{Deserialize, Serialize};

use crate::wire::Refusal;

/// Maximum nodes that one inviter admits. With the next two limits, the list fits into one
/// message of the local socket. Overflow: refused.
pub const ADMITTED_MAX: u32 = 4_000;
/// Maximum codes. Overflow: the oldest ended one is forgotten, or else the new one is refused.
const INVITATIONS_MAX: usize = 512;
const LABEL_BYTES_MAX: usize = 100;

/// The secret of a code, and the only node that accepts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    pub inviter: NodeId,
    pub secret: [u8; 16],
}

/// A code, as its inviter knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// [`Ticket::digest`]. The inviter's disk thus holds no usable code.
    #[serde(with = "serde_bytes")]
    pub digest: [u8; 32],
    pub label: Option<String>,
    pub uses_left: u32,
    /// The last valid second since the Unix epoch, by the inviter's clock.
    pub expires_s: u64,
    pub is_cancelled: bool,
    /// Whether it admits guests instead of members.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guest: bool,
}

/// A node that used a code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admitted {
    pub node: NodeId,
    /// The id and the label of the code.
    pub invitation: String,
    pub label: Option<String>,
    /// Seconds since the Unix epoch.
    pub joined_s: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_guest: bool,
}

/// Codes and admitted nodes, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GuestList {
    invitations: Vec<Invitation>,
    admitted: Vec<Admitted>,
}

/// Why a code is not registered. The list is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InviteError {
    #[error("this node is not an inviter")]
    NotInviter,
    #[error("a label must be at most {LABEL_BYTES_MAX} bytes, without control characters")]
    Label,
    #[error("{INVITATIONS_MAX} codes are open; cancel some with `opus-node invite --cancel ID`")]
    Codes,
    #[error("this node has admitted {ADMITTED_MAX} nodes; invite at another member, with --key")]
    Members,
    #[error("the network has no room for more certificates; the other members need new codes")]
    Renewals,
}

impl Ticket {
    /// Returns the hash by which the inviter recognises the secret.
    pub fn digest(&self) -> [u8; 32] {
        blake3::derive_key("opus ticket 1", &self.secret)
    }

    /// Returns the public name of the code.
    pub fn id(&self) -> String {
        id_of(&self.digest())
    }
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.id())
    }
}

impl Invitation {
    /// Returns the public name of the code.
    pub fn id(&self) -> String {
        id_of(&self.digest)
    }

    /// Checks that a label is short, and cannot steer a terminal.
    pub fn check_label(label: &str) -> Result<(), InviteError> {
        let is_valid = label.len() <= LABEL_BYTES_MAX && !label.contains(char::is_control);
        is_valid.then_some(()).ok_or(InviteError::Label)
    }

    fn check(&self, now_s: u64) -> Result<(), Refusal> {
        if self.is_cancelled {
            Err(Refusal::Cancelled)
        } else if self.uses_left == 0 {
            Err(Refusal::UsedUp)
        } else if now_s > self.expires_s {
            Err(Refusal::Expired)
        } else {
            Ok(())
        }
    }
}

impl GuestList {
    /// Returns the codes that would admit a node.
    pub fn open(&self, now_s: u64) -> impl Iterator<Item = &Invitation> {
        self.invitations
            .iter()
            .filter(move |it| it.check(now_s).is_ok())
    }

    /// Returns the admitted nodes, including expelled ones.
    pub fn admitted(&self) -> &[Admitted] {
        &self.admitted
    }

    /// Returns the admission of `node`.
    pub fn guest(&self, node: NodeId) -> Option<&Admitted> {
        self.admitted.iter().find(|guest| guest.node == node)
    }

    pub(crate) fn add(&mut self, now_s: u64, new: Invitation) -> Result<(), InviteError> {
        Invitation::check_label(new.label.as_deref().unwrap_or_default())?;
        // A repeated request must not renew the uses.
        if self.invitations.iter().any(|it| it.digest == new.digest) {
            return Ok(());
        }
        if self.is_full() {
            return Err(InviteError::Members);
        }
        if self.invitations.len() >= INVITATIONS_MAX {
            let ended = self
                .invitations
                .iter()
                .position(|it| it.check(now_s).is_err());
            self.invitations.remove(ended.ok_or(InviteError::Codes)?);
        }
        self.invitations.push(new);
        Ok(())
    }

    /// Returns whether the code is known.
    pub(crate) fn cancel(&mut self, id: &str) -> bool {
        let found = self.invitations.iter_mut().find(|it| it.id() == id);
        found.map(|it| it.is_cancelled = true).is_some()
    }

    /// Cancels the code that admitted `node`, so that its machine cannot return as another node.
    pub(crate) fn cancel_code_of(&mut self, node: NodeId) {
        if let Some(admitted) = self.guest(node) {
            self.cancel(&admitted.invitation.clone());
        }
    }

    /// Adds a node that this inviter admitted after the backup from which it runs.
    pub(crate) fn recover(&mut self, node: NodeId, code: &str, joined_s: u64, is_guest: bool) {
        if self.guest(node).is_some() {
            return;
        }

        let mut label = None;
        if let Some(invitation) = self.invitations.iter_mut().find(|known| known.id() == code) {
            invitation.uses_left = invitation.uses_left.saturating_sub(1);
            label.clone_from(&invitation.label);
        }
        if !self.is_full() {
            self.admitted.push(Admitted {
                node,
                invitation: code.to_owned(),
                label,
                joined_s,
                is_guest,
            });
        }
    }

    /// Returns whether the code with this id has admitted several nodes, or still can.
    pub(crate) fn is_shared(&self, id: &str) -> bool {
        let uses = self.admitted.iter().filter(|guest| guest.invitation == id);
        let mut open = self.invitations.iter().filter(|code| code.uses_left > 0);
        uses.count() > 1 || open.any(|code| code.id() == id)
    }

    /// Returns whether `ticket` would change anything for `node`. An admitted node has only lost
    /// its certificate, unless it is a guest with the code of a member.
    pub(crate) fn needs_use(&self, node: NodeId, ticket: &Ticket) -> bool {
        let is_for_members = |code: &Invitation| code.digest == ticket.digest() && !code.is_guest;
        self.guest(node)
            .is_none_or(|known| known.is_guest && self.invitations.iter().any(is_for_members))
    }

    /// Counts a use of `ticket`, if it [needs one](Self::needs_use).
    pub(crate) fn redeem(
        &mut self,
        now_s: u64,
        node: NodeId,
        ticket: &Ticket,
    ) -> Result<(), Refusal> {
        if self.is_full() {
            return Err(Refusal::Full);
        }
        let digest = ticket.digest();
        let found = self.invitations.iter_mut().find(|it| it.digest == digest);
        let invitation = found.ok_or(Refusal::Unknown)?;
        invitation.check(now_s)?;
        invitation.uses_left -= 1;
        self.admitted.retain(|earlier| earlier.node != node);
        self.admitted.push(Admitted {
            node,
            invitation: invitation.id(),
            label: invitation.label.clone(),
            joined_s: now_s,
            is_guest: invitation.is_guest,
        });
        Ok(())
    }

    fn is_full(&self) -> bool {
        self.admitted.len() >= ADMITTED_MAX as usize
    }
}

fn id_of(digest: &[u8; 32]) -> String {
    HEXLOWER.encode(&digest[..6])
}
