//! A conference with `opus-live`: two rooms, six relays that record, and a viewer in Chromium.
//!
//! The line of the busiest relay shrinks, the viewer's relay is killed and returns, and the venue's
//! line fails. `opus-live` is the program next to the tested node.

use std::{collections::BTreeMap, fs, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::{Bench, is_installed, poll_for, scaled};
use opus_ipc::message::OverlayShow;
use tokio::{
    process::Child,
    time::{Instant, sleep},
};

use self::{audience::Spectator, video::ROOMS};
use crate::{
    Bed, Fault, Home, Line, Nat, Start,
    bed::{EVENTS, PATIENCE, ask, directory, socket},
    run::{Missing, NODE},
    sandbox,
};

mod audience;
mod video;

/// Name, router, delay in ms, and upload and download in Mbit/s.
const SITES: [(&str, Option<Nat>, u64, u32, u32); 8] = [
    ("p1", None, 5, 100, 100),
    ("p2", None, 10, 50, 50),
    ("p3", None, 15, 20, 50),
    ("p4", None, 20, 20, 50),
    ("a", Some(Nat::SamePort), 15, 10, 50),
    ("b", Some(Nat::RandomPort), 25, 5, 16),
    ("venue", Some(Nat::SamePort), 10, 10, 50),
    ("viewer", Some(Nat::SamePort), 10, 5, 16),
];
const RELAYS: [&str; 6] = ["p1", "p2", "p3", "p4", "a1", "b1"];
const SOURCE: &str = "venue1";
const LOSS: Fault = Fault::Loss(1);
/// Half of one room's rate.
const SHRUNK_KBIT_PER_S: u32 = 500;
const OUTAGE: Duration = Duration::from_secs(20);
/// Time after the outage in which the viewer must catch up.
const RECOVERY: Duration = Duration::from_secs(30);
/// The killed relay returns while the others still offer its missing segments.
const ABSENCE_MAX: Duration = Duration::from_secs(120);

/// The length of the full run.
pub(crate) fn duration() -> anyhow::Result<Duration> {
    super::soak::minutes_or(30)
}

pub(super) async fn full(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    conference(bed, limit, duration()?).await
}

pub(super) async fn short(bed: &mut Bed, limit: Duration) -> anyhow::Result<Duration> {
    conference(bed, limit, Duration::from_secs(90)).await
}

/// Returns the time from the last segment until all recordings are complete.
async fn conference(bed: &mut Bed, limit: Duration, length: Duration) -> anyhow::Result<Duration> {
    let required = "OPUS_REQUIRE_LIVE";
    if !is_installed("ffmpeg") || !is_installed("chromium") {
        let what = "ffmpeg or Chromium is not installed".to_owned();
        return Err(Missing { what, required }.into());
    }
    let program = fs::read_link(NODE)?.with_file_name("opus-live");
    ensure!(program.is_file(), "build {} first", program.display());
    // On disk, because the recordings of a full run take 3 GB.
    let bench = Bench::new(program);
    video::encode(&bench, length + scaled(PATIENCE) * 2).await?;
    build(bed).await?;
    let mut audience = Spectator::new(bed, &bench).await?;
    let mut event = Conference {
        bed,
        bench: &bench,
        programs: BTreeMap::new(),
    };
    event.open().await?;
    let mut segments = 1;
    tokio::select! {
        failed = video::publish(&bench, &mut segments) => failed?,
        done = event.disturb(&mut audience, length) => done?,
    }
    let mut misses = audience.judge(event.bed);
    let stopped = Instant::now();
    misses.extend(event.close(segments, limit).await?);
    for host in bed.logged("PEER_ABUSE") {
        misses.push(format!("{host} logged PEER_ABUSE"));
    }
    ensure!(misses.is_empty(), misses.join("; "));
    let recordings = RELAYS.len() * ROOMS.len();
    bed.note(format!("{recordings} recordings of {segments} segments"));
    Ok(stopped.elapsed())
}

async fn build(bed: &mut Bed) -> anyhow::Result<()> {
    sandbox::mount_proc()?;
    for (site, router, delay_ms, up, down) in SITES {
        let mut line = Line::V4;
        line.delay = Duration::from_millis(delay_ms);
        match router.map(|nat| Home::new(site, nat, 1)) {
            Some(home) => bed.net.home(&Home { line, ..home })?,
            None => bed.net.public(site, line)?,
        }
        bed.net.set_upload(site, Some(up * 1_000))?;
        bed.net.set_download(site, down * 1_000)?;
        bed.net.fault(site, LOSS)?;
    }

    let mut source = Start::from(&RELAYS[..2]);
    if let Ok(rate) = std::env::var("OPUS_VENUE_MBIT") {
        let rate: std::num::NonZeroU16 = rate.parse().context("OPUS_VENUE_MBIT must be above 0")?;
        bed.net
            .set_upload("venue", Some(1_000 * u32::from(rate.get())))?;
        source = source.with(format!("--set=limits.up={rate}Mbit/s"));
    }

    for host in RELAYS {
        bed.start(host, Start::from(&RELAYS[..2])).await?;
    }
    bed.start(SOURCE, source).await?;

    bed.ready().await
}

struct Conference<'a> {
    bed: &'a mut Bed,
    bench: &'a Bench,
    /// Relays by host, and sources by room.
    programs: BTreeMap<&'static str, Child>,
}

impl Conference<'_> {
    async fn open(&mut self) -> anyhow::Result<()> {
        for room in ROOMS {
            let line = format!("start {room} --key owner.key --from {room}/hi.m3u8");
            self.programs.insert(room, self.live(SOURCE, &line)?);
            prints(SOURCE, &format!("{room} is on the air")).await?;
        }
        RELAYS.into_iter().try_for_each(|host| self.relay(host))?;
        prints(RELAYS[0], "http://").await
    }

    /// Causes the three faults at equal intervals, while the viewer watches for `length`.
    async fn disturb(&mut self, audience: &mut Spectator, length: Duration) -> anyhow::Result<()> {
        let interval = length.saturating_sub(OUTAGE + RECOVERY) / 4;
        audience
            .join(self.bed.net.address(RELAYS[0], true)?)
            .await?;
        audience.watch("no fault", interval).await?;

        let busiest = poll_for(scaled(PATIENCE), busiest).await;
        let busiest = busiest.context("no relay forwards the stream")?;
        let phase = format!("the line of {busiest} shrinks");
        let site = self.bed.net.site_of(busiest)?.space.name();
        self.bed.net.set_upload(site, Some(SHRUNK_KBIT_PER_S))?;
        audience.watch(&phase, interval).await?;

        let address = audience.relay().await?;
        let is_used = |host: &&str| self.bed.net.address(host, true).ok() == Some(address);
        let used = RELAYS.into_iter().find(is_used).context("unknown relay")?;
        let phase = format!("{used} is killed");
        self.programs.remove(used);
        self.bed.crash(used).await?;
        audience.watch(&phase, interval.min(ABSENCE_MAX)).await?;
        self.bed.restart(used).await?;
        self.relay(used)?;
        let rest = interval.saturating_sub(ABSENCE_MAX);
        audience.watch("it returns", rest).await?;

        self.bed.net.fault("venue", Fault::Cut)?;
        sleep(OUTAGE).await;
        self.bed.net.heal("venue")?;
        self.bed.net.fault("venue", LOSS)?;
        audience.recover("the venue's line fails", RECOVERY).await?;
        audience.watch("afterwards", interval).await
    }

    /// Ends the rooms, and returns the faults of the recordings.
    async fn close(self, segments: u32, limit: Duration) -> anyhow::Result<Vec<String>> {
        let deadline = Instant::now() + limit;
        let mut misses = Vec::new();
        for room in ROOMS {
            let mut end = self.live(SOURCE, &format!("end {room} --key owner.key"))?;
            if !end.wait().await?.success() {
                misses.push(format!("`end {room}` failed"));
            }
        }
        for host in RELAYS {
            for room in ROOMS {
                let checked = video::check(self.bench, host, room, segments, deadline).await;
                misses.extend(checked.err().map(|it| format!("{room} at {host}: {it}")));
            }
        }
        for host in self.bed.running() {
            opus_harness::assert_no_panic(&host, &output(&host));
        }
        Ok(misses)
    }

    fn relay(&mut self, host: &'static str) -> anyhow::Result<()> {
        let line = format!("relay {} --up 1Gbit/s --keep {host}", ROOMS.join(" "));
        self.programs.insert(host, self.live(host, &line)?);
        Ok(())
    }

    /// Starts `opus-live`, which is killed when the result is dropped.
    fn live(&self, host: &str, line: &str) -> anyhow::Result<Child> {
        let path = directory(host).join(EVENTS);
        let log = fs::File::options().create(true).append(true).open(path)?;
        let mut command = self.bed.program(host, &self.bench.program)?;
        command
            .args(line.split(' '))
            .current_dir(self.bench.path(""))
            .env("OPUS_SOCKET", socket(host))
            .envs(std::env::var_os("RUST_LOG").map(|filter| ("RUST_LOG", filter)));
        Ok(command.stdout(log.try_clone()?).stderr(log).spawn()?)
    }
}

/// The relay with the most children in the tree of the viewer's room.
async fn busiest() -> Option<&'static str> {
    let mut most = (0, RELAYS[0]);
    for host in RELAYS {
        let app = ROOMS[0].to_owned();
        let shown = ask(host, &OverlayShow { app }).await;
        most = most.max((shown.map_or(0, |it| it.place.children.len()), host));
    }
    (most.0 > 0).then_some(most.1)
}

async fn prints(host: &str, words: &str) -> anyhow::Result<()> {
    let seen = poll_for(scaled(PATIENCE), async || output(host).find(words)).await;
    ensure!(seen.is_some(), "{host}: no {words:?} in {}", output(host));
    Ok(())
}

fn output(host: &str) -> String {
    fs::read_to_string(directory(host).join(EVENTS)).unwrap_or_default()
}
