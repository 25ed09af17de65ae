//! Link and node failures at 1,000 frames/s, with 10 ms per link.

use std::time::Duration;

use opus_model::flow::Plan;
use opus_relay::Config;

use crate::net::{
    CUT, Net, att, id, number,
    plans::{diamond, planned, reach, with_standby},
};

/// Both branches are primary.
fn both() -> Plan {
    Plan::eager([0, 2, 4, 6])
}

/// Sends 1,000 frames/s for 2 s and injects `fault` after the first second. Returns the numbers of
/// the missing frames.
fn missed(plan: &Plan, deadline_ms: f64, fault: impl FnOnce(&mut Net)) -> (Vec<u64>, Net) {
    let network = diamond();
    let reach = reach(&network, 3, deadline_ms);
    let mut net = planned(&reach, plan, Config::default());
    net.stream(0, 0, 1_000, Duration::from_millis(1));
    fault(&mut net);
    net.stream(0, 1_000, 1_000, Duration::from_millis(1));
    net.run_for(Duration::from_secs(1));
    let mut arrived = vec![false; 2_000];
    for (_, delivery) in &net.nodes[3].got[&att(3)] {
        let n = usize::try_from(number(&delivery.data)).expect("small");
        assert!(!arrived[n], "frame {n} arrived twice");
        arrived[n] = true;
    }
    let missed = (0..2_000_u64).filter(|&n| !arrived[usize::try_from(n).expect("small")]);
    (missed.collect(), net)
}

/// Drops all frames between two nodes. With `closed`, their channel closes too.
fn cut(net: &mut Net, (a, b): (usize, usize), closed: bool) {
    net.others.insert((a, b), CUT);
    net.others.insert((b, a), CUT);
    if closed {
        net.disconnect(a, b);
    }
}

/// Stops node 1.
fn kill(net: &mut Net, closed: bool) {
    cut(net, (0, 1), false);
    cut(net, (1, 3), false);
    if closed {
        net.kill(1);
    }
}

#[test]
fn two_primary_paths_survive_a_failure_without_loss() {
    for closed in [false, true] {
        let (missed_by_cut, _) = missed(&both(), 25.0, |net| cut(net, (1, 3), closed));
        assert_eq!(missed_by_cut, [0; 0]);
        let (missed_by_kill, _) = missed(&both(), 25.0, |net| kill(net, closed));
        assert_eq!(missed_by_kill, [0; 0]);
    }
}

#[test]
#[ignore = "slow"]
fn standby_link_takes_over_within_three_round_trips() {
    // If the deadline allows a second path, only frames that a crashed node acknowledged but did
    // not forward are lost. Otherwise frames are lost until the failure is detected.
    for closed in [false, true] {
        let (lost, _) = missed(&with_standby(), 150.0, |net| cut(net, (1, 3), closed));
        assert_eq!(lost, [0; 0], "closed: {closed}");
        for what in ["link", "relay"] {
            let fault = |net: &mut Net| match what {
                "link" => cut(net, (1, 3), closed),
                _ => kill(net, closed),
            };
            for deadline_ms in [25.0, 150.0] {
                let (lost, _) = missed(&with_standby(), deadline_ms, fault);
                // One round trip over the primary path takes 40 ms.
                let after = lost
                    .last()
                    .map_or(0, |last| (last + 1).saturating_sub(1_000));
                println!(
                    "{what}, closed: {closed}, {deadline_ms} ms: {} lost, last after {after} ms",
                    lost.len()
                );
                assert!(
                    after <= 120,
                    "{what}, closed: {closed}, the last after {after} ms"
                );
                assert!(lost.first().is_none_or(|&first| first >= 980), "{lost:?}");
            }
        }
    }
}

#[test]
fn stalled_neighbour_does_not_delay_other_paths() {
    let stop = |net: &mut Net| {
        net.unread.insert((0, 1));
    };
    let (lost, mut net) = missed(&both(), 100.0, stop);
    assert_eq!(lost, [0; 0]);
    let slowest = net.stats(3, 0).latency.max().unwrap();
    assert!(slowest <= Duration::from_millis(21), "{slowest:?}");
    let (frames, _) = net.nodes[0].forward.queued(id(1));
    assert!(frames <= Config::default().timed.queue_frames, "{frames}");
    // The queued frames have expired by the time the neighbour reads again.
    let before = net.sends[&(0, 1)];
    net.read_again(0, 1);
    assert_eq!(net.sends[&(0, 1)], before);
    // With a standby path, frames use that instead.
    let (lost, net) = missed(&with_standby(), 100.0, stop);
    assert_eq!(lost, [0; 0]);
    assert!(net.sends[&(0, 2)] >= 990, "{:?}", net.sends);
}
