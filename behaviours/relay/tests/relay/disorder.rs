//! Arbitrary commands and control frames under a delivery policy. The cores must not panic, must
//! stay within their memory, and must release all of it when the overlay closes.

use bytes::{Bytes, BytesMut};
use opus_core::{Rng, Seed, testing::test_seed};
use opus_model::Class;
use opus_relay::{
    Behind, Command, Config, FrameKind, Header, Policy, SendOptions, SinkStart, flow_tag,
};
use rand::{RngExt, seq::IndexedRandom};

use crate::net::{
    BOOT, LOSSLESS, Net, OVERLAY, att, id,
    programs::{ms, sized},
};

const NODES: usize = 4;
const TOTAL: usize = 256 << 10;
const SHARE: usize = 16 << 10;

fn sequence(rng: &mut Rng) -> u64 {
    let near = BOOT + rng.random_range(0..300);
    let choices = [
        0,
        1,
        3,
        near,
        near,
        near,
        near + BOOT,
        near + 200_000,
        u64::MAX - 2,
        u64::MAX,
    ];
    *choices.choose(rng).expect("not empty")
}

/// A digest or top with arbitrary positions.
fn control(rng: &mut Rng) -> Bytes {
    let mut words = vec![sequence(rng), sequence(rng), sequence(rng)];
    let kind = if rng.random() {
        words.push(rng.random_range(0..8 << 32));
        FrameKind::Digest
    } else {
        words.extend([1, sequence(rng), sequence(rng)]);
        FrameKind::Top
    };
    let header = Header {
        hop_seq: rng.random_range(0..5_000),
        hop_clock: 0,
        left: 0,
        hop_limit: 1,
        kind,
        flags: rng.random_range(0..8),
        flow: flow_tag(OVERLAY, id(rng.random_range(0..NODES)), 0),
        seq: sequence(rng),
        epoch: 0,
        ms: 0,
    };
    let mut frame = BytesMut::from(&header.write(8 * words.len())[4..]);
    frame.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    frame.freeze()
}

fn policy(rng: &mut Rng) -> Policy {
    let behind = if rng.random() {
        Behind::Wait
    } else {
        Behind::Skip
    };
    let keep_bytes = *[0, 5_000, u64::MAX].choose(rng).expect("not empty");
    Policy::new(behind, ms(0), keep_bytes, ms(rng.random_range(0..20_000)))
}

fn command(rng: &mut Rng, net: &Net, node: usize, class: Class, is_group: bool) -> Command {
    let (overlay, att, source) = (OVERLAY, att(node), id(rng.random_range(0..NODES)));
    let some = |rng: &mut Rng| {
        (0..NODES)
            .filter(|_| rng.random_bool(0.7))
            .map(id)
            .collect()
    };
    let seq_first = (rng.random_range(1..3) * BOOT) | 1;
    match rng.random_range(0..9) {
        0 => Command::Policy {
            overlay,
            policy: policy(rng),
        },
        1 => Command::Open {
            overlay,
            class,
            key: [rng.random_range(3..5); 32],
        },
        2 => Command::SinkGone { overlay, att },
        3 | 4 => {
            let start = SinkStart {
                whole: false,
                confirms: false,
                since: opus_core::Time(rng.random_range(0..=net.now.0)),
                earlier: ms(0),
                last: rng.random::<u32>() >> rng.random_range(0..32),
                resume: vec![(source, sequence(rng))],
            };
            Command::SinkFrom {
                overlay,
                att,
                start,
            }
        }
        5 => Command::Edges {
            overlay,
            parent: Some(source),
            children: some(rng),
        },
        6 if is_group => Command::Senders {
            nodes: [].into(),
            overlay,
            senders: some(rng),
            copies: 1,
        },
        6 => Command::Root { overlay, source },
        7 if is_group => Command::Sender {
            overlay,
            source: id(node),
            seq_first,
        },
        7 => Command::Source { overlay, seq_first },
        _ => Command::Mesh {
            overlay,
            neighbours: some(rng),
        },
    }
}

fn step(rng: &mut Rng, net: &mut Net, class: Class, is_group: bool) {
    let (node, other) = (rng.random_range(0..NODES), rng.random_range(0..NODES));
    match rng.random_range(0..10) {
        0 => net.command(node, command(rng, net, node, class, is_group)),
        1 | 2 => {
            net.nodes[node]
                .forward
                .on_frame(net.now, id(other), control(rng));
            net.drain(node);
        }
        3 if node != other => {
            net.disconnect(node, other);
            net.connect(node, other);
        }
        4 if rng.random() => net.nodes[node].stuck.push(att(node)),
        4 => net.unstick(node),
        5 => net.run_for(ms(rng.random_range(0..700))),
        _ => {
            for n in 0..rng.random_range(0..12) {
                let options = SendOptions {
                    more: rng.random(),
                    last: rng.random(),
                    ..SendOptions::default()
                };
                let _sent = net.send_as(node, id(node), sized(n, 2_000), options);
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn cores_stay_within_their_memory_and_release_it() {
    for seed in 0..24 {
        let mut rng = Seed::new(test_seed(seed)).derive("disorder", 0).rng();
        let class =
            [Class::Complete, Class::Timed { deadline: ms(300) }][usize::from(seed % 3 == 0)];
        let is_group = seed % 2 == 0;
        let mut config = Config::default();
        (config.buffers.total_bytes, config.buffers.share_bytes) = (TOTAL, SHARE);
        let mut net = Net::new(NODES, class, config, seed, LOSSLESS);
        net.policy(policy(&mut rng));
        net.tree(&[None, Some(0), Some(1), Some(1)]);
        for node in 0..NODES {
            net.sink_with_last(node, 3);
            if is_group {
                net.list(node, &[0, 1, 2, 3].map(id));
                net.start_sender(node, id(node));
            } else {
                net.source(0, BOOT | 1);
            }
        }
        for _ in 0..600 {
            step(&mut rng, &mut net, class, is_group);
            for node in &net.nodes {
                let bytes = node.forward.ring_bytes();
                assert!(bytes <= TOTAL + 2 * NODES * SHARE, "seed {seed}: {bytes}");
            }
        }
        for node in 0..NODES {
            net.command(node, Command::Close { overlay: OVERLAY });
            assert_eq!(net.nodes[node].forward.ring_bytes(), 0, "seed {seed}");
        }
    }
}
