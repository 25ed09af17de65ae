//! Decides the next table `[state]`.
//!
//! A spec may change between any two steps of a command, so a plan applies to whichever table is in
//! force. Only a restore replaces the group of a table, and `former` only grows here.

use opus_apps::{PeerName, STATE_BYTES_DEFAULT, STATE_HOSTS_MAX, StateTable};

use super::args::{Staleness, StoreOptions};
use crate::exit::Failure;

/// What a command line says about a store. What it omits stays as it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreWishes {
    pub(super) hosts: Vec<PeerName>,
    pub(super) staleness: Option<Staleness>,
    pub(super) bytes_max: Option<u64>,
}

/// The way from the table in force to the wanted one.
#[derive(Clone, Debug)]
pub(super) struct StorePlan {
    pub(super) kind: PlanKind,
    /// The table in force, or the first one of a new group.
    pub(super) base: StateTable,
    pub(super) wishes: StoreWishes,
    /// The node at which the command runs.
    pub(super) node: PeerName,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PlanKind {
    /// The group exists.
    Continue,
    /// The group is new, and yields to any other.
    Found,
    /// The group is new, and replaces earlier generations.
    Restore,
}

impl StoreWishes {
    /// Errors: there are too many hosts.
    pub(crate) fn new(named: &[PeerName], options: StoreOptions) -> Result<Self, Failure> {
        let mut hosts = Vec::new();
        for &host in named {
            if !hosts.contains(&host) {
                hosts.push(host);
            }
        }
        if hosts.len() > STATE_HOSTS_MAX {
            let count = hosts.len();
            return Err(Failure::usage(format!(
                "--host names {count} nodes, but a store has at most {STATE_HOSTS_MAX}"
            )));
        }

        Ok(Self {
            hosts,
            staleness: options.staleness,
            bytes_max: options.state_max,
        })
    }
}

impl StorePlan {
    /// Continues the group of `table`.
    pub(super) const fn continuing(table: StateTable, wishes: StoreWishes, node: PeerName) -> Self {
        Self {
            kind: PlanKind::Continue,
            base: table,
            wishes,
            node,
        }
    }

    /// Founds `group` with `node` as its only voter.
    pub(super) fn founding(
        generation: u64,
        group: u64,
        wishes: StoreWishes,
        node: PeerName,
    ) -> Self {
        let base = StateTable {
            generation,
            group,
            hosts: vec![node],
            former: Vec::new(),
            node,
            staleness_ms: Some(0),
            bytes_max: STATE_BYTES_DEFAULT,
        };
        Self {
            kind: PlanKind::Found,
            base,
            wishes,
            node,
        }
    }

    /// Returns the table that follows `present`.
    pub(super) fn next(&self, present: Option<&StateTable>) -> StateTable {
        let Some(present) = present else {
            return self.with_wishes(&self.base);
        };

        if present.group == self.base.group {
            self.with_wishes(present)
        } else if self.kind == PlanKind::Restore && present.generation < self.base.generation {
            self.with_wishes(&self.base)
        } else {
            present.clone()
        }
    }

    /// Whether `next` asks a node for something that it has not yet agreed to.
    pub(super) fn needs_consent(&self, next: &StateTable) -> bool {
        self.kind != PlanKind::Continue
            || next.bytes_max > self.base.bytes_max
            || next.hosts.iter().any(|host| !self.base.has_host(host.0))
    }

    fn with_wishes(&self, table: &StateTable) -> StateTable {
        let wishes = &self.wishes;
        let mut next = StateTable {
            node: self.node,
            bytes_max: wishes.bytes_max.unwrap_or(table.bytes_max),
            ..table.clone()
        };
        next.staleness_ms = match wishes.staleness {
            None => table.staleness_ms,
            Some(Staleness::Ms(ms)) => Some(ms),
            Some(Staleness::Any) => None,
        };

        if !wishes.hosts.is_empty() && !is_same_set(&wishes.hosts, &table.hosts) {
            next.hosts.clone_from(&wishes.hosts);
            let members = table.members().map(PeerName);
            next.former = members.filter(|node| !next.hosts.contains(node)).collect();
        }
        next
    }
}

/// Whether two tables ask the same of a store.
pub(super) fn is_same_target(one: &StateTable, other: &StateTable) -> bool {
    one.group == other.group
        && is_same_set(&one.hosts, &other.hosts)
        && one.staleness_ms == other.staleness_ms
        && one.bytes_max == other.bytes_max
}

/// Neither list names a node twice.
fn is_same_set(one: &[PeerName], other: &[PeerName]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}

#[cfg(test)]
mod tests {
    use opus_core::NodeId;

    use super::*;

    const ME: PeerName = PeerName(NodeId([0; 32]));

    fn nodes(numbers: &[u8]) -> Vec<PeerName> {
        let node = |&number| PeerName(NodeId([number; 32]));
        numbers.iter().map(node).collect()
    }

    fn at(hosts: &[u8]) -> StoreWishes {
        StoreWishes {
            hosts: nodes(hosts),
            ..StoreWishes::default()
        }
    }

    fn founded(group: u64, hosts: &[u8]) -> StateTable {
        StorePlan::founding(1, group, at(hosts), ME).next(None)
    }

    #[test]
    fn founder_is_former_unless_it_hosts() {
        assert_eq!(founded(7, &[1, 2]).former, [ME]);
        assert_eq!(founded(7, &[0, 1]).former, []);
        assert_eq!(founded(7, &[]).hosts, [ME]);
    }

    #[test]
    fn interrupted_moves_keep_every_possible_voter() {
        let table = founded(7, &[1, 2, 3]);
        let moved = StorePlan::continuing(table.clone(), at(&[3, 4]), ME).next(Some(&table));
        let back = StorePlan::continuing(table, at(&[1]), ME).next(Some(&moved));

        assert_eq!(moved.former, nodes(&[1, 2, 0]));
        assert_eq!(back.former, nodes(&[3, 4, 2, 0]));
    }

    #[test]
    fn same_hosts_in_another_order_change_nothing() {
        let table = founded(7, &[1, 2]);
        let plan = StorePlan::continuing(table.clone(), at(&[2, 1]), ME);

        assert_eq!(plan.next(Some(&table)), table);
        assert!(!plan.needs_consent(&table));
    }

    #[test]
    fn only_new_hosts_and_a_larger_quota_need_consent() {
        let table = founded(7, &[1, 2]);
        let needs_consent = |hosts: &[u8], bytes_max| {
            let wishes = StoreWishes {
                bytes_max,
                ..at(hosts)
            };
            let plan = StorePlan::continuing(table.clone(), wishes, ME);
            plan.needs_consent(&plan.next(Some(&table)))
        };

        assert!(needs_consent(&[1, 3], None));
        assert!(needs_consent(&[], Some(STATE_BYTES_DEFAULT + 1)));
        assert!(!needs_consent(&[1], Some(1)));
    }

    #[test]
    fn only_a_restore_of_a_later_generation_replaces_a_group() {
        let rival = founded(8, &[1]);
        let winner = |kind, generation| {
            let plan = StorePlan {
                kind,
                ..StorePlan::founding(generation, 7, at(&[2]), ME)
            };
            plan.next(Some(&rival))
        };

        assert_eq!(winner(PlanKind::Found, 2), rival);
        assert_eq!(winner(PlanKind::Continue, 2), rival);
        assert_eq!(winner(PlanKind::Restore, 1), rival);
        assert_eq!(winner(PlanKind::Restore, 2).group, 7);
    }
}
