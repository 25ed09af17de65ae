//! Connections stay open while reservations are renewed and circuits expire.

use std::{collections::BTreeMap, env, time::Duration};

use anyhow::{Context, ensure};
use tokio::time::{Instant, sleep};

use crate::{
    Bed, Home,
    Nat::{RandomPort, SamePort},
    Start,
    run::print,
    sharing::{FORWARD_PORT, RELAYS, await_path, events},
    traffic::CheckedStream,
    usage::Footprint,
};

/// Reservations last an hour, and are renewed after 45 and 90 minutes.
const MINUTES: u32 = 100;
/// Parts of the run. Each prints a line of figures.
const PERIODS: u32 = 20;
/// The period that ends the warm-up, in which tables and buffers fill.
const WARM_PERIOD: u32 = 5;
/// Pause between two echoes on a busy connection.
const ECHO_INTERVAL: Duration = Duration::from_secs(1);
/// About 100 MB in each direction during a full run.
const ECHO_BYTES: usize = 16_384;
/// Permitted growth after the warm-up. A leak of 250 bytes per connection exceeds it at the server.
const GROWTH_MAX: Footprint = Footprint {
    memory_kib: 2_048,
    descriptors: 4,
};
/// The clients with a busy connection, and their paths.
const BUSY: [(&str, &str); 2] = [("b1", "direct"), ("c1", "relay")];
/// The client with the idle connection. It has a node of its own, so that its session is idle too.
const IDLE: &str = "d1";

/// The length of the run.
pub(crate) fn duration() -> anyhow::Result<Duration> {
    minutes_or(MINUTES)
}

/// The length that the user chose for a long case, or else `default` minutes.
pub(super) fn minutes_or(default: u32) -> anyhow::Result<Duration> {
    let minutes = env::var("OPUS_SOAK_MINUTES").map_or(Ok(default), |it| it.parse());
    let minutes = minutes.ok().filter(|&minutes| minutes > 0);
    Ok(Duration::from_secs(60) * minutes.context("OPUS_SOAK_MINUTES is no positive integer")?)
}

/// Returns the time of the slowest echo.
pub(super) async fn soak(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    let homes = [
        Home::new("a", SamePort, 1),
        Home::new("b", SamePort, 1),
        Home::new("c", RandomPort, 1),
        Home::new("d", RandomPort, 1),
    ];
    bed.start_homes(&homes, |_| Start::from(&RELAYS)).await?;
    bed.share_echo().await?;
    let mut busy = BTreeMap::new();
    for (host, via) in BUSY {
        busy.insert(host, bed.forward_via(host, via).await?);
    }
    let mut idle = bed.forward_via(IDLE, "relay").await?;
    let begun = Instant::now();
    let mut slowest = Duration::ZERO;
    let mut warm = SoakPeriod::default();
    let mut last = SoakPeriod::default();
    print("minute, slowest echo, and each node's KiB of memory/descriptors");
    for number in 1..=PERIODS {
        let end = begun + duration()? * number / PERIODS;
        last = SoakPeriod::run(bed, &mut busy, end).await?;
        last.print(begun.elapsed());
        slowest = slowest.max(last.slowest);
        if number == WARM_PERIOD {
            warm = last.clone();
        }
    }
    slowest = slowest.max(idle.echo(ECHO_BYTES).await.context("the idle connection")?);
    for (host, stream) in busy.into_iter().chain([(IDLE, idle)]) {
        let paths = events(host, "path").len();
        bed.note(format!("{host} {} bytes on {paths} paths", stream.received));
        stream.close().await.context(host)?;
        let cuts = events(host, "cut");
        ensure!(cuts.is_empty(), "{host}: {cuts:?}");
    }
    for (host, via) in BUSY {
        await_path(host, via, limit).await?;
    }
    // A new circuit needs a reservation that is still valid.
    bed.stop(IDLE).await?;
    bed.restart(IDLE).await?;
    bed.echo_client(IDLE, FORWARD_PORT).await?;
    for ((host, before), after) in warm.lowest.iter().zip(last.lowest.values()) {
        let is_level = after.memory_kib <= before.memory_kib + GROWTH_MAX.memory_kib
            && after.descriptors <= before.descriptors + GROWTH_MAX.descriptors;
        ensure!(is_level, "{host} grew from {before:?} to {after:?}");
    }
    Ok(slowest)
}

/// The figures of one period.
#[derive(Clone, Default)]
struct SoakPeriod {
    slowest: Duration,
    /// Each node's minimum, which a leak raises and a short peak does not.
    lowest: BTreeMap<String, Footprint>,
}

impl SoakPeriod {
    async fn run(
        bed: &Bed,
        busy: &mut BTreeMap<&'static str, CheckedStream>,
        end: Instant,
    ) -> anyhow::Result<Self> {
        let mut period = Self::default();
        while period.lowest.is_empty() || Instant::now() < end {
            for (&host, stream) in &mut *busy {
                let took = stream.echo(ECHO_BYTES).await.context(host)?;
                period.slowest = period.slowest.max(took);
                let short = bed.download(host, FORWARD_PORT, 0).await?.close().await;
                short.with_context(|| format!("{host}: a new connection"))?;
            }
            sleep(ECHO_INTERVAL).await;
            for host in bed.running() {
                let now = bed.footprint(&host)?;
                let lowest = period.lowest.entry(host).or_insert(now);
                lowest.memory_kib = lowest.memory_kib.min(now.memory_kib);
                lowest.descriptors = lowest.descriptors.min(now.descriptors);
            }
        }
        Ok(period)
    }

    fn print(&self, elapsed: Duration) {
        let minute = elapsed.as_secs_f64() / 60.0;
        let mut columns = vec![format!("{minute:5.1} {:5} ms", self.slowest.as_millis())];
        for (host, used) in &self.lowest {
            columns.push(format!("{host} {}/{}", used.memory_kib, used.descriptors));
        }
        print(&columns.join("  "));
    }
}
