//! Tests that every node's answers hold under message loss and crashes.

use std::{cell::Cell, collections::BTreeMap, rc::Rc, time::Duration};

use opus_core::{NodeId, Rng, Time, testing::LinkFault};
use rand::RngExt;

use super::world::World;
use crate::{
    Command, Event, Message, Refusal, Scope,
    aggregate::{AggregateAnswer, Function, KeyError, KeyId, KeySpec, Sample, Value},
};

pub(super) const LOAD: KeyId = KeyId(1);
pub(super) const MARK: KeyId = KeyId(2);
const EXACT: KeyId = KeyId(3);

pub(super) fn load() -> KeySpec {
    KeySpec::new(Function::Mean, (0.0, 100.0), 0.5)
}

pub(super) fn mark() -> KeySpec {
    KeySpec::new(Function::Sum, (0.0, 100.0), 0.0).eager()
}

pub(super) fn set(world: &mut World, node: NodeId, key: KeyId, value: f64) {
    let sample = Sample::Number(value);
    world.net.command(node, Command::Set { id: 9, key, sample });
}

/// Random walks of the nodes' values, with their full history.
pub(super) struct Walk {
    rng: Rng,
    values: BTreeMap<NodeId, f64>,
    /// Each node's values with their start times.
    past: BTreeMap<NodeId, Vec<(Time, f64)>>,
}

impl Walk {
    pub(super) fn new(world: &World, rng: Rng) -> Self {
        let nodes = world.alive().into_iter();
        Self {
            rng,
            values: nodes.map(|node| (node, 50.0)).collect(),
            past: BTreeMap::new(),
        }
    }

    pub(super) fn step(&mut self, world: &mut World) {
        let now = world.net.now();
        for node in world.alive() {
            let value = self.values.get_mut(&node).unwrap();
            *value = (*value + self.rng.random_range(-1.0..1.0)).clamp(0.0, 100.0);
            // Record the value at wire precision.
            let seen = load().admit(*value).map(f64::from).unwrap();
            self.past.entry(node).or_default().push((now, seen));
            set(world, node, LOAD, *value);
        }
    }

    /// Returns the minimum and maximum of a node's values since `from`.
    fn between(&self, node: NodeId, from: Time) -> (f64, f64) {
        let past = &self.past[&node];
        let before = past.partition_point(|(at, _)| *at <= from);
        let since = &past[before.saturating_sub(1)..];
        let fold = |(lo, hi): (f64, f64), (_, x): &(Time, f64)| (lo.min(*x), hi.max(*x));
        since.iter().fold((f64::MAX, f64::MIN), fold)
    }

    /// Asserts that the reported mean is possible for the nodes in `of`.
    pub(super) fn assert_holds(&self, world: &World, answer: &AggregateAnswer, of: &[NodeId]) {
        let start = world.net.now().since(Time::ZERO);
        let from = Time::ZERO + start.saturating_sub(answer.age);
        let n = of.len() as f64;
        let sums = of.iter().fold((0.0, 0.0), |(lo, hi), node| {
            let (lower, upper) = self.between(*node, from);
            (lo + lower, hi + upper)
        });
        assert!(
            answer.lo <= sums.1 / n && answer.hi >= sums.0 / n,
            "{answer:?} is not within {} and {}",
            sums.0 / n,
            sums.1 / n
        );
    }
}

pub(super) fn tree(nodes: u32, seed: u64) -> World {
    let mut world = World::new(nodes, 4, seed);
    world.start_all(Duration::from_millis(100));
    world.define(3, LOAD, load());
    world.define(3, MARK, mark());
    world
}

#[test]
#[ignore = "slow"]
fn mean_stays_within_bounds_under_message_loss() {
    let mut world = tree(60, 51);
    world.lose(0.03);
    let mut walk = Walk::new(&world, opus_core::Seed::new(51).rng());
    let mut widest = 0.0_f64;
    for second in 0..120 {
        walk.step(&mut world);
        world.run(1);
        if second < 80 {
            continue;
        }
        let everyone = world.alive();
        for &node in &everyone {
            let members = world.answer(node, KeyId::MEMBERS);
            let members = members.expect("the count is known");
            assert_eq!((members.lo, members.hi), (60.0, 60.0), "{members:?}");
            let answer = world.answer(node, LOAD);
            let answer = answer.expect("the mean is known");
            assert_eq!((answer.count, answer.double_max), (60, 0), "{answer:?}");
            walk.assert_holds(&world, &answer, &everyone);
            widest = widest.max((answer.hi - answer.lo) / 2.0);
        }
    }
    assert!(widest <= 0.5 * 1.01, "half width {widest} of .5");
    assert!(widest > 0.1, "filters are in use: {widest}");
}

#[test]
#[ignore = "slow"]
fn only_exact_keys_are_reported_between_heartbeats() {
    for (key, before) in [(LOAD, false), (EXACT, true)] {
        let mut world = tree(60, 53);
        world.run(60);
        let spec = KeySpec::new(Function::Sum, (0.0, 1e6), 0.0);
        world.define(3, EXACT, spec);
        world.run(5);
        let heartbeats = Rc::new(Cell::new(0));
        let noted = Rc::clone(&heartbeats);
        world.net.set_fault(move |_, _, _, message: &Message| {
            let of_cluster =
                matches!(message, Message::Heartbeat(heartbeat) if heartbeat.child.is_some());
            noted.set(noted.get() + u32::from(of_cluster));
            LinkFault::Deliver
        });
        let roles = world.clusters();
        let clusters = roles.values().filter(|(_, view)| view.level == 1).count();
        for second in 0..20_u32 {
            for node in world.alive() {
                set(&mut world, node, key, f64::from(second * 5));
            }
            world.run(1);
        }
        let each = f64::from(heartbeats.get()) / 20.0 / (clusters as f64 - 1.0);
        assert_eq!(
            each > 1.2,
            before,
            "{key:?}: {each} heartbeats per second and cluster"
        );
    }
}

#[test]
fn eager_value_and_withdrawal_propagate_immediately() {
    let mut world = tree(60, 52);
    world.run(60);
    let of = |world: &World, node| world.answer(node, MARK).map(|answer| answer.value);
    for node in world.alive() {
        set(&mut world, node, MARK, 0.0);
    }
    world.run(3);
    let one = World::id(17);
    set(&mut world, one, MARK, 2.0);
    world.run_for(Duration::from_millis(700));
    for node in world.alive() {
        assert_eq!(of(&world, node), Some(Value::Number(2.0)), "{node:?}");
    }
    world.net.command(one, Command::Unset { id: 1, key: MARK });
    world.run_for(Duration::from_millis(700));
    for node in world.alive() {
        assert_eq!(of(&world, node), Some(Value::Number(0.0)), "{node:?}");
        let answer = world.answer(node, MARK);
        assert_eq!(answer.unwrap().count, 59);
    }
}

#[test]
#[ignore = "slow"]
fn counts_stay_correct_when_agents_crash() {
    let mut world = tree(60, 53);
    let mut walk = Walk::new(&world, opus_core::Seed::new(53).rng());
    // Wait until no cluster has moved recently, or a new root would inherit its temporarily missing
    // nodes.
    for _ in 0..100 {
        walk.step(&mut world);
        world.run(1);
    }
    let root = world.root();
    let agents: Vec<NodeId> = world.clusters().values().map(|(agent, _)| *agent).collect();
    let victim = *agents.iter().find(|agent| **agent != root).unwrap();
    let before = world.alive();
    world.crash(victim.index());
    world.crash(root.index());
    for second in 0..40 {
        walk.step(&mut world);
        world.run(1);
        for node in world.alive() {
            let Some(members) = world.answer(node, KeyId::MEMBERS) else {
                continue;
            };
            // Every surviving node is counted or reported as missing.
            let counted = members.hi + members.missing_max as f64;
            assert!(counted >= 58.0, "after {second} s {node:?}: {members:?}");
            assert!(members.lo <= before.len() as f64, "{members:?}");
        }
    }
    world.assert_one_tree();
    for node in world.alive() {
        let members = world.answer(node, KeyId::MEMBERS).unwrap();
        assert_eq!((members.lo, members.hi), (58.0, 58.0), "{members:?}");
        // A crashed agent's record of missing nodes is lost.
        assert!(members.missing_max <= 4, "{members:?}");
        let answer = world.answer(node, LOAD).unwrap();
        assert_eq!(answer.count, 58);
        walk.assert_holds(&world, &answer, &world.alive());
        let (machine, now) = (world.machine(node), world.net.now());
        let own = machine.view(now, LOAD, Scope::Own).unwrap();
        assert!(own.hi - own.lo < 1e-6, "{own:?}");
        assert!(machine.view(now, LOAD, Scope::Cluster).is_some());
    }
}

#[test]
#[ignore = "slow"]
fn each_partition_reports_the_missing_nodes() {
    let mut world = tree(60, 55);
    world.run(60);
    world.cut(|id| id.index() % 5 < 2);
    for second in 0..60 {
        world.run(1);
        for node in world.alive() {
            let Some(members) = world.answer(node, KeyId::MEMBERS) else {
                continue;
            };
            let known = members.count + members.missing_max;
            assert!(known >= 60, "after {second} s {node:?}: {members:?}");
        }
    }
    let of = |world: &World, index| {
        let members = world.answer(World::id(index), KeyId::MEMBERS);
        members.map(|members| members.count)
    };
    for _ in 0..120 {
        if (of(&world, 0), of(&world, 4)) == (Some(24), Some(36)) {
            return;
        }
        world.run(1);
    }
    panic!("{:?} and {:?} of 24 and 36", of(&world, 0), of(&world, 4));
}

#[test]
fn refuses_invalid_commands_with_a_reason() {
    let mut world = tree(12, 54);
    world.run(30);
    let (mine, other) = (World::id(3), World::id(5));
    let narrow = KeySpec {
        range: (1.0, 1.0),
        ..load()
    };
    let spec = |key, spec| Command::Spec { id: 1, key, spec };
    let commands = [
        (
            mine,
            spec(LOAD, narrow),
            Refusal::Spec(KeyError::RangeNarrow),
        ),
        (mine, spec(KeyId::MEMBERS, load()), Refusal::BuiltIn),
        (other, spec(LOAD, load()), Refusal::Owned(mine)),
        (other, Command::Unset { id: 1, key: LOAD }, Refusal::NoValue),
        (
            other,
            Command::Set {
                id: 1,
                key: LOAD,
                sample: Sample::Number(f64::NAN),
            },
            Refusal::Sample,
        ),
    ];
    for (node, command, reason) in commands {
        let reported = world.net.events.len();
        world.net.command(node, command.clone());
        let refused = Event::Refused { id: 1, reason };
        let events = &world.net.events[reported..];
        assert!(
            events
                .iter()
                .any(|(_, at, event)| *at == node && *event == refused),
            "{command:?}: {events:?}"
        );
    }
    // The owner may change the key, and the change reaches all nodes.
    let wider = KeySpec {
        range: (0.0, 1_000.0),
        ..load()
    };
    world.net.command(mine, spec(LOAD, wider));
    world.run(2);
    for node in world.alive() {
        assert_eq!(world.machine(node).spec(LOAD), Some(&wider), "{node:?}");
    }
}
