//! Reads guests, groups and the meaning of short names from the statements, and claims names.
//!
//! Of rival claims, the earliest wins. A claim counts no earlier than its machine's admission.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{NameRecord, PeerName, RosterView, is_short_name};
use opus_core::{NodeId, OverlayId};

use super::Admission;
use crate::{
    machines::MachineRecord,
    names,
    statement::{Claim, ClaimKind, Statement},
};

/// Maximum names that one machine claims, so that it cannot use up the roster's room. Overflow: a
/// further name means its application while no other has that name.
pub const CLAIMS_MAX: usize = 256;

/// One machine's claim to a name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NameClaim {
    is_expelled: bool,
    at_s: u64,
    node: NodeId,
    owner: [u8; 32],
    is_current: bool,
}

impl Admission {
    /// Returns what the roster means for applications.
    pub fn view(&self) -> RosterView {
        let machines = self.machines();
        let known = machines.iter().map(|machine| machine.node);
        let nodes = known.chain(self.met.keys().copied()).chain([self.me]);
        let selectable = machines
            .iter()
            .filter(|machine| machine.is_current() && !machine.is_name_shared);

        let mut view = RosterView {
            is_closed: true,
            guests: nodes.filter(|&node| self.is_guest(node)).collect(),
            expelled: self.expelled().clone(),
            groups: self.groups(&machines),
            machine_names: selectable
                .filter_map(|machine| Some((machine.node, machine.name.clone()?)))
                .collect(),
            ..RosterView::default()
        };
        self.add_names(&mut view, &machines);
        view
    }

    /// Returns a value that changes with the [`Self::view`], except by a new connection.
    pub const fn view_revision(&self) -> (u64, u64) {
        (self.roster.serial(), self.revision)
    }

    /// Returns whether `node` was admitted as a guest, and by no inviter as a member.
    pub fn is_guest(&self, node: NodeId) -> bool {
        let own = self.stored.certificate.iter().filter(|_| node == self.me);
        let shown = own.chain(self.met.get(&node));
        let marks = shown
            .map(|certificate| (certificate.inviter(), certificate.is_guest()))
            .chain(self.roster.about(node).filter_map(Statement::admission));

        let mut is_marked = false;
        for (inviter, is_guest) in marks {
            if !is_guest && !self.expelled().contains(&inviter) {
                return false;
            }
            is_marked |= is_guest;
        }
        is_marked
    }

    /// Claims `name` for the application of `owner`. The caller has checked that it is free.
    pub fn claim(&mut self, now_s: u64, name: &str, owner: [u8; 32], record: NameRecord) {
        if self.claims_of(self.me) < CLAIMS_MAX {
            self.record_certificate(self.me);
            let claim = Claim::Named {
                name: name.to_owned(),
                owner: owner.into(),
                at_s: now_s.max(record.changed_s.saturating_add(1)),
            };
            self.state(self.me, claim);
        }
    }

    /// Returns whether this node has yet to claim what it deployed before it knew claims, or before
    /// it was a member. Only the first call returns `true`.
    pub fn take_first_claims(&mut self) -> bool {
        let is_first = !std::mem::replace(&mut self.stored.has_claimed, true);
        self.revision += u64::from(is_first);
        is_first
    }

    /// Returns each name that this node has claimed, with the owner's key.
    pub fn own_claims(&self) -> impl Iterator<Item = (&str, [u8; 32])> {
        self.roster.about(self.me).filter_map(|statement| {
            let Claim::Named { name, owner, .. } = &statement.claim else {
                return None;
            };
            Some((name.as_str(), owner.into_array()))
        })
    }

    pub(super) fn claims_of(&self, node: NodeId) -> usize {
        let kinds = self.roster.about(node).map(|known| known.key().kind);
        kinds.filter(|&kind| kind == ClaimKind::Named).count()
    }

    /// The groups of a code count while its inviter is not expelled. A statement about one machine
    /// goes before them.
    fn groups(&self, machines: &[MachineRecord]) -> BTreeMap<String, BTreeSet<NodeId>> {
        let statements = || self.roster.after(0).map(|entry| &entry.statement);
        let mut users = BTreeMap::<_, BTreeSet<_>>::new();
        for statement in statements() {
            if let Claim::Invited {
                inviter,
                code: Some(code),
                at_s,
                ..
            } = &statement.claim
            {
                let of_code = users.entry((*inviter, code)).or_default();
                of_code.insert((*at_s, statement.node));
            }
        }

        let mut groups = BTreeMap::<String, BTreeSet<NodeId>>::new();
        for statement in statements() {
            if let Claim::CodeGroup { code, group, uses } = &statement.claim {
                let group = groups.entry(group.clone()).or_default();
                if !self.expelled().contains(&statement.node) {
                    let users = users.get(&(statement.node, code)).into_iter().flatten();
                    group.extend(users.take(*uses as usize).map(|&(_, node)| node));
                }
            }
        }
        for statement in statements() {
            if let Claim::Grouped { group, is_in, .. } = &statement.claim {
                let group = groups.entry(group.clone()).or_default();
                if *is_in {
                    group.insert(statement.node);
                } else {
                    group.remove(&statement.node);
                }
            }
        }

        let former = machines.iter().filter(|machine| !machine.is_current());
        let former: BTreeSet<_> = former.map(|machine| machine.node).collect();
        for group in groups.values_mut() {
            group.retain(|node| !former.contains(node));
        }
        groups
    }

    fn add_names(&self, view: &mut RosterView, machines: &[MachineRecord]) {
        let bearers = bearers(machines);
        let mut claims = BTreeMap::<&str, Vec<NameClaim>>::new();
        let mut assigned = BTreeMap::new();
        for Statement { node, claim, .. } in self.roster.after(0).map(|entry| &entry.statement) {
            if let Claim::Named { name, owner, at_s } = claim
                && !view.guests.contains(node)
            {
                let machine = machines.binary_search_by_key(node, |machine| machine.node);
                let machine = machine.ok().map(|index| &machines[index]);
                let joined_s = machine.and_then(|machine| machine.joined_s);
                claims.entry(name).or_default().push(NameClaim {
                    is_expelled: view.expelled.contains(node),
                    at_s: (*at_s).max(joined_s.unwrap_or(1)),
                    node: *node,
                    owner: owner.into_array(),
                    is_current: machine.is_some_and(MachineRecord::is_current),
                });
            } else if let Claim::Assigned { name, owner, at_s } = claim {
                let owner = owner.map(serde_bytes::ByteArray::into_array);
                assigned.insert(name.as_str(), (owner, *at_s));
            } else if let Claim::Retired(overlay) = claim {
                view.retired.insert(OverlayId(*overlay));
            }
        }

        let (lost, kept): (Vec<&NameClaim>, Vec<_>) = claims
            .values()
            .flatten()
            .partition(|claim| claim.is_expelled);
        view.expelled_owners = lost.iter().map(|claim| claim.owner).collect();
        for claim in kept {
            view.expelled_owners.remove(&claim.owner);
        }

        let borne = bearers.keys().map(String::as_str);
        for name in borne.chain(claims.keys().chain(assigned.keys()).copied()) {
            let record = decide(
                bearers.get(name).map_or(&[], Vec::as_slice),
                claims.get(name).map_or(&[], Vec::as_slice),
                assigned.get(name).copied().unwrap_or_default(),
            );
            view.names.insert(name.to_owned(), record);
        }
    }
}

/// The machines that have or had each short name, also as a label in DNS. A name stays reserved for
/// a replacement until the network's key forgets its machine.
fn bearers(machines: &[MachineRecord]) -> BTreeMap<String, Vec<&MachineRecord>> {
    let mut bearers = BTreeMap::<_, Vec<_>>::new();
    for machine in machines.iter().filter(|machine| !machine.is_forgotten) {
        let (name, id) = (machine.name.as_deref(), PeerName(machine.node).to_string());
        let forms = [
            name.map(names::folded),
            name.and_then(names::label_of),
            Some(names::short_label(&id)),
        ];
        let forms: BTreeSet<_> = forms.into_iter().flatten().collect();
        for name in forms.into_iter().filter(|name| is_short_name(name)) {
            bearers.entry(name).or_default().push(machine);
        }
    }
    bearers
}

/// The meaning of one name. `assigned`: the choice of the network's key, which voids all earlier
/// claims, and its time.
fn decide(
    bearers: &[&MachineRecord],
    claims: &[NameClaim],
    (assigned, assigned_s): (Option<[u8; 32]>, u64),
) -> NameRecord {
    let current = bearers.iter().filter(|machine| machine.is_current());
    let current: Vec<_> = current.collect();

    // An inviter's label must not take the name of an application that runs already.
    let may_claim = |claim: &NameClaim| {
        let came_later = |bearer: &&MachineRecord| bearer.joined_s > Some(claim.at_s);
        current.is_empty()
            || current.iter().any(|bearer| bearer.node == claim.node)
            || (claim.is_current && current.iter().copied().all(came_later))
    };
    let valid = (claims.iter()).filter(|claim| claim.at_s > assigned_s && may_claim(claim));
    let winner = if assigned.is_none() {
        valid.min()
    } else {
        None
    };

    let former = bearers.first().map(|machine| machine.node);
    NameRecord {
        bearer: current.first().map(|machine| machine.node).or(former),
        owner: assigned.or(winner.map(|claim| claim.owner)),
        claimant: winner.map(|claim| claim.node),
        changed_s: (claims.iter().map(|claim| claim.at_s)).fold(assigned_s, u64::max),
    }
}
