//! Tests that the tree follows link prices without breaking a delay bound.

use std::{rc::Rc, time::Duration};

use opus_core::{
    Input, Machine as _, Seed, Wire as _,
    testing::{feed, test_seed},
};
use opus_model::{Matrix, Stretch, Weights, last};

use super::{OVERLAY, World, contact, enveloped, id, machine};
use crate::{
    Command, Provider,
    price::{COST_US_MAX, HALF_US_MAX, Price},
    wire::{Body, GossipEntry, Heartbeat},
};

/// Number of providers. Nodes are assigned to them in turn.
const PROVIDERS: usize = 4;

impl World {
    fn set_all(&mut self, command: impl Fn(usize) -> Command) {
        for index in 0..self.matrix.len() {
            self.command(index, command(index));
        }
    }

    /// Runs for `secs`, and returns the peak number of members over the bound.
    fn violators_within(&mut self, secs: u64) -> usize {
        let mut most = 0;
        for _ in 0..secs {
            self.run_secs(1);
            most = most.max(self.violators());
        }
        most
    }

    /// Number of members whose parent satisfies `picked`.
    pub(super) fn children_of(&self, picked: impl Fn(usize) -> bool) -> usize {
        let parents = self.parents();
        parents.values().flatten().filter(|&&p| picked(p)).count()
    }

    fn cost_to_last_of(&self, costs: &Matrix) -> f64 {
        let (delays, tree) = self.tree();
        let alpha = Stretch::new(f64::from(self.alpha_milli) / 1e3).unwrap();
        let weights = Weights::new(&delays, costs).unwrap();
        tree.cost(costs) / last(weights, 0, alpha).cost(costs)
    }
}

#[test]
#[ignore = "slow"]
fn children_leave_expensive_parents_within_the_bound() {
    let mut world = World::joined(1, 60, Duration::from_secs(2));
    world.run_secs(120);
    assert_eq!(world.violators(), 0);
    let expensive = |index: usize| index % 3 == 1;
    let before = world.children_of(expensive);
    assert!(before >= 10, "{before}");
    world.set_all(|index| Command::Price {
        half_us: if expensive(index) { 40_000 } else { 0 },
    });
    assert_eq!(world.violators_within(125), 0);
    let after = world.children_of(expensive);
    println!("{before} children before, {after} after");
    assert!(after * 4 <= before, "{before} before, {after} after");
}

#[test]
#[ignore = "slow"]
fn provider_discounts_give_cost_near_the_central_last() {
    let mut world = World::new(test_seed(2), 120);
    world.set_all(|index| {
        Command::Provider(Some(Provider {
            label: 1 + u32::try_from(index % PROVIDERS).unwrap(),
            permille: 300,
        }))
    });
    world.join_all(Duration::from_secs(2));
    world.run_secs(240);
    assert_eq!(world.violators(), 0);
    let delays = Rc::clone(&world.matrix);
    let costs = Matrix::from_fn(delays.len(), |u, v| {
        let weight = if u % PROVIDERS == v % PROVIDERS {
            0.3
        } else {
            1.0
        };
        weight * delays.rtt_ms(u, v)
    });
    let costs = costs.unwrap();
    let ratio = world.cost_to_last_of(&costs);
    println!("cost is {ratio:.3} of the central LAST");
    assert!(ratio < 1.05, "cost is {ratio} of the central LAST");
    let reported_us = world.status(0).unwrap().sums.cost_us;
    let (_, tree) = world.tree();
    let cost_us = tree.cost(&costs) * 1e3;
    assert!((reported_us as f64 - cost_us).abs() < 0.01 * cost_us);
}

#[test]
#[ignore = "slow"]
fn paths_carry_the_costs_of_ancestor_edges() {
    let mut world = World::joined(4, 60, Duration::from_secs(2));
    world.run_secs(60);
    world.set_all(|index| Command::Price {
        half_us: 1_000 * u32::try_from(index % 7).unwrap(),
    });
    world.run_secs(120);
    let mut edges = 0;
    for index in 1..60 {
        let costs = world.net.machine(id(index)).path_costs_us(OVERLAY);
        let above = world.status(index).unwrap().path;
        assert_eq!(costs.len(), above.len().saturating_sub(1));
        for (cost_us, ancestor) in costs.iter().zip(&above) {
            let status = world.status(ancestor.index() as usize).unwrap();
            let off_us = status.parent_edge.cost_us.abs_diff(*cost_us);
            assert!(
                off_us <= status.parent_edge.cost_us / 8,
                "{cost_us} {status:?}"
            );
            edges += 1;
        }
    }
    assert!(edges > 30, "{edges}");
}

#[test]
fn both_ends_apply_an_override_from_either_end() {
    for setter in [0, 1] {
        let mut world = World::joined(3, 2, Duration::from_millis(10));
        world.run_secs(5);
        let set = |cost_us| Command::LinkCost {
            peer: id(1 - setter),
            cost_us,
        };
        world.command(setter, set(Some(77)));
        world.run_secs(5);
        assert_eq!(world.status(1).unwrap().parent_edge.cost_us, 77);
        assert_eq!(world.status(0).unwrap().sums.cost_us, 77);
        world.command(setter, set(None));
        world.run_secs(5);
        let status = world.status(1).unwrap();
        assert_eq!(status.parent_edge.cost_us, status.parent_edge.rtt_us);
    }
}

#[test]
#[ignore = "slow"]
fn neutral_prices_change_no_decision() {
    let run = |priced: bool| {
        let mut world = World::new(7, 40);
        if priced {
            world.set_all(|_| Command::Price { half_us: 0 });
            world.set_all(|_| {
                Command::Provider(Some(Provider {
                    label: 1,
                    permille: 1_000,
                }))
            });
        }
        world.join_all(Duration::from_secs(1));
        world.run_secs(100);
        (world.parents(), world.net.sent, world.probes)
    };
    assert_eq!(run(false), run(true));
}

#[test]
fn clamps_received_prices_and_strips_relayed_overrides() {
    let wild = Price {
        half_us: u32::MAX,
        provider: 3,
        link_us: Some(0),
    };
    let Body::Gossip(mut gossip) = super::switch::gossip(5_000, &[0]) else {
        panic!("expected gossip");
    };
    gossip.me.price = Some(wild);
    gossip.entries = vec![GossipEntry {
        contact: contact(2),
        rtt_us: None,
        direct_us: None,
        position: None,
        bearings: None,
        price: Some(wild),
    }];
    let checked = |body| {
        let mut message = enveloped(body);
        message.check().unwrap();
        message.body
    };
    let Body::Gossip(gossip) = checked(Body::Gossip(gossip)) else {
        panic!("expected gossip");
    };
    let clamped = Price {
        half_us: HALF_US_MAX,
        provider: 3,
        link_us: Some(1),
    };
    assert_eq!(gossip.me.price, Some(clamped));
    assert_eq!(gossip.entries[0].price, Some(clamped.relayed()));
    let mut down = super::switch::down(0, &[1]);
    (down.price, down.edge_us) = (Some(wild), Some(u32::MAX));
    let Body::Beat(beat) = checked(Body::Beat(Box::new(Heartbeat::Down(down)))) else {
        panic!("expected a heartbeat");
    };
    let Heartbeat::Down(down) = *beat else {
        panic!("expected a downward heartbeat");
    };
    assert_eq!(
        (down.price, down.edge_us),
        (Some(clamped), Some(COST_US_MAX))
    );
}

#[test]
fn accepts_prices_before_the_first_join() {
    let mut machine = machine(Seed::new(1), 1, 0);
    let now = opus_core::Time::from_secs(1);
    for command in [Command::Price { half_us: u32::MAX }, super::join_tree()] {
        feed(&mut machine, now, Input::Command(command));
    }
    assert!(machine.poll_timeout().is_some());
    assert_eq!(machine.status(OVERLAY).unwrap().parent_edge.cost_us, 0);
}
