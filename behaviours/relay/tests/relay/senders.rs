//! Multi-sender overlays: every node receives every frame, and pruning leaves the fastest paths.

use std::time::Duration;

use opus_core::NodeId;
use opus_model::Class;
use opus_relay::{Command, Config, FrameResult, SendOptions, program_id};

use crate::net::{self, Faults, LOSSLESS, Net, OVERLAY, att, commands::START_SOURCE, id, payload};

const DEADLINE: Duration = Duration::from_millis(300);
const SENDERS: [usize; 3] = [0, 3, 7];

/// A ring of ten nodes with chords, in which three send and all receive.
fn net(copies: usize, loss: f64) -> Net {
    let class = Class::Timed { deadline: DEADLINE };
    let faults = Faults { loss, ..LOSSLESS };
    let mut net = Net::new(10, class, Config::default(), 9, faults);
    let edges = (0..10)
        .map(|a| (a, (a + 1) % 10))
        .chain([(0, 5), (2, 7), (4, 8)]);
    let edges: Vec<(usize, usize)> = edges.collect();
    for &(a, b) in &edges {
        net.connect(a, b);
    }
    for node in 0..10 {
        let ends = edges.iter().filter_map(|&(a, b)| match node {
            _ if a == node => Some(b),
            _ if b == node => Some(a),
            _ => None,
        });
        net.mesh(node, ends);
        let senders: Vec<NodeId> = SENDERS.iter().map(|&node| id(node)).collect();
        let command = Command::Senders {
            nodes: [].into(),
            overlay: OVERLAY,
            senders,
            copies,
        };
        net.command(node, command);
        net.sink(node, None);
    }
    for sender in SENDERS {
        net.command(sender, START_SOURCE);
    }
    net
}

/// Sends `frames` from each sender at 100 per second. Returns the link sends per frame.
fn stream(net: &mut Net, frames: u64) -> f64 {
    let before: u64 = net.sends.values().sum();
    for frame in 0..frames {
        for sender in SENDERS {
            net.send(sender, &[payload(frame)])
                .expect("the node is a listed sender");
        }
        net.run_for(Duration::from_millis(10));
    }
    let sends = net.sends.values().sum::<u64>() - before;
    sends as f64 / (frames * SENDERS.len() as u64) as f64
}

/// Frames delivered at each node, from all senders.
fn got(net: &Net) -> Vec<usize> {
    (0..10)
        .map(|node| net.nodes[node].got[&att(node)].len())
        .collect()
}

#[test]
fn pruning_leaves_one_tree_per_sender() {
    let mut net = net(1, 0.0);
    let first = stream(&mut net, 30);
    let later = stream(&mut net, 300);
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [990; 10]);
    assert!(first > 12.0, "floods all edges at first: {first}");
    assert!(later < 9.5, "nine sends reach nine others: {later}");
    net.assert_no_offence();
}

#[test]
fn frames_bypass_a_crashed_neighbour() {
    let mut net = net(1, 0.0);
    stream(&mut net, 300);
    net.run_for(Duration::from_secs(1));
    net.kill(1);
    net.kill(5);
    let before = got(&net);
    stream(&mut net, 300);
    net.run_for(Duration::from_secs(1));
    for (node, now) in got(&net).into_iter().enumerate() {
        if ![1, 5].contains(&node) {
            let lost = 900 - (now - before[node]);
            assert!(lost <= 6, "{node} lost {lost}: more than were in flight");
        }
    }
}

#[test]
#[ignore = "slow"]
fn two_eager_peers_compensate_for_lossy_links() {
    let lossy = |copies| {
        let mut net = net(copies, 0.02);
        let sends = stream(&mut net, 1_000);
        net.run_for(Duration::from_secs(1));
        let worst = got(&net).into_iter().min().expect("ten nodes") as f64 / 3_000.0;
        (worst, sends)
    };
    let (one, two) = (lossy(1), lossy(2));
    assert!(two.0 > 0.99 && two.0 > one.0, "{one:?} {two:?}");
    assert!(two.1 < 20.0, "{two:?}");
}

#[test]
fn relisted_sender_continues_its_sequence() {
    let mut net = net(1, 0.0);
    stream(&mut net, 50);
    net.run_for(Duration::from_secs(1));
    let senders = SENDERS.map(id);
    // Node 5 misses the list that omits sender 0.
    for node in (0..10).filter(|&node| node != 5) {
        net.list(node, &senders[1..]);
    }
    (0..10).for_each(|node| net.list(node, &senders));
    net.command(0, START_SOURCE);
    stream(&mut net, 50);
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [300; 10]);
}

#[test]
fn repeated_mesh_command_keeps_the_grace_period() {
    let mut net = net(1, 0.0);
    stream(&mut net, 5);
    net.nodes[1].verdicts.clear();
    for _ in 0..3 {
        net.mesh(1, [2]);
    }
    stream(&mut net, 5);
    assert!(!net.nodes[1].verdicts.contains(&FrameResult::Dropped));
}

#[test]
fn buffers_frames_until_their_sender_is_listed() {
    let mut net = net(1, 0.0);
    let senders: Vec<NodeId> = SENDERS.into_iter().chain([5]).map(id).collect();
    net.list(5, &senders);
    net.command(5, START_SOURCE);
    // The frames overtake the updated sender list.
    for node in [4, 6, 0, 3, 7, 8, 9, 1, 2] {
        net.send(5, &[payload(1)])
            .expect("the node is a listed sender");
        net.run_for(Duration::from_millis(15));
        net.list(node, &senders);
    }
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [9; 10]);
}

#[test]
fn sender_ignores_own_frames_from_a_new_neighbour() {
    let mut net = net(1, 0.0);
    stream(&mut net, 20);
    net.connect(0, 6);
    net.mesh(0, [1, 9, 5, 6]);
    net.mesh(6, [5, 7, 0, 0]);
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [60; 10]);
}

/// Counts sends per frame in a full mesh of five nodes, 110 ms apart, with one sender.
#[test]
fn mesh_is_pruned_again_after_a_lossy_period() {
    let class = Class::Timed {
        deadline: Duration::from_secs(2),
    };
    let delay = Duration::from_millis(110);
    let faults = Faults { delay, ..LOSSLESS };
    let mut net = Net::new(5, class, Config::default(), 9, faults);
    let pairs = (0..5).flat_map(|a| (a + 1..5).map(move |b| (a, b)));
    pairs.for_each(|(a, b)| net.connect(a, b));
    for node in 0..5 {
        net.mesh(node, (0..5).filter(|&other| other != node));
        net.list(node, &[id(0)]);
        net.sink(node, None);
    }
    net.command(0, START_SOURCE);
    let mut sends_of = |frames: u64, loss| {
        net.faults.loss = loss;
        let before: u64 = net.sends.values().sum();
        for frame in 0..frames {
            net.send(0, &[payload(frame)])
                .expect("the node is a listed sender");
            net.run_for(Duration::from_millis(50));
        }
        (net.sends.values().sum::<u64>() - before) as f64 / frames as f64
    };
    sends_of(400, 0.0);
    let lossless = sends_of(200, 0.0);
    sends_of(20, 0.2);
    sends_of(400, 0.0);
    let after = sends_of(200, 0.0);
    assert!(after <= lossless * 1.1, "{after} instead of {lossless}");
}

/// Nodes that are killed leave their channels open, so only silence shows the failure.
#[test]
fn silent_crash_of_eager_peers_loses_no_frame() {
    const PERIOD: Duration = Duration::from_millis(50);
    for victims in [[1, 5], [2, 8], [4, 6], [9, 2]] {
        let mut net = net(1, 0.0);
        for frame in 0..120 {
            for victim in victims.into_iter().filter(|_| frame == 60) {
                net.nodes[victim].alive = false;
            }
            for sender in SENDERS {
                net.send(sender, &[payload(frame)]).expect("it is listed");
            }
            net.run_for(PERIOD);
        }
        net.run_for(Duration::from_secs(1));
        for node in (0..10).filter(|node| !victims.contains(node)) {
            for sender in SENDERS.map(id) {
                assert_eq!(
                    net.numbers_of(node, sender),
                    net::programs::range(0..120),
                    "{victims:?} {node}"
                );
                let got = net.nodes[node].got[&att(node)].iter();
                let of = got.filter(|(_, got)| got.flow.source == sender);
                let times: Vec<_> = of.map(|(at, _)| *at).collect();
                let silence = times.windows(2).map(|pair| pair[1] - pair[0]).max();
                assert!(
                    silence < Some(4 * PERIOD),
                    "{victims:?} {node}: {silence:?}"
                );
            }
        }
    }
}

/// One end of the new edge learns of it late, and cannot buffer all that the other sends at once.
#[test]
fn frames_of_an_outage_arrive_once_the_mesh_is_connected_again() {
    let class = Class::Timed {
        deadline: Duration::from_millis(1_500),
    };
    let mut net = Net::new(3, class, Config::default(), 9, LOSSLESS);
    let programs: Vec<NodeId> = (0..8).map(|index| program_id(id(0), index)).collect();
    for (node, neighbours) in [(0, &[1][..]), (1, &[0, 2]), (2, &[1])] {
        net.connect(node, (node + 1) % 3);
        net.list(node, &programs);
        net.mesh(node, neighbours.iter().copied());
    }
    net.sink(2, None);
    for frame in 0..80 {
        match frame {
            30 => net.kill(1),
            48 => net.mesh(0, [2]),
            49 => net.mesh(2, [0]),
            _ => {}
        }
        for &source in &programs {
            net.start_sender(0, source);
            let sent = net.send_as(0, source, payload(frame), SendOptions::default());
            sent.expect("it is listed");
        }
        net.run_for(Duration::from_millis(50));
    }
    for source in programs {
        assert_eq!(net.numbers_of(2, source), net::programs::range(0..80));
    }
}
