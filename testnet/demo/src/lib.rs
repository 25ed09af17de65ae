//! `opus-testnet demo`: twenty real nodes, three applications that compete, a crowd, a site that
//! fails, one report.
//!
//! The nodes run in this process over emulated wide-area links, in real time. The ticker goes from
//! one node to all others; small frames go from one node to another at a fixed rate; a key-value
//! service has a replica wherever the market gives it slots, and clients at each node. Clients of
//! one place become many, and slots follow them. Then a site fails: the busiest inner node of the
//! ticker's tree, and those beside it. The exit is 0 only if every receiver that lived got every
//! tick that was sent while it was attached, once and in order, and the clients were served all
//! the while.

mod followers;
mod report;
mod shop;
mod stage;
mod story;

use std::{path::PathBuf, process::ExitCode, sync::Arc, time::Duration};

use anyhow::Context;
use clap::Args;
use opus_apps::{App, Component};
use opus_lab::TreeReport;
use opus_report::console::Say;
use opus_samples::{
    kv,
    lowloss::{self, Stream},
    ticker,
};
use tokio::time::{Instant, timeout};

use self::{
    followers::Outcome,
    shop::{Counted, Shop},
    stage::Stage,
    story::{Moment, Story},
};

/// The demo ends by itself: before this, or it has failed.
const LIMIT: Duration = Duration::from_secs(58);
/// How long the tree may take to come to rest.
const REST_LIMIT: Duration = Duration::from_secs(12);
/// From the crowd to the failure, and from the failure to the last tick.
const ACT: Duration = Duration::from_secs(8);

/// How long the market may take before the crowd comes, whatever it has reached.
const SETTLE_LIMIT: Duration = Duration::from_secs(13);
/// Requests a second of the store's clients at each node, and in the crowd.
const RATE: u32 = 5;
const CROWD: u32 = 50;
/// Of so many nodes one stands at the site that fails, rounded up.
const OF_A_SITE: usize = 7;
/// Share of the requests that have to be answered once slots have followed the crowd, though a site
/// fails.
const SERVED_MIN: f64 = 0.95;
/// Small frames from one node to another.
const STREAM: Stream = Stream {
    interval: Duration::from_millis(20),
    bytes: 64,
    count: u64::MAX,
};

/// Options of the demo.
#[derive(Args, Debug)]
pub struct DemoArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u16).range(8..=200))]
    nodes: u16,
    /// Seed of the network, the identities and the market.
    #[arg(long, env = "OPUS_SEED", default_value_t = 7)]
    seed: u64,
    /// Milliseconds between two ticks.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=1000))]
    interval_ms: u64,
    /// Where the report goes.
    #[arg(long, default_value = "out/demo.html")]
    report: PathBuf,
}

/// All that the demo measured.
#[derive(Debug)]
pub(crate) struct Figures {
    pub(crate) seed: u64,
    pub(crate) nodes: usize,
    pub(crate) alpha: f64,
    pub(crate) sent: u64,
    /// The nodes of the site that failed.
    pub(crate) lost: Vec<usize>,
    pub(crate) before: TreeReport,
    pub(crate) after: TreeReport,
    pub(crate) outcomes: Vec<Outcome>,
    /// Longest silence of a survivor after the failure, beyond the interval between ticks.
    pub(crate) repair: Duration,
    /// Of the store's clients, from the first that was served on.
    pub(crate) requests: Counted,
    /// The same when the site failed: the crowd had been there for a while.
    pub(crate) crowded: Counted,
    /// All nodes, each second.
    pub(crate) moments: Vec<Moment>,
}

/// Runs the demo.
pub async fn run(args: &DemoArgs) -> anyhow::Result<ExitCode> {
    let say = Say::start();
    let figures = timeout(LIMIT, play(args, &say))
        .await
        .with_context(|| format!("the demo did not end within {LIMIT:?} (seed {})", args.seed))??;
    if let Some(folder) = args.report.parent() {
        std::fs::create_dir_all(folder).context("cannot make the report's folder")?;
    }
    std::fs::write(&args.report, report::html(&figures))
        .with_context(|| format!("cannot write {}", args.report.display()))?;
    let whole = figures
        .outcomes
        .iter()
        .all(|outcome| outcome.is_whole(figures.sent));
    let (last, before) = (figures.requests, figures.crowded);
    let (asked, served) = (last.asked - before.asked, last.served - before.served);
    let served = served as f64 >= SERVED_MIN * asked as f64;
    say.line(&report::summary(&figures));
    say.step(&format!("report: {}", args.report.display()));
    Ok(if whole && served {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// The three applications, and what becomes of them on the way.
struct Play<'a> {
    args: &'a DemoArgs,
    say: &'a Say,
    stage: Stage,
}

async fn play(args: &DemoArgs, say: &Say) -> anyhow::Result<Figures> {
    let nodes = usize::from(args.nodes);
    let stage = Stage::set(nodes, args.seed)?;
    say.step(&format!(
        "{nodes} nodes started over emulated wide-area links (seed {})",
        args.seed
    ));
    Play { args, say, stage }.run().await
}

impl Play<'_> {
    async fn run(mut self) -> anyhow::Result<Figures> {
        let nodes = usize::from(self.args.nodes);
        let apps = self.deploy().await?;
        self.say
            .step("deployed ticker, lowloss and kv through IPC on n0");
        let name = apps[0].app.to_string();
        let source = self.stage.attach_source(&name).await?;
        let followers = self.stage.follow_everywhere(&name).await?;
        let (far, ends) = (nodes - 1, self.compete(&apps));
        let sites = self.stage.sites()?;
        let handles = sites.iter().map(|site| site.handle.clone()).collect();
        let shop = Shop::open(sites, &apps[2].app, apps[2].overlay, RATE);
        let overlays = apps.each_ref().map(|app| app.overlay);
        let story = Story::begin(handles, overlays, Arc::clone(&shop.counts));
        source.all_joined(nodes - 1).await?;
        self.say
            .step(&format!("{} receivers joined the ticker", nodes - 1));
        let before = self.stage.tree_at_rest(REST_LIMIT).await?;
        self.say.step(&report::tree_line(&before));
        let publishing =
            source.publish(self.args.seed, Duration::from_millis(self.args.interval_ms));
        let stream = self.stage.stream(&apps[1], ends, STREAM).await?;
        shop.is_open().await;
        self.say.step("the store has slots, and serves clients");
        // The first cells come and go: slots are bought again after an epoch.
        drop(timeout(SETTLE_LIMIT, story.settles()).await);
        let crowd = self.stage.nearest(far, nodes.div_ceil(4));
        shop.crowd(&crowd, CROWD);
        self.say
            .step(&format!("{} times the clients around n{far}", CROWD / RATE));
        tokio::time::sleep(ACT).await;
        // The source, the ends of the stream, and the middle of the crowd live on.
        let spared = [0, ends.0, ends.1, far];
        let busiest = stage::busiest_inner(&before, &spared);
        let busiest = busiest.context("the tree has no inner node to lose; take more nodes")?;
        let lost = self.stage.site(busiest, &spared, nodes.div_ceil(OF_A_SITE));
        let (at, crowded) = (Instant::now(), shop.counts.now());
        self.stage.cut_power(&lost).await;
        let orphans = report::orphans(&before, &lost).len();
        self.say.step(&format!(
            "a site fails: {}; {orphans} others lose their parent in the tree",
            report::names(&lost)
        ));
        tokio::time::sleep(ACT).await;
        let after = self.stage.tree_at_rest(REST_LIMIT).await?;
        self.say.step(&report::tree_line(&after));
        let sent = publishing.stop().await?;
        self.say
            .step(&format!("{sent} ticks sent, all acknowledged"));
        let requests = shop.counts.now();
        let moments = story.end().await;
        let outcomes = followers.outcomes(&lost).await?;
        let interval = Duration::from_millis(self.args.interval_ms);
        let silences = outcomes.iter().map(|outcome| outcome.silence_after(at));
        let repair = silences.max().unwrap_or_default().saturating_sub(interval);
        stream.abort();
        Ok(Figures {
            seed: self.args.seed,
            nodes,
            alpha: self.stage.alpha(),
            sent,
            lost,
            before,
            after,
            outcomes,
            repair,
            requests,
            crowded,
            moments,
        })
    }

    async fn deploy(&mut self) -> anyhow::Result<[App; 3]> {
        let mut kv_spec = kv::spec()?;
        // What a runner would start; here it is a task.
        kv_spec.components = vec![Component::Native([0; 32])];
        Ok([
            self.stage.deploy(&ticker::spec()?).await?,
            self.stage.deploy(&lowloss::spec()?).await?,
            self.stage.deploy(&kv_spec).await?,
        ])
    }

    /// The users of ticker and lowloss want slots too; gives the ends of the stream.
    fn compete(&self, apps: &[App; 3]) -> (usize, usize) {
        let ends = (1, usize::from(self.args.nodes) / 2);
        for node in 0..usize::from(self.args.nodes) {
            self.stage.want(node, &apps[0], 1.0);
        }
        for node in [ends.0, ends.1] {
            self.stage.want(node, &apps[1], 5.0);
        }
        ends
    }
}
