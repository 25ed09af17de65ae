//! Verifies the statements of others and acts on them, and makes those of this node.

use std::collections::BTreeSet;

use opus_apps::PermitRole;
use opus_core::{Limits, Malformed, NodeId};

use super::{Admission, CLAIMS_MAX, Membership};
use crate::{
    certificate::Certificate,
    guests::{Admitted, InviteError},
    machines::{self, MachineRecord, MachineState},
    names,
    roster::{SignedRoster, StatementError},
    statement::{Claim, ClaimKind, SelfDescription, Statement, StatementKey},
};

/// A sighting from further in the future would hide all later ones, seconds.
const CLOCK_LEAD_MAX_S: u64 = 3_600;
/// The key must be able to sign a later time than any that a member states, seconds.
const STATED_TIME_MAX_S: u64 = 1 << 40;
/// Profiles that one run signs. Two nodes with one identity would otherwise outbid each other.
const PROFILES_MAX: u32 = 16;

impl Admission {
    /// Bounds on the result of [`Self::encode_roster`].
    pub const ROSTER_LIMITS: Limits = SignedRoster::LIMITS;

    /// Adopts the result of [`Self::encode_roster`]. Call it after [`Self::restore`].
    pub fn restore_roster(&mut self, bytes: &[u8]) -> Result<(), Malformed> {
        self.roster = SignedRoster::decode(bytes)?;

        // The two files are written one after the other.
        let keys: Vec<_> = self
            .roster
            .after(0)
            .map(|entry| entry.statement.key())
            .collect();
        for key in keys {
            self.act_on(key);
        }
        Ok(())
    }

    /// Verifies and stores a statement. `from`: the peer that has sent it.
    pub fn accept(
        &mut self,
        now_s: u64,
        statement: Statement,
        from: Option<NodeId>,
    ) -> Result<(), StatementError> {
        if !self.roster.is_news(&statement) {
            return Ok(());
        }

        self.verify(now_s, &statement)?;
        let key = statement.key();
        let may_return = key.kind == ClaimKind::Profile && !self.machine(key.node).is_current();
        self.roster.insert(statement, from)?;
        self.act_on(key);

        if may_return {
            self.rename_if_taken(key.node);
        }
        Ok(())
    }

    /// Sets what this node states about itself. An invalid host name is left out.
    pub fn describe(&mut self, mut description: SelfDescription) {
        description.host = description
            .host
            .and_then(|host| names::name_from(&host).ok());
        self.description = Some(description);
        self.announce_guests();
    }

    /// States that this node leaves the network.
    pub fn leave(&mut self, now_s: u64) {
        self.description.get_or_insert_default().has_left = true;
        self.profiles = 0;
        self.record_certificate(self.me);
        self.announce_self(now_s);
    }

    /// Signs another certificate and the current name for each of `nodes`, so that they outlast
    /// the expulsion of their inviter. Skips unknown and expelled nodes.
    pub fn confirm(&mut self, now_s: u64, nodes: &[NodeId]) -> Result<(), InviteError> {
        let permit = self.permit().ok_or(InviteError::NotInviter)?.clone();
        for &node in nodes {
            let record = self.machine(node);
            if !self.roster.lists(node) || record.state == MachineState::Expelled {
                continue;
            }

            let is_guest = self.is_guest(node);
            let certificate = Certificate::sign(permit.clone(), node, is_guest, &self.secret);
            let renewal = Statement::unsigned(node, Claim::Certificate(certificate));
            let stored = self.roster.insert(renewal, None);
            stored.map_err(|_| InviteError::Renewals)?;

            if !self.has_announced(node) {
                let claim = Claim::Invited {
                    inviter: self.me,
                    name: record.name,
                    code: None,
                    at_s: now_s,
                    is_guest,
                };
                self.state(node, claim);
            }
        }
        Ok(())
    }

    /// Returns all machines that were ever admitted or expelled, by their ids.
    pub fn machines(&self) -> Vec<MachineRecord> {
        machines::list(&self.roster, self.expelled())
    }

    /// Returns one of the [`Self::machines`], without checking whether its name is shared.
    pub fn machine(&self, node: NodeId) -> MachineRecord {
        machines::record(&self.roster, self.expelled(), node)
    }

    /// Returns whether `peer` has shown a permit of the network key, and is not expelled.
    pub fn is_inviter(&self, peer: NodeId) -> bool {
        let met = self.met.get(&peer);
        let has_shown = met.is_some_and(|certificate| certificate.inviter() == peer);
        (has_shown || self.machine(peer).is_inviter) && !self.expelled().contains(&peer)
    }

    /// Returns whether a statement expels `node`, and not only a charter.
    pub fn has_expulsion(&self, node: NodeId) -> bool {
        self.roster.has(node, ClaimKind::Expelled)
    }

    /// Returns a number that grows whenever [`Self::encode_roster`] is worth storing.
    pub const fn roster_revision(&self) -> u64 {
        self.roster.revision()
    }

    /// Returns the statements, which should survive a restart.
    pub fn encode_roster(&self) -> Vec<u8> {
        self.roster.encode()
    }

    /// Adds the certificate of this node or of a peer, unless its inviter has announced it.
    /// A stored certificate may have no statement.
    pub(crate) fn record_certificate(&mut self, node: NodeId) {
        let certificate = if node == self.me {
            self.stored.certificate.clone()
        } else {
            self.met.remove(&node)
        };

        if let Some(certificate) = certificate
            && !self.knows_certificate(node, certificate.inviter())
        {
            self.state(node, Claim::Certificate(certificate));
        }
    }

    /// Signs a profile if the roster has none, an outdated one, or one that the key has forgotten.
    pub(crate) fn announce_self(&mut self, now_s: u64) {
        let Some(mut description) = self.description.clone() else {
            return;
        };
        if self.membership() != Membership::Member || !self.roster.lists(self.me) {
            return;
        }

        let record = self.machine(self.me);
        if record.name.is_some() {
            description.host = None;
        }
        let is_outdated = record.description.as_ref() != Some(&description);
        if (is_outdated || record.is_forgotten) && self.profiles < PROFILES_MAX {
            self.profiles += 1;
            let at_s = now_s.max(record.changed_s.saturating_add(1));
            self.state(self.me, Claim::Profile(description, at_s));
        }
    }

    /// States when this node was last connected to each member that is not `present`.
    pub(crate) fn report_absent(&mut self, present: &BTreeSet<NodeId>) {
        for (node, at_s) in self.roster.contacts().clone() {
            if !present.contains(&node) && self.roster.lists(node) {
                self.state(node, Claim::Seen(at_s));
            }
        }
    }

    /// Announces this inviter, and names each guest that the roster lacks.
    pub(super) fn announce_guests(&mut self) {
        let Some(permit) = self.permit().cloned() else {
            return;
        };
        self.state(self.me, Claim::Inviter(permit));

        let guests = self.guests().admitted().iter();
        let unannounced = guests.filter(|guest| {
            let announced = self.announcement(guest.node).and_then(Statement::admission);
            announced.is_none_or(|(_, was_guest)| was_guest && !guest.is_guest)
        });
        let unannounced: Vec<Admitted> = unannounced.cloned().collect();
        if unannounced.is_empty() {
            return;
        }

        let mut taken = taken_names(&self.machines());
        for guest in unannounced {
            let name = self.name_for(&guest, &mut taken);
            let earlier_s = self.announcement(guest.node).map(Statement::at_s);
            let claim = Claim::Invited {
                inviter: self.me,
                name,
                code: Some(guest.invitation),
                at_s: guest
                    .joined_s
                    .max(earlier_s.map_or(0, |at_s| at_s.saturating_add(1))),
                is_guest: guest.is_guest,
            };
            self.state(guest.node, claim);
        }
    }

    /// Replaces this node's certificate if its inviter is expelled, and the roster has another.
    pub(super) fn renew(&mut self) {
        let is_void = self
            .inviter()
            .is_some_and(|inviter| self.expelled().contains(&inviter));
        if is_void && let Some(renewal) = self.renewal_of(self.me).cloned() {
            self.stored.certificate = Some(renewal);
            self.revision += 1;
        }
    }

    /// Returns a certificate of `node` from an inviter that is not expelled.
    pub(super) fn renewal_of(&self, node: NodeId) -> Option<&Certificate> {
        self.roster.about(node).find_map(|statement| {
            let Claim::Certificate(certificate) = &statement.claim else {
                return None;
            };
            let inviter = certificate.inviter();
            (!self.expelled().contains(&inviter)).then_some(certificate)
        })
    }

    /// Whether the roster shows that `inviter` has admitted `node`.
    pub(super) fn knows_certificate(&self, node: NodeId, inviter: NodeId) -> bool {
        self.roster.about(node).map(Statement::key).any(|key| {
            let is_own = key.kind == ClaimKind::Inviter && node == inviter;
            is_own || (key.kind <= ClaimKind::Invited && key.detail == inviter.0)
        })
    }

    /// Stores a claim of this node. A full roster drops it, which leaves the list incomplete.
    pub(super) fn state(&mut self, node: NodeId, claim: Claim) {
        let statement = if matches!(
            claim,
            Claim::Inviter(_) | Claim::Certificate(_) | Claim::Seen(_)
        ) {
            Statement::unsigned(node, claim)
        } else {
            Statement::sign(&self.network, &self.secret, node, claim)
        };

        assert!(statement.check().is_ok(), "own texts are valid");
        self.roster.insert(statement, None).unwrap_or_default();
    }

    fn verify(&self, now_s: u64, statement: &Statement) -> Result<(), StatementError> {
        let node = statement.node;
        let is_founded = match &statement.claim {
            Claim::Invited { inviter, at_s, .. } => {
                self.roster.has(*inviter, ClaimKind::Inviter) && *at_s <= STATED_TIME_MAX_S
            }
            Claim::CodeEnded(_) => self.roster.has(node, ClaimKind::Inviter),
            Claim::Profile(_, at_s) | Claim::Named { at_s, .. } => {
                self.roster.lists(node) && *at_s <= STATED_TIME_MAX_S
            }
            Claim::Login(record) => self.roster.lists(node) && record.at_s <= STATED_TIME_MAX_S,
            Claim::Seen(at_s) => {
                self.roster.lists(node) && *at_s <= now_s.saturating_add(CLOCK_LEAD_MAX_S)
            }
            Claim::Inviter(_) | Claim::Certificate(_) => self.charter.is_some(),
            Claim::Renamed(..)
            | Claim::Forgotten(_)
            | Claim::Grouped { .. }
            | Claim::CodeGroup { .. }
            | Claim::Assigned { .. }
            | Claim::Retired(_)
            | Claim::Expelled => true,
        };
        if !is_founded {
            return Err(StatementError::Unfounded);
        }
        let key = statement.key();
        if key.kind == ClaimKind::Named
            && self.roster.get(key).is_none()
            && self.claims_of(node) >= CLAIMS_MAX
        {
            return Err(StatementError::Full);
        }

        let mut is_signed = statement.has_signature(&self.network);
        if let (Claim::Inviter(permit), Some(charter)) = (&statement.claim, &self.charter) {
            is_signed &= permit
                .verify(charter, &self.network.name, node, PermitRole::Serve, 0)
                .is_ok();
        } else if let Claim::Certificate(certificate) = &statement.claim {
            is_signed &= self.signer(node, certificate).is_some();
        }
        is_signed.then_some(()).ok_or(StatementError::Forged)
    }

    /// The statements of this node matter to it after a restore.
    fn act_on(&mut self, key: StatementKey) {
        let (node, statement) = (key.node, self.roster.get(key).expect("it is stored"));
        match &statement.claim.clone() {
            Claim::Expelled => self.expel(node),
            Claim::Certificate(_) if node == self.me => self.renew(),
            Claim::CodeEnded(code) if node == self.me => {
                self.revision += u64::from(self.stored.guests.cancel(code));
            }
            Claim::Invited {
                inviter,
                code: Some(code),
                at_s,
                is_guest,
                ..
            } if *inviter == self.me && self.guests().guest(node).is_none() => {
                self.stored.guests.recover(node, code, *at_s, *is_guest);
                if self.expelled().contains(&node) {
                    self.stored.guests.cancel_code_of(node);
                }
                self.revision += 1;
            }
            Claim::Inviter(_)
            | Claim::Certificate(_)
            | Claim::Invited { .. }
            | Claim::CodeEnded(_)
            | Claim::Profile(..)
            | Claim::Seen(_)
            | Claim::Login(_)
            | Claim::Renamed(..)
            | Claim::Forgotten(_)
            | Claim::Grouped { .. }
            | Claim::CodeGroup { .. }
            | Claim::Named { .. }
            | Claim::Assigned { .. }
            | Claim::Retired(_) => {}
        }
    }

    fn has_announced(&self, node: NodeId) -> bool {
        self.announcement(node).is_some()
    }

    /// This inviter's statement that it has admitted or confirmed `node`.
    fn announcement(&self, node: NodeId) -> Option<&Statement> {
        self.roster.get(StatementKey {
            node,
            kind: ClaimKind::Invited,
            detail: self.me.0,
        })
    }

    /// Numbers the name of a returning guest, if another machine has got it in the meantime.
    fn rename_if_taken(&mut self, node: NodeId) {
        let Some(Claim::Invited {
            code,
            at_s,
            is_guest,
            ..
        }) = self.announcement(node).map(|own| &own.claim)
        else {
            return;
        };

        let machines = self.machines();
        let returned = machines.iter().find(|machine| machine.node == node);
        let shared = returned.filter(|machine| machine.is_name_shared);
        if let Some(name) = shared.and_then(|machine| machine.name.as_deref()) {
            let claim = Claim::Invited {
                inviter: self.me,
                name: names::free_name(name, false, &taken_names(&machines)),
                code: code.clone(),
                at_s: at_s.saturating_add(1),
                is_guest: *is_guest,
            };
            self.state(node, claim);
        }
    }

    /// A guest that has a name keeps it, unless its code has another label.
    fn name_for(&self, guest: &Admitted, taken: &mut BTreeSet<String>) -> Option<String> {
        let record = self.machine(guest.node);
        let own = if record.is_current() {
            record.name
        } else {
            None
        };
        let Some(label) = &guest.label else {
            return own;
        };
        if let Some(own) = &own {
            taken.remove(&names::folded(own));
        }

        let name =
            names::free_name(label, self.guests().is_shared(&guest.invitation), taken).or(own);
        if !self.expelled().contains(&guest.node) {
            taken.extend(name.as_deref().map(names::folded));
        }
        name
    }
}

fn taken_names(machines: &[MachineRecord]) -> BTreeSet<String> {
    let current = machines.iter().filter(|machine| machine.is_current());
    current
        .filter_map(|machine| machine.name.as_deref().map(names::folded))
        .collect()
}
