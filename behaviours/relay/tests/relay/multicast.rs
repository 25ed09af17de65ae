//! A planned flow with several sinks, compared with the prediction for each sink.

use std::time::Duration;

use bytes::Bytes;
use opus_model::{
    Link, Network,
    multicast::{Sinks, plan_many},
    plan::Goal,
};
use opus_relay::Config;

use crate::net::{
    att, payload,
    plans::{BATCH, planned_to},
};

const FRAMES: u32 = 40_000;

/// A bidirectional ring of seven nodes with three chords. Every fourth link is lossy.
fn ring() -> Network {
    let ring = (0..7).map(|node| (node, (node + 1) % 7));
    let pairs = ring.chain([(0, 3), (1, 5), (2, 6)]);
    let links = pairs.enumerate().flat_map(|(pair, (from, to))| {
        let loss = if pair % 4 == 1 { 0.04 } else { 0.005 };
        [(from, to), (to, from)].map(|(from, to)| Link {
            loss,
            ..Link::new(from, to, 10.0)
        })
    });
    Network::new(7, links.collect(), vec![]).expect("a network")
}

#[test]
#[ignore = "slow"]
fn each_sink_reaches_its_predicted_reliability() {
    let network = ring();
    // Node 2 has no sink. The deadline allows one retransmission.
    let sinks = [1, 3, 4, 5, 6];
    let flow = Sinks {
        source: 0,
        sinks: &sinks,
        deadline_ms: 55.0,
    };
    for (recovery, target) in [(false, 0.99), (true, 0.999)] {
        let goal = Goal { target, recovery };
        let many = plan_many(&network, &flow, goal, &[]);
        let reach = flow.reach(&network, &many.plan);
        let mut config = Config::default();
        config.timed.reorder_frames = 65_536;
        let mut net = planned_to(&sinks, &reach, &many.plan, config);
        let batch: Vec<Bytes> = (0..BATCH.into()).map(payload).collect();
        for _ in 0..FRAMES / BATCH {
            net.send(0, &batch).expect("a timed flow never blocks");
            net.run_for(Duration::from_millis(1));
        }
        net.run_for(Duration::from_secs(1));
        for forecast in &many.sinks {
            assert!(forecast.feasible, "{forecast:?}");
            let got = net.nodes[forecast.sink].got[&att(forecast.sink)].len();
            let share = got as f64 / f64::from(FRAMES);
            let off = 5.0 * ((1.0 - forecast.predicted) / f64::from(FRAMES)).sqrt() + 5e-4;
            assert!(
                (share - forecast.predicted).abs() < off,
                "{share} differs from {forecast:?}"
            );
        }
        let sends = net.sends.values().sum::<u64>() as f64 / f64::from(FRAMES);
        let hot = many.plan.hot.len() as f64;
        assert!(sends <= hot * 1.03, "{sends} sends over {hot} links");
    }
}
