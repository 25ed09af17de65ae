//! Multipath flows, compared with the model's predictions.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::NodeId;
use opus_model::{
    Link, Network,
    flow::{Mode, Plan, Reach, Standby},
    plan::{Goal, plan},
    rule::{Prediction, predict},
};
use opus_relay::{
    Config, FrameKind, FrameResult, HEADER_BYTES, Header, InstallError, PlanParams, split_plan,
};

use crate::net::{
    Net, OVERLAY, att, flow_of, id, payload,
    plans::{BATCH, diamond, install, planned, reach, retransmitting, with_standby},
};

/// S to J by A or B, J to D.
const LINKS: [(usize, usize); 5] = [(0, 1), (0, 2), (1, 3), (2, 3), (3, 4)];
const LOSS: [f64; 5] = [0.03, 0.03, 0.03, 0.03, 0.01];

/// Figure 5 of the paper, with a lossless reverse link for each link.
fn figure_5() -> Network {
    let forward = LINKS.iter().zip(LOSS).map(|(&(from, to), loss)| Link {
        loss,
        ..Link::new(from, to, 10.0)
    });
    let back = LINKS.iter().map(|&(from, to)| Link::new(to, from, 10.0));
    Network::new(5, forward.chain(back).collect(), vec![]).expect("a network")
}

/// Averages over many frames.
#[derive(Debug)]
struct Outcome {
    on_time: f64,
    /// Sends per frame over all links, and over the last link.
    sends: f64,
    last: f64,
}

fn run(reach: &Reach<'_>, plan: &Plan, config: &Config, frames: u32) -> Outcome {
    let mut config = config.clone();
    // Thousands of frames arrive while a missing one is awaited.
    config.timed.reorder_frames = 65_536;
    let mut net = planned(reach, plan, config);
    let batch: Vec<Bytes> = (0..BATCH.into()).map(payload).collect();
    for _ in 0..frames / BATCH {
        net.send(0, &batch).expect("a timed flow never blocks");
        net.run_for(Duration::from_millis(1));
    }
    net.run_for(Duration::from_secs(3));
    let destination = reach.flow.destination;
    let got = &net.nodes[destination].got[&att(destination)];
    let ascends = got.windows(2).all(|two| two[0].1.seq < two[1].1.seq);
    assert!(ascends, "a frame arrived twice or out of order");
    let share = |count: u64| count as f64 / f64::from(frames);
    Outcome {
        on_time: share(got.len() as u64),
        sends: share(net.sends.values().sum()),
        last: share(net.sends[&(3, 4)]),
    }
}

fn assert_near(value: f64, expected: f64, by: f64) {
    assert!(
        (value - expected).abs() <= by,
        "expected {expected}, got {value}"
    );
}

#[test]
#[ignore = "slow"]
fn figure_5_matches_the_computed_values() {
    let network = figure_5();
    let reach = reach(&network, 4, 100.0);
    let eager = Plan::eager(0..5);
    let one = run(&reach, &eager, &Config::default(), 120_000);
    assert_near(one.on_time, 0.98654, 0.001);
    assert_near(one.sends, 4.937, 0.005 * 4.937);
    assert_near(one.last, 0.9965, 0.005);
    let config = Config {
        forward_each: true,
        ..Config::default()
    };
    let each = run(&reach, &eager, &config, 60_000);
    assert_near(each.on_time, 0.99531, 0.001);
    assert_near(each.last, 1.8818, 0.005 * 1.8818);
    let resend = retransmitting(eager, 3);
    let resend = run(&reach, &resend, &Config::default(), 60_000);
    assert_near(resend.on_time, 0.99641, 0.001);
    assert_near(resend.last / one.last, 1.01, 0.002);
    println!("{one:?}\n{each:?}\n{resend:?}");
}

#[test]
#[ignore = "slow"]
fn chosen_plans_match_their_predictions() {
    let network = figure_5();
    for (deadline_ms, target) in [(35.0, 0.98), (100.0, 0.98), (100.0, 0.999)] {
        let reach = reach(&network, 4, deadline_ms);
        let goal = Goal {
            target,
            recovery: true,
        };
        let plan = plan(&reach, goal);
        let expected = compare(&reach, &plan);
        assert!(expected.reliability >= target, "{expected:?}");
    }
}

#[test]
#[ignore = "slow"]
fn lazy_links_wait_when_the_deadline_allows() {
    let network = figure_5();
    let mut plan = Plan::eager(0..5);
    plan.hot[1].mode = Mode::Lazy;
    let standby = [(0, vec![1]), (1, vec![]), (2, vec![]), (3, vec![])];
    plan.standby = standby
        .map(|(node, links)| Standby { node, links })
        .to_vec();
    let slack = compare(&reach(&network, 4, 100.0), &plan);
    let tight = compare(&reach(&network, 4, 45.0), &plan);
    assert!(
        slack.sends < 3.3 && tight.sends > 4.8,
        "{slack:?} {tight:?}"
    );
}

/// Runs `plan` and compares the result with its prediction.
fn compare(reach: &Reach<'_>, plan: &Plan) -> Prediction {
    let expected = predict(reach, plan, 1);
    let row = run(reach, plan, &Config::default(), 25_000);
    // Four standard deviations for the least reliable plan.
    assert_near(row.on_time, expected.reliability, 0.003);
    // Acknowledgements also cover frames from other paths, which saves some sends that the
    // prediction counts.
    let sends = row.sends / expected.sends;
    assert!((0.98..1.005).contains(&sends), "{} {expected:?}", row.sends);
    expected
}

/// A frame as node 0 would send it to node 1.
fn frame_of(net: &mut Net, n: u64) -> Bytes {
    // Stay within the plan's rate.
    let now = net.now + Duration::from_millis(n);
    let forward = &mut net.nodes[0].forward;
    forward
        .send(now, OVERLAY, 0, &[payload(n)], false, false)
        .expect("a timed flow never blocks");
    let mut out = BytesMut::new();
    while forward.poll_send(now, id(1), &mut out, usize::MAX) {}
    out.freeze().slice(4..)
}

#[test]
fn accepts_planned_frames_only_from_inbound_links() {
    let network = diamond();
    let reach = reach(&network, 3, 100.0);
    let mut net = planned(&reach, &Plan::eager([0, 2, 4, 6]), Config::default());
    net.connect(1, 2);
    let frame = frame_of(&mut net, 1);
    let now = net.now;
    let mut to_1 = |from: usize| net.nodes[1].forward.on_frame(now, id(from), frame.clone());
    assert_eq!(
        to_1(2),
        FrameResult::Dropped,
        "in the plan, but not upstream of 1"
    );
    assert_eq!(to_1(3), FrameResult::Dropped, "after 1");
    assert_eq!(to_1(0), FrameResult::Accepted);
    assert_eq!(to_1(0), FrameResult::Duplicate, "replayed");
    let mut forged = frame.to_vec();
    forged[60] ^= 1;
    forged[28] ^= 2;
    let to_3 = &mut net.nodes[3].forward;
    assert_eq!(
        to_3.on_frame(now, id(1), forged.into()),
        FrameResult::Forged
    );
    assert_eq!(to_3.on_frame(now, id(1), frame), FrameResult::Accepted);
}

#[test]
fn accepts_only_newer_plans_from_the_source() {
    let network = diamond();
    let reach = reach(&network, 3, 100.0);
    let mut net = planned(&reach, &Plan::eager([0, 2]), Config::default());
    let names: Vec<NodeId> = (0..4).map(id).collect();
    let terms = |epoch| PlanParams {
        flow: flow_of(0),
        epoch,
        rate: 1_000,
        burst: 10,
    };
    let part = |epoch| {
        split_plan(&reach, &Plan::eager([4, 6]), &names, terms(epoch))[0]
            .1
            .clone()
    };
    let now = net.now;
    let source = &mut net.nodes[0].forward;
    assert_eq!(
        source.install(now, id(1), &part(2)),
        Err(InstallError::NotSource)
    );
    assert!(
        !source.follow(now, flow_of(0), 2),
        "an unknown plan is not followed"
    );
    assert_eq!(source.install(now, id(0), &part(9)), Ok(()));
    let old = InstallError::Old {
        epoch: 8,
        newest: 9,
    };
    assert_eq!(source.install(now, id(0), &part(8)), Err(old));
    assert!(source.follow(now, flow_of(0), 9));
    // The other nodes lack this plan. Node 2 has no plan at all and forwards nothing.
    net.send(0, &[payload(1)]).unwrap();
    net.run_for(Duration::from_millis(50));
    assert_eq!(net.sends[&(0, 2)], 1);
    assert_eq!(net.numbers(3), [0; 0]);
    install(&mut net, &reach, &Plan::eager([4, 6]), 10);
    net.send(0, &[payload(2)]).unwrap();
    net.run_for(Duration::from_millis(50));
    assert_eq!(net.numbers(3), [2]);
}

#[test]
fn plan_and_buffers_expire_with_the_lease() {
    let network = diamond();
    let reach = reach(&network, 3, 100.0);
    let plan = retransmitting(Plan::eager([0, 2]), 1);
    let mut net = planned(&reach, &plan, Config::default());
    net.stream(0, 0, 500, Duration::from_millis(1));
    assert!(
        net.nodes[1].forward.ring_bytes() > 0,
        "node 1 buffers frames for retransmission"
    );
    net.run_for(Duration::from_secs(1));
    assert_eq!(net.nodes[1].forward.ring_bytes(), 0);
    assert_eq!(net.numbers(3).len(), 500);
    net.run_for(Duration::from_secs(60));
    net.stream(0, 500, 10, Duration::from_millis(1));
    assert_eq!(
        net.numbers(3).len(),
        500,
        "without a plan, frames use only tree edges"
    );
}

#[test]
fn floods_of_frames_and_replies_use_bounded_memory() {
    let network = diamond();
    let reach = reach(&network, 3, 100.0);
    let plan = retransmitting(Plan::eager([0, 2]), 1);
    let config = Config {
        buffers: opus_relay::BufferConfig {
            total_bytes: 64 << 10,
            share_bytes: 16 << 10,
            ..Default::default()
        },
        ..Config::default()
    };
    let mut net = planned(&reach, &plan, config);
    let frames: Vec<Bytes> = (0..2_000).map(|n| frame_of(&mut net, n)).collect();
    let now = net.now;
    let relay = &mut net.nodes[1].forward;
    let mut accepted = 0;
    for frame in &frames {
        let verdict = relay.on_frame(now, id(0), frame.clone());
        accepted += u32::from(verdict == FrameResult::Accepted);
    }
    assert_eq!(accepted, 2_000);
    assert!(relay.ring_bytes() <= 64 << 10);
    // The plan's burst is 100; further frames are not forwarded.
    assert_eq!(relay.queued(id(3)).0, 100);
    let mut cannot = frames[0].to_vec();
    cannot.truncate(60);
    cannot[17] = FrameKind::Cannot as u8;
    for _ in 0..1_000 {
        relay.on_frame(now, id(3), cannot.clone().into());
    }
    assert_eq!(relay.queued(id(3)).0, 100, "replies trigger no new frames");
    let mut out = BytesMut::new();
    while relay.poll_send(now, id(3), &mut out, usize::MAX) {}
    let mut nack = Header {
        kind: FrameKind::Nack,
        seq: 100,
        ..Header::read(&frames[0]).unwrap()
    }
    .write(8)
    .to_vec();
    nack.extend_from_slice(&u64::MAX.to_le_bytes());
    for _ in 0..1_000 {
        relay.on_frame(now, id(3), Bytes::from(nack.clone()).slice(4..));
    }
    let again = relay.queued(id(3)).0;
    assert!((1..=64).contains(&again), "each once: {again}");
}

#[test]
fn nack_triggers_retransmission_before_the_timeout() {
    let lossy = Link {
        loss: 0.05,
        ..Link::new(0, 1, 10.0)
    };
    let network = Network::new(2, vec![lossy, Link::new(1, 0, 10.0)], vec![]).unwrap();
    // The acknowledgement timeout of 22.7 ms would be too late for a retransmission.
    let reach = reach(&network, 1, 32.5);
    let plan = retransmitting(Plan::eager([0]), 0);
    let mut net = planned(&reach, &plan, Config::default());
    net.stream(0, 0, 5_000, Duration::from_micros(100));
    net.run_for(Duration::from_secs(2));
    let stats = net.stats(1, 0);
    // One frame in 400 is lost twice.
    assert!(stats.on_time >= 4_970, "{stats:?}");
    let resent = net.stats(0, 0).resent;
    assert!((200..300).contains(&resent), "{resent}");
}

/// One lossless link of 0.2 ms whose source retransmits unacknowledged frames.
fn short_link(lag_ms: u64) -> Net {
    let links = vec![Link::new(0, 1, 0.2), Link::new(1, 0, 0.2)];
    let network = Network::new(2, links, vec![]).expect("a network");
    let plan = retransmitting(Plan::eager([0]), 0);
    let mut net = planned(&reach(&network, 1, 200.0), &plan, Config::default());
    net.lag = Duration::from_millis(lag_ms);
    net
}

#[test]
fn late_timers_cause_no_retransmissions_on_short_links() {
    for lag_ms in [0, 2, 9] {
        let mut net = short_link(lag_ms);
        for gap_ms in [1, 7] {
            net.stream(0, 0, 1_000, Duration::from_millis(gap_ms));
        }
        assert_eq!(net.stats(0, 0).resent, 0, "timers {lag_ms} ms late");
    }
}

#[test]
fn stalled_node_reads_replies_before_timing_out() {
    let mut net = short_link(30);
    for (is_read, resent) in [(true, 0), (false, 1)] {
        net.unread.insert((1, 0));
        net.send(0, &[payload(1)]).unwrap();
        // The reply was due after 17 ms, but the timer fires only now.
        net.run_for(Duration::from_millis(48));
        if is_read {
            net.read_again(1, 0);
        }
        net.run_for(Duration::from_millis(100));
        assert_eq!(net.stats(0, 0).resent, resent, "read: {is_read}");
    }
}

#[test]
fn delayed_acks_keep_control_traffic_within_two_percent() {
    let network = diamond();
    let share = |deadline_ms: f64| {
        let reach = reach(&network, 3, deadline_ms);
        let mut net = planned(&reach, &with_standby(), Config::default());
        let frame = [Bytes::from(vec![7; 1_024])];
        for _ in 0..5_000 {
            net.send(0, &frame).unwrap();
            net.run_for(Duration::from_millis(1));
        }
        net.run_for(Duration::from_millis(100));
        assert_eq!(
            net.sends.values().sum::<u64>(),
            10_000,
            "nothing is sent twice"
        );
        let [control, data] = net.bytes_of;
        assert_eq!(data, 10_000 * (1_024 + HEADER_BYTES as u64));
        control as f64 / (control + data) as f64
    };
    let (slack, tight) = (share(150.0), share(60.0));
    println!("control frames: {slack:.4} of the bytes, {tight:.4} with immediate acks");
    assert!(slack <= 0.02, "{slack}");
    assert!(tight <= 0.07, "{tight}");
}

#[test]
fn source_relay_and_sink_count_the_same_frames() {
    let network = diamond();
    let reach = reach(&network, 3, 100.0);
    let plan = Plan::eager([0, 2, 4, 6]);
    let mut net = planned(&reach, &plan, Config::default());
    for link in [(0, 1), (1, 3), (2, 3)] {
        net.others.get_mut(&link).unwrap().loss = 0.05;
    }
    net.stream(0, 0, 2_000, Duration::from_millis(1));
    // The plan's burst is 100.
    let burst: Vec<Bytes> = (2_000..2_150).map(payload).collect();
    net.send(0, &burst).unwrap();
    net.run_for(Duration::from_secs(4));
    let [source, relay, other, sink] = [0, 1, 2, 3].map(|node| net.stats(node, 0));
    assert_eq!((source.offered, source.refused), (2_100, 50));
    assert_eq!(source.copies, 4_200);
    assert_eq!(source.frames, 2_150);
    assert_eq!((relay.copies, other.copies), (relay.frames, 2_100));
    assert!((1_950..2_040).contains(&relay.frames), "{relay:?}");
    assert_eq!(sink.offered, 2_150, "{sink:?}");
    assert_eq!(sink.on_time, net.numbers(3).len() as u64);
    assert_eq!(sink.on_time + sink.late + sink.lost, sink.offered);
    assert_eq!(sink.on_time, sink.frames);
    let arrived = net.nodes[3].verdicts.len() as u64;
    // Tops also arrive over both paths.
    assert!(sink.frames + sink.duplicates <= arrived && sink.duplicates > 1_700);
    let median = sink.latency.quantile(0.5).unwrap();
    assert!((20..=30).contains(&median.as_millis()), "{median:?}");
    assert!(sink.latency.max().unwrap() <= Duration::from_millis(100));
}
