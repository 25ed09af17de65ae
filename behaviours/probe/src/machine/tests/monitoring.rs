//! Monitored links: estimates, link state reports, and the map built from them.

use opus_core::{Rng, pack::Few};
use rand::RngExt;

use super::*;
use crate::{
    command::{Estimate, Frames},
    config,
    delay::Liveness,
    hint::Hint,
    map::LinkMap,
    outage::Acks,
    ring::{self, SLOT},
    state::LinkStates,
};

/// Nodes 0 and 1 each monitor their links to `2..nodes`.
fn monitoring(nodes: u32) -> Net<Probe> {
    let mut net = net(nodes);
    net.connect_all();
    for from in 0..2 {
        for to in 2..nodes {
            net.command(id(from), Command::Monitor(id(to)));
        }
    }
    net
}

fn rng(purpose: &str) -> Rng {
    Seed::new(test_seed(21)).derive(purpose, 0).rng()
}

fn slot(now: Time) -> u64 {
    now.as_micros() / 100_000
}

/// Draws `slots` slots, each of which is out with probability `share`.
fn outages(slots: usize, share: f64, rng: &mut Rng) -> Vec<bool> {
    (0..slots).map(|_| rng.random_bool(share)).collect()
}

fn reports(net: &Net<Probe>, at: u32) -> Vec<(Time, &LinkStates)> {
    let reports = net.events.iter().filter_map(|(now, node, event)| {
        let Event::LinkStates(states) = event else {
            return None;
        };
        (*node == id(at)).then_some((*now, states))
    });
    reports.collect()
}

#[test]
#[ignore = "slow"]
fn finds_outage_shared_by_links_of_two_nodes() {
    let mut net = monitoring(7);
    let mut rng = rng("shared");
    // Four slots in ten are probed.
    let slots = 5_000;
    let shared = outages(slots, 0.01, &mut rng);
    let own: Vec<_> = (0..14).map(|_| outages(slots, 0.005, &mut rng)).collect();
    net.lose_if(move |now, from, to, _| {
        let at = usize::try_from(slot(now)).unwrap();
        let (from, to) = (from.index() as usize, to.index() as usize);
        let in_group = matches!((from, to), (0, 3) | (1, 5));
        from < 2 && (own[7 * from + to][at] || (in_group && shared[at]))
    });
    net.run_until(Time::ZERO + SLOT * 4_999);
    let mut map = LinkMap::new(8_192, 100);
    let mut states: Vec<_> = reports(&net, 0)
        .into_iter()
        .map(|reports| (reports, 0))
        .collect();
    states.extend(reports(&net, 1).into_iter().map(|reports| (reports, 1)));
    states.sort_by_key(|((now, _), _)| *now);
    for ((now, states), from) in states {
        // No slot is settled during the first seconds.
        assert!(map.take(now, slot(now), id(from), states) || states.slot == 0);
    }
    let overlay = map.overlay(slot(net.now()));
    let link = |from, to| ring::LinkId {
        from: id(from),
        to: id(to),
    };
    let [group] = overlay.groups.as_slice() else {
        panic!("{:?}", overlay.groups);
    };
    assert_eq!(group.links, [link(0, 3), link(1, 5)]);
    assert!(group.found && (0.005..0.015).contains(&group.outage));
    assert_eq!(overlay.links.len(), 10);
}

#[test]
#[ignore = "slow"]
fn separates_forward_outage_and_loss_from_return_path() {
    let mut net = monitoring(3);
    let mut rng = rng("apart");
    // Forward path: 2 % outage, 3 % loss, 2 % late. Return path: 10 % lost, 10 % late.
    let out = outages(12_001, 0.02, &mut rng);
    net.set_fault(move |now, from, _, _| {
        let late = LinkFault::Late(Duration::from_millis(45));
        let (lost_share, late_share) = if from.index() < 2 {
            (0.03, 0.02)
        } else {
            (0.1, 0.1)
        };
        let is_out = from.index() < 2 && out[usize::try_from(slot(now)).unwrap()];
        match rng.random::<f64>() {
            _ if is_out => LinkFault::Lose,
            draw if draw < lost_share => LinkFault::Lose,
            draw if draw < lost_share + late_share => late,
            _ => LinkFault::Deliver,
        }
    });
    net.run_for(Duration::from_secs(1_200));
    let estimates = [0, 1].map(|from| net.machine(id(from)).estimate(id(2)).unwrap());
    for Estimate {
        rtt,
        planned,
        expected,
        ..
    } in estimates
    {
        assert!((0.04..0.06).contains(&expected.loss), "{expected:?}");
        assert!((0.012..0.03).contains(&expected.outage), "{expected:?}");
        assert!(planned.loss > expected.loss && planned.outage > expected.outage);
        // The first sample may be a late one.
        assert!(rtt.min_us == 20_000 && rtt.p99_us < 20_500, "{rtt:?}");
    }
}

#[test]
fn reports_link_states_every_one_to_six_seconds() {
    let mut net = monitoring(4);
    let hints = vec![Hint::System(0), Hint::System(7)];
    net.command(id(0), Command::Hints(hints));
    let mut rng = rng("told");
    net.lose_if(move |now, _, to, _| {
        to == id(2) && now > Time::from_secs(60) && rng.random_bool(0.3)
    });
    net.run_for(Duration::from_secs(120));
    let reports = reports(&net, 0);
    let mut known = 0;
    for pair in reports.windows(2) {
        let apart = pair[1].0.since(pair[0].0);
        assert!((1..=6).contains(&apart.as_secs()), "{apart:?}");
        let (before, after) = (pair[0].1, pair[1].1);
        assert_eq!(after.hints, Few(vec![Hint::System(7)]));
        let new = (1_u64 << (after.slot - before.slot)) - 1;
        known += (after.links.0[1].slots.known & new).count_ones();
    }
    let stable = reports.iter().filter(|(now, _)| *now < Time::from_secs(60));
    let (stable, all) = (stable.count(), reports.len());
    assert!(
        stable < 16 && all - stable > 20,
        "{stable} of {all} before the losses"
    );
    assert!(
        (440..=480).contains(&known),
        "every probed slot is reported: {known}"
    );
}

#[test]
fn silent_link_becomes_suspect_then_down_then_recovers() {
    let mut net = monitoring(3);
    net.lose_if(|now, _, to, _| {
        let out = (20..25).contains(&(now.as_micros() / 1_000_000));
        out && to == id(2)
    });
    net.run_for(Duration::from_secs(40));
    net.disconnect(id(0), id(2));
    net.run_for(Duration::from_secs(1));
    let changes = net.events.iter().filter_map(|(now, node, event)| {
        let Event::Liveness { liveness, .. } = event else {
            return None;
        };
        (*node == id(0)).then_some((now.as_micros() / 1_000, *liveness))
    });
    let changes: Vec<_> = changes.collect();
    let [suspect, down, up, gone] = changes.as_slice() else {
        panic!("{changes:?}");
    };
    assert!(suspect.1 == Liveness::Suspect && (20_000..20_320).contains(&suspect.0));
    assert_eq!(
        *down,
        (suspect.0 + 44, Liveness::Down),
        "three RTOs of 22 ms"
    );
    assert!(up.1 == Liveness::Up && (25_000..25_320).contains(&up.0));
    assert_eq!(*gone, (40_010, Liveness::Down));
}

#[test]
fn frame_acknowledgements_pause_probing() {
    let mut net = monitoring(3);
    net.run_for(Duration::from_secs(5));
    let before = net.sent;
    for index in 0..300 {
        let acks = Acks {
            sent: 50,
            lost: 5,
            again: 5,
            lost_again: 0,
        };
        let frames = Frames {
            sent_at: net.now(),
            first: index % 10 > 0,
            acks,
            rtt: Some(Duration::from_millis(21)),
        };
        for from in 0..2 {
            let peer = id(2);
            net.command(id(from), Command::Frames { peer, frames });
        }
        net.run_for(SLOT);
    }
    assert!(net.sent - before <= 16, "{} messages", net.sent - before);
    let estimate = net.machine(id(0)).estimate(id(2)).unwrap();
    assert!(
        (0.08..0.12).contains(&estimate.expected.loss),
        "{estimate:?}"
    );
    assert!(estimate.expected.outage < 0.002, "{estimate:?}");
    let states = net.machine(id(0)).link_states(net.now());
    let word = states.links.0[0].slots;
    let lost = (word.known & !word.up).count_ones();
    assert!(word.known.count_ones() == 64 && (6..=7).contains(&lost));
}

#[test]
fn penalises_floods_of_probes_and_replies() {
    let flood = [
        Message::LinkProbe {
            number: 1,
            sent_us: 0,
            slack_us: 0,
        },
        Message::LinkProbeReply {
            newest: 77,
            in_time: u64::MAX,
            sent_us: 0,
        },
    ];
    for message in flood {
        let mut net = monitoring(3);
        for _ in 0..config::PROBES_BURST + 10 {
            net.receive(id(0), id(2), message);
        }
        assert!((9..=10).contains(&net.penalties.len()), "{message:?}");
    }
}

#[test]
fn refuses_to_monitor_more_than_links_max() {
    let mut probe = probe(0, Config::default());
    for peer in 0..=LINKS_MAX {
        let follow = Command::Monitor(id(u32::try_from(peer).unwrap()));
        probe.handle(Time::ZERO, Input::Command(follow));
    }
    let refused = Event::Refused {
        id: 0,
        reason: Refusal::Busy,
    };
    let outputs: Vec<_> = std::iter::from_fn(|| probe.poll_output()).collect();
    assert_eq!(outputs, [Output::Event(refused)]);
}

#[test]
fn corrected_clock_renumbers_slots_in_both_directions() {
    let mut net = monitoring(3);
    net.run_until(Time::from_secs(20));
    // A device boots in 1970, is set a month ahead, and is then corrected.
    for epoch_s in [1_800_000_000, 1_797_408_000] {
        let epoch = Duration::from_secs(epoch_s);
        net.command(id(0), Command::Clock(epoch));
        net.run_for(Duration::from_secs(20));
        let now = net.now();
        let states = net.machine(id(0)).link_states(now);
        let slot = epoch_s * 10 + slot(now);
        assert!((slot - 30..slot).contains(&states.slot));
        let known = states.links.0[0].slots.known.count_ones();
        assert!(known >= 20, "four slots in ten are probed: {known}");
    }
}

#[test]
fn dead_link_is_reported_and_trusted_30_s_after_its_repair() {
    let mut net = monitoring(3);
    net.lose_if(|now, _, to, _| {
        to == id(2) && (Time::from_secs(20)..Time::from_secs(40)).contains(&now)
    });
    let outage = |net: &Net<Probe>| net.machine(id(0)).estimate(id(2)).unwrap().planned.outage;

    let run_until = |net: &mut Net<Probe>, second| {
        net.run_until(Time::from_secs(second));
        let sample = Some(crate::TransportSample {
            rtt: Duration::from_millis(20),
            loss: 0.0,
        });
        net.command(
            id(0),
            Command::Transport {
                peer: id(2),
                sample,
            },
        );
    };

    run_until(&mut net, 5);
    run_until(&mut net, 60);
    assert!(outage(&net) > 0.2);
    run_until(&mut net, 75);
    assert!(outage(&net) < 0.01);

    let reports = net
        .events
        .iter()
        .filter(|(_, node, event)| *node == id(0) && matches!(event, Event::Unanswered { .. }));
    let seconds: Vec<u64> = reports.map(|(at, ..)| at.as_micros() / 1_000_000).collect();
    assert_eq!(seconds, (22..=40).collect::<Vec<_>>());
}

#[test]
fn repairs_of_a_measuring_transport_are_no_outage() {
    let mut net = monitoring(3);
    let sample = Some(crate::TransportSample {
        rtt: Duration::from_millis(20),
        loss: 0.05,
    });
    net.command(
        id(0),
        Command::Transport {
            peer: id(2),
            sample,
        },
    );
    net.set_fault(|now, _, _, _| {
        if slot(now) % 20 == 10 {
            LinkFault::Late(Duration::from_millis(60))
        } else {
            LinkFault::Deliver
        }
    });

    net.run_for(Duration::from_secs(60));
    let [measured, probed] =
        [0, 1].map(|from| net.machine(id(from)).estimate(id(2)).unwrap().planned);
    assert!(probed.outage > 0.05, "{probed:?}");
    assert!(
        measured.outage < 1e-4 && (0.049..0.051).contains(&measured.loss),
        "{measured:?}"
    );
}

#[test]
fn probes_from_before_a_measuring_transport_are_no_outage() {
    let sampled_at = Time::from_millis(5_300);
    let sample = Some(crate::TransportSample {
        rtt: Duration::from_millis(20),
        loss: 0.0,
    });

    // The former connection takes its last probes with it, or they queue behind the first frames.
    for fault in [LinkFault::Lose, LinkFault::Late(Duration::from_millis(400))] {
        let mut net = monitoring(3);
        net.set_fault(move |now, _, to, _| {
            if to == id(2) && (Time::from_secs(5)..sampled_at).contains(&now) {
                fault
            } else {
                LinkFault::Deliver
            }
        });

        net.run_until(sampled_at);
        net.command(
            id(0),
            Command::Transport {
                peer: id(2),
                sample,
            },
        );
        net.run_for(Duration::from_secs(15));

        let [measured, probed] =
            [0, 1].map(|from| net.machine(id(from)).estimate(id(2)).unwrap().planned);
        assert!(probed.outage > 0.01, "{fault:?}: {probed:?}");
        assert!(measured.outage < 1e-4, "{fault:?}: {measured:?}");
    }
}
