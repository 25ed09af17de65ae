//! Small markets on a real hierarchy, in virtual time.

use std::time::Duration;

use opus_apps::{AppKind, Spec};
use opus_core::{Contact, NodeId, OverlayId, Seed, seed::test_seed, testing::Net};
use opus_market::{
    Bidder, Money,
    cell::{AppTerms, Command, Config, Event, OptimalityGap, Trader},
};
use opus_model::{availability::Consistency, grant::Grant};

use crate::{MachineCommand, MarketNode, NodeEvent};

const SLOTS: u32 = 4;

struct Market {
    net: Net<MarketNode>,
    seed: u64,
}

fn terms(scale: f64) -> Box<AppTerms> {
    let mut spec = Spec::new("app", AppKind::Service, 1).unwrap();
    spec.sla.curve.scale = scale;
    spec.sla.drain_ms = 1_000;
    Box::new(AppTerms::of(&spec, &Grant::open(0)).0)
}

impl Market {
    /// `size_min`: the minimum size of a cell; the maximum is `3 * size_min - 1`.
    fn start(nodes: u32, size_min: usize, default: u64) -> Self {
        let seed = test_seed(default);
        let derived = Seed::new(seed);
        let machine = |index: u32| {
            let id = NodeId::from_index(index);
            let config = Config {
                slots: SLOTS,
                // Each clock has a different offset.
                clock_ms: 1_000_000_000 + 777_777 * u64::from(index),
                ..Config::default()
            };
            let dicast = opus_dicast::Config {
                size_min,
                ..opus_dicast::Config::default()
            };
            let seed = derived.derive("node", index.into());
            let probe = opus_probe::Config::default();
            let me = Contact::bare(id);
            (id, MarketNode::new(probe, dicast, config, me, &seed, 1))
        };
        // Sites of eight nodes each, 40 ms apart.
        let delay = |a: NodeId, b: NodeId| {
            let far = a.index() / 8 != b.index() / 8;
            Duration::from_millis(if far { 20 } else { 1 })
        };
        let mut net = Net::new((0..nodes).map(machine)).with_delay(delay);
        let first = Contact::bare(NodeId::from_index(0));
        for index in 0..nodes {
            let id = NodeId::from_index(index);
            let mut seeds = Vec::new();
            if index > 0 {
                seeds.push(first.clone());
                net.connect(id, first.id);
            }
            let start = opus_dicast::Command::Start { id: 1, seeds };
            net.command(id, MachineCommand::Dicast(start));
        }
        Self { net, seed }
    }

    /// Announces the application `number` with the value `scale` to all nodes.
    fn offer(&mut self, number: u64, scale: f64) {
        self.offer_as(number, &terms(scale));
    }

    fn offer_as(&mut self, number: u64, terms: &AppTerms) {
        for id in self.net.ids() {
            let command = Command::App {
                app: OverlayId(number),
                terms: Some(Box::new(terms.clone())),
            };
            self.net.command(id, MachineCommand::Trader(command));
        }
    }

    fn want(&mut self, node: u32, number: u64, slots: f64) {
        let app = OverlayId(number);
        let demand = Command::Demand { app, slots };
        let id = NodeId::from_index(node);
        self.net.command(id, MachineCommand::Trader(demand));
    }

    fn run(&mut self, seconds: u64) {
        self.net.run_for(Duration::from_secs(seconds));
    }

    fn traders(&self) -> impl Iterator<Item = &Trader> {
        let ids = self.net.ids().into_iter();
        ids.map(|id| self.net.machine(id).trader())
    }

    /// Slots that an application holds on all nodes.
    fn slots_of(&self, number: u64) -> u32 {
        let tenants = self.traders().flat_map(Trader::tenants);
        let own = tenants.filter(|(Bidder { app, .. }, _)| app.0 == number);
        own.map(|(_, slots)| slots).sum()
    }

    fn cells(&self) -> usize {
        let leads = self.traders().filter(|trader| trader.market().is_some());
        leads.count()
    }

    /// Number of cells in which an application holds slots.
    fn cells_of(&self, number: u64) -> usize {
        let markets = self.traders().filter_map(Trader::market);
        let held = |market: &&opus_market::exchange::Market| {
            market.book().any(|(pair, _)| pair.app.0 == number)
        };
        markets.filter(held).count()
    }

    /// Asserts that no node is oversubscribed, and that the agents' books match the nodes' leases.
    fn check(&self) {
        for trader in self.traders() {
            let (slots, taken) = trader.slots();
            assert!(taken <= slots, "seed {}: {taken} of {slots}", self.seed);
        }
        let books = self.traders().filter_map(Trader::market);
        let sold: u32 = books
            .flat_map(opus_market::exchange::Market::book)
            .map(|(_, n)| n)
            .sum();
        let held: u32 = self
            .traders()
            .flat_map(Trader::tenants)
            .map(|(_, n)| n)
            .sum();
        assert_eq!(sold, held, "seed {}", self.seed);
    }
}

#[test]
fn application_gets_the_slots_that_its_users_need() {
    let mut market = Market::start(8, 16, 1);
    market.offer(1, 1.0);
    market.run(20);
    market.want(3, 1, 5.0);
    market.run(5);
    assert_eq!(market.slots_of(1), 5, "seed {}", market.seed);
    let trader = market.net.machine(NodeId::from_index(5)).trader();
    assert_eq!(trader.price(), Money(1_000), "free slots cost the reserve");
    market.run(20);
    let trader = market.net.machine(NodeId::from_index(5)).trader();
    let verdict = trader.optimality_gap().unwrap();
    assert_eq!(verdict.gap(), Some(0.0), "{verdict:?}");
    market.want(3, 1, 0.0);
    market.run(70);
    assert_eq!(market.slots_of(1), 0, "seed {}", market.seed);
}

#[test]
fn highest_value_wins_slots_and_losers_get_notice() {
    let mut market = Market::start(8, 16, 2);
    market.offer(1, 0.5);
    market.offer(2, 1.0);
    market.run(20);
    market.want(3, 1, 40.0);
    market.run(5);
    assert_eq!(market.slots_of(1), 32, "seed {}", market.seed);
    market.want(4, 2, 20.0);
    market.run(5);
    assert_eq!(
        (market.slots_of(1), market.slots_of(2)),
        (12, 20),
        "seed {}",
        market.seed
    );
    market.check();
    let noticed = market.net.events.iter().map(|(_, _, event)| {
        let NodeEvent::Trader(Event::Notice { slots, after, .. }) = event else {
            return 0;
        };
        assert_eq!(*after, Duration::from_secs(1));
        *slots
    });
    assert_eq!(noticed.sum::<u32>(), 20);
}

#[test]
fn budget_limits_the_slots_held() {
    let mut market = Market::start(8, 16, 4);
    let mut limited = terms(1.0);
    limited.budget = Some(5.2);
    market.offer(1, 0.5);
    market.offer_as(2, &limited);
    market.run(20);
    market.want(3, 1, 40.0);
    market.want(4, 2, 20.0);
    market.run(30);
    // The other application would pay half a unit per slot.
    let held = (market.slots_of(1), market.slots_of(2));
    assert_eq!(held, (22, 10), "seed {}", market.seed);
    market.want(3, 1, 0.0);
    market.run(50);
    assert_eq!(
        market.slots_of(2),
        20,
        "seed {}: slots are cheap",
        market.seed
    );
}

#[test]
fn budget_below_the_slot_price_never_buys() {
    let mut market = Market::start(8, 16, 5);
    let mut limited = terms(1.0);
    limited.budget = Some(0.3);
    market.offer(1, 0.5);
    market.offer_as(2, &limited);
    market.run(20);
    market.want(3, 1, 40.0);
    market.want(4, 2, 20.0);
    market.run(40);
    for _ in 0..40 {
        market.run(1);
        let held = (market.slots_of(1), market.slots_of(2));
        assert_eq!(held, (32, 0), "seed {}", market.seed);
    }
}

/// Two levels of clusters, users at three sites.
#[test]
#[ignore = "slow"]
fn consistent_replicas_stay_in_one_cell() {
    let mut market = Market::start(24, 4, 6);
    let mut agreeing = terms(1.0);
    agreeing.consistency = Consistency::All;
    market.offer(1, 1.0);
    market.offer_as(2, &agreeing);
    market.run(60);
    for node in [0, 8, 16] {
        market.want(node, 1, 2.0);
        market.want(node, 2, 2.0);
    }
    market.run(120);
    let cells = market.cells();
    assert!(cells >= 3, "seed {}: {cells}", market.seed);
    let placed = (market.cells_of(1), market.cells_of(2));
    assert!(
        placed.0 >= 2 && placed.1 == 1,
        "seed {}: {placed:?}",
        market.seed
    );
    for _ in 0..12 {
        market.run(10);
        let held = (market.slots_of(2), market.cells_of(2));
        assert_eq!(held, (6, 1), "seed {}", market.seed);
    }
    market.check();
}

#[test]
fn new_agent_recovers_the_book_from_leases() {
    for (nodes, wanted) in [(3, 7), (8, 20), (14, 40)] {
        let mut market = Market::start(nodes, 16, 3);
        market.offer(1, 1.0);
        market.run(40);
        market.want(1, 1, wanted.into());
        market.run(5);
        let mut agents = market.net.ids().into_iter();
        let agent = agents.find(|&id| market.net.machine(id).trader().market().is_some());
        let agent = agent.unwrap();
        let lost = market.net.machine(agent).trader().slots().1;
        let case = format!("seed {}, {nodes} nodes", market.seed);
        // Keep the demand on a node that survives.
        if agent == NodeId::from_index(1) {
            market.want(2, 1, wanted.into());
            market.run(1);
        }
        market.net.crash(agent);
        for _ in 0..30 {
            market.run(1);
            assert!(market.slots_of(1) >= wanted - lost, "{case}");
        }
        assert_eq!(market.slots_of(1), wanted, "{case}");
        assert_eq!(market.cells(), 1, "{case}");
        market.check();
        let noticed = market.net.events.iter().any(|(_, _, event)| {
            let notice = |event: &Event| matches!(event, Event::Notice { .. });
            matches!(event, NodeEvent::Trader(event) if notice(event))
        });
        assert!(!noticed, "{case}: no other node loses a slot");
    }
}

#[test]
#[ignore = "slow"]
fn full_cell_buys_slots_from_other_cells() {
    let mut market = Market::start(40, 3, 4);
    market.offer(1, 1.0);
    market.run(90);
    assert!(market.cells() > 4, "{}", market.cells());
    market.want(3, 1, 100.0);
    market.run(15);
    assert_eq!(market.slots_of(1), 100, "seed {}", market.seed);
    market.check();
    market.run(30);
    let traders = market.traders().filter_map(Trader::optimality_gap);
    let gaps: Vec<_> = traders.map(OptimalityGap::gap).collect();
    let small = |gap: &Option<f64>| gap.is_some_and(|gap| gap < 0.01);
    assert!(gaps.len() == 40 && gaps.iter().all(small), "{gaps:?}");
}

#[test]
#[ignore = "slow"]
fn ceiling_is_reached_and_holds_across_cells() {
    let mut market = Market::start(40, 3, 5);
    let mut few = terms(1.0);
    few.terms.ceiling = Some(3);
    market.offer_as(1, &few);
    market.run(90);
    assert!(market.cells() > 4, "{}", market.cells());
    for node in 0..40 {
        market.want(node, 1, 1.0);
    }
    // Each cell uses the whole ceiling until it learns of the others.
    market.run(60);
    assert_eq!(market.slots_of(1), 3, "seed {}", market.seed);
    market.check();
}

#[test]
fn declared_demand_counts_only_up_to_the_slots_that_a_node_lends() {
    let mut market = Market::start(8, 16, 1);
    market.offer(1, 1.0);
    market.offer(2, 1.0);
    market.run(20);
    let stranger = NodeId::from_index(3);
    for app in [1, 2].map(OverlayId) {
        let declare = Command::Declare { app, slots: 100.0 };
        market
            .net
            .command(stranger, MachineCommand::Trader(declare));
    }
    market.run(10);
    assert_eq!(market.slots_of(1) + market.slots_of(2), SLOTS);
    let (slots, reserve) = (0, Money(1_000));
    let withdraw = Command::Slots { slots, reserve };
    market
        .net
        .command(stranger, MachineCommand::Trader(withdraw));
    market.run(70);
    assert_eq!(market.slots_of(1) + market.slots_of(2), 0);
}

#[test]
fn declaration_that_precedes_its_terms_displaces_a_cheaper_one() {
    let mut market = Market::start(1, 16, 1);
    market.offer(1, 0.25);
    for (app, slots) in [(OverlayId(1), 1.0), (OverlayId(2), 100.0)] {
        let declare = MachineCommand::Trader(Command::Declare { app, slots });
        market.net.command(NodeId::from_index(0), declare);
    }
    market.run(10);
    assert_eq!(market.slots_of(1), 1);
    market.offer(2, 1.0);
    market.run(10);
    assert_eq!((market.slots_of(1), market.slots_of(2)), (0, SLOTS));
}
