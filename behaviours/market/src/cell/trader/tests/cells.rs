//! Tests of several traders in a scripted hierarchy: cells split, merge, and change agents and
//! hubs.

use std::rc::Rc;

use opus_core::testing::{LinkFault, Net};

use super::*;
use crate::ledger::Head;

const SLOTS: u32 = 4;

/// Fully connected nodes that each offer [`SLOTS`] slots.
pub(super) struct Cells {
    pub(super) net: Net<Trader>,
    epoch: u32,
}

pub(super) fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

/// A cluster ID and its members, agent first.
pub(super) type Cluster<'a> = (u64, &'a [u32]);

pub(super) fn terms(consistency: Consistency) -> AppTerms {
    let mut spec = Spec::new("app", AppKind::Service, 1).unwrap();
    spec.sla.consistency = consistency;
    AppTerms::of(&spec, &Grant::open(0)).0
}

impl Cells {
    pub(super) fn start(nodes: u32, config: &Config) -> Self {
        let machine = |index| {
            let config = Config {
                slots: SLOTS,
                ..config.clone()
            };
            let rng = Seed::new(test_seed(1)).derive("node", u64::from(index));
            (id(index), Trader::new(config, id(index), rng.rng()))
        };
        let mut net = Net::new((0..nodes).map(machine));
        net.connect_all();
        Self { net, epoch: 1 }
    }

    /// Starts the nodes of `clusters`, and runs them in this hierarchy for `ms`.
    pub(super) fn formed(clusters: &[Cluster<'_>], hub: Option<u32>, ms: u64) -> Self {
        let nodes: usize = clusters.iter().map(|(_, nodes)| nodes.len()).sum();
        let mut cells = Self::start(u32::try_from(nodes).unwrap(), &Config::default());
        cells.set_hierarchy(clusters, hub);
        cells.run_ms(ms);
        cells
    }

    /// One cell of `nodes` with node 0 as its agent, after 10 s.
    pub(super) fn single(nodes: u32, config: &Config) -> Self {
        let mut cells = Self::start(nodes, config);
        cells.set_hierarchy(&[(1, &(0..nodes).collect::<Vec<_>>())], None);
        cells.run_ms(10_000);
        cells
    }

    /// Sends each node its position. `hub` is the agent of the parent cluster of all `cells`.
    pub(super) fn set_hierarchy(&mut self, cells: &[Cluster<'_>], hub: Option<u32>) {
        self.epoch += 1;
        let children = cells.iter().map(|&(cluster, nodes)| {
            let index = u8::try_from(cluster % 48).unwrap();
            (id(nodes[0]), index)
        });
        let children: Vec<_> = children.collect();
        for &(cluster, nodes) in cells {
            let mut mates: Vec<_> = nodes.iter().copied().map(id).collect();
            mates.sort_unstable();
            for &node in nodes {
                let leads = node == nodes[0];
                let role = HubRole {
                    level: 2,
                    children: children.clone(),
                    hub: None,
                };
                let position = HierarchyPosition {
                    cell: Some(ClusterRef {
                        id: cluster,
                        epoch: self.epoch,
                    }),
                    agent: Some(id(nodes[0])),
                    size: u32::try_from(nodes.len()).unwrap(),
                    members: if leads { mates.clone() } else { Vec::new() },
                    hub: hub.filter(|_| leads).map(id),
                    hub_roles: (hub == Some(node)).then_some(role).into_iter().collect(),
                    place: OptionalPosition::default(),
                };
                self.place(node, position);
            }
        }
    }

    pub(super) fn place(&mut self, node: u32, position: HierarchyPosition) {
        let command = Command::Position(Box::new(position));
        self.net.command(id(node), command);
    }

    /// Deploys `app` everywhere and sets its demand at `node`.
    pub(super) fn set_demand(&mut self, node: u32, app: u64, slots: f64) {
        self.deploy(app, Consistency::None);
        let app = OverlayId(app);
        self.net.command(id(node), Command::Demand { app, slots });
    }

    /// Deploys `app` on all nodes.
    pub(super) fn deploy(&mut self, app: u64, consistency: Consistency) {
        let app = OverlayId(app);
        for id in self.net.ids() {
            let terms = Some(Box::new(terms(consistency)));
            self.net.command(id, Command::App { app, terms });
        }
    }

    /// Shifts the shared clock of `node` by `ahead_ms`.
    fn set_ahead(&mut self, node: u32, ahead_ms: i64) {
        let mut machine = self.net.crash(id(node)).unwrap();
        self.run_ms(100);
        machine.ctx.clock.set_ahead(ahead_ms);
        self.net.insert(id(node), machine);
        self.net.connect_all();
    }

    pub(super) fn run_ms(&mut self, ms: u64) {
        self.net.run_for(Duration::from_millis(ms));
    }

    pub(super) fn trader(&self, node: u32) -> &Trader {
        self.net.machine(id(node))
    }

    /// Total slots of `app` on all nodes.
    pub(super) fn has(&self, app: u64) -> u32 {
        let ids = self.net.ids().into_iter();
        let tenants = ids.flat_map(|id| self.net.machine(id).tenants());
        let own = tenants.filter(|(bidder, _)| bidder.app == OverlayId(app));
        own.map(|(_, slots)| slots).sum()
    }

    /// Nodes with slots of an application.
    pub(super) fn hosts(&self, app: u64) -> Vec<u32> {
        let has = |&node: &u32| {
            let mut tenants = self.trader(node).tenants();
            tenants.any(|(bidder, _)| bidder.app == OverlayId(app))
        };
        (0..u32::try_from(self.net.ids().len()).unwrap())
            .filter(has)
            .collect()
    }

    /// Runs for `seconds` and returns the minimum number of slots that `app` held.
    pub(super) fn min_slots_during(&mut self, app: u64, seconds: u32) -> u32 {
        let had = (0..seconds * 4).map(|_| {
            self.run_ms(250);
            self.has(app)
        });
        had.min().unwrap_or(0)
    }
}

#[test]
fn idle_applications_make_room_for_new_ones() {
    let mut config = Config::default();
    config.market.bidders_max = 3;
    let mut cells = Cells::single(2, &config);
    for app in 1..9 {
        cells.set_demand(1, app, 2.0);
        cells.run_ms(5_000);
        assert_eq!(cells.has(app), 2, "application {app}");
        cells.set_demand(1, app, 0.0);
        cells.run_ms(30_000);
        assert_eq!(cells.has(app), 0, "application {app}");
    }
}

#[test]
fn hub_change_or_outage_loses_no_slot() {
    let both: [Cluster<'_>; 2] = [(1, &[0, 1]), (2, &[2, 3])];
    let mut cells = Cells::formed(&both, Some(0), 20_000);
    cells.set_demand(1, 1, 13.0);
    cells.run_ms(10_000);
    assert_eq!(cells.has(1), 13);
    cells.set_hierarchy(&both, None);
    assert_eq!(cells.min_slots_during(1, 5), 13, "without a hub");
    cells.set_hierarchy(&both, Some(2));
    assert_eq!(cells.min_slots_during(1, 40), 13, "with a new hub");
}

#[test]
fn merged_cell_hands_all_slots_to_successor() {
    let three: [Cluster<'_>; 3] = [(1, &[0, 1, 2]), (2, &[3, 4]), (3, &[5, 6, 7, 8])];
    let mut cells = Cells::formed(&three, Some(0), 20_000);
    // The demand exceeds the local cell, so the rest is bought in the other cells.
    cells.set_demand(4, 1, 20.0);
    cells.run_ms(10_000);
    assert_eq!(cells.has(1), 20);
    cells.set_hierarchy(&[(1, &[0, 1, 2, 3, 4]), (3, &[5, 6, 7, 8])], Some(0));
    assert_eq!(cells.min_slots_during(1, 60), 20);
    let successor = cells.trader(0).cell();
    let ids = cells.net.ids().into_iter();
    let mut tenants = ids.flat_map(|id| cells.net.machine(id).tenants());
    assert!(tenants.all(|(bidder, _)| Some(bidder.home()) == successor));
}

#[test]
fn slots_of_failed_cell_are_replaced_within_seconds() {
    let mut cells = Cells::start(9, &Config::default());
    let (one, two): (Cluster<'_>, Cluster<'_>) = ((1, &[0, 1, 2]), (2, &[3, 4]));
    let late: Cluster<'_> = (3, &[5, 6, 7, 8]);
    cells.set_hierarchy(&[one, two], Some(0));
    cells.run_ms(20_000);
    cells.set_demand(1, 1, 20.0);
    cells.run_ms(10_000);
    assert_eq!(cells.hosts(1), [0, 1, 2, 3, 4]);
    cells.set_hierarchy(&[one, two, late], Some(0));
    cells.run_ms(20_000);
    cells.net.crash(id(3));
    cells.net.crash(id(4));
    cells.set_hierarchy(&[one, late], Some(0));
    cells.run_ms(8_000);
    let left = [0, 1, 2, 5, 6, 7, 8].map(|node| cells.trader(node).slots().1);
    assert_eq!(left.iter().sum::<u32>(), 20);
}

#[test]
fn agent_keeps_leases_after_briefly_losing_its_role() {
    let both: [Cluster<'_>; 2] = [(1, &[0, 1, 2]), (2, &[3])];
    let mut cells = Cells::formed(&both, Some(3), 10_000);
    cells.set_demand(1, 1, 9.0);
    cells.run_ms(5_000);
    let name = cells.trader(0).cell();
    // The other nodes do not notice.
    cells.place(0, HierarchyPosition::default());
    cells.run_ms(300);
    cells.set_hierarchy(&both, Some(3));
    assert_eq!(cells.min_slots_during(1, 4), 9);
    assert_eq!(
        cells.trader(0).listed().count(),
        1,
        "without a price change"
    );
    assert_eq!(
        (cells.min_slots_during(1, 60), cells.trader(0).cell()),
        (9, name)
    );
    cells.set_demand(1, 1, 12.0);
    cells.run_ms(5_000);
    assert_eq!(cells.has(1), 12, "the agent still sells");
}

#[test]
fn joining_nodes_do_not_change_cell_id() {
    // The cell ID derives from the cluster ID. Cover both higher and lower IDs.
    for other in 2..12 {
        let mut cells = Cells::formed(&[(1, &[0, 1, 2, 3]), (other << 60, &[4, 5])], None, 70_000);
        cells.set_demand(1, 1, 9.0);
        cells.run_ms(8_000);
        let name = cells.trader(0).cell();
        for nodes in [&[0, 1, 2, 3, 4, 5][..], &[0, 1, 2, 4, 5]] {
            cells.set_hierarchy(&[(1, nodes)], None);
            cells.run_ms(2_000);
            assert_eq!(cells.trader(0).cell(), name, "{other}, {nodes:?}");
        }
    }
}

#[test]
fn introduction_cannot_override_agent_listed_by_hub() {
    let mut cells = Cells::start(5, &Config::default());
    cells.set_hierarchy(&[(1, &[0, 1]), (2, &[2, 3])], Some(0));
    cells.run_ms(20_000);
    let mut price = cells.trader(0).listed().next().unwrap().price;
    price.agent = id(4);
    price.quote.version = u64::MAX;
    cells.net.receive(id(0), id(4), Message::Introduce(price));
    cells.set_demand(1, 1, 13.0);
    cells.run_ms(10_000);
    assert_eq!(cells.has(1), 13);
}

#[test]
fn introductions_cannot_fill_the_cell_list() {
    let mut config = Config::default();
    config.market.cells_max = 64;
    let mut cells = Cells::start(5, &config);
    let both: [Cluster<'_>; 2] = [(1, &[0, 1]), (2, &[2, 3])];
    cells.set_hierarchy(&both, None);
    cells.run_ms(20_000);
    let mut price = price(&mut Seed::new(1).rng());
    price.agent = id(4);
    for cell in 0..1_000 {
        price.cell = Cell(cell);
        cells.net.receive(id(0), id(4), Message::Introduce(price));
    }
    cells.set_hierarchy(&both, Some(0));
    cells.run_ms(10_000);
    cells.set_demand(1, 1, 13.0);
    cells.run_ms(10_000);
    assert_eq!(cells.has(1), 13);
}

#[test]
fn unanswered_queries_do_not_block_new_ones() {
    let mut cells = Cells::formed(&[(1, &[0, 1])], None, 10_000);
    let ask = |cells: &mut Cells, number| {
        let app = OverlayId(1);
        cells.net.command(id(1), Command::Ask { id: number, app });
    };
    cells
        .net
        .lose_if(|_, _, _, message| matches!(message, Message::Ask { .. }));
    for number in 0..100 {
        ask(&mut cells, number);
    }
    cells.net.set_fault(|_, _, _, _| LinkFault::Deliver);
    ask(&mut cells, 100);
    cells.run_ms(1_000);
    let answered = cells.net.events.iter().any(|(_, _, event)| {
        matches!(
            event,
            Event::Offers {
                id: 100,
                offers: Some(_)
            }
        )
    });
    assert!(answered);
}

#[test]
fn unused_slots_are_released_with_zero_reserve() {
    let config = Config {
        reserve: Money(0),
        ..Config::default()
    };
    let mut cells = Cells::single(1, &config);
    cells.set_demand(0, 1, 3.0);
    cells.run_ms(5_000);
    assert_eq!(cells.has(1), 3);
    cells.set_demand(0, 1, 0.0);
    cells.run_ms(60_000);
    assert_eq!(cells.has(1), 0);
}

#[test]
fn epoch_is_billed_once_despite_clock_jump() {
    let config = Config {
        clock_ms: 1_000_000_000,
        ..Config::default()
    };
    let mut cells = Cells::single(2, &config);
    cells.set_demand(1, 1, 8.0);
    cells.run_ms(17_000);
    // The agent adopted a clock that is more than two epochs behind.
    let ahead = cells.trader(0).ctx.clock_ms().saturating_sub(22_000);
    let agent = cells.trader(0);
    let (cell, size) = agent.ctx.cell.unwrap();
    let tenants = agent.agent.placement().unwrap().tenants(id(1));
    let message = Message::Tenants(Box::new(Tenants {
        cell,
        size,
        clock_ms: ahead,
        assigned: Few(tenants),
        ..Tenants::default()
    }));
    cells.net.receive(id(1), id(0), message);
    cells.run_ms(60_000);
    let mut last = BTreeMap::new();
    for (_, node, event) in &cells.net.events {
        let Event::Billed(used) = event else { continue };
        for used in used {
            let before = last.insert((*node, used.lease), used.epoch);
            assert!(before < Some(used.epoch), "{before:?}, then {}", used.epoch);
        }
    }
    assert!(!last.is_empty());
}

#[test]
fn leases_after_a_restart_have_new_numbers() {
    let mut numbers = Vec::new();
    for clock_ms in [1_000_000_000, 1_000_060_000] {
        let config = Config {
            clock_ms,
            ..Config::default()
        };
        let mut cells = Cells::single(1, &config);
        cells.set_demand(0, 1, 3.0);
        cells.run_ms(5_000);
        let leased = cells.net.events.iter().find_map(|(_, _, event)| {
            let Event::Leased(signed) = event else {
                return None;
            };
            Some(signed.lease().id)
        });
        numbers.push(leased.unwrap());
    }
    // The ledger rejects charges for the number of an ended lease.
    assert!(numbers[0] < numbers[1], "{numbers:?}");
}

#[test]
fn restarted_hub_receives_all_prices() {
    let three: [Cluster<'_>; 3] = [(1, &[0, 1]), (2, &[2, 3]), (3, &[4])];
    let mut cells = Cells::formed(&three, Some(4), 30_000);
    assert_eq!(cells.trader(0).listed().count(), 2);
    // The other nodes do not notice.
    cells.place(4, HierarchyPosition::default());
    cells.run_ms(300);
    cells.set_hierarchy(&three, Some(4));
    cells.run_ms(30_000);
    assert_eq!(cells.trader(0).listed().count(), 2);
    let verdict = cells.trader(0).optimality_gap().unwrap();
    assert_eq!((verdict.cells, verdict.of), (3, 3));
}

#[test]
fn seals_epoch_for_member_with_slightly_fast_clock() {
    let mut cells = Cells::formed(&[(1, &[0, 1])], None, 10_000);
    cells.set_ahead(1, 400);
    cells.run_ms(10_000);
    let clock_ms = |cells: &Cells| cells.net.now().as_micros() / 1_000 + 400;
    let left = 10_000 - clock_ms(&cells) % 10_000;
    cells.run_ms(left + 50);
    let epoch = clock_ms(&cells) / 10_000;
    let head = Head::default();
    let sealed = Rc::new(std::cell::Cell::new(false));
    let seen = Rc::clone(&sealed);
    cells.net.set_fault(move |_, _, _, message| {
        seen.set(seen.get() || matches!(message, Message::Sealed(_)));
        LinkFault::Deliver
    });
    cells.net.command(id(1), Command::Close { epoch, head });
    cells.run_ms(100);
    assert!(sealed.get());
}

#[test]
fn clock_jump_keeps_tenants() {
    let mut cells = Cells::formed(&[(1, &[0, 1]), (2, &[2, 3]), (3, &[4])], Some(4), 20_000);
    cells.set_demand(0, 1, 7.0);
    cells.run_ms(12_000);
    assert_eq!(cells.has(1), 7);
    let message = Message::Board(Box::new(Board {
        level: 2,
        clock_ms: cells.trader(0).ctx.clock_ms() + 60_000,
        ..Board::default()
    }));
    cells.net.receive(id(0), id(4), message);
    assert_eq!(cells.min_slots_during(1, 60), 7);
}

#[test]
fn members_learn_cell_id_promptly() {
    let cells = Cells::formed(&[(1, &[0, 1, 2, 3])], None, 2_000);
    for node in 0..4 {
        assert!(cells.trader(node).cell().is_some(), "node {node}");
        assert_eq!(
            cells.trader(node).cell_capacity(),
            (4, 4 * SLOTS),
            "node {node}"
        );
    }
}

#[test]
fn cell_ids_stay_unique_after_growth_and_split() {
    let mut cells = Cells::start(9, &Config::default());
    cells.set_hierarchy(&[(1, &[0, 1, 2])], None);
    cells.run_ms(76_000);
    cells.set_hierarchy(&[(1, &[0, 1, 2, 3, 4, 5, 6, 7, 8])], None);
    cells.run_ms(12_000);
    cells.set_hierarchy(&[(1, &[0, 3, 4, 5, 6, 7, 8]), (2, &[1, 2])], None);
    cells.run_ms(10_000);
    assert_ne!(cells.trader(0).cell(), cells.trader(1).cell());
}

#[test]
fn frequent_offers_are_valued_once_per_round() {
    let mut cells = Cells::formed(&[(1, &[0, 1])], None, 10_000);
    cells.set_demand(1, 1, 1.0);
    cells.run_ms(1_500);
    let mut tables = BTreeSet::new();
    for slots in 1..100_u16 {
        let message = Message::Offer(Box::new(MemberOffer {
            slots: Slots(SLOTS),
            demand: Few(vec![Demand {
                app: 1,
                slots: 2.0 * f32::from(slots),
            }]),
            ..MemberOffer::default()
        }));
        cells.net.receive(id(0), id(1), message);
        cells.run_ms(10);
        let valued = cells.trader(0).valuation.apps()[&OverlayId(1)].valued();
        tables.insert(valued.map(f64::to_bits));
    }
    assert!((2..=4).contains(&tables.len()), "{}", tables.len());
}

#[test]
fn cell_split_does_not_double_demand() {
    let mut cells = Cells::formed(&[(1, &[0, 1, 2, 3, 4, 5]), (3, &[6, 7])], Some(0), 20_000);
    let parted: [Cluster<'_>; 3] = [(1, &[0, 1, 2]), (2, &[3, 4, 5]), (3, &[6, 7])];
    for node in 0..6 {
        cells.set_demand(node, 1, 2.0);
    }
    cells.run_ms(10_000);
    assert_eq!(cells.has(1), 12);
    cells.set_hierarchy(&parted, Some(0));
    let had = (0..60).map(|_| {
        cells.run_ms(250);
        cells.has(1)
    });
    // Slots in transfer may count twice for a moment.
    let most = had.max();
    assert!(most <= Some(14), "{most:?}");
}
