//! A planned flow with several sinks, compared with the prediction for each sink.

use std::time::Duration;

use bytes::Bytes;
use opus_core::NodeId;
use opus_model::{
    Class, Link, Network,
    multicast::{Sinks, plan_many},
    plan::Goal,
};
use opus_relay::{Config, PlanParams, split_plan};

use crate::net::{BOOT, Faults, LOSSLESS, Net, att, flow_of, id, payload};

/// Frames per batch; batches are 1 ms apart.
const BATCH: u32 = 50;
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
        let deadline = Duration::from_millis(55);
        let config = Config {
            timed: opus_relay::TimedConfig {
                reorder_frames: 65_536,
                ..Default::default()
            },
            ..Config::default()
        };
        let mut net = Net::new(7, Class::Timed { deadline }, config, 5, LOSSLESS);
        for link in network.links() {
            let faults = Faults {
                loss: link.loss,
                ..LOSSLESS
            };
            net.others.insert((link.from, link.to), faults);
            net.connect(link.from, link.to);
        }
        net.source(0, BOOT | 1);
        for sink in sinks {
            net.sink(sink, None);
        }
        let names: Vec<NodeId> = (0..7).map(id).collect();
        let terms = PlanParams {
            flow: flow_of(0),
            epoch: 1,
            rate: 60_000,
            burst: 2 * BATCH,
        };
        for (node, install) in split_plan(&reach, &many.plan, &names, terms) {
            let installed = net.nodes[node].forward.install(net.now, id(0), &install);
            assert_eq!(installed, Ok(()));
        }
        assert!(net.nodes[0].forward.follow(net.now, flow_of(0), 1));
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
