//! Regression tests: minimised schedules that exposed defects.

use std::time::Duration;

use opus_core::{ClusterRef, Contact, Input, Machine, Output, pack::Few};

use super::{
    formed,
    recovery::{self, FaultFreeRun},
    scene::{Scene, Step, id_of},
};
use crate::{Dicast, Message, membership::rejoin, timer::Timer, wire::Hello};

fn machine(run: &FaultFreeRun, node: u8) -> (Dicast, opus_core::Time) {
    let node = run.scene.node(node).unwrap();
    (node.machine.clone(), node.clock)
}

/// A root grants its own epochs, and its former parent may have granted the next epoch of the old
/// name.
#[test]
fn a_cluster_that_becomes_the_root_takes_a_new_name() {
    let run = formed(3, 1, 1);
    let (mut machine, now) = machine(&run, 1);
    let before = machine.ctx.tree.roles[&1].view.cluster;
    let above = machine.ctx.tree.roles[&1].up.as_ref().unwrap().view.cluster;
    let message = Message::BecomeRoot(above);
    let from = id_of(0);
    machine.handle(now, Input::Received { from, message });
    let after = &machine.ctx.tree.roles[&1];
    assert!(after.up.is_none());
    assert_ne!(after.view.cluster.id, before.id);
}

/// Two nodes that take each other for the root must not forward an announcement in a loop.
#[test]
fn announcement_is_forwarded_once_per_heartbeat() {
    let run = formed(6, 2, 1);
    let (mut machine, now) = machine(&run, 4);
    let hint = Hello {
        root: ClusterRef { id: 1, epoch: 1 },
        height: 1,
        size: 0,
        contacts: Few(vec![Contact::bare(id_of(7))]),
        relayed: false,
    };
    let mut passed = 0;
    for _ in 0..10 {
        let message = Message::Hello(hint.clone());
        let from = id_of(5);
        machine.handle(now, Input::Received { from, message });
        while let Some(output) = machine.poll_output() {
            if let Output::Send { message, .. } = output {
                passed += usize::from(matches!(message, Message::Hello(_)));
            }
        }
    }
    assert_eq!(passed, 1);
}

/// A search must end when the agent confirms the old membership.
#[test]
fn confirmed_membership_ends_the_search() {
    let mut run = formed(3, 2, 1);
    let it = std::rc::Rc::make_mut(run.scene.nodes[2].as_mut().unwrap());
    let now = it.clock;
    rejoin::lose_membership(&mut it.machine.ctx, &mut it.machine.relocation, now, 1);
    assert!(it.machine.ctx.timers.get(Timer::JoinSearch(1)).is_some());
    let rest = recovery::recovers(&run.end()).unwrap();
    assert!(!rest.directory);
}

/// Each node can ask only the other, so they must not both wait.
#[test]
fn two_nodes_that_know_only_each_other_become_a_tree() {
    let mut run = FaultFreeRun::new(Scene::new(2, 2, 1));
    run.start(0, Some(1)).unwrap();
    run.start(1, Some(0)).unwrap();
    let rest = recovery::recovers(&run.end()).unwrap();
    assert!(!rest.directory);
}

/// The survivor has only dead seeds, so the agent that evicted it must remember it.
#[test]
fn root_finds_an_evicted_member_again() {
    let mut scene = formed(3, 2, 12).end();
    for step in [
        Step::Crash(1),
        Step::Restart { node: 1, seed: 2 },
        Step::Crash(2),
    ] {
        assert_eq!(scene.apply(step), Ok(true));
    }
    let mut run = FaultFreeRun::new(scene);
    run.run(Duration::from_secs(1)).unwrap();
    let rest = recovery::recovers(&run.end()).unwrap();
    assert!(!rest.directory);
}
