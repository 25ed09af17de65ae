//! `opus-testnet demo`: runs three competing applications on twenty real nodes through a flash
//! crowd and a site failure, and writes a report.
//!
//! The nodes run in this process, over emulated wide-area links. Time is virtual: it advances only
//! when all nodes are idle, so a busy machine delays the demo but causes no timeout. A seed fixes
//! the network and the identities. Details differ between runs, because libp2p and tokio make
//! random choices of their own. The applications are:
//!
//! - a ticker, which one node multicasts to all others;
//! - a fixed-rate stream of small frames between two nodes;
//! - a deployed website with visitors at every node and a replica wherever it holds slots.
//!
//! First the request rate rises in one region, and the market moves slots there. Then a site fails:
//! the busiest inner node of the ticker's tree and its nearest neighbours. The demo exits with 0
//! only if the website kept serving and every surviving receiver got every tick exactly once and in
//! order.
//!
//! A service may briefly have fewer slots when the flash crowd starts, because the market reacts to
//! the first clients by releasing slots that were idle until then.

mod followers;
mod network;
mod report;
mod sampler;
#[cfg(test)]
mod tests;
mod website;

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context, bail, ensure};
use clap::Args;
use opus_apps::App;
use opus_ipc::message::As;
use opus_lab::TreeReport;
use opus_report::console::Say;
use opus_samples::{
    lowloss::{self, Stream},
    ticker,
};
use tokio::time::{Instant, sleep, timeout};

use self::{
    followers::Outcome,
    network::{DemoNetwork, Publishing},
    sampler::{Sample, Sampler},
    website::{Counted, Website},
};

/// The demo fails if it takes more virtual time than this.
const LIMIT: Duration = Duration::from_secs(58);
/// Time from the flash crowd to the site failure, and from the failure to the last tick.
const PHASE: Duration = Duration::from_secs(8);

/// Maximum wait for the market to converge before the flash crowd starts.
const SETTLE_LIMIT: Duration = Duration::from_secs(13);
/// Website requests per second and node, normally and during the flash crowd.
const RATE: u32 = 5;
const CROWD: u32 = 50;
/// The site failure kills one node in this many, rounded up.
const NODES_PER_FAILURE: usize = 7;
/// Minimum fraction of the requests that the website must serve after the site failure.
const SERVED_MIN: f64 = 0.95;
/// The fixed-rate stream between two nodes.
const STREAM: Stream = Stream {
    interval: Duration::from_millis(20),
    bytes: 64,
    count: u64::MAX,
};

/// Options of the demo.
#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Number of nodes
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(8..=200))]
    nodes: u16,
    /// Seed for the network, the identities and the market
    #[arg(long, env = "OPUS_SEED", default_value_t = 7)]
    seed: u64,
    /// Interval between ticks, in milliseconds
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
    interval_ms: u64,
    /// Path of the HTML report
    #[arg(long, default_value = "out/demo.html")]
    report: PathBuf,
}

/// The measurements of one run.
#[derive(Debug)]
pub(crate) struct DemoResult {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) alpha: f64,
    pub(crate) sent: u64,
    /// The nodes of the failed site.
    pub(crate) lost: Vec<usize>,
    pub(crate) before: TreeReport,
    pub(crate) after: TreeReport,
    pub(crate) outcomes: Vec<Outcome>,
    /// Longest gap at a surviving receiver after the failure, minus the tick interval.
    pub(crate) repair: Duration,
    /// Website requests, counted from the first successful one.
    pub(crate) requests: Counted,
    /// The request counts at the time of the site failure.
    pub(crate) crowded: Counted,
    /// One sample of all nodes per second.
    pub(crate) samples: Vec<Sample>,
    /// The times of the flash crowd and of the failure, since the first sample.
    pub(crate) events: [Duration; 2],
}

impl DemoResult {
    /// Describes each service that was interrupted. The demo passes if there is none.
    fn interruptions(&self) -> Vec<String> {
        let asked = self.requests.asked - self.crowded.asked;
        let served = self.requests.served - self.crowded.served;
        let mut interruptions = Vec::new();
        if served == 0 || (served as f64) < SERVED_MIN * asked as f64 {
            interruptions.push(format!(
                "the website answered only {served} of {asked} requests after the site failure"
            ));
        }

        let receivers = self.outcomes.iter();
        interruptions.extend(receivers.filter_map(|outcome| outcome.defect(self.sent)));
        interruptions
    }
}

/// Runs the demo in virtual time, and writes its report.
///
/// Errors: the network has failed, or the report cannot be written.
pub fn run(args: &DemoArgs) -> anyhow::Result<()> {
    if let Some(folder) = args.report.parent() {
        fs::create_dir_all(folder).with_context(|| {
            let folder = folder.display();
            format!("cannot create the folder {folder}; choose another path with --report")
        })?;
    }

    opus_lab::run_paused(async {
        let network = DemoNetwork::set(args.nodes.into(), args.seed)?;
        Box::pin(run_on(network, args)).await
    })
}

async fn run_on(network: DemoNetwork, args: &DemoArgs) -> anyhow::Result<()> {
    let say = Say::start();
    say.step(&format!(
        "{} nodes started over emulated wide-area links, in virtual time (seed {})",
        args.nodes, args.seed
    ));

    let mut run = DemoRun {
        args,
        say,
        network,
        awaited: "the deployment",
    };
    let failed = || format!("the network failed with seed {}", args.seed);
    let figures = timeout(LIMIT, run.play()).await.unwrap_or_else(|_| {
        let (limit_s, awaited) = (LIMIT.as_secs(), run.awaited);
        bail!("still waiting for {awaited} after {limit_s} virtual seconds")
    });
    let figures = figures.with_context(failed)?;

    fs::write(&args.report, report::html(&figures))
        .with_context(|| format!("cannot write {}", args.report.display()))?;
    say.line(&report::summary(&figures));
    say.step(&format!("report: {}", args.report.display()));

    let interruptions = figures.interruptions();
    ensure!(
        interruptions.is_empty(),
        "{}: {}",
        failed(),
        interruptions.join("; ")
    );
    Ok(())
}

/// One run of the demo's scenario.
struct DemoRun<'a> {
    args: &'a DemoArgs,
    say: Say,
    network: DemoNetwork,
    /// What the run waits for, to be named if it exceeds [`LIMIT`].
    awaited: &'static str,
}

impl DemoRun<'_> {
    async fn play(&mut self) -> anyhow::Result<DemoResult> {
        let nodes = usize::from(self.args.nodes);
        let apps = self.deploy().await?;
        let source = self.network.lab.attach(0, &apps[0], As::Source).await?;
        let followers = self.network.follow_everywhere(&apps[0]).await?;
        let (far, ends) = (nodes - 1, self.compete(&apps));

        self.awaited = "all receivers to join the ticker";
        opus_lab::joined(&source, nodes - 1).await?;
        self.say
            .step(&format!("{} receivers joined the ticker", nodes - 1));
        self.tree(&apps[0], "the ticker's first tree").await?;

        self.awaited = "the website's first reply";
        let interval = Duration::from_millis(self.args.interval_ms);
        let publishing = Publishing::start(source, self.args.seed, interval);
        let stream = self.network.stream(&apps[1], ends, STREAM).await?;
        let lab = &self.network.lab;
        let handles = lab.running().map(|(_, handle)| handle.clone());
        let website = Website::open(lab, &apps[2], RATE)?;
        let began = Instant::now();
        let overlays = apps.each_ref().map(|app| app.overlay);
        let sampling = Sampler::begin(handles.collect(), overlays, Arc::clone(&website.counts));
        website.wait_until_serving().await;
        self.say.step("the website is serving clients");

        self.awaited = "the end of the flash crowd";
        // Early leases change hands after an epoch, so wait for the market to converge.
        drop(timeout(SETTLE_LIMIT, sampling.settles()).await);
        website.crowd(&self.network.nearest(far, nodes.div_ceil(4)), CROWD);
        self.say
            .step(&format!("flash crowd: {}x load near n{far}", CROWD / RATE));
        let crowd_at = Instant::now();
        sleep(PHASE).await;
        let before = self.tree(&apps[0], "the ticker's tree under load").await?;

        self.awaited = "the end of the site failure";
        let (at, crowded) = (Instant::now(), website.counts.now());
        // Spare the source, both ends of the stream and the centre of the crowd.
        let spared = [0, ends.0, ends.1, far];
        let lost = self.fail_site(&before, &website, &spared).await;
        sleep(PHASE).await;
        let after = self.tree(&apps[0], "the ticker's repaired tree").await?;

        self.awaited = "all receivers to get the last tick";
        let sent = publishing.stop().await.context("the ticker's source")?;
        self.say
            .step(&format!("{sent} ticks sent, all acknowledged"));
        let requests = website.counts.now();
        let samples = sampling.end().await;
        let outcomes = followers.outcomes(&lost).await?;
        let silences = outcomes.iter().map(|outcome| outcome.silence_after(at));
        let repair = silences.max().unwrap_or_default().saturating_sub(interval);
        stream.abort();

        Ok(DemoResult {
            seed: self.args.seed,
            nodes,
            alpha: f64::from(apps[0].spec.knob_milli()) / 1e3,
            sent,
            lost,
            before,
            after,
            outcomes,
            repair,
            requests,
            crowded,
            samples,
            events: [crowd_at - began, at - began],
        })
    }

    async fn deploy(&self) -> anyhow::Result<[App; 3]> {
        self.say
            .step("deploying ticker, lowloss and a website on n0");
        Ok([
            self.network.lab.deploy(&ticker::spec()?).await?,
            self.network.lab.deploy(&lowloss::spec()?).await?,
            Website::deploy(&self.network.lab, &self.network.dir.path().join("public")).await?,
        ])
    }

    /// Adds demand for ticker and lowloss slots, and returns the two ends of the stream.
    fn compete(&self, apps: &[App; 3]) -> (usize, usize) {
        let ends = (1, usize::from(self.args.nodes) / 2);
        for node in 0..usize::from(self.args.nodes) {
            self.network.want(node, &apps[0], 1.0);
            self.network.want(node, &apps[1], 0.8);
        }
        ends
    }

    /// Waits until the ticker's tree has converged, and prints its figures.
    async fn tree(&mut self, ticker: &App, name: &'static str) -> anyhow::Result<TreeReport> {
        self.awaited = name;
        let tree = self.network.converged_tree(ticker).await.context(name)?;
        self.say.step(&report::tree_line(&tree));
        Ok(tree)
    }

    /// Kills the busiest inner node of `tree` and its nearest neighbours, and returns them.
    async fn fail_site(
        &mut self,
        tree: &TreeReport,
        website: &Website,
        spared: &[usize],
    ) -> Vec<usize> {
        // A small tree may have no inner node but spared ones. Then the source's neighbours fail.
        let centre = tree.busiest_inner(spared).unwrap_or(0);
        let lost = self.network.site(centre, spared);
        for &node in &lost {
            website.hosts[node].abort();
            self.network.lab.kill(node).await;
        }

        self.say.step(&format!(
            "site failure: {} killed; {} nodes lost their parent",
            report::names(&lost),
            report::orphans(tree, &lost).len()
        ));
        lost
    }
}
