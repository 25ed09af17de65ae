//! The traffic of an idle town, and the processor time of a nearly idle one.

use std::{collections::BTreeMap, time::Duration};

use anyhow::ensure;
use tokio::time::{Instant, sleep};

use super::{
    feed::{COMPLETE, Feed, SHORT_LINE_BYTES},
    results::Results,
    setup::{HOMES, SERVER, Town},
};
use crate::{Bed, Start, usage::Usage};

/// A node that has just joined still looks for relays, near nodes and better parents.
pub(super) const WARM_UP: Duration = Duration::from_secs(30);

const IDLE_MEASURED: Duration = Duration::from_secs(60);
const CPU_MEASURED: Duration = Duration::from_secs(30);

/// Idle traffic in both directions, with all headers: of the server per member, and of a member.
const SERVER_BYTES_PER_S_MAX: f64 = 400.0;
const HOME_BYTES_PER_S_MAX: f64 = 1_000.0;

/// Mean processor time of a node: half of the 13 ms that `9f07bb16` needs on the machine of
/// docs/reference/performance.md.
const CPU_MS_PER_S_MAX: f64 = 6.5;

/// The tested node must be a release build.
pub(crate) async fn cpu(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let results = Results::default();
    let town = Town::build(bed, &HOMES, 1)?;
    town.start(bed, |_| Start::plain()).await?;
    let formed = results.count(bed, "count", limit).await;

    let rates = cpu_during_feed(bed, &town).await?;
    let mean = rates.values().sum::<f64>() / rates.len() as f64;
    let unit = format!(
        "ms/s per node; server {:.2}, source {:.2}",
        rates[SERVER], rates["a1"]
    );
    results.record("CPU", at_most(mean, CPU_MS_PER_S_MAX, &unit));
    results.finish(bed).map(|()| formed)
}

/// Records the traffic of the server and of the members while no application runs.
pub(super) async fn idle(bed: &Bed, town: &Town, results: &Results) -> anyhow::Result<()> {
    sleep(WARM_UP).await;
    let meter = UsageMeter::start(bed)?;
    sleep(IDLE_MEASURED).await;
    let rates = meter.rates(bed, |usage| usage.bytes as f64)?;

    let per_member = rates[SERVER] / town.members.len() as f64;
    results.record(
        "idle server",
        at_most(per_member, SERVER_BYTES_PER_S_MAX, "B/s per member"),
    );

    let mut hosts = town.members.clone();
    hosts.sort_by(|left, right| rates[right].total_cmp(&rates[left]));
    let median = rates[&hosts[hosts.len() / 2]];
    results.record(
        "median idle home",
        at_most(median, HOME_BYTES_PER_S_MAX, "B/s"),
    );

    let unit = format!("B/s at {}", hosts[0]);
    let busiest = at_most(rates[&hosts[0]], HOME_BYTES_PER_S_MAX, &unit);
    results.record("busiest idle home", busiest);
    Ok(())
}

async fn cpu_during_feed(bed: &Bed, town: &Town) -> anyhow::Result<BTreeMap<String, f64>> {
    bed.deploy_specs("a1", &[("feed", COMPLETE)]).await?;
    let mut feed = Feed::open(bed, town, "feed", "a1").await?;
    send_each_second(&mut feed, WARM_UP).await?;

    let meter = UsageMeter::start(bed)?;
    send_each_second(&mut feed, CPU_MEASURED).await?;
    let rates = meter.rates(bed, |usage| usage.processor.as_secs_f64() * 1e3)?;

    feed.delivered().await?;
    Ok(rates)
}

async fn send_each_second(feed: &mut Feed, period: Duration) -> anyhow::Result<()> {
    for _ in 0..period.as_secs() {
        feed.send(SHORT_LINE_BYTES).await?;
        sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

fn at_most(value: f64, limit: f64, unit: &str) -> anyhow::Result<String> {
    let text = format!("{value:.2} {unit} (limit {limit})");
    ensure!(value <= limit, text);
    Ok(text)
}

/// The usage of all nodes at the start of a measurement.
struct UsageMeter {
    begun: Instant,
    before: BTreeMap<String, Usage>,
}

impl UsageMeter {
    fn start(bed: &Bed) -> anyhow::Result<Self> {
        let mut before = BTreeMap::new();
        for host in bed.running() {
            let usage = bed.usage(&host)?;
            before.insert(host, usage);
        }
        Ok(Self {
            begun: Instant::now(),
            before,
        })
    }

    /// The growth of a figure per second, by host.
    fn rates(self, bed: &Bed, figure: fn(Usage) -> f64) -> anyhow::Result<BTreeMap<String, f64>> {
        let seconds = self.begun.elapsed().as_secs_f64();
        let mut rates = BTreeMap::new();
        for (host, before) in self.before {
            let growth = figure(bed.usage(&host)?) - figure(before);
            rates.insert(host, growth / seconds);
        }
        Ok(rates)
    }
}
