//! Drawn sequences of deploys, cancellations, simultaneous updates, rollbacks and crashes.
//!
//! After each step, a gateway serves a complete release. In the end, all nodes have the same spec.
//! `OPUS_SEEDS=FIRST..END` chooses the sequences.

use std::{env, ops::Range, panic::AssertUnwindSafe, process::Stdio, time::Duration};

use futures::{FutureExt, StreamExt, stream};
use opus_core::Seed;
use rand::RngExt;
use serde_json::Value;
use tokio::time::sleep;

use crate::bench::{
    Bench, Namespaces, Node, assert_has, code, errors, poll_for, printed, serves, until, visit,
    wait_timeout,
};

const SEEDS: Range<u16> = 0..6;
const STEPS: usize = 6;
/// Sequences that run at once. They mostly wait.
const CONCURRENT: usize = 12;

/// The nodes: two of the owner, the only volunteer, and the gateway.
const NAMES: [&str; 4] = ["a", "b", "holder", "gateway"];
const HOLDER: usize = 2;
const GATEWAY: usize = 3;

/// The previous release may not exist, or be only at a node that is down.
const ROLLBACK_REFUSALS: [&str; 3] = [
    "has no previous content",
    "only the node of the last deploy",
    "no node can serve this release",
];

/// Each number is an index into [`NAMES`].
#[derive(Clone, Copy, Debug)]
enum RolloutStep {
    Deploy(usize),
    /// The command and its node are killed after this time.
    Cancel(usize, Duration),
    /// The same once the spec has spread, while the holder is down. No piece reaches it.
    Abandon(usize),
    Simultaneous(usize, usize),
    Rollback(usize),
    Crash(usize),
}

struct HostedSite {
    nodes: [Node; 4],
    bench: Bench,
    port: u16,
    releases: usize,
}

fn draw(seed: u16) -> Vec<RolloutStep> {
    let mut rng = Seed::new(seed.into()).derive("rollout", 0).rng();
    let step = |_| {
        let owner = rng.random_range(0..2);
        match rng.random_range(0..9) {
            0 => RolloutStep::Deploy(owner),
            1 | 2 => RolloutStep::Cancel(owner, Duration::from_millis(rng.random_range(0..1_500))),
            3 | 4 => RolloutStep::Abandon(owner),
            5 => RolloutStep::Simultaneous(owner, rng.random_range(0..2)),
            6 => RolloutStep::Rollback(owner),
            _ => RolloutStep::Crash(rng.random_range(0..NAMES.len())),
        }
    };
    (0..STEPS).map(step).collect()
}

/// A file of several pieces that differs between releases.
fn large_file(release: &str) -> String {
    format!("{release:>7}").repeat(80_000)
}

impl HostedSite {
    /// Uses `port` and the next one.
    async fn start(port: u16) -> Self {
        let bench = Bench::new();
        let gateway = bench
            .node(
                "gateway",
                &format!("--listen /ip4/127.0.0.1/tcp/{}", port + 1),
            )
            .await;
        let nodes = [
            bench.join("a", &gateway, "").await,
            bench.join("b", &gateway, "").await,
            bench.join("holder", &gateway, "--set hosting=all").await,
            gateway,
        ];
        let mut site = Self {
            nodes,
            bench,
            port,
            releases: 0,
        };

        let line = site.next_release(0).await;
        assert_eq!(site.bench.json(&line).await["holders"], 1);
        site.bench
            .text(&format!(
                "--socket gateway/s gateway add site http://site.test:{port}"
            ))
            .await;
        site
    }

    async fn revive(&mut self, node: usize) {
        if self.nodes[node].child.is_none() {
            self.nodes[node].start().await;
        }
    }

    /// Writes a release, and returns the command that deploys it.
    async fn next_release(&mut self, owner: usize) -> String {
        self.revive(owner).await;
        self.releases += 1;
        let name = self.releases.to_string();
        self.bench.replace(&format!("{name}/index.html"), &name);
        self.bench
            .replace(&format!("{name}/large"), &large_file(&name));
        format!(
            "--socket {}/s deploy {name} --name site --copies 1",
            NAMES[owner]
        )
    }

    async fn spec_at(&self, node: usize) -> opus_ipc::message::Value {
        let app = "site".to_owned();
        self.nodes[node]
            .ask(&opus_ipc::message::AppShow { app })
            .await
            .spec
    }

    async fn cancel(&mut self, owner: usize, after: Option<Duration>) {
        let line = self.next_release(owner).await;
        let before = self.spec_at(GATEWAY).await;
        let command = self
            .bench
            .command(&line)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        match after {
            Some(time) => sleep(time).await,
            None => until("the spec", async || self.spec_at(GATEWAY).await != before).await,
        }

        drop(command);
        self.nodes[owner].kill().await;
    }

    /// At least one succeeds, no two get the same version, and the last one is served.
    async fn deploy_at_once(&mut self, owners: [usize; 2]) {
        let lines = [
            self.next_release(owners[0]).await,
            self.next_release(owners[1]).await,
        ]
        .map(|line| line + " --json");
        let outputs: [_; 2] =
            tokio::join!(self.bench.run(&lines[0]), self.bench.run(&lines[1])).into();
        let [first, second] = outputs.each_ref().map(|output| {
            let document: Value = serde_json::from_str(&printed(output)).ok()?;
            document["version"].as_u64().filter(|_| code(output) == 0)
        });

        assert_ne!(first, second, "{outputs:?}");
        for failed in outputs.iter().filter(|output| code(output) != 0) {
            assert_has(&errors(failed), "another ");
        }
        serves(
            self.port,
            &(self.releases - usize::from(first > second)).to_string(),
        )
        .await;
    }

    async fn take(&mut self, step: RolloutStep) {
        match step {
            RolloutStep::Deploy(owner) => {
                let line = self.next_release(owner).await;
                self.bench.text(&line).await;
                serves(self.port, &self.releases.to_string()).await;
            }
            RolloutStep::Cancel(owner, after) => self.cancel(owner, Some(after)).await,
            RolloutStep::Abandon(owner) => {
                self.nodes[HOLDER].kill().await;
                self.cancel(owner, None).await;
                self.revive(HOLDER).await;
            }
            RolloutStep::Simultaneous(first, second) => self.deploy_at_once([first, second]).await,
            RolloutStep::Rollback(owner) => {
                self.revive(owner).await;
                let output = self
                    .bench
                    .run(&format!(
                        "--socket {}/s deploy --rollback --name site",
                        NAMES[owner]
                    ))
                    .await;
                let is_refused = ROLLBACK_REFUSALS
                    .iter()
                    .any(|cause| errors(&output).contains(cause));
                assert_eq!(code(&output), i32::from(is_refused), "{output:?}");
            }
            RolloutStep::Crash(node) => {
                self.revive(node).await;
                self.nodes[node].kill().await;
                self.revive(node).await;
            }
        }
    }

    async fn complete_release(&self) -> String {
        let served = poll_for(wait_timeout(), async || {
            let release = visit(self.port, "/").await?;
            (visit(self.port, "/large").await? == large_file(&release)).then_some(release)
        });
        if let Some(release) = served.await {
            return release;
        }

        for line in ["gateway", "app show site", "resolve site", "peers"] {
            eprintln!(
                "{}",
                printed(&self.bench.run(&format!("--socket gateway/s {line}")).await)
            );
        }
        panic!("the gateway at {} serves no complete release", self.port);
    }

    async fn agrees(&mut self) {
        for node in 0..NAMES.len() {
            self.revive(node).await;
        }
        until("one spec at all nodes", async || {
            let specs: Vec<_> = stream::iter(0..NAMES.len())
                .then(|node| self.spec_at(node))
                .collect()
                .await;
            specs.iter().all(|spec| *spec == specs[0])
        })
        .await;
    }
}

/// Returns the steps up to a failure.
async fn run_sequence(seed: u16) -> Option<String> {
    let mut taken = Vec::new();
    let sequence = async {
        let mut site = HostedSite::start(2_000 + seed % 10_000 * 2).await;
        // The gateway's memory must not stand in for the holder's disk.
        for step in draw(seed).into_iter().chain([RolloutStep::Crash(GATEWAY)]) {
            taken.push(step);
            site.take(step).await;
            site.complete_release().await;
        }
        site.agrees().await;
        site.complete_release().await;
    };
    AssertUnwindSafe(Box::pin(sequence))
        .catch_unwind()
        .await
        .err()?;
    Some(format!("seed {seed}: {taken:?}"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn drawn_sequences_always_leave_a_complete_release() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let seeds = env::var("OPUS_SEEDS").map_or(SEEDS, |text| {
        let (first, end) = text.split_once("..").unwrap();
        first.parse().unwrap()..end.parse().unwrap()
    });

    let results = stream::iter(seeds)
        .map(run_sequence)
        .buffer_unordered(CONCURRENT);
    let failures: Vec<_> = results
        .flat_map(stream::iter)
        .inspect(|failure| eprintln!("{failure}"))
        .collect()
        .await;
    assert!(failures.is_empty(), "{failures:#?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn abandoned_updates_leave_the_first_release_in_service() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut site = HostedSite::start(2_000).await;
    let url = format!("http://site.test:{}", site.port);

    // The gateway's mirror could fetch a whole update in time, and would then rightly serve it.
    let remove = format!("--socket gateway/s gateway remove {url}");
    site.bench.text(&remove).await;
    for step in [
        RolloutStep::Abandon(0),
        RolloutStep::Abandon(0),
        RolloutStep::Crash(GATEWAY),
    ] {
        site.take(step).await;
    }

    let add = format!("--socket gateway/s gateway add site {url}");
    site.bench.text(&add).await;
    assert_eq!(site.complete_release().await, "1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn new_node_learns_the_version_before_it_deploys() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut site = HostedSite::start(2_000).await;
    site.nodes[GATEWAY].kill().await;
    site.nodes[1].kill().await;
    std::fs::remove_dir_all(site.bench.path("b/d")).unwrap();

    let line = site.next_release(1).await;
    let deployed = site.bench.start(&line);
    sleep(Duration::from_secs(3)).await;
    site.revive(GATEWAY).await;
    assert_eq!(deployed.await.unwrap()["version"], 2);
    serves(site.port, "2").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs namespaces"]
async fn gateway_serves_a_whole_release_after_the_origin_has_vanished() {
    if !Namespaces::NETWORK.enter().await {
        return;
    }
    let mut site = HostedSite::start(2_000).await;
    site.take(RolloutStep::Crash(0)).await;
    site.nodes[HOLDER].stop().await;
    site.take(RolloutStep::Deploy(0)).await;

    site.nodes[0].kill().await;
    site.revive(HOLDER).await;
    // It keeps the update only if it had all of it by then.
    site.complete_release().await;
}
