//! Tests of several probes in a network with virtual time.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use opus_core::{
    Seed,
    testing::{LinkFault, Net, contract, feed, test_seed},
};
use proptest::prelude::*;

use super::*;
use crate::{Frames, outage::Acks};
use opus_model::Position;

mod datagrams;
mod monitoring;

const LONG: Duration = Duration::from_secs(600);

fn id(index: u32) -> NodeId {
    NodeId::from_index(index)
}

fn probe(index: u64, config: Config) -> Probe {
    let seed = Seed::new(test_seed(11)).derive("probe", index);
    Probe::new(config, seed.rng())
}

/// A network whose nodes measure only over connections.
fn net(nodes: u32) -> Net<Probe> {
    net_of(nodes, &dialling())
}

fn dialling() -> Config {
    let mut config = Config::default();
    config.datagram.enabled = false;
    config
}

fn net_of(nodes: u32, config: &Config) -> Net<Probe> {
    Net::new((0..nodes).map(|index| (id(index), probe(index.into(), config.clone()))))
}

fn measure(net: &mut Net<Probe>, at: u32, id_: u64, targets: &[u32], age_max: Duration) {
    let targets = targets.iter().map(|&target| id(target)).collect();
    let command = Command::Measure {
        id: id_,
        targets,
        age_max,
    };
    net.command(id(at), command);
}

/// Results at node `at` as (id, peer, minimum round-trip time), in order.
fn answers(net: &Net<Probe>, at: u32) -> Vec<(u64, u32, Option<u32>)> {
    let answer = |event: &Event| {
        let Event::Measured { id, peer, path, .. } = event else {
            return None;
        };
        Some((*id, peer.index(), path.map(|path| path.rtt_min_us)))
    };
    net.events_at(id(at)).filter_map(answer).collect()
}

fn refusals(net: &Net<Probe>, at: u32) -> Vec<(u64, Refusal)> {
    let refusal = |event: &Event| {
        let Event::Refused { id, reason } = event else {
            return None;
        };
        Some((*id, *reason))
    };
    net.events_at(id(at)).filter_map(refusal).collect()
}

#[test]
fn concurrent_requests_share_one_measurement() {
    let mut net = net(2);
    for request in 1..=5 {
        measure(&mut net, 0, request, &[1, 1], LONG);
    }
    net.run_for(Duration::from_secs(2));
    let expected: Vec<_> = (1..=5).map(|request| (request, 1, Some(20_000))).collect();
    assert_eq!(answers(&net, 0), expected);
    // One setup round trip and three counted ones.
    assert_eq!(net.sent, 8);
}

#[test]
fn serves_fresh_results_and_remeasures_old_ones() {
    let mut net = net(2);
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(9));
    let sent = net.sent;
    measure(&mut net, 0, 2, &[1], Duration::from_secs(10));
    assert_eq!(answers(&net, 0).len(), 2);
    assert_eq!(net.sent, sent);
    measure(&mut net, 0, 3, &[1], Duration::from_secs(5));
    assert_eq!(answers(&net, 0).len(), 2);
    net.run_for(Duration::from_secs(1));
    assert_eq!(answers(&net, 0).last(), Some(&(3, 1, Some(20_000))));
    // The connection is warm, so there is no setup round trip.
    assert_eq!(net.sent, sent + 6);
}

#[test]
fn measurements_start_within_the_budget() {
    let mut net = net(61);
    let starts: Rc<RefCell<BTreeMap<NodeId, Time>>> = Rc::default();
    let seen = Rc::clone(&starts);
    net.set_fault(move |now, _, to, message| {
        if matches!(message, Message::Ping { .. }) {
            seen.borrow_mut().entry(to).or_insert(now);
        }
        LinkFault::Deliver
    });
    let targets: Vec<u32> = (1..=60).collect();
    measure(&mut net, 0, 1, &targets, LONG);
    net.run_for(Duration::from_secs(30));
    assert_eq!(answers(&net, 0).len(), 60);
    let mut starts: Vec<Time> = starts.borrow().values().copied().collect();
    starts.sort_unstable();
    for (index, &start) in starts.iter().enumerate() {
        let until = starts.partition_point(|&s| s.since(start) <= Duration::from_secs(1));
        assert!(until - index <= 16 + 4 + 1, "{} in a second", until - index);
    }
    let all = starts[59].since(starts[0]);
    assert!(
        all >= Duration::from_secs(10),
        "60 measurements at 4 per second took {all:?}"
    );
}

#[test]
fn statistics_reflect_delay_and_loss_of_the_path() {
    let mut net =
        net(2).with_delay(|from, _| Duration::from_millis(if from == id(0) { 7 } else { 33 }));
    let lost = Rc::new(RefCell::new(0));
    let count = Rc::clone(&lost);
    net.set_fault(move |_, from, _, message| {
        let ping = from == id(0) && matches!(message, Message::Ping { .. });
        *count.borrow_mut() += u32::from(ping);
        match *count.borrow() {
            1 if ping => LinkFault::Late(Duration::from_millis(300)),
            2 if ping => LinkFault::Lose,
            3 if ping => LinkFault::Late(Duration::from_millis(10)),
            _ => LinkFault::Deliver,
        }
    });
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(10));
    let path = net.machine(id(0)).path(net.now(), id(1)).unwrap();
    assert_eq!(path.rtt_min_us, 40_000);
    assert_eq!((path.sent, path.lost), (5, 1));
    assert!(path.rtt_smoothed_us > 40_000 && path.rtt_smoothed_us < 50_000);
    assert!(path.age > Duration::from_secs(5));
    assert_eq!(net.machine(id(0)).paths(net.now()).count(), 1);
}

#[test]
fn reports_and_caches_a_failed_dial() {
    let mut net = net(1);
    measure(&mut net, 0, 1, &[9], LONG);
    net.run_for(Duration::from_secs(1));
    assert_eq!(answers(&net, 0), [(1, 9, None)]);
    measure(&mut net, 0, 2, &[9], LONG);
    assert_eq!(answers(&net, 0).len(), 2);
    net.run_for(Duration::from_secs(20));
    measure(&mut net, 0, 3, &[9], LONG);
    assert_eq!(
        answers(&net, 0).len(),
        2,
        "after a while it is dialled again"
    );
}

#[test]
fn reports_silent_peer_after_one_retry() {
    let mut net = net(2);
    net.lose_if(|_, from, _, _| from == id(1));
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_secs(3));
    assert_eq!(answers(&net, 0), []);
    net.run_for(Duration::from_secs(2));
    assert_eq!(answers(&net, 0), [(1, 1, None)]);
    assert_eq!(net.sent, 4);
}

#[test]
fn redials_connection_lost_during_a_measurement() {
    let mut net = net(2);
    measure(&mut net, 0, 1, &[1], LONG);
    net.run_for(Duration::from_millis(45));
    net.disconnect(id(0), id(1));
    net.run_for(Duration::from_secs(2));
    assert_eq!(answers(&net, 0), [(1, 1, Some(20_000))]);
}

#[test]
fn refuses_whole_commands_beyond_the_limits() {
    let config = Config {
        measure: crate::MeasureConfig {
            jobs_max: 2,
            waiters_max: 1,
            ..Default::default()
        },
        watched_max: 1,
        ..dialling()
    };
    let mut net = net_of(4, &config);
    let many: Vec<u32> = (1..=65).collect();
    measure(&mut net, 0, 1, &many, LONG);
    measure(&mut net, 0, 2, &[1, 2, 3], LONG);
    measure(&mut net, 0, 3, &[1], LONG);
    measure(&mut net, 0, 4, &[1, 2], LONG);
    net.command(id(0), Command::Watch(id(1)));
    net.command(id(0), Command::Watch(id(2)));
    let busy = Refusal::Busy;
    let expected = [
        (1, Refusal::TooManyTargets),
        (2, busy),
        (4, busy),
        (0, busy),
    ];
    assert_eq!(refusals(&net, 0), expected);
    net.run_for(Duration::from_secs(1));
    let requests: Vec<u64> = answers(&net, 0).iter().map(|answer| answer.0).collect();
    assert!(requests.iter().all(|&request| request == 3 || request == 0));
}

#[test]
fn ping_flood_is_limited_and_penalised() {
    let mut net = net(2);
    net.connect(id(0), id(1));
    for nonce in 0..100 {
        let message = Message::Ping {
            nonce,
            coordinate: Coordinate::default().into(),
            rtt_us: 0,
        };
        net.receive(id(0), id(1), message);
    }
    let burst = u64::from(Config::default().replies_burst);
    assert_eq!(net.sent, burst);
    assert_eq!(net.penalties.len() as u64, 100 - burst);
    assert!(
        net.penalties
            .iter()
            .all(|p| p.3 == Offence::Flood && p.2 == id(1))
    );
}

#[test]
fn ignores_unsolicited_pongs() {
    let mut net = net(2);
    net.connect(id(0), id(1));
    let before = net.machine(id(0)).coordinate();
    for nonce in 0..50 {
        let coordinate = Position([i32::MAX; 3], u32::MAX, 0);
        let message = Message::Pong { nonce, coordinate };
        net.receive(id(0), id(1), message);
    }
    assert_eq!(net.machine(id(0)).coordinate(), before);
    assert_eq!(net.machine(id(0)).paths(net.now()).count(), 0);
    assert!(!net.penalties.is_empty());
}

#[test]
fn watch_reports_delay_change_silence_and_recovery() {
    let late = Rc::new(RefCell::new(LinkFault::Deliver));
    let fault = Rc::clone(&late);
    let mut net = net(2);
    net.set_fault(move |_, from, _, _| {
        if from == id(1) {
            *fault.borrow()
        } else {
            LinkFault::Deliver
        }
    });
    net.command(id(0), Command::Watch(id(1)));
    net.run_for(Duration::from_secs(60));
    assert_eq!(
        answers(&net, 0),
        [(0, 1, Some(20_000))],
        "an unchanged path is reported once"
    );
    *late.borrow_mut() = LinkFault::Late(Duration::from_millis(30));
    net.run_for(Duration::from_secs(60));
    let moved = answers(&net, 0).len();
    assert!(moved > 2, "the smoothed value rises in steps of over 5 %");
    *late.borrow_mut() = LinkFault::Lose;
    net.run_for(Duration::from_secs(60));
    assert_eq!(answers(&net, 0)[moved..], [(0, 1, None)]);
    *late.borrow_mut() = LinkFault::Deliver;
    net.run_for(Duration::from_secs(6));
    assert_eq!(answers(&net, 0)[moved + 1..], [(0, 1, Some(20_000))]);
    net.command(id(0), Command::Unwatch(id(1)));
    let sent = net.sent;
    net.run_for(Duration::from_secs(60));
    assert_eq!(net.sent, sent);
}

#[test]
fn watch_reports_a_crash_once() {
    let mut net = net(2);
    net.command(id(0), Command::Watch(id(1)));
    net.run_for(Duration::from_secs(12));
    net.crash(id(1));
    net.run_for(Duration::from_secs(120));
    assert_eq!(answers(&net, 0), [(0, 1, Some(20_000)), (0, 1, None)]);
}

#[test]
fn releases_connection_after_its_last_user() {
    let mut probe = probe(0, dialling());
    let command = |probe: &mut Probe, ms, command| {
        let drained = feed(probe, Time::from_millis(ms), Input::Command(command));
        let interest = drained.into_iter().filter_map(|output| match output {
            Output::Dial(peer) => Some((true, peer)),
            Output::Release(peer) => Some((false, peer)),
            Output::Send { .. } | Output::Penalise(..) | Output::Event(_) => None,
        });
        interest.collect::<Vec<_>>()
    };
    let peer = id(1);
    let ask = Command::Measure {
        id: 1,
        targets: vec![peer],
        age_max: LONG,
    };
    assert_eq!(command(&mut probe, 1, ask), [(true, peer)]);
    assert_eq!(command(&mut probe, 2, Command::Watch(peer)), []);
    assert_eq!(command(&mut probe, 3, Command::Unwatch(peer)), []);
    let outputs = feed(&mut probe, Time::from_millis(4), Input::DialFailed(peer));
    assert_eq!(outputs[0], Output::Release(peer));
}

#[test]
fn coordinates_predict_unmeasured_paths() {
    // Nodes on a line, 8 ms one way between neighbours.
    let delay =
        |a: NodeId, b: NodeId| Duration::from_millis(u64::from(a.index().abs_diff(b.index())) * 8);
    let mut net = net(12).with_delay(delay);
    for round in 0..12 {
        for at in 0..12 {
            let target = (at + 1 + round % 8) % 12;
            if (at, target) != (0, 9) && (at, target) != (9, 0) {
                measure(&mut net, at, round.into(), &[target], Duration::ZERO);
            }
        }
        net.run_for(Duration::from_secs(10));
    }
    let estimate = |a, b| {
        let peer = net.machine(id(b)).coordinate();
        net.machine(id(a)).coordinate().estimate_ms(&peer)
    };
    let far = estimate(0, 9);
    assert!((far - 144.0).abs() < 40.0, "144 ms were estimated as {far}");
    assert!(estimate(0, 2) < far / 2.0);
    assert!(
        net.events
            .iter()
            .any(|(_, _, event)| matches!(event, Event::Moved(_)))
    );
}

fn frames() -> impl Strategy<Value = Frames> {
    let acks = any::<[u32; 4]>().prop_map(|[sent, lost, again, lost_again]| Acks {
        sent,
        lost,
        again,
        lost_again,
    });
    (any::<(u64, bool)>(), acks).prop_map(|((sent_at, first), acks)| Frames {
        sent_at: Time(sent_at),
        first,
        acks,
        rtt: first.then_some(Duration::from_micros(sent_at)),
    })
}

/// Arbitrary timed inputs from a driver and from hostile peers.
fn inputs() -> impl Strategy<Value = Vec<contract::Timed<Probe>>> {
    let peer = (1_u32..6).prop_map(id);
    let targets = proptest::collection::vec(peer.clone(), 0..5);
    let position = (any::<[i32; 3]>(), any::<u32>(), any::<u16>());
    let position = position.prop_map(|(point, height, error)| Position(point, height, error));
    let message = (0..6, 0_u64..4, position).prop_map(|(kind, nonce, coordinate)| match kind {
        0 => Message::Ping {
            nonce,
            coordinate,
            rtt_us: 0,
        },
        1 => Message::Pong { nonce, coordinate },
        2 => Message::DatagramPing {
            nonce,
            coordinate,
            rtt_us: 9,
        },
        3 => Message::DatagramPong { nonce, coordinate },
        4 => Message::LinkProbe {
            number: coordinate.1,
            sent_us: coordinate.1,
            slack_us: 9,
        },
        _ => Message::LinkProbeReply {
            newest: u32::from(coordinate.2 % 8),
            in_time: u64::MAX,
            sent_us: coordinate.1,
        },
    });
    let input = prop_oneof![
        targets.prop_map(|targets| Input::Command(Command::Measure {
            id: 0,
            targets,
            age_max: Duration::from_secs(5),
        })),
        peer.clone()
            .prop_map(|peer| Input::Command(Command::Watch(peer))),
        peer.clone()
            .prop_map(|peer| Input::Command(Command::Unwatch(peer))),
        peer.clone()
            .prop_map(|peer| Input::Command(Command::Monitor(peer))),
        peer.clone()
            .prop_map(|peer| Input::Command(Command::Unmonitor(peer))),
        (peer.clone(), frames())
            .prop_map(|(peer, frames)| Input::Command(Command::Frames { peer, frames })),
        peer.clone().prop_map(Input::Connected),
        peer.clone().prop_map(Input::Disconnected),
        peer.clone().prop_map(Input::DialFailed),
        (peer, message).prop_map(|(from, message)| Input::Received { from, message }),
    ];
    proptest::collection::vec((0_u64..3_000, input), 1..60).prop_map(|steps| {
        let mut now = Time::ZERO;
        let timed = (1..).zip(steps).map(|(index, (ms, mut input))| {
            now = now + Duration::from_millis(ms);
            if let Input::Command(Command::Measure { id, .. }) = &mut input {
                *id = index;
            }
            (now, input)
        });
        timed.collect()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn contract_holds_and_each_request_gets_one_result(
        mut inputs in inputs(),
        datagrams in any::<bool>(),
    ) {
        let last = inputs.last().unwrap().0 + Duration::from_secs(5);
        inputs.extend((1..6).map(|peer| (last, Input::Command(Command::Unmonitor(id(peer))))));
        let end = last + Duration::from_secs(300);
        inputs.push((end, Input::Command(Command::Unwatch(id(1)))));
        let mut config = Config { paths_max: 3, links_max: 3, ..Config::default() };
        config.datagram.enabled = datagrams;
        config.datagram.senders_max = 2;
        config.measure.jobs_max = 4;
        let log = contract::check(|| probe(0, config.clone()), &inputs);
        for (_, input) in &inputs {
            let Input::Command(Command::Measure { id, targets, .. }) = input else {
                continue;
            };
            let distinct: std::collections::BTreeSet<_> = targets.iter().collect();
            let mark = format!("Measured {{ id: {id},");
            let reported = log.iter().filter(|line| line.contains(&mark)).count();
            let mark = format!("Refused {{ id: {id},");
            let refused = log.iter().filter(|line| line.contains(&mark)).count();
            let due = distinct.len();
            let right = (reported == due && refused == 0) || (reported == 0 && refused == 1);
            prop_assert!(right, "{id}: {reported} of {due} reported, {refused} refused");
        }
    }
}
