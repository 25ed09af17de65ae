//! Runs drawn workloads and faults on real swarms. `OPUS_SEEDS=FROM..TO` chooses other seeds.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, TcpListener},
    panic::catch_unwind,
    time::Duration,
};

use anyhow::bail;
use opus_chaos::{Breach, Disturbance, Fault, FaultKind, Plan, PlanBounds, Shutdown, shrink};
use opus_core::{Seed, Time};
use opus_harness::chaos::{self, Testbed, Tolerance};
use opus_ipc::client::Dial;
use opus_lab::{Lab, LabConfig, run_paused};
use opus_model::Matrix;
use opus_net::{Conditions, CutId, Loss, Shape, ShapeId};

/// The seeds that CI runs.
const SEEDS: &str = "1..3";
/// Maximum number of runs to shrink a failing schedule.
const SHRINK_RUNS_MAX: usize = 12;
/// Maximum number of breaches printed for a seed.
const BREACHES_MAX: usize = 5;
const TOLERANCE: Tolerance = Tolerance {
    slack: Duration::from_millis(500),
    recovery: Duration::from_secs(60),
};

/// The lab has no routers and no owner's limits, and its nodes share one clock.
const UNSUPPORTED: [FaultKind; 5] = [
    FaultKind::Renumber,
    FaultKind::CarryNothing,
    FaultKind::Limit,
    FaultKind::Pause,
    FaultKind::Skew,
];

#[test]
#[ignore = "slow: minutes of virtual time on real nodes"]
fn drawn_faults_break_no_promise() {
    let seeds = std::env::var("OPUS_SEEDS").unwrap_or_else(|_| SEEDS.to_owned());
    let (from, to) = seeds.split_once("..").expect("OPUS_SEEDS is FROM..TO");
    let range = from.parse::<u64>().unwrap()..to.parse().unwrap();
    assert!(!range.is_empty(), "OPUS_SEEDS={seeds} contains no seed");
    let mut kinds = FaultKind::ALL.to_vec();
    kinds.retain(|kind| !UNSUPPORTED.contains(kind));
    let bounds = PlanBounds {
        nodes: 5..=8,
        faulty: Duration::from_secs(60),
        kinds,
    };
    let mut failed = Vec::new();
    for seed in range {
        let plan = Plan::draw(seed, &bounds);
        let found = breaches(&plan);
        let Some(breach) = found.first() else {
            continue;
        };
        for breach in found.iter().take(BREACHES_MAX) {
            println!("seed {seed}: {breach}");
        }
        let fails = |plan: &Plan| breaches(plan).iter().any(|it| it.promise == breach.promise);
        println!("shrunk to {}", shrink(&plan, SHRINK_RUNS_MAX, fails));
        failed.push(seed);
    }
    assert!(failed.is_empty(), "seeds {failed:?} of {seeds} failed");
}

fn breaches(plan: &Plan) -> Vec<Breach> {
    let run = async {
        let mut testbed = LabTestbed::start(plan)?;
        chaos::run(plan, &mut testbed, TOLERANCE).await
    };
    let (promise, evidence) = match catch_unwind(std::panic::AssertUnwindSafe(|| run_paused(run))) {
        Ok(Ok(outcome)) => return outcome.breaches,
        Ok(Err(error)) => ("refused", format!("{error:#}")),
        Err(_) => ("panic", "see the message above".to_owned()),
    };
    vec![Breach::new(promise, Time::ZERO, 0, evidence)]
}

/// A lab, and the changes of its network by the number of their fault.
struct LabTestbed {
    lab: Lab,
    cuts: BTreeMap<usize, CutId>,
    losses: BTreeMap<usize, ShapeId>,
}

impl LabTestbed {
    fn start(plan: &Plan) -> anyhow::Result<Self> {
        let rtt_ms = |one, other| 2e3 * plan.delay(one, other).as_secs_f64();
        let matrix = Matrix::from_fn(plan.nodes.len(), rtt_ms)?;
        let mut config = LabConfig::new(matrix.into(), Seed::new(plan.seed));
        config.kademlia = true;
        Ok(Self {
            lab: Lab::start(config)?,
            cuts: BTreeMap::new(),
            losses: BTreeMap::new(),
        })
    }

    fn cut(&mut self, fault: &Fault, from: &[usize], to: &[usize]) -> anyhow::Result<()> {
        let mut network = self.lab.wires().network();
        let cut = if matches!(fault.what, Disturbance::OneWayCut { .. }) {
            network.cut_one_way(from, to)?
        } else {
            network.cut(from, to)?
        };
        self.cuts.insert(fault.number, cut);
        Ok(())
    }
}

impl Testbed for LabTestbed {
    fn endpoint(&self, node: usize) -> Box<dyn Dial> {
        Box::new(self.lab.door(node))
    }

    fn listen(&self, _: usize) -> anyhow::Result<TcpListener> {
        Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?)
    }

    async fn disturb(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let nodes = &fault.nodes;
        let all: Vec<usize> = (0..self.lab.len()).collect();
        let mut others = all.clone();
        others.retain(|node| !nodes.contains(node));
        match fault.what {
            Disturbance::Restart(Shutdown::Graceful) => self.lab.stop(nodes).await,
            Disturbance::Restart(Shutdown::Kill | Shutdown::Restore) => {
                for &node in nodes {
                    self.lab.kill(node).await;
                }
            }
            Disturbance::Restart(Shutdown::PowerLoss) | Disturbance::Death => {
                self.cut(fault, nodes, &all)?;
                for &node in nodes {
                    self.lab.kill(node).await;
                    // The connections of a crashed node are reset, but behind a cut they hang.
                    self.lab.wires().network().restart(node);
                }
            }
            Disturbance::Cut | Disturbance::OneWayCut { can_send: false } => {
                self.cut(fault, nodes, &others)?;
            }
            Disturbance::OneWayCut { can_send: true } => self.cut(fault, &others, nodes)?,
            Disturbance::BadPath { percent: 100 } => self.cut(fault, &nodes[..1], &nodes[1..])?,
            Disturbance::Loss { percent } | Disturbance::BadPath { percent } => {
                let (nodes, others) = if nodes.len() == 1 {
                    (&nodes[..], &others[..])
                } else {
                    nodes.split_at(1)
                };
                let rate = f64::from(percent) / 100.0;
                let shape = Shape {
                    conditions: Conditions {
                        loss: Loss::Bernoulli { rate },
                        ..Conditions::default()
                    },
                    delay: Duration::ZERO,
                    both_ways: true,
                };
                let shape = self.lab.wires().network().shape(nodes, others, shape)?;
                self.losses.insert(fault.number, shape);
            }
            Disturbance::Shrink { kbit_per_s } => {
                let mut shape = Shape::default();
                shape.conditions.bytes_per_s = Some(125 * u64::from(kbit_per_s));
                let shape = self.lab.wires().network().shape(nodes, &others, shape)?;
                self.losses.insert(fault.number, shape);
            }
            Disturbance::Pause
            | Disturbance::Skew { .. }
            | Disturbance::Renumber
            | Disturbance::Leave(_)
            | Disturbance::Deploy(_)
            | Disturbance::CarryNothing
            | Disturbance::Faulty(_)
            | Disturbance::Limit { .. } => bail!("the lab cannot inject it"),
        }
        Ok(())
    }

    async fn repair(&mut self, fault: &Fault) -> anyhow::Result<()> {
        if let Some(cut) = self.cuts.remove(&fault.number) {
            self.lab.wires().network().repair(cut);
        }
        if let Some(shape) = self.losses.remove(&fault.number) {
            self.lab.wires().network().unshape(shape);
        }
        if matches!(fault.what, Disturbance::Restart(_)) {
            for &node in &fault.nodes {
                self.lab.restart(node)?;
            }
        }
        Ok(())
    }
}
