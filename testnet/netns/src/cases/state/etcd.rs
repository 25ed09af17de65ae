//! The benchmark of the store: three nodes beside three members of etcd, in one run.
//!
//! Both keep their data in `TMPDIR`, and each client runs on the host of its server. The case
//! prints its figures as they arrive, and fails at the end if one misses its aim.

use std::{cell::Cell, env, net::TcpStream, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{poll_for, scaled};
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use self::{
    door::{Door, Interface, Operation},
    members::{Members, PEER_PORT},
};
use super::{Store, volunteer};
use crate::{
    Bed, Line,
    bed::{PATIENCE, directory},
    cases::number_in,
    run::print,
    sandbox,
    usage::memory_kib,
};

mod cost;
mod door;
mod members;

/// Names a component that answers `PUT` and `GET` of `/kv/KEY` from its store.
const COMPONENT_VARIABLE: &str = "OPUS_KV_COMPONENT";

/// Names the number of keys during the loads.
const KEYS_VARIABLE: &str = "OPUS_KEYS";
const KEYS: u64 = 20_000;

const STRICT: MeasuredStore = MeasuredStore {
    name: "strict",
    staleness: "0",
    port: 8_001,
};
const LAX: MeasuredStore = MeasuredStore {
    name: "lax",
    staleness: "10s",
    port: 8_002,
};

/// Several stores, so that the node's other traffic weighs less in the cost of one.
const IDLE_STORES: [&str; 4] = ["idle-a", "idle-b", "idle-c", "idle-d"];

/// Nodes and stores that have just started are not idle yet.
const SETTLE: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(15);

const CLIENTS: usize = 32;
const LOAD: Duration = Duration::from_secs(2);

/// Repetitions of a load and of a crash. The systems take turns.
const ROUNDS: usize = 3;

/// Calls whose median is a latency.
const SAMPLES: usize = 21;

/// A client that measures a pause starts a new write after this time.
const ATTEMPT: Duration = Duration::from_millis(200);

/// A round trip passes four lines, and the testbed's timers add about a millisecond to each.
const FAR_DELAY: Duration = Duration::from_micros(9_250);

/// A store that the clients use, and the port of its gateways.
struct MeasuredStore {
    name: &'static str,
    staleness: &'static str,
    port: u16,
}

/// The hosts of both systems, on lines of one kind.
struct Sides {
    nodes: [&'static str; 3],
    members: [&'static str; 3],
    etcd: Members,
}

/// The aims that the figures have missed.
#[derive(Default)]
struct Misses(Vec<String>);

/// Returns the longest pause of Opus after the crash of its leader.
pub(crate) async fn compare(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    bed.note(members::version()?);
    let component = env::var_os(COMPONENT_VARIABLE)
        .map(std::fs::canonicalize)
        .transpose();
    let component = component.with_context(|| format!("{COMPONENT_VARIABLE} names no file"))?;
    sandbox::mount_proc()?;
    let mut misses = Misses::default();

    let mut near = Sides::start(bed, ["p1", "p2", "p3"], ["e1", "e2", "e3"], Line::V4).await?;
    near.idle(bed, &mut misses).await?;
    let store = STRICT.start(bed, &near.nodes, component.as_ref()).await?;
    LAX.start(bed, &near.nodes, component.as_ref()).await?;
    let keys = number_in(KEYS_VARIABLE, KEYS)?;
    near.fill(bed, &store, keys).await?;
    cost::compare(bed, &near, &store, keys, &mut misses).await?;
    near.throughput(bed, &store, (keys, component.is_some()), &mut misses)
        .await?;
    let pause = near.pauses(bed, &store, &mut misses).await?;
    for host in near.nodes {
        bed.crash(host).await?;
    }
    drop(near);

    let line = Line {
        delay: FAR_DELAY,
        ..Line::V4
    };
    let far = Sides::start(bed, ["p4", "p5", "p6"], ["e4", "e5", "e6"], line).await?;
    far.latencies(bed, component, &mut misses).await?;

    ensure!(misses.0.is_empty(), "missed: {}", misses.0.join("; "));
    Ok(pause)
}

impl Sides {
    async fn start(
        bed: &mut Bed,
        nodes: [&'static str; 3],
        members: [&'static str; 3],
        line: Line,
    ) -> anyhow::Result<Self> {
        for host in nodes.into_iter().chain(members) {
            bed.net.public(host, line)?;
            bed.put_on_disk(host)?;
        }

        let etcd = Members::start(bed, members)?;
        for host in nodes {
            bed.start(host, volunteer(nodes[0]).with("--set=limits.disk=8GiB"))
                .await?;
        }
        bed.ready().await?;
        Ok(Self {
            nodes,
            members,
            etcd,
        })
    }

    /// Measures the first node without stores, and then as the leader of [`IDLE_STORES`].
    async fn idle(&self, bed: &Bed, misses: &mut Misses) -> anyhow::Result<()> {
        let (node, member) = (self.nodes[0], self.etcd.await_healthy(bed).await?);
        sleep(SETTLE).await;
        let (before, etcd_rate) = tokio::try_join!(sent_per_s(bed, node), sent_per_s(bed, member))?;
        let before_kib = bed.footprint(node)?.memory_kib;
        let etcd_mb = megabytes(memory_kib(self.etcd.process_id(member)?)?);

        for name in IDLE_STORES {
            let leader = Store::create(bed, name, &self.nodes, "")
                .await?
                .await_healthy()
                .await?;
            ensure!(leader == node, "{leader} leads {name}, and not its founder");
        }
        sleep(SETTLE).await;
        let after = sent_per_s(bed, node).await?;
        let added_kib = bed.footprint(node)?.memory_kib.saturating_sub(before_kib);

        let stores = IDLE_STORES.len() as f64;
        let (rate, memory_mb) = ((after - before) / stores, megabytes(added_kib) / stores);
        let node_mb = megabytes(before_kib);
        row(
            "idle leader",
            "etcd",
            &format!("{etcd_rate:.0} bytes/s, {etcd_mb:.1} MB"),
        );
        row(
            "idle node",
            "Opus, no store",
            &format!("{before:.0} bytes/s, {node_mb:.1} MB"),
        );
        row(
            "idle leader",
            "Opus, each store",
            &format!("{rate:.0} bytes/s, {memory_mb:.1} MB"),
        );
        misses.unless(rate <= 1_000.0, "1 kB/s for an idle store");
        misses.unless(memory_mb <= 8.0, "8 MB for an idle store");
        Ok(())
    }

    async fn fill(&self, bed: &Bed, store: &Store, keys: u64) -> anyhow::Result<()> {
        for interface in [Interface::Ipc, Interface::EtcdHttp] {
            let leader = self.leader(bed, store, interface).await?;
            Door::open(bed, leader, interface, 0)
                .await?
                .fill(keys)
                .await?;
        }
        row("keys", "", &keys.to_string());
        Ok(())
    }

    async fn throughput(
        &self,
        bed: &Bed,
        store: &Store,
        (keys, has_component): (u64, bool),
        misses: &mut Misses,
    ) -> anyhow::Result<()> {
        let mut pairs = vec![([Interface::Ipc, Interface::EtcdGrpc], 1.5)];
        pairs.extend(has_component.then_some(([Interface::Component, Interface::EtcdHttp], 1.0)));

        for (operation, what) in [
            (Operation::Write, "writes"),
            (Operation::Read, "strong reads"),
        ] {
            let what = format!("{what} of {CLIENTS} clients");
            for &(interfaces, ratio_min) in &pairs {
                let mut rates = interfaces.map(|_| Vec::new());
                for _ in 0..ROUNDS {
                    for (interface, rates) in interfaces.into_iter().zip(&mut rates) {
                        let leader = self.leader(bed, store, interface).await?;
                        rates.push(calls_per_s(bed, leader, interface, operation, keys).await?);
                    }
                }

                let medians = rates.map(median);
                for (interface, rate) in interfaces.into_iter().zip(medians) {
                    row(&what, interface.name(), &format!("{rate:.0} a second"));
                }
                let aim = format!("{ratio_min} times the {what} of {}", interfaces[1].name());
                misses.unless(medians[0] >= ratio_min * medians[1], &aim);
            }
        }
        Ok(())
    }

    /// Kills the leaders in turn. Returns the longest pause of Opus.
    async fn pauses(
        &mut self,
        bed: &mut Bed,
        store: &Store,
        misses: &mut Misses,
    ) -> anyhow::Result<Duration> {
        let (mut opus, mut etcd, mut closed) = (Vec::new(), Vec::new(), Vec::new());

        for _ in 0..ROUNDS {
            let leader = store.await_healthy().await?;
            let door = Door::open(bed, follower(self.nodes, leader), Interface::Ipc, 0).await?;
            opus.push(pause_s(door, bed.crash(leader)).await?);
            bed.restart(leader).await?;

            let leader = store.await_healthy().await?;
            let door = Door::open(bed, follower(self.nodes, leader), Interface::Ipc, 0).await?;
            closed.push(pause_s(door, bed.stop(leader)).await?);
            bed.restart(leader).await?;

            let leader = self.etcd.await_healthy(bed).await?;
            let at = follower(self.members, leader);
            let door = Door::open(bed, at, Interface::EtcdGrpc, 0).await?;
            etcd.push(pause_s(door, self.etcd.kill(leader)).await?);
            self.etcd.spawn(bed, leader)?;
        }

        for (interface, pauses) in [(Interface::Ipc, &opus), (Interface::EtcdGrpc, &etcd)] {
            row(
                "pause after the leader's crash",
                interface.name(),
                &format!("{pauses:.2?} s"),
            );
        }
        let what = "the same if its connections close";
        row(what, Interface::Ipc.name(), &format!("{closed:.2?} s"));
        misses.unless(
            median(closed) <= 1.5,
            "a median pause of 1.5 s after closed connections",
        );

        let longest = opus.iter().copied().fold(0.0, f64::max);
        misses.unless(median(opus) <= 3.0, "a median pause of 3 s");
        Ok(Duration::from_secs_f64(longest))
    }

    async fn latencies(
        &self,
        bed: &Bed,
        component: Option<PathBuf>,
        misses: &mut Misses,
    ) -> anyhow::Result<()> {
        let mut interfaces = vec![Interface::EtcdHttp, Interface::EtcdGrpc, Interface::Ipc];
        interfaces.extend(component.is_some().then_some(Interface::Component));
        let strict = STRICT.start(bed, &self.nodes, component.as_ref()).await?;
        let lax = LAX.start(bed, &self.nodes, component.as_ref()).await?;
        row(
            "round trip",
            "",
            &format!("{:.1} ms", self.round_trip_ms(bed).await?),
        );

        for (what, operation, is_at_leader) in [
            ("write at the leader", Operation::Write, true),
            ("write at a follower", Operation::Write, false),
            ("strong read at a follower", Operation::Read, false),
            ("stale read at a follower", Operation::StaleRead, false),
        ] {
            let store = if operation == Operation::StaleRead {
                &lax
            } else {
                &strict
            };
            let mut aim_ms = None;

            for &interface in &interfaces {
                let leader = self.leader(bed, store, interface).await?;
                let hosts = if interface.is_opus() {
                    self.nodes
                } else {
                    self.members
                };
                let host = if is_at_leader {
                    leader
                } else {
                    follower(hosts, leader)
                };
                let took_ms = latency_ms(bed, host, interface, operation).await?;

                row(what, interface.name(), &format!("{took_ms:.1} ms"));
                let aim_ms = *aim_ms.get_or_insert(1.25 * took_ms + 2.0);
                let aim = format!("{aim_ms:.1} ms for a {what} ({})", interface.name());
                misses.unless(!interface.is_opus() || took_ms <= aim_ms, &aim);
            }
        }
        Ok(())
    }

    /// Returns the median time of a TCP handshake between two hosts.
    async fn round_trip_ms(&self, bed: &Bed) -> anyhow::Result<f64> {
        self.etcd.await_healthy(bed).await?;
        let to = (bed.net.address(self.members[1], true)?, PEER_PORT);
        let from = bed.net.host(self.members[0])?;

        let mut times = Vec::new();
        for _ in 0..SAMPLES {
            let handshake = || {
                let begun = Instant::now();
                TcpStream::connect(to).map(|_| begun.elapsed())
            };
            times.push(from.enter(handshake)??.as_secs_f64() * 1e3);
        }
        Ok(median(times))
    }

    async fn leader(
        &self,
        bed: &Bed,
        store: &Store,
        interface: Interface,
    ) -> anyhow::Result<&'static str> {
        if interface.is_opus() {
            store.await_healthy().await
        } else {
            self.etcd.await_healthy(bed).await
        }
    }
}

impl MeasuredStore {
    /// Creates the store. With a component, also adds a gateway at each host.
    async fn start(
        &self,
        bed: &Bed,
        hosts: &[&'static str],
        component: Option<&PathBuf>,
    ) -> anyhow::Result<Store> {
        let Self {
            name,
            staleness,
            port,
        } = self;
        let options = format!(" --staleness {staleness} --state-max 1GiB");
        let Some(component) = component else {
            return Store::create(bed, name, hosts, &options).await;
        };

        std::fs::copy(component, directory(hosts[0]).join("kv.wasm"))?;
        let store = Store::at(name, hosts).await?;
        let deploy = format!("deploy kv.wasm --name {name} --state{options}");
        store.run(bed, hosts[0], &deploy).await?;
        for host in hosts {
            let gateway = format!("gateway add {name} http://127.0.0.1:{port} --socket socket");
            bed.opus(host, &gateway).await?;
        }
        Ok(store)
    }
}

impl Misses {
    fn unless(&mut self, is_met: bool, aim: &str) {
        self.0.extend((!is_met).then(|| aim.to_owned()));
    }
}

async fn sent_per_s(bed: &Bed, host: &str) -> anyhow::Result<f64> {
    let before = bed.sent_by(host)?;
    sleep(IDLE).await;
    Ok((bed.sent_by(host)? - before) as f64 / IDLE.as_secs_f64())
}

/// Each client has a connection of its own, draws each key, and waits for each answer.
async fn calls_per_s(
    bed: &Bed,
    host: &str,
    interface: Interface,
    operation: Operation,
    keys: u64,
) -> anyhow::Result<f64> {
    let mut doors = Vec::new();
    for number in 0..CLIENTS {
        doors.push(Door::open(bed, host, interface, number).await?);
    }

    let (begun, mut clients) = (Instant::now(), JoinSet::new());
    for (seed, mut door) in (0..).zip(doors) {
        clients.spawn(async move {
            let (mut calls, mut rng) = (0_u32, ChaCha8Rng::seed_from_u64(seed));
            while begun.elapsed() < LOAD {
                door.choose(rng.random_range(0..keys));
                door.call(operation).await?;
                calls += 1;
            }
            anyhow::Ok(calls)
        });
    }

    let calls: anyhow::Result<u32> = clients.join_all().await.into_iter().sum();
    let calls = calls.with_context(|| format!("{operation:?} through {}", interface.name()))?;
    Ok(f64::from(calls) / begun.elapsed().as_secs_f64())
}

/// Returns the longest time without a write through `door`, until one succeeds after `crash`.
async fn pause_s(
    mut door: Door,
    crash: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<f64> {
    door.call(Operation::Write).await?;
    let has_ended = Cell::new(false);
    let crash = async { crash.await.map(|()| has_ended.set(true)) };

    // A node that is stopped serves on for a while.
    let write = async {
        let (mut written_at, mut longest) = (Instant::now(), Duration::ZERO);
        loop {
            let is_last = has_ended.get();
            let call = async || {
                timeout(ATTEMPT, door.call(Operation::Write))
                    .await
                    .ok()?
                    .ok()
            };
            let written = poll_for(scaled(PATIENCE), call).await;
            written.context("writes do not resume")?;

            longest = longest.max(written_at.elapsed());
            written_at = Instant::now();
            if is_last {
                return anyhow::Ok(longest.as_secs_f64());
            }
        }
    };
    Ok(tokio::try_join!(crash, write)?.1)
}

async fn latency_ms(
    bed: &Bed,
    host: &str,
    interface: Interface,
    operation: Operation,
) -> anyhow::Result<f64> {
    let write = if operation == Operation::StaleRead {
        Operation::WriteForStale
    } else {
        Operation::Write
    };
    let open = async || {
        let mut door = Door::open(bed, host, interface, 0).await?;
        door.call(write).await?;
        anyhow::Ok(door)
    };
    // A gateway refuses requests until its component runs. The last attempt gives the cause.
    let mut door = match poll_for(scaled(PATIENCE), async || open().await.ok()).await {
        Some(door) => door,
        None => open().await?,
    };

    let mut times = Vec::new();
    for _ in 0..SAMPLES {
        let begun = Instant::now();
        door.call(operation).await?;
        times.push(begun.elapsed().as_secs_f64() * 1e3);
    }
    Ok(median(times))
}

fn follower(hosts: [&'static str; 3], leader: &str) -> &'static str {
    if hosts[0] == leader {
        hosts[1]
    } else {
        hosts[0]
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn megabytes(kib: u64) -> f64 {
    kib as f64 * 1_024.0 / 1e6
}

fn row(measure: &str, system: &str, figure: &str) {
    print(&format!("      {measure:32} {system:18} {figure}"));
}
