//! Detours around a lossy or slow path. The direct round trip takes 80 ms at first.

use super::*;
use crate::PathOutlook;

const GOOD: PathOutlook = PathOutlook {
    is_direct_lossy: false,
    is_relay_lossy: false,
    has_line_queue: false,
    relay_rtt: Some(Duration::from_millis(40)),
};
const LOSSY: PathOutlook = PathOutlook {
    is_direct_lossy: true,
    ..GOOD
};

#[test]
fn slow_path_is_left_for_the_best_circuit_until_it_recovers() {
    let (mut pair, direct, id) = with_neighbours();
    pair.wire(direct).delay = Duration::from_millis(200);

    let mut ms = pair.until(10, |pair| {
        pair.ends[1].actions.contains(&PathAction::Reserve)
    });
    pair.connect(Carrier::Circuit, 10, 120);
    pair.connect(Carrier::Circuit, 10, 50);
    ms += until_via(&mut pair, Via::Relay);
    assert!(ms < 8_000, "{ms} ms");

    pair.run(100_000);
    assert!(latency(&mut pair, id) < 60);

    pair.wire(direct).delay = Duration::from_millis(40);
    assert!((29_000..33_000).contains(&until_via(&mut pair, Via::Direct)));
}

#[test]
fn closed_detour_is_replaced_by_another_circuit_without_the_slow_path() {
    let (mut pair, direct, id) = with_neighbours();
    pair.wire(direct).delay = Duration::from_millis(200);
    let first = pair.connect(Carrier::Circuit, 10, 40);
    until_via(&mut pair, Via::Relay);

    pair.connect(Carrier::Circuit, 10, 50);
    pair.disconnect(first);
    for _ in 0..50 {
        assert!(latency(&mut pair, id) < 120);
        assert_eq!(pair.ends[0].paths.via(), Via::Relay);
        pair.run(100);
    }
}

#[test]
fn loss_in_either_direction_justifies_a_longer_circuit() {
    for end in 0..2 {
        let (mut pair, ..) = with_neighbours();
        pair.connect(Carrier::Circuit, 10, 80);

        pair.ends[end].paths.set_outlook(LOSSY);
        assert!(until_via(&mut pair, Via::Relay) < 4_000);
        pair.run(60_000);

        pair.ends[end].paths.set_outlook(GOOD);
        assert!(until_via(&mut pair, Via::Direct) >= 29_000);
    }
}

#[test]
fn good_path_and_lossy_line_cause_no_search() {
    for outlook in [
        GOOD,
        PathOutlook {
            is_relay_lossy: true,
            ..LOSSY
        },
    ] {
        let (mut pair, ..) = with_neighbours();
        pair.ends[0].paths.set_outlook(outlook);
        pair.ends[0].actions.clear();

        pair.run(60_000);
        assert_eq!(pair.ends[0].actions, []);
    }
}

#[test]
fn search_waits_for_the_end_of_a_queue_on_either_line() {
    for end in 0..2 {
        let (mut pair, ..) = with_neighbours();
        pair.ends[end].paths.set_outlook(PathOutlook {
            has_line_queue: true,
            ..LOSSY
        });

        pair.run(30_000);
        assert!(!pair.ends[0].actions.contains(&PathAction::Detour));

        pair.ends[end].paths.set_outlook(LOSSY);
        pair.run(7_000);
        assert!(pair.ends[0].actions.contains(&PathAction::Detour));
    }
}

#[test]
fn vain_searches_back_off_until_the_path_gets_worse() {
    let (mut pair, direct, _) = with_neighbours();
    pair.wire(direct).delay = Duration::from_millis(100);
    pair.connect(Carrier::Circuit, 10, 90);

    pair.run(230_000);
    pair.ends[0].actions.clear();
    pair.run(60_000);
    assert_eq!(pair.ends[0].actions, []);
    assert_eq!(pair.ends[0].paths.via(), Via::Direct);

    pair.wire(direct).delay = Duration::from_millis(250);
    assert!(until_via(&mut pair, Via::Relay) < 8_000);
}

#[test]
fn lossy_relay_at_either_end_causes_a_search() {
    for end in 0..2 {
        let (mut pair, ..) = connected(Carrier::Circuit, 10);
        pair.ends[1 - end].paths.set_outlook(GOOD);
        pair.ends[end].paths.set_outlook(PathOutlook {
            is_relay_lossy: true,
            ..GOOD
        });

        pair.run(4_000);
        assert!(pair.ends[0].actions.contains(&PathAction::Detour));
    }
}

#[test]
fn spare_circuit_replaces_a_lossy_one_without_a_search() {
    let (mut pair, ..) = connected(Carrier::Circuit, 10);
    pair.run(2_000);
    assert!(!pair.ends[0].actions.contains(&PathAction::CloseLossy));

    pair.connect(Carrier::Circuit, 10, 40);
    pair.run(2_000);
    for end in &pair.ends {
        assert!(end.actions.contains(&PathAction::CloseLossy));
    }
}

#[test]
fn dead_path_causes_a_search_as_soon_as_it_has_been_silent_for_4_s() {
    for phase_ms in (0..1_500).step_by(100) {
        let (mut pair, direct, id) = with_neighbours();
        pair.run(phase_ms);
        pair.send(1, id, 1);
        pair.run(50);
        pair.wire(direct).is_silent = true;
        pair.ends[0].actions.clear();

        let ms = pair.until(10, |pair| {
            pair.ends[0].actions.contains(&PathAction::Search)
        });
        assert!(ms <= 4_050, "{ms} ms");
    }
}

fn with_neighbours() -> (Pair, usize, u32) {
    let (mut pair, direct, id) = connected(Carrier::Quic, 10);
    for end in &mut pair.ends {
        end.paths.set_outlook(GOOD);
    }
    pair.run(5_000);

    (pair, direct, id)
}

fn until_via(pair: &mut Pair, via: Via) -> u128 {
    pair.until(60, |pair| pair.ends[0].paths.via() == via)
}
