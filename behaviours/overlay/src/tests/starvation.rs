//! Members leave a parent that is alive but passes on too few frames.

use std::time::Duration;

use super::{
    OVERLAY, World,
    failover::{NODES, children_of, settled},
    id,
};
use crate::{AvoidReason, Command, Event, FlowProgress};

const REPORT: Duration = Duration::from_millis(200);
const FRAMES_PER_REPORT: u64 = 10;

/// A timed stream, as the nodes report it to their members.
struct Stream {
    top: u64,
    in_time: Vec<u64>,
    /// Frames per report that arrived at each member last.
    arrived: Vec<u64>,
}

impl Stream {
    fn start(world: &mut World) -> Self {
        let mut stream = Self {
            top: 0,
            in_time: vec![0; NODES],
            arrived: vec![0; NODES],
        };
        stream.run(world, 3, |_, _| FRAMES_PER_REPORT);
        stream
    }

    /// `passed` gives the frames per report that a parent passes to a child.
    fn run(&mut self, world: &mut World, seconds: u32, passed: impl Fn(usize, usize) -> u64) {
        for _ in 0..5 * seconds {
            self.top += FRAMES_PER_REPORT;
            let parents = world.parents();
            for member in 0..NODES {
                let path = std::iter::successors(Some(member), |it| parents[it]).take(NODES);
                let edges = path.map(|child| {
                    parents[&child].map_or(FRAMES_PER_REPORT * u64::from(child == 0), |it| {
                        passed(it, child)
                    })
                });
                self.arrived[member] = edges.min().unwrap();
                self.in_time[member] += self.arrived[member];
                let progress = FlowProgress {
                    flow: 1,
                    top: self.top,
                    in_time: Some(self.in_time[member]),
                    bytes: 1_000 * self.in_time[member],
                };
                let deadline = Some(Duration::from_secs(2));
                if self.arrived[member] > 0 {
                    world.command(
                        member,
                        Command::Progress {
                            overlay: OVERLAY,
                            progress,
                            deadline,
                        },
                    );
                }
            }
            world.run_for(REPORT);
        }
    }

    fn starving(&self) -> Vec<usize> {
        (0..NODES)
            .filter(|&it| self.arrived[it] < FRAMES_PER_REPORT)
            .collect()
    }
}

fn avoids(world: &World, member: usize, peer: usize, why: AvoidReason) -> bool {
    let avoided = world.net.machine(id(member)).starvation(OVERLAY).avoided;
    avoided
        .iter()
        .any(|it| it.peer == id(peer) && it.why == why)
}

#[test]
#[ignore = "slow"]
fn source_replaces_an_only_child_that_drops_or_withholds_frames() {
    for (seed, frames) in [(1, 0), (2, 7)] {
        let mut world = settled(seed);
        let mut stream = Stream::start(&mut world);
        let weak = children_of(&world, 0)[0];
        let children = children_of(&world, weak);
        stream.run(&mut world, 5, |parent, _| {
            if parent == weak {
                frames
            } else {
                FRAMES_PER_REPORT
            }
        });
        // Further down, it still attracts members that have not tried it (docs/internals/lines.md).
        let starving = stream.starving();
        assert!(starving.len() <= 3, "seed {seed}: {starving:?}");
        let attracted = children_of(&world, weak);
        assert!(
            starving.iter().all(|it| attracted.contains(it)),
            "seed {seed}"
        );
        assert!(avoids(&world, 0, weak, AvoidReason::Reported));
        for child in children {
            assert!(!starving.contains(&child), "seed {seed}: {child}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn demoted_member_does_not_displace_its_successor() {
    let mut world = settled(1);
    let mut stream = Stream::start(&mut world);
    let weak = children_of(&world, 0)[0];
    let passed = |parent, _| FRAMES_PER_REPORT * u64::from(parent != weak);
    stream.run(&mut world, 5, passed);
    let before = world.status(weak).unwrap().moves;
    stream.run(&mut world, 60, passed);
    assert_ne!(children_of(&world, 0), [weak]);
    let moves = world.status(weak).unwrap().moves - before;
    assert!(moves <= 4, "{moves}");
}

#[test]
#[ignore = "slow"]
fn members_of_an_ordinary_tree_leave_a_withholding_parent() {
    let mut world = World::settled(3, NODES, 4);
    let mut stream = Stream::start(&mut world);
    let weak = (1..NODES)
        .max_by_key(|&it| children_of(&world, it).len())
        .unwrap();
    stream.run(&mut world, 10, |parent, _| {
        FRAMES_PER_REPORT * u64::from(parent != weak)
    });
    assert_eq!(stream.starving(), []);
}

/// The members cannot tell this from a lossy line of the source's child, and switch parents for two
/// minutes (docs/internals/lines.md).
#[test]
#[ignore = "slow"]
fn tree_settles_although_the_source_loses_frames() {
    let mut world = settled(4);
    let mut stream = Stream::start(&mut world);
    let mut moves = Vec::new();
    for _ in 0..3 {
        let total =
            |world: &World| -> u32 { (0..NODES).map(|it| world.status(it).unwrap().moves).sum() };
        let before = total(&world);
        stream.run(&mut world, 60, |parent, _| {
            if parent == 0 { 7 } else { FRAMES_PER_REPORT }
        });
        moves.push(total(&world) - before);
        assert!(stream.arrived[1..].iter().all(|&it| it == 7));
    }
    // A few switches to cheaper parents remain.
    assert!(moves[2] <= 8, "{moves:?}");
}

#[test]
#[ignore = "slow"]
fn no_member_is_starved_when_the_source_pauses() {
    let mut world = settled(4);
    let mut stream = Stream::start(&mut world);
    world.run_secs(2);
    stream.run(&mut world, 3, |_, _| FRAMES_PER_REPORT);
    world.run_secs(20);
    let mut events = world.net.events.iter();
    assert!(!events.any(|(.., event)| matches!(event, Event::Starved { .. })));
}

#[test]
#[ignore = "slow"]
fn member_with_a_weak_line_of_its_own_backs_off() {
    let mut world = settled(5);
    let mut stream = Stream::start(&mut world);
    let leaf = leaf_of(&world);
    let before = world.status(leaf).unwrap().moves;
    stream.run(&mut world, 60, |_, child| {
        if child == leaf { 5 } else { FRAMES_PER_REPORT }
    });
    let status = world.status(leaf).unwrap();
    let starvation = world.net.machine(id(leaf)).starvation(OVERLAY);
    assert!(starvation.is_starved && starvation.suspects_own_line);
    assert!(
        (1..=4).contains(&(status.moves - before)),
        "{}",
        status.moves - before
    );
}

fn leaf_of(world: &World) -> usize {
    (1..NODES)
        .find(|&it| children_of(world, it).is_empty())
        .unwrap()
}

#[test]
#[ignore = "slow"]
fn member_leaves_a_forger_and_then_stays() {
    let mut world = settled(5);
    let leaf = leaf_of(&world);
    let forger = world.parents()[&leaf].unwrap();
    let (overlay, peer) = (OVERLAY, id(forger));
    world.command(leaf, Command::Forged { overlay, peer });
    world.run_secs(1);
    assert_ne!(world.parents()[&leaf], Some(forger));
    assert!(avoids(&world, leaf, forger, AvoidReason::Forged));
    world.run_secs(20);
    let parent = world.parents()[&leaf];
    world.run_secs(60);
    assert_eq!(world.parents()[&leaf], parent);
}

#[test]
#[ignore = "slow"]
fn member_without_any_frames_tries_several_parents_before_it_waits() {
    let mut world = settled(5);
    let mut stream = Stream::start(&mut world);
    let leaf = leaf_of(&world);
    stream.run(&mut world, 10, |_, child| {
        FRAMES_PER_REPORT * u64::from(child != leaf)
    });
    let avoided = world.net.machine(id(leaf)).starvation(OVERLAY).avoided;
    assert!((3..=5).contains(&avoided.len()), "{avoided:?}");
}
