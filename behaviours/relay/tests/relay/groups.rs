//! Groups with several programs per node, and complete flows of many senders.

use opus_core::{NodeId, Rng, Seed, testing::test_seed};
use opus_model::Class;
use opus_relay::{Behind, Command, Config, Event, FlowId, SendOptions, program_id};
use rand::{RngExt, seq::IndexedRandom};

use crate::net::{
    BOOT, Faults, LOSSLESS, Net, OVERLAY,
    commands::open,
    id, payload,
    programs::{KEEP_FOR, ms, policy, range},
};

const TIMED: Class = Class::Timed { deadline: ms(300) };

/// A group in which all nodes receive. Each program is a node and an id.
struct Group {
    net: Net,
    programs: Vec<(usize, NodeId)>,
    sent: Vec<u64>,
}

impl Group {
    /// A binary tree of `nodes`, with `each` programs at every node in `sending`.
    fn new(mut net: Net, sending: &[usize], each: u16) -> Self {
        let nodes = net.nodes.len();
        net.policy(policy(Behind::Wait, 8_192));
        let parents: Vec<_> = (0..nodes)
            .map(|node| Some(node.checked_sub(1)? / 2))
            .collect();
        net.tree(&parents);
        let at = |&node: &usize| (0..each).map(move |index| (node, program_id(id(node), index)));
        let programs: Vec<_> = sending.iter().flat_map(at).collect();
        let sent = vec![0; programs.len()];
        let mut group = Self {
            net,
            programs,
            sent,
        };
        for node in 0..nodes {
            let is_edge =
                |&other: &usize| parents[node] == Some(other) || parents[other] == Some(node);
            group.net.mesh(node, (0..nodes).filter(is_edge));
            group.net.sink_with_last(node, 0);
        }
        group.net.run_for(ms(1));
        group.list_living();
        for &(node, source) in &group.programs {
            group.net.start_sender(node, source);
        }
        group
    }

    fn list_living(&mut self) {
        let living = self
            .programs
            .iter()
            .filter(|(node, _)| self.net.nodes[*node].alive);
        let ids: Vec<NodeId> = living.map(|&(_, source)| source).collect();
        for node in 0..self.net.nodes.len() {
            self.net.list(node, &ids);
        }
    }

    /// Lets each living program send `rounds` frames at 50 per second, as far as its window allows.
    fn talk(&mut self, rounds: u64) {
        for _ in 0..rounds {
            for (&(node, source), sent) in self.programs.iter().zip(&mut self.sent) {
                if self.net.nodes[node].alive {
                    let result =
                        self.net
                            .send_as(node, source, payload(*sent), SendOptions::default());
                    *sent += u64::from(result.is_ok());
                }
            }
            self.net.run_for(ms(20));
        }
    }

    fn living(&self) -> Vec<usize> {
        (0..self.net.nodes.len())
            .filter(|&node| self.net.nodes[node].alive)
            .collect()
    }

    /// Whether following parents from `node` leads to `ancestor` over living nodes.
    fn is_below(&self, mut node: usize, ancestor: usize) -> bool {
        while node != ancestor {
            match self.net.parents[node].filter(|&parent| self.net.nodes[parent].alive) {
                Some(parent) => node = parent,
                None => return false,
            }
        }
        true
    }

    /// Gives `node` a random parent in the tree of `root`, outside its own branch.
    fn move_node(&mut self, rng: &mut Rng, node: usize, root: usize) {
        let mut others = self.living();
        others.retain(|&other| self.is_below(other, root) && !self.is_below(other, node));
        let parent = *others.choose(rng).expect("the root qualifies");
        if let Some(before) = self.net.parents[node].filter(|&before| before != parent) {
            let (overlay, child) = (OVERLAY, id(node));
            self.net
                .command(before, Command::ChildMoved { overlay, child });
        }
        self.net.attach(node, parent);
    }

    /// Crashes `victim`, and repairs the tree up to 4 s later. Returns the root.
    fn crash(&mut self, rng: &mut Rng, victim: usize, mut root: usize) -> usize {
        if rng.random() {
            self.net.nodes[victim].alive = false;
        } else {
            self.net.kill(victim);
        }
        self.talk(rng.random_range(0..200));
        let mut orphans = self.living();
        orphans.retain(|&node| self.net.parents[node] == Some(victim));
        if victim == root {
            root = *self.living().choose(rng).expect("some survive");
            self.net.parents[root] = None;
        }
        for node in self.living() {
            self.net.edges(node);
        }
        for orphan in orphans.into_iter().filter(|&orphan| orphan != root) {
            self.move_node(rng, orphan, root);
            self.talk(rng.random_range(0..10));
        }
        self.list_living();
        root
    }

    /// Asserts that all living nodes have all frames of the living programs, and a prefix of the
    /// others'.
    fn assert_complete(&self, context: &str) {
        for node in self.living() {
            for (&(at, source), &sent) in self.programs.iter().zip(&self.sent) {
                let got = self.net.numbers_of(node, source);
                let count = if self.net.nodes[at].alive {
                    sent
                } else {
                    got.len() as u64
                };
                assert!(
                    got == range(0..count),
                    "{context}: {node} has {} of {count} from {at}",
                    got.len()
                );
            }
            assert_eq!(self.net.gaps(node), 0, "{context}");
        }
        self.net.assert_no_offence();
    }

    fn assert_stable(&self, context: &str) {
        for (&(node, source), &sent) in self.programs.iter().zip(&self.sent) {
            let stable = Event::Stable {
                overlay: OVERLAY,
                source,
                flow: 0,
                seq: BOOT + sent,
            };
            let node = &self.net.nodes[node];
            assert!(!node.alive || node.events.contains(&stable), "{context}");
        }
    }
}

fn net(nodes: usize, class: Class) -> Net {
    Net::new(nodes, class, Config::default(), 1, LOSSLESS)
}

#[test]
fn programs_at_one_node_have_their_own_sequences() {
    for class in [TIMED, Class::Complete] {
        let mut group = Group::new(net(3, class), &[1, 2], 3);
        group.talk(10);
        let (node, source) = group.programs[1];
        let (overlay, flow) = (OVERLAY, 0);
        let flow = FlowId {
            overlay,
            source,
            flow,
        };
        let next = |net: &mut Net| net.nodes[node].forward.next_seq_of(net.now, flow);
        assert_eq!(next(&mut group.net), Some(BOOT + 11));
        group
            .net
            .command(node, Command::SenderGone { overlay, source });
        assert_eq!(next(&mut group.net), None);
        group.talk(5);
        group.net.start_sender(node, source);
        assert_eq!(next(&mut group.net), Some(BOOT + 11));
        group.talk(5);
        group.net.run_for(ms(1_000));
        assert_eq!(group.sent, [20, 15, 20, 20, 20, 20]);
        group.assert_complete("");
    }
}

#[test]
#[ignore = "slow"]
fn frames_of_64_senders_cross_each_edge_once() {
    let mut group = Group::new(net(16, Class::Complete), &(0..16).collect::<Vec<_>>(), 4);
    group.net.run_for(ms(1_000));
    group.talk(20);
    group.net.run_for(ms(3_000));
    group.assert_complete("");
    group.assert_stable("");
    assert_eq!(group.net.sends.values().sum::<u64>(), 64 * 20 * 15);
    let control = group.net.bytes_of[0];
    group.net.run_for(ms(10_000));
    assert_eq!(group.net.bytes_of[0], control, "an idle group is quiet");
}

#[test]
fn frame_is_stable_only_once_the_farthest_member_has_it() {
    let mut group = Group::new(net(7, Class::Complete), &[3], 1);
    group.net.run_for(ms(1_000));
    group.net.unread.insert((2, 6));
    group.talk(1);
    group.net.run_for(ms(1_400));
    assert_eq!(group.net.stats(3, 3).progress.stable, BOOT);
    group.net.read_again(2, 6);
    group.net.run_for(ms(1_400));
    group.assert_stable("");
}

#[test]
#[ignore = "slow"]
fn complete_group_survives_edge_changes_and_crashes() {
    for seed in 0..12 {
        let mut rng = Seed::new(test_seed(seed)).derive("group", 0).rng();
        let faults = Faults {
            jitter: ms(seed % 2 * 5),
            loss: (seed % 3) as f64 * 0.01,
            ..LOSSLESS
        };
        let net = Net::new(10, Class::Complete, Config::default(), seed, faults);
        let mut group = Group::new(net, &[0, 1, 4, 7, 8, 9], 1);
        let mut root = 0;
        for step in 1..=20 {
            group.talk(rng.random_range(1..20));
            let node = *group.living().choose(&mut rng).expect("some survive");
            if step % 6 == 0 {
                let victim = if step == 12 { root } else { node };
                root = group.crash(&mut rng, victim, root);
            } else if node != root {
                group.move_node(&mut rng, node, root);
            }
        }
        group.net.run_for(ms(6_000));
        group.assert_complete(&format!("seed {seed}"));
        group.assert_stable(&format!("seed {seed}"));
    }
}

#[test]
fn late_member_gets_the_last_messages_of_a_sender_that_has_left() {
    for class in [TIMED, Class::Complete] {
        let mut group = Group::new(net(5, class), &[1, 2], 1);
        group.net.kill(4);
        group.net.edges(1);
        group.talk(20);
        group.net.run_for(ms(1_000));
        group.net.kill(2);
        let mut net = group.net;
        // The group changes its key, and the newcomer knows only the new one.
        net.restart(4);
        for node in 0..5 {
            net.command(node, open(class, [8; 32]));
            net.command(node, open(class, [9; 32]));
        }
        net.policy(policy(Behind::Wait, 8_192));
        net.list(4, &[id(1), id(2)]);
        net.sink_with_last(4, 2);
        net.attach(4, 3);
        net.mesh(3, [1, 4]);
        net.mesh(4, [3]);
        net.run_for(ms(3_000));
        for sender in [1, 2] {
            assert_eq!(
                net.numbers_of(4, id(sender)),
                [18, 19],
                "{class:?} {sender}"
            );
        }
        net.assert_no_offence();
    }
}

#[test]
fn relisted_sender_repeats_no_frame() {
    let mut group = Group::new(net(3, Class::Complete), &[1], 1);
    group.talk(10);
    group.net.run_for(ms(1_000));
    // Node 2 forgets the flow, while the others still keep its frames.
    group.net.policy(opus_relay::Policy::new(
        Behind::Wait,
        ms(2_000),
        1 << 20,
        ms(900_000),
    ));
    group.net.list(2, &[]);
    group.net.run_for(ms(700_000));
    group.list_living();
    group.talk(10);
    group.net.run_for(ms(1_000));
    group.assert_complete("");
}

#[test]
fn returning_member_awaits_the_frames_that_an_unreachable_sender_keeps() {
    for is_back in [true, false] {
        let mut group = Group::new(net(4, Class::Complete), &[2], 1);
        group.talk(10);
        group.net.run_for(ms(1_000));
        group.net.parents[3] = None;
        group.net.attach(1, 0);
        group.talk(300);
        group.net.run_for(ms(1_000));
        // After their restart, the nodes between 2 and 3 have only the last ten frames.
        for node in [0, 1] {
            group.net.kill(node);
            group.net.restart(node);
        }
        group.net.policy(policy(Behind::Wait, 8_192));
        group.list_living();
        group.net.attach(1, 0);
        group.net.attach(2, 0);
        group.talk(10);
        let mut net = group.net;
        net.run_for(ms(1_000));
        net.parents[2] = None;
        net.attach(3, 1);
        net.run_for(ms(20_000));
        assert_eq!(net.numbers_of(3, id(2)), range(0..10));
        if is_back {
            net.attach(2, 0);
        }
        net.run_for(if is_back { ms(2_000) } else { KEEP_FOR });
        let rest = range(if is_back { 10 } else { 310 }..320);
        assert_eq!(net.numbers_of(3, id(2))[10..], rest);
        assert_eq!(net.gaps(3), usize::from(!is_back));
    }
}
