//! Reads the list of machines from the statements.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::NodeId;

use crate::{
    names,
    roster::SignedRoster,
    statement::{Claim, ClaimKind, SelfDescription, Statement, StatementKey},
};

/// A machine's relation to the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MachineState {
    Member,
    /// All its inviters are expelled.
    LockedOut,
    Left,
    Expelled,
}

/// All that the roster states about one node. Times are seconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MachineRecord {
    pub node: NodeId,
    pub state: MachineState,
    /// Signed by the network key, or else by an inviter.
    pub name: Option<String>,
    /// Whether another current machine has that name, as after a partition.
    pub is_name_shared: bool,
    /// `None` until the node has stated its profile.
    pub description: Option<SelfDescription>,
    pub is_inviter: bool,
    /// The inviters of its certificates that are not expelled.
    pub inviters: BTreeSet<NodeId>,
    pub is_forgotten: bool,
    pub joined_s: Option<u64>,
    /// The latest sign of life.
    pub seen_s: Option<u64>,
    /// The time of the latest statement. One that replaces it needs a later time.
    pub changed_s: u64,
}

impl MachineRecord {
    /// Whether it still belongs to the network, and so keeps its name for itself.
    pub fn is_current(&self) -> bool {
        self.state <= MachineState::LockedOut && !self.is_forgotten
    }
}

/// Returns all admitted or `expelled` nodes, by their ids.
pub(crate) fn list(roster: &SignedRoster, expelled: &BTreeSet<NodeId>) -> Vec<MachineRecord> {
    let nodes: BTreeSet<_> = roster
        .nodes()
        .into_iter()
        .chain(expelled.iter().copied())
        .collect();
    let mut records: Vec<_> = nodes
        .into_iter()
        .map(|node| record(roster, expelled, node))
        .collect();

    let name_of = |record: &MachineRecord| {
        let name = record.name.as_deref().map(names::folded);
        if record.is_current() { name } else { None }
    };
    let mut bearers = BTreeMap::<String, usize>::new();
    for name in records.iter().filter_map(name_of) {
        *bearers.entry(name).or_default() += 1;
    }
    for record in &mut records {
        record.is_name_shared = name_of(record).is_some_and(|name| bearers[&name] > 1);
    }
    records
}

/// Like [`list`] for one node, but without comparing names.
pub(crate) fn record(
    roster: &SignedRoster,
    expelled: &BTreeSet<NodeId>,
    node: NodeId,
) -> MachineRecord {
    let time_of = |kind| {
        roster
            .get(StatementKey::plain(node, kind))
            .map(Statement::at_s)
    };
    let forgotten_s = time_of(ClaimKind::Forgotten);
    let admissions = || roster.about(node).filter(|statement| has_code(statement));
    let active_s = admissions()
        .map(Statement::at_s)
        .max()
        .max(time_of(ClaimKind::Profile));

    let description = description_of(roster, node);
    let mut inviters = inviters_of(roster, node);
    let is_inviter = inviters.contains(&node);
    inviters.retain(|inviter| !expelled.contains(inviter));

    let state = if expelled.contains(&node) {
        MachineState::Expelled
    } else if description.as_ref().is_some_and(|own| own.has_left) {
        MachineState::Left
    } else if inviters.is_empty() {
        MachineState::LockedOut
    } else {
        MachineState::Member
    };

    let contact_s = roster.contacts().get(&node).copied();
    let signed = roster
        .about(node)
        .filter(|statement| !matches!(statement.claim, Claim::Seen(_) | Claim::Login(_)));
    MachineRecord {
        node,
        state,
        name: name_of(roster, expelled, node, forgotten_s),
        is_name_shared: false,
        description,
        is_inviter,
        inviters,
        is_forgotten: forgotten_s.is_some() && forgotten_s >= active_s,
        joined_s: admissions().map(Statement::at_s).min(),
        seen_s: active_s.max(time_of(ClaimKind::Seen)).max(contact_s),
        changed_s: signed.map(Statement::at_s).max().unwrap_or(0),
    }
}

const fn has_code(statement: &Statement) -> bool {
    matches!(statement.claim, Claim::Invited { code: Some(_), .. })
}

fn description_of(roster: &SignedRoster, node: NodeId) -> Option<SelfDescription> {
    let statement = roster.get(StatementKey::plain(node, ClaimKind::Profile))?;
    let Claim::Profile(description, _) = &statement.claim else {
        return None;
    };
    Some(description.clone())
}

fn inviters_of(roster: &SignedRoster, node: NodeId) -> BTreeSet<NodeId> {
    let mut inviters = BTreeSet::new();
    for statement in roster.about(node) {
        if let Claim::Inviter(_) = statement.claim {
            inviters.insert(node);
        } else if let Claim::Certificate(certificate) = &statement.claim {
            inviters.insert(certificate.inviter());
        } else if let Claim::Invited { inviter, .. } = statement.claim
            && has_code(statement)
        {
            inviters.insert(inviter);
        }
    }
    inviters
}

/// The key's name goes before those of inviters, and that of an expelled inviter comes last.
fn name_of(
    roster: &SignedRoster,
    expelled: &BTreeSet<NodeId>,
    node: NodeId,
    forgotten_s: Option<u64>,
) -> Option<String> {
    let valid = roster
        .about(node)
        .filter(|statement| Some(statement.at_s()) > forgotten_s);
    let ranked = valid.filter_map(|statement| {
        let at_s = statement.at_s();
        if let Claim::Renamed(name, _) = &statement.claim {
            Some((2, at_s, name))
        } else if let Claim::Invited { inviter, name, .. } = &statement.claim {
            Some((u8::from(!expelled.contains(inviter)), at_s, name.as_ref()?))
        } else {
            None
        }
    });
    ranked.max().map(|(.., name)| name.clone())
}
