//! Multi-sender overlays: every node receives every frame, and pruning leaves the fastest paths.

use std::time::Duration;

use opus_core::NodeId;
use opus_model::Class;
use opus_relay::{Command, Config, Event, SendOptions, program_id};

use crate::net::{self, BOOT, Faults, LOSSLESS, Net, OVERLAY, att, id, payload};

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
            _ if a == node => Some(id(b)),
            _ if b == node => Some(id(a)),
            _ => None,
        });
        let (overlay, neighbours) = (OVERLAY, ends.collect());
        net.command(
            node,
            Command::Mesh {
                overlay,
                neighbours,
            },
        );
        let senders: Vec<NodeId> = SENDERS.iter().map(|&node| id(node)).collect();
        let command = Command::Senders {
            overlay,
            senders,
            copies,
        };
        net.command(node, command);
        net.sink(node, None);
    }
    for sender in SENDERS {
        let (overlay, seq_first) = (OVERLAY, BOOT | 1);
        net.command(sender, Command::Source { overlay, seq_first });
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
    let is_offence = |event: &Event| matches!(event, Event::Offence { .. });
    assert!(
        !net.nodes
            .iter()
            .any(|node| node.events.iter().any(is_offence))
    );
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
    let list = |net: &mut Net, node: usize, senders: &[usize]| {
        let senders = senders.iter().map(|&node| id(node)).collect();
        let command = Command::Senders {
            overlay: OVERLAY,
            senders,
            copies: 1,
        };
        net.command(node, command);
    };
    // Node 5 misses the list that omits sender 0.
    (0..10).for_each(|node| {
        if node != 5 {
            list(&mut net, node, &SENDERS[1..]);
        }
    });
    (0..10).for_each(|node| list(&mut net, node, &SENDERS));
    let (overlay, seq_first) = (OVERLAY, BOOT | 1);
    net.command(0, Command::Source { overlay, seq_first });
    stream(&mut net, 50);
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [300; 10]);
}

#[test]
fn repeated_mesh_command_keeps_the_grace_period() {
    let mut net = net(1, 0.0);
    stream(&mut net, 5);
    let dropped = |net: &Net| net.nodes[1].verdicts.get("dropped").copied();
    let before = dropped(&net);
    for _ in 0..3 {
        let (overlay, neighbours) = (OVERLAY, vec![id(2)]);
        net.command(
            1,
            Command::Mesh {
                overlay,
                neighbours,
            },
        );
    }
    stream(&mut net, 5);
    assert_eq!(dropped(&net), before);
}

#[test]
fn buffers_frames_until_their_sender_is_listed() {
    let mut net = net(1, 0.0);
    let announce = |node: usize, net: &mut Net| {
        let senders = SENDERS.iter().chain(&[5]).map(|&node| id(node)).collect();
        let command = Command::Senders {
            overlay: OVERLAY,
            senders,
            copies: 1,
        };
        net.command(node, command);
    };
    announce(5, &mut net);
    let (overlay, seq_first) = (OVERLAY, BOOT | 1);
    net.command(5, Command::Source { overlay, seq_first });
    // The frames overtake the updated sender list.
    for node in [4, 6, 0, 3, 7, 8, 9, 1, 2] {
        net.send(5, &[payload(1)])
            .expect("the node is a listed sender");
        net.run_for(Duration::from_millis(15));
        announce(node, &mut net);
    }
    net.run_for(Duration::from_secs(1));
    assert_eq!(got(&net), [9; 10]);
}

#[test]
fn sender_ignores_own_frames_from_a_new_neighbour() {
    let mut net = net(1, 0.0);
    stream(&mut net, 20);
    net.connect(0, 6);
    for (node, neighbours) in [(0, [1, 9, 5, 6]), (6, [5, 7, 0, 0])] {
        let neighbours = neighbours.into_iter().map(id).collect();
        let overlay = OVERLAY;
        net.command(
            node,
            Command::Mesh {
                overlay,
                neighbours,
            },
        );
    }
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
    let overlay = OVERLAY;
    for node in 0..5 {
        let neighbours = (0..5).filter(|&other| other != node).map(id).collect();
        net.command(
            node,
            Command::Mesh {
                overlay,
                neighbours,
            },
        );
        let senders = vec![id(0)];
        let command = Command::Senders {
            overlay,
            senders,
            copies: 1,
        };
        net.command(node, command);
        net.sink(node, None);
    }
    let seq_first = BOOT | 1;
    net.command(0, Command::Source { overlay, seq_first });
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
    let mesh = |net: &mut Net, node: usize, neighbours: &[usize]| {
        let (overlay, neighbours) = (OVERLAY, neighbours.iter().copied().map(id).collect());
        net.command(
            node,
            Command::Mesh {
                overlay,
                neighbours,
            },
        );
    };
    for (node, neighbours) in [(0, &[1][..]), (1, &[0, 2]), (2, &[1])] {
        net.connect(node, (node + 1) % 3);
        net.list(node, &programs);
        mesh(&mut net, node, neighbours);
    }
    net.sink(2, None);
    for frame in 0..80 {
        match frame {
            30 => net.kill(1),
            48 => mesh(&mut net, 0, &[2]),
            49 => mesh(&mut net, 2, &[0]),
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
