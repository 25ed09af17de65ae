//! Properties of a session between two ends.

mod detours;
mod world;

use std::time::Duration;

use opus_core::testing::test_seed;
use rand::{RngExt, seq::IteratorRandom};

use self::world::Pair;
use crate::{Carrier, Cut, PathAction, Slot, Via};

const CARRIERS: [Carrier; 4] = [
    Carrier::LocalQuic,
    Carrier::Tcp,
    Carrier::Quic,
    Carrier::Circuit,
];

/// Returns a session on one connection with a round trip of 80 ms, the connection, and a channel.
fn connected(carrier: Carrier, mbit_s: u64) -> (Pair, usize, u32) {
    let mut pair = Pair::new(1);
    let wire = pair.connect(carrier, mbit_s, 40);
    let id = pair.open(false);
    (pair, wire, id)
}

/// The milliseconds that one more byte of the listener takes.
fn latency(pair: &mut Pair, id: u32) -> u128 {
    pair.send(1, id, 1);
    let count = pair.ends[1].programs[&id].sent.len();
    pair.until(30, |it| it.received(0, id) == count)
}

fn draw_fault(pair: &mut Pair) {
    let wire = pair.wires.keys().copied().choose(&mut pair.rng);
    match (pair.rng.random_range(0..8), wire) {
        (0 | 1, Some(wire)) => pair.disconnect(wire),
        (2, Some(wire)) => pair.wire(wire).is_silent ^= true,
        (3, _) => {
            if let Some(pipe) = pair.pipes.iter_mut().choose(&mut pair.rng) {
                pipe.stalled_until = pair.now + Duration::from_millis(700);
            }
        }
        (4 | 5, _) | (_, None) => {
            let carrier = CARRIERS[pair.rng.random_range(0..CARRIERS.len())];
            let mbit_s = pair.rng.random_range(1..30);
            let delay_ms = pair.rng.random_range(0..150);
            pair.connect(carrier, mbit_s, delay_ms);
        }
        _ => {}
    }
}

#[test]
#[ignore = "slow"]
fn bytes_arrive_once_and_in_order_under_drawn_faults() {
    let first = test_seed(0);
    for seed in first..first + 100 {
        let mut pair = Pair::new(seed);
        pair.connect(Carrier::Circuit, 10, 20);
        let channels = [(); 3].map(|()| pair.open(false));
        for _ in 0..150 {
            let id = channels[pair.rng.random_range(0..3)];
            let count = 3_usize.pow(pair.rng.random_range(0..12));
            let end = pair.rng.random_range(0..2);
            pair.send(end, id, count);
            if pair.rng.random_bool(0.3) {
                draw_fault(&mut pair);
            }
            let pause_ms = 1 << pair.rng.random_range(0..11);
            pair.run(pause_ms);
        }
        pair.connect(Carrier::Circuit, 10, 20);
        for (end, id) in channels.into_iter().flat_map(|id| [(0, id), (1, id)]) {
            pair.program(end, id).wants_end = true;
            let limit = pair.now + Duration::from_secs(60);
            pair.until(61, |it| {
                it.now > limit || it.ends[1 - end].programs[&id].result.is_some()
            });
            let receiver = &pair.ends[1 - end].programs[&id];
            assert_eq!(receiver.result, Some(Ok(())), "seed {seed}");
            assert!(
                receiver.received == pair.ends[end].programs[&id].sent,
                "seed {seed}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn channels_open_end_and_reset_under_drawn_faults() {
    let first = test_seed(0);
    for seed in first..first + 100 {
        let mut pair = Pair::new(seed);
        pair.connect(Carrier::Circuit, 10, 20);
        pair.open(false);
        let mut opening = Vec::new();
        let mut expected = Vec::new();
        for step in 0..60 {
            if step < 40 {
                opening.push(pair.request(false));
                draw_fault(&mut pair);
            } else if step == 40 {
                pair.connect(Carrier::Tcp, 10, 20);
            }
            let pause_ms = if step < 40 {
                1 << pair.rng.random_range(0..10)
            } else {
                1_000
            };
            pair.run(pause_ms);
            let session = &mut pair.ends[0].session;
            let accepted: Vec<u32> = opening
                .extract_if(.., |id| session.poll_reply(*id).is_ready())
                .collect();
            for id in accepted {
                let end = pair.rng.random_range(0..2);
                let count = 3_usize.pow(pair.rng.random_range(0..11));
                let is_clean = pair.rng.random();
                pair.send(end, id, count);
                pair.program(end, id).wants_end = is_clean;
                expected.push((1 - end, id, is_clean, pair.program(end, id).sent.clone()));
                pair.run(2);
                if !is_clean {
                    pair.ends[end].programs.remove(&id);
                    pair.ends[end].session.remove(id);
                }
            }
        }
        assert_eq!(expected.len(), 40, "seed {seed}");
        for (end, id, is_clean, sent) in expected {
            let receiver = &pair.ends[end].programs[&id];
            let result = is_clean.then_some(()).ok_or(Cut::Reset);
            assert_eq!(receiver.result, Some(result), "seed {seed}");
            assert!(sent.starts_with(&receiver.received), "seed {seed}");
            assert!(!is_clean || sent == receiver.received, "seed {seed}");
        }
    }
}

#[test]
fn session_waits_120_s_for_a_path_and_then_resets() {
    let (mut pair, wire, id) = connected(Carrier::Quic, 10);
    pair.wire(wire).is_silent = true;
    pair.send(1, id, 1);
    pair.run(120_000);
    for end in &pair.ends {
        assert_eq!(end.paths.via(), Via::Waiting);
        assert!(
            end.actions.contains(&PathAction::Search) && end.actions.contains(&PathAction::Check)
        );
    }
    let wire = pair.connect(Carrier::Circuit, 10, 40);
    assert!(latency(&mut pair, id) < 500);
    pair.disconnect(wire);
    pair.run(125_000);
    for end in &pair.ends {
        assert_eq!(end.programs[&id].result, Some(Err(Cut::NoPath)));
    }
}

#[test]
fn refused_dial_ends_only_a_session_that_broke_abruptly() {
    let cases = [
        (Carrier::Tcp, 0, Some(Cut::PeerStopped)),
        (Carrier::Tcp, 6_000, None),
        (Carrier::Circuit, 0, None),
    ];
    for (carrier, silent_ms, expected) in cases {
        let (mut pair, wire, _) = connected(carrier, 10);
        pair.wire(wire).is_silent = true;
        pair.run(silent_ms);
        pair.disconnect(wire);
        pair.run(100);
        pair.refused_at = Some(pair.now);
        pair.run(1_100);
        assert!(pair.ends.iter().all(|end| end.session.end() == expected));
    }
}

#[test]
fn stopping_node_resets_the_clients_of_its_peer() {
    let (mut pair, _, id) = connected(Carrier::Circuit, 10);
    pair.ends[1].session.close(Cut::Stopping);
    pair.run(50);
    assert_eq!(
        pair.ends[0].programs[&id].result,
        Some(Err(Cut::PeerStopped))
    );
}

#[test]
fn last_bytes_of_a_closed_channel_survive_an_outage() {
    let (mut pair, wire, id) = connected(Carrier::Circuit, 10);
    pair.program(0, id).wants_end = true;
    pair.run(100);
    pair.disconnect(wire);
    pair.send(1, id, 20_000);
    pair.program(1, id).wants_end = true;
    pair.run(100);
    pair.ends[1].programs.remove(&id);
    pair.ends[1].session.remove(id);
    pair.run(60_000);
    pair.connect(Carrier::Circuit, 10, 40);
    pair.until(2, |it| it.ends[0].programs[&id].result == Some(Ok(())));
    assert_eq!(pair.received(0, id), 20_000);
    pair.ends[0].session.remove(id);
    pair.until(65, |it| it.ends[1].session.end() == Some(Cut::Unused));
}

#[test]
fn session_moves_from_a_circuit_to_a_direct_path() {
    let (mut pair, wire, id) = connected(Carrier::Circuit, 10);
    pair.run(17_000);
    assert_eq!(pair.ends[0].paths.via(), Via::Relay);
    assert!(pair.ends[0].actions.contains(&PathAction::Punch(wire)));
    pair.connect(Carrier::LocalQuic, 10, 5);
    pair.until(2, |it| it.ends[0].paths.via() == Via::Direct);
    assert!(latency(&mut pair, id) < 20);
    assert!(
        pair.ends[0]
            .actions
            .contains(&PathAction::Add(Carrier::Tcp))
    );
}

#[test]
#[ignore = "slow"]
fn downloads_share_the_line_and_do_not_delay_a_shell() {
    for mbit_s in [2_u32, 5, 50] {
        let (mut pair, _, shell) = connected(Carrier::Circuit, mbit_s.into());
        let downloads = [(); 2].map(|()| pair.open(false));
        let size = mbit_s as usize * 1_500_000;
        for id in downloads {
            pair.send(1, id, size);
        }
        let start = pair.now;
        pair.run(2_000);
        for _ in 0..150 {
            let ms = latency(&mut pair, shell);
            assert!(ms <= 40 + 60, "{ms} ms at {mbit_s} Mbit/s");
        }
        pair.until(30, |it| {
            downloads.iter().any(|&id| it.received(0, id) == size)
        });
        assert!(
            downloads
                .iter()
                .all(|&id| pair.received(0, id) > size / 10 * 9)
        );
        let time = pair.now.since(start);
        assert!(
            time.as_secs_f64() < 24.0 * 1.1,
            "{time:?} at {mbit_s} Mbit/s"
        );
    }
}

#[test]
fn window_follows_a_longer_and_a_slower_path() {
    let ms = latency_after_changes(0);
    assert!(ms < 100 + 70, "{ms} ms");
}

#[test]
#[ignore = "slow"]
fn window_follows_a_path_that_slows_down_at_any_moment() {
    for pause_ms in (0..10_000).step_by(400) {
        // After a measurement of the base, the rest of the window leaves at once.
        let ms = latency_after_changes(pause_ms);
        assert!(ms < 100 + 100, "{ms} ms after a pause of {pause_ms}");
    }
}

/// A shell's latency beside a download, on a path that gets longer, and after `pause_ms` slower.
fn latency_after_changes(pause_ms: u64) -> u128 {
    let (mut pair, wire, shell) = connected(Carrier::Tcp, 20);
    let download = pair.open(false);
    pair.send(1, download, 70_000_000);
    pair.run(2_000);
    pair.wire(wire).delay = Duration::from_millis(100);
    pair.run(8_000);
    let before = pair.received(0, download);
    pair.run(4_000);
    assert!(pair.received(0, download) - before > 9_000_000);
    pair.run(pause_ms);
    pair.wire(wire).mbit_s = 4;
    pair.run(8_000);
    latency(&mut pair, shell)
}

fn send_datagram(pair: &mut Pair, id: u32) {
    pair.program(0, id).sent.extend(998_u16.to_be_bytes());
    pair.send(0, id, 998);
}

#[test]
fn lost_datagram_delays_no_other_until_the_lane_moves() {
    let (mut pair, wire, _) = connected(Carrier::Quic, 10);
    let id = pair.open(true);
    let mut substreams = pair.pipes.iter().filter_map(|pipe| pipe.substreams[1]);
    let urgent = substreams
        .find(|substream| substream.slot == Slot::URGENT)
        .unwrap();
    pair.ends[1].session.take_datagrams(urgent, true);
    pair.run(100);

    for is_lost in [true, false, false] {
        send_datagram(&mut pair, id);
        pair.run(2);

        let datagram = pair.ends[0].session.poll_datagram().unwrap();
        if !is_lost {
            pair.ends[1].session.on_datagram(&datagram);
        }
    }
    pair.run(2);
    assert_eq!(pair.received(1, id), 2_000);

    pair.disconnect(wire);
    pair.connect(Carrier::Tcp, 10, 40);
    pair.run(200);
    send_datagram(&mut pair, id);
    pair.run(100);
    assert_eq!(pair.received(1, id), 3_000);
}

#[test]
fn datagrams_beyond_the_rate_or_in_an_outage_are_dropped() {
    let (mut pair, wire, _) = connected(Carrier::Tcp, 2);
    let id = pair.open(true);
    for _ in 0..4_000 {
        send_datagram(&mut pair, id);
        pair.run(2);
    }
    pair.run(200);
    let received = pair.received(1, id);
    assert!(received > 1_800_000, "{received}");
    pair.run(1_000);
    pair.disconnect(wire);
    send_datagram(&mut pair, id);
    pair.run(1_000);
    pair.connect(Carrier::Tcp, 2, 40);
    pair.run(1_000);
    send_datagram(&mut pair, id);
    pair.run(50);
    assert_eq!(pair.received(1, id), received + 1_000);
}
