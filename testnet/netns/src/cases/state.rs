//! Replicated stores. Programs use them through IPC while hosts fail.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use opus_harness::{poll_for, scaled};
use opus_ipc::{
    client::Client,
    message::{
        NodeStatus,
        state::{StateShow, StateView},
    },
};
use tokio::time::{Instant, sleep, sleep_until};

use self::clients::Clients;
use crate::{
    Bed, Fault, Home, Line, Nat, Start,
    bed::{PATIENCE, POLL_INTERVAL, ask, socket},
};

mod clients;
pub(super) mod disks;
pub(super) mod etcd;
mod history;
pub(crate) mod operators;
pub(super) mod room;

/// The hosts of the store in homes. Each home has the first letter of its host.
const HOSTS: [&str; 3] = ["a1", "b1", "c1"];

/// A node gives up after 5 s, so this outage lets calls fail.
const LONG_CUT: Duration = Duration::from_secs(6);

/// Limit from the loss of a host until `status` names it.
const NAMED_MAX: Duration = Duration::from_secs(10);

/// Messages shorten a peer id to its end.
const SHORT_ID_CHARS: usize = 6;

/// How a host gets lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Loss {
    Cut,
    Crash,
}

/// Each host is cut off once and crashes once. Returns the longest pause in writes.
pub(super) async fn homes(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    start_homes(bed).await?;
    let store = Store::create(bed, "counters", &HOSTS, "").await?;
    let mut clients = Clients::start(store.name, &HOSTS).await?;
    clients.await_writes(&HOSTS).await?;

    // The leader goes first while it has a turn left. So the first two losses, one of each kind,
    // hit a leader.
    let mut turns = [Loss::Cut, Loss::Crash].map(|loss| (loss, HOSTS.to_vec()));
    for round in 0..2 * HOSTS.len() {
        let (loss, left) = &mut turns[round % 2];
        let leader = store.await_healthy().await?;
        let host = left.remove(left.iter().position(|host| *host == leader).unwrap_or(0));

        let at_least = if round == 0 { LONG_CUT } else { Duration::ZERO };
        let result = lose(bed, &store, &mut clients, (host, *loss), at_least).await;
        result.with_context(|| format!("{loss:?} of {host}, with the leader {leader}"))?;
    }

    store.await_healthy().await?;
    clients.finish(bed).await
}

/// The third router assigns random ports, so that its host needs the public node as a relay.
async fn start_homes(bed: &mut Bed) -> anyhow::Result<()> {
    let line = Line {
        delay: Duration::from_millis(10),
        ..Line::V4
    };
    let routers = [
        ("a", Nat::SamePort),
        ("b", Nat::SamePort),
        ("c", Nat::RandomPort),
    ];
    let homes = routers.map(|(name, nat)| Home {
        line,
        ..Home::new(name, nat, 1)
    });
    bed.build(1, Line::V4, &homes)?;

    bed.start("p1", Start::default()).await?;
    for (home, host) in homes.iter().zip(HOSTS) {
        bed.net.set_upload(home.name, Some(10_000))?;
        bed.net.set_download(home.name, 50_000)?;
        bed.net.fault(home.name, Fault::Loss(1))?;
        bed.spawn(host, volunteer("p1"))?;
    }

    for host in HOSTS {
        bed.relayed(host, PATIENCE).await?;
    }
    bed.ready().await
}

/// Loses a host until the others write again and name it, and waits until it writes again too.
async fn lose(
    bed: &mut Bed,
    store: &Store,
    clients: &mut Clients,
    (host, loss): (&str, Loss),
    at_least: Duration,
) -> anyhow::Result<()> {
    let (home, id) = (&host[..1], store.id_of(host)?);
    let short_id = &id[id.len() - SHORT_ID_CHARS..];
    let others: Vec<_> = HOSTS.into_iter().filter(|other| *other != host).collect();

    let lost_at = Instant::now();
    match loss {
        Loss::Cut => bed.net.fault(home, Fault::Cut)?,
        Loss::Crash => bed.crash(host).await?,
    }
    for other in &others {
        await_problem(other, &[store.name, short_id], NAMED_MAX).await?;
    }
    clients.await_writes(&others).await?;
    sleep_until(lost_at + at_least).await;

    match loss {
        Loss::Cut => {
            bed.net.heal(home)?;
            bed.net.fault(home, Fault::Loss(1))?;
        }
        Loss::Crash => bed.restart(host).await?,
    }
    clients.await_writes(&[host]).await?;
    for other in others {
        await_no_problem(other, store.name).await?;
    }
    Ok(())
}

/// A store and the nodes that vote in it.
#[derive(Debug)]
struct Store {
    name: &'static str,
    /// Each host with its peer id. The first runs the owner's commands.
    hosts: Vec<(&'static str, String)>,
}

impl Store {
    /// Runs `state create`. Each of the `options` begins with a space.
    async fn create(
        bed: &Bed,
        name: &'static str,
        hosts: &[&'static str],
        options: &str,
    ) -> anyhow::Result<Self> {
        let store = Self::at(name, hosts).await?;
        store
            .run(bed, hosts[0], &format!("state create {name}{options}"))
            .await?;
        Ok(store)
    }

    /// Describes a store, without creating it.
    async fn at(name: &'static str, hosts: &[&'static str]) -> anyhow::Result<Self> {
        let mut with_ids = Vec::new();
        for &host in hosts {
            with_ids.push((host, ask(host, &NodeStatus {}).await?.peer_id));
        }
        Ok(Self {
            name,
            hosts: with_ids,
        })
    }

    /// Runs a command of the owner, with an option for each host.
    async fn run(&self, bed: &Bed, owner: &str, command: &str) -> anyhow::Result<()> {
        let ids: Vec<_> = self.hosts.iter().map(|(_, id)| id.as_str()).collect();
        let line = format!("{command} --host {} --socket socket", ids.join(" --host "));
        bed.opus(owner, &line).await?;

        for (host, _) in &self.hosts {
            bed.learns(host, self.name).await?;
        }
        Ok(())
    }

    fn id_of(&self, host: &str) -> anyhow::Result<&str> {
        let found = self.hosts.iter().find(|(name, _)| *name == host);
        Ok(&found
            .with_context(|| format!("{host} is no host of {}", self.name))?
            .1)
    }

    /// Waits until exactly the hosts vote. Returns the leader.
    async fn await_healthy(&self) -> anyhow::Result<&'static str> {
        let begun = Instant::now();
        loop {
            let client = connect(self.hosts[0].0).await?;
            let view = client.state_show(&StateShow::new(self.name)).await;
            if let Some(leader) = view
                .as_ref()
                .ok()
                .and_then(|view| self.healthy_leader(view))
            {
                return Ok(leader);
            }

            ensure!(
                begun.elapsed() < scaled(PATIENCE),
                "{} stays at {view:?}",
                self.name
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    fn healthy_leader(&self, view: &StateView) -> Option<&'static str> {
        let has_role = |id: &str, role: &str| {
            view.hosts
                .iter()
                .any(|host| host.node == id && host.role == role)
        };
        let followers = self.hosts.iter().filter(|(_, id)| has_role(id, "follower"));
        if !view.settled || followers.count() + 1 != self.hosts.len() {
            return None;
        }

        let leader = self.hosts.iter().find(|(_, id)| has_role(id, "leader"));
        leader.map(|(host, _)| *host)
    }
}

/// Settings of a node that hosts stores.
fn volunteer(bootstrap: &str) -> Start {
    Start::from(&[bootstrap]).with("--set=hosting=all")
}

/// Returns a client whose calls fail at once while its node is down.
async fn connect(host: &str) -> anyhow::Result<Client> {
    let client = Client::connect(&[socket(host)], "testbed").await?;
    client.set_patience(Duration::ZERO);
    Ok(client)
}

/// Waits until a failed check in the status of `host` has all `words`.
async fn await_problem(host: &str, words: &[&str], limit: Duration) -> anyhow::Result<()> {
    let has_words = |cause: &String| words.iter().all(|word| cause.contains(word));
    let is_reported = async || {
        problems(host)
            .await
            .ok()?
            .iter()
            .any(has_words)
            .then_some(())
    };

    if poll_for(scaled(limit), is_reported).await.is_none() {
        bail!(
            "the status of {host} lacks {words:?}: {:?}",
            problems(host).await?
        );
    }
    Ok(())
}

/// Waits until no failed check in the status of `host` names `store`.
async fn await_no_problem(host: &str, store: &str) -> anyhow::Result<()> {
    let is_other = |cause: &String| !cause.contains(store);
    let is_well = async || {
        problems(host)
            .await
            .ok()?
            .iter()
            .all(is_other)
            .then_some(())
    };

    if poll_for(scaled(PATIENCE), is_well).await.is_none() {
        bail!("the status of {host} keeps {:?}", problems(host).await?);
    }
    Ok(())
}

/// Returns the causes of the failed checks in the status of `host`.
async fn problems(host: &str) -> anyhow::Result<Vec<String>> {
    let checks = ask(host, &NodeStatus {}).await?.checks.unwrap_or_default();
    let failed = checks.into_iter().filter(|check| !check.ok);
    Ok(failed.filter_map(|check| check.cause).collect())
}
