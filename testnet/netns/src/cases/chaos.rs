//! Drawn workloads and faults, on real processes behind routers. `OPUS_SEED` chooses the plan.

use std::{
    env, fs,
    net::{Ipv4Addr, TcpListener},
    process::Command,
    time::Duration,
};

use anyhow::{Context, bail, ensure};
use opus_chaos::{Disturbance, Fault, FaultKind, Plan, PlanBounds, Shutdown};
use opus_harness::chaos::{self, Testbed, Tolerance};
use opus_ipc::client::{Dial, Paths};
use rustix::process::Signal;

use crate::{
    Bed, Home, Line, Nat, Start,
    bed::{directory, socket},
};

/// The name of the home of each node that is behind a router.
const HOMES: [&str; 12] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
const ROUTERS: [Nat; 3] = [Nat::SamePort, Nat::RandomPort, Nat::Forwarding];
/// Longest time between an event and its record, on a machine that all nodes share.
const SLACK: Duration = Duration::from_secs(2);
/// Maximum number of breaches in the report.
const BREACHES_MAX: usize = 10;

/// Returns the time from the end of the faults until everything worked.
pub(super) async fn chaos(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let seed = env::var("OPUS_SEED").map_or(Ok(1), |seed| seed.parse());
    let mut kinds = FaultKind::ALL.to_vec();
    // Namespaces share the machine's clock.
    kinds.retain(|&kind| kind != FaultKind::Skew);
    let bounds = PlanBounds {
        nodes: 8..=HOMES.len(),
        faulty: Duration::from_secs(90),
        kinds,
    };
    let mut plan = Plan::draw(seed.context("OPUS_SEED is no number")?, &bounds);
    plan.add_restores();
    let tolerance = Tolerance {
        slack: SLACK,
        recovery: limit,
    };
    let mut testbed = Namespaces::start(bed, &plan).await?;
    let outcome = chaos::run(&plan, &mut testbed, tolerance).await;
    let outcome = outcome.with_context(|| plan.to_string())?;
    if !outcome.breaches.is_empty() {
        let breaches = outcome.breaches.iter().take(BREACHES_MAX);
        let breaches: Vec<String> = breaches.map(ToString::to_string).collect();
        let (breaches, hosts) = (breaches.join("\n"), testbed.hosts);
        bail!("{breaches}\n{plan}\nhosts of the nodes: {hosts:?}");
    }
    bed.note(format!("seed {}", plan.seed));
    Ok(outcome.recovered_after)
}

/// The nodes of a plan, each with a line of its own.
struct Namespaces<'a> {
    bed: &'a mut Bed,
    hosts: Vec<String>,
    sites: Vec<String>,
}

impl<'a> Namespaces<'a> {
    async fn start(bed: &'a mut Bed, plan: &Plan) -> anyhow::Result<Self> {
        let (mut hosts, mut sites) = (Vec::new(), Vec::new());
        for (index, node) in plan.nodes.iter().enumerate() {
            if node.is_behind_router {
                let name = HOMES[index];
                let nat = ROUTERS[index % ROUTERS.len()];
                bed.net.home(&Home::new(name, nat, 1))?;
                hosts.push(format!("{name}1"));
                sites.push(name.to_owned());
            } else {
                let name = format!("p{index}");
                bed.net.public(&name, Line::V4)?;
                hosts.push(name.clone());
                sites.push(name);
            }
        }
        for (node, host) in hosts.iter().enumerate() {
            bed.start(host, Start::from(&["p0", "p1"])).await?;
            if plan.restores(node) {
                bed.stop(host).await?;
                copy_dir(host, "data", "backup")?;
                bed.restart(host).await?;
            }
        }
        Ok(Self { bed, hosts, sites })
    }
}

impl Testbed for Namespaces<'_> {
    fn endpoint(&self, node: usize) -> Box<dyn Dial> {
        Box::new(Paths::new(vec![socket(&self.hosts[node])]))
    }

    fn listen(&self, node: usize) -> anyhow::Result<TcpListener> {
        let host = self.bed.net.host(&self.hosts[node])?;
        Ok(host.enter(|| TcpListener::bind((Ipv4Addr::LOCALHOST, 0)))??)
    }

    async fn disturb(&mut self, fault: &Fault) -> anyhow::Result<()> {
        let side: Vec<&str> = fault.nodes.iter().map(|&at| &*self.sites[at]).collect();
        let net = &mut self.bed.net;
        let (signal, lost_percent) = match fault.what {
            Disturbance::Restart(Shutdown::Graceful) => (Some(Signal::TERM), [0, 0]),
            Disturbance::Restart(Shutdown::Kill | Shutdown::Restore) => {
                (Some(Signal::KILL), [0, 0])
            }
            Disturbance::Restart(Shutdown::PowerLoss) | Disturbance::Death => {
                (Some(Signal::KILL), [100, 100])
            }
            Disturbance::Pause => (Some(Signal::STOP), [0, 0]),
            Disturbance::Cut => (None, [100, 100]),
            Disturbance::OneWayCut { can_send: true } => (None, [0, 100]),
            Disturbance::OneWayCut { can_send: false } => (None, [100, 0]),
            Disturbance::Loss { percent } => (None, [percent, percent]),
            Disturbance::Shrink { kbit_per_s } => return net.set_upload(side[0], Some(kbit_per_s)),
            Disturbance::BadPath { percent } => {
                return net.spoil_path(fault.number, [side[0], side[1]], percent);
            }
            Disturbance::Renumber => return net.renumber(side[0]),
            Disturbance::Skew { .. }
            | Disturbance::Leave(_)
            | Disturbance::Deploy(_)
            | Disturbance::CarryNothing
            | Disturbance::Faulty(_)
            | Disturbance::Limit { .. } => bail!("namespaces cannot inject it"),
        };
        net.separate(fault.number, &side, lost_percent)?;
        if let Some(signal) = signal {
            for &node in &fault.nodes {
                self.bed.signal(&self.hosts[node], signal)?;
            }
        }
        Ok(())
    }

    async fn repair(&mut self, fault: &Fault) -> anyhow::Result<()> {
        self.bed.net.reunite(fault.number)?;
        for host in fault.nodes.iter().map(|&node| &self.hosts[node]) {
            if let Disturbance::Shrink { .. } = fault.what {
                self.bed.net.set_upload(&self.sites[fault.nodes[0]], None)?;
            } else if fault.what == Disturbance::Pause {
                self.bed.signal(host, Signal::CONT)?;
            } else if let Disturbance::Restart(how) = fault.what {
                let status = self.bed.ended(host).await?;
                let is_expected = status.success() || how != Shutdown::Graceful;
                ensure!(is_expected, "{host}: {status} after SIGTERM");
                if how == Shutdown::Restore {
                    copy_dir(host, "backup", "data")?;
                }
                self.bed.restart(host).await?;
            }
        }
        Ok(())
    }
}

/// Replaces one directory of a host by a copy of another.
fn copy_dir(host: &str, from: &str, to: &str) -> anyhow::Result<()> {
    let [from, to] = [from, to].map(|name| directory(host).join(name));
    if to.exists() {
        fs::remove_dir_all(&to)?;
    }

    let status = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(status.success(), "{host}: cannot copy its data");
    Ok(())
}
