//! A viewer in Chromium. Its distance from the encoder follows from the number in its picture.

use std::{
    fs::{self, File},
    io::Write,
    net::IpAddr,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::Context;
use opus_harness::{Bench, Chromium};
use tokio::time::sleep;

use super::video::{PICTURE, ROOMS, SEGMENT};
use crate::{
    Bed,
    bed::{EVENTS, directory},
    run::print,
};

const HOST: &str = "viewer1";
const STANDSTILL_MAX: Duration = Duration::from_millis(500);
/// The distance that playlists prescribe, and the allowance beyond it.
const HOLD_BACK: Duration = Duration::from_secs(6);
const LATENESS_MAX: Duration = Duration::from_secs(2);
/// The page must not show "Live" at a greater distance.
const FAR: Duration = Duration::from_secs(16);

pub(super) struct Spectator {
    browser: Chromium,
    /// One line for each second.
    log: File,
    /// Longest standstill, apart from the outage and its recovery.
    standstill: Duration,
    /// Distance from the encoder at the end of the recovery.
    recovered: Duration,
    /// Greatest distance under the badge "Live".
    live: Duration,
}

impl Spectator {
    pub(super) async fn new(bed: &Bed, bench: &Bench) -> anyhow::Result<Self> {
        fs::create_dir_all(directory(HOST))?;
        Ok(Self {
            browser: Chromium::start_by(bench, bed.program(HOST, "sh".as_ref())?, &[]).await,
            log: File::create(directory(HOST).join(EVENTS))?,
            standstill: Duration::ZERO,
            recovered: Duration::ZERO,
            live: Duration::ZERO,
        })
    }

    /// Opens the page of a relay. The encoder's first segment has just ended.
    pub(super) async fn join(&mut self, relay: IpAddr) -> anyhow::Result<()> {
        let origin_ms = UNIX_EPOCH.elapsed()?.saturating_sub(SEGMENT).as_millis();
        sleep(HOLD_BACK).await;
        let url = format!("http://{relay}:8080/{}", ROOMS[0]);
        self.browser.load(&url).await;
        let plays = "document.querySelector('video')?.played.length";
        self.browser.until(plays).await;
        self.browser
            .eval(include_str!("../../../tests/audience.js"))
            .await;
        let observe = format!("observe({origin_ms}, {})", PICTURE.as_millis());
        self.browser.eval(&observe).await;
        Ok(())
    }

    /// Watches for `length`, and prints the figures since the previous call.
    pub(super) async fn watch(&mut self, name: &str, length: Duration) -> anyhow::Result<()> {
        let [standstill, _] = self.phase(name, length).await?;
        self.standstill = self.standstill.max(standstill);
        Ok(())
    }

    /// The same for a phase in which only the final distance counts.
    pub(super) async fn recover(&mut self, name: &str, length: Duration) -> anyhow::Result<()> {
        [_, self.recovered] = self.phase(name, length).await?;
        Ok(())
    }

    async fn phase(&mut self, name: &str, length: Duration) -> anyhow::Result<[Duration; 2]> {
        sleep(length).await;
        let phase = self.browser.eval("finishPhase()").await;
        let (figures, log): ([u64; 4], String) = serde_json::from_value(phase)?;
        let [standstill, dry, distance, live] = figures.map(Duration::from_millis);
        self.live = self.live.max(live);
        write!(self.log, "{name}\n{log}")?;
        print(&format!(
            "{name}: standstill {standstill:.1?}, without data {dry:.1?}, {distance:.1?} behind"
        ));
        Ok([standstill, distance])
    }

    /// The address from which the last segment came.
    pub(super) async fn relay(&mut self) -> anyhow::Result<IpAddr> {
        let address = self.browser.eval("lastRelay").await;
        Ok(address.as_str().context("no segment loaded")?.parse()?)
    }

    /// Notes the figures, and returns the missed limits.
    pub(super) fn judge(self, bed: &mut Bed) -> Vec<String> {
        let near = HOLD_BACK + LATENESS_MAX;
        let mut misses = Vec::new();
        for (name, value, limit) in [
            ("standstill", self.standstill, STANDSTILL_MAX),
            ("distance after the outage", self.recovered, near),
            ("distance under \"Live\"", self.live, FAR),
        ] {
            bed.note(format!("{name} {value:.1?}"));
            misses.extend((value > limit).then(|| format!("{name} exceeds {limit:?}")));
        }
        misses
    }
}
