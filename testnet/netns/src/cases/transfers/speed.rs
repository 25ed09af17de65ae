//! `send` beside scp and rsync, in one run. The figures need a release build, and a disk in
//! `TMPDIR`.

use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::noise;
use rand::{Rng, SeedableRng, rngs::ChaCha8Rng};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::{ensure_same, start_transfer, succeeds, transfer};
use crate::{
    Bed, Fault, Line,
    bed::directory,
    cases::{MB, ssh},
    sandbox,
    traffic::SERVER_PORT,
    usage::{memory_kib, total_time},
};

/// The hosts in one network, and those with a round trip of 100 ms.
const NEAR: [&str; 2] = ["p1", "p2"];
const FAR: [&str; 2] = ["p3", "p4"];
const DELAY: Duration = Duration::from_millis(25);
/// Each comparison alternates so often, and takes the medians.
const REPEATS: usize = 3;
const MEMORY_KIB_MAX: u64 = 150 << 10;

/// The hosts, each with its folder `in` on a disk.
struct SpeedBed<'a> {
    bed: &'a mut Bed,
    disk: TempDir,
    missed: Vec<String>,
}

pub(in crate::cases) async fn compare(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut speed = SpeedBed::start(bed).await?;
    ssh::start_sshd(speed.bed, NEAR[1])?;
    ssh::start_sshd(speed.bed, FAR[1])?;

    speed.processor().await?;
    speed.update().await?;
    speed.small_files().await?;
    speed.lossy().await?;
    speed.finish()
}

/// Ten times the size takes at most 15 times as long.
pub(in crate::cases) async fn large(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let mut speed = SpeedBed::start(bed).await?;
    let mut times = Vec::new();
    for gigabytes in [2, 20] {
        // A hole spares the disk a second copy. The receiver writes every byte.
        File::create(speed.empty(NEAR[0])?.join("work"))?.set_len(gigabytes * 1_000_000_000)?;
        times.push(speed.watch_memory(&format!("{gigabytes} GB")).await?);
    }
    for files in [20_000, 200_000] {
        write_files(&speed.empty(NEAR[0])?.join("work"), files, 1_000)?;
        times.push(speed.watch_memory(&format!("{files} files")).await?);
    }

    speed.require("20 GB against 2 GB", times[1] / times[0], 15.0);
    speed.require("200,000 files against 20,000", times[3] / times[2], 15.0);
    speed.finish()
}

impl<'a> SpeedBed<'a> {
    async fn start(bed: &'a mut Bed) -> anyhow::Result<Self> {
        sandbox::mount_proc()?;
        bed.build(2, Line::V4, &[])?;
        for host in FAR {
            let delay = DELAY;
            bed.net.public(host, Line { delay, ..Line::V4 })?;
        }

        let disk = TempDir::with_prefix("opus-testnet-")?;
        for host in NEAR.into_iter().chain(FAR) {
            bed.put_on_disk(host)?;
            let (real, shown) = (disk.path().join(host), directory(host).join("in"));
            fs::create_dir(&real).and_then(|()| fs::create_dir(&shown))?;
            sandbox::bind(&real, &shown)?;
        }
        bed.start_all().await?;
        Ok(Self {
            bed,
            disk,
            missed: Vec::new(),
        })
    }

    async fn processor(&mut self) -> anyhow::Result<()> {
        write_noise(&self.empty(NEAR[0])?.join("work"), 500 * MB)?;
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..REPEATS {
            self.empty(NEAR[1])?;
            let before = total_time()?;
            self.send(NEAR, "").await?;
            ours.push(total_time()?.abs_diff(before));
            self.ensure_arrived(NEAR)?;

            self.empty(NEAR[1])?;
            let before = total_time()?;
            self.copy(NEAR, "scp").await?;
            theirs.push(total_time()?.abs_diff(before));
        }
        self.require_ratio("CPU time for 500 MB, against scp", ours, theirs, 1.5);
        Ok(())
    }

    async fn update(&mut self) -> anyhow::Result<()> {
        let work = self.empty(NEAR[0])?.join("work");
        write_files(&work, 1_000, MB)?;
        self.empty(NEAR[1])?;
        self.send(NEAR, "").await?;

        fs::write(work.join("5/500"), noise(MB))?;
        let before = self.bed.usage(NEAR[0])?.bytes;
        self.send(NEAR, "--update").await?;
        let megabytes = (self.bed.usage(NEAR[0])?.bytes - before) as f64 / MB as f64;
        self.require("MB on the wire for 1 MB of 1 GB", megabytes, 1.5);
        self.ensure_arrived(NEAR)
    }

    async fn small_files(&mut self) -> anyhow::Result<()> {
        write_files(&self.empty(FAR[0])?.join("work"), 10_000, 1_000)?;
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for _ in 0..REPEATS {
            self.empty(FAR[1])?;
            ours.push(self.send(FAR, "").await?);
            self.ensure_arrived(FAR)?;

            self.empty(FAR[1])?;
            theirs.push(self.copy(FAR, "rsync").await?);
        }
        self.require_ratio("10,000 files at 100 ms, against rsync", ours, theirs, 1.0);
        Ok(())
    }

    async fn lossy(&mut self) -> anyhow::Result<()> {
        write_noise(&self.empty(FAR[0])?.join("work"), 30 * MB)?;
        self.bed.net.set_upload(FAR[0], Some(50_000))?;
        self.bed.net.fault(FAR[1], Fault::Loss(1))?;

        self.empty(FAR[1])?;
        let ours = self.send(FAR, "").await?;
        self.ensure_arrived(FAR)?;
        self.empty(FAR[1])?;
        let theirs = self.copy(FAR, "scp").await?;
        let what = "30 MB at 50 Mbit/s, 100 ms and 1 % loss, against scp";
        self.require_ratio(what, vec![ours], vec![theirs], 0.1);
        Ok(())
    }

    /// Returns the seconds of a transfer, and checks the memory of each command with its node.
    async fn watch_memory(&mut self, what: &str) -> anyhow::Result<f64> {
        self.empty(NEAR[1])?;
        let to = [NEAR[1].to_owned()];
        let mut commands = start_transfer(self.bed, NEAR[0], &to, "in/work", "").await?;
        let (began, mut peak_kib) = (Instant::now(), 0);
        while commands[0].try_wait()?.is_none() {
            for (command, host) in commands.iter().zip(NEAR) {
                let own = command.id().and_then(|id| memory_kib(id).ok()).unwrap_or(0);
                peak_kib = peak_kib.max(own + self.bed.footprint(host)?.memory_kib);
            }
            sleep(Duration::from_millis(20)).await;
        }

        let seconds = began.elapsed().as_secs_f64();
        for command in commands {
            succeeds(command).await?;
        }
        let share = peak_kib as f64 / MEMORY_KIB_MAX as f64;
        self.require(
            &format!(
                "{what} in {seconds:.1} s and {} MiB, against 150",
                peak_kib >> 10
            ),
            share,
            1.0,
        );
        self.ensure_arrived(NEAR).map(|()| seconds)
    }

    async fn send(&mut self, [from, to]: [&str; 2], flags: &str) -> anyhow::Result<Duration> {
        transfer(self.bed, from, &[to.to_owned()], "in/work", flags).await
    }

    /// Copies with `scp` or `rsync`, and returns its time.
    async fn copy(&self, [from, to]: [&str; 2], program: &str) -> anyhow::Result<Duration> {
        let options = format!(
            "{} -caes128-gcm@openssh.com -oPort={SERVER_PORT}",
            ssh::OPTIONS.join(" ")
        );
        let mut command = self.bed.program(from, Path::new(program))?;
        if program == "rsync" {
            command.args(["-rlpt", "-e", &format!("ssh {options}")]);
        } else {
            command.args(options.split(' '));
        }

        let address = self.bed.net.address(to, true)?;
        command.arg(directory(from).join("in/work"));
        command.arg(format!("guest@{address}:{}/in/", directory(to).display()));
        let began = Instant::now();
        succeeds(command.stderr(Stdio::piped()).spawn()?)
            .await
            .context(program.to_owned())?;
        Ok(began.elapsed())
    }

    /// Empties the folder of a host. The next measurement does not pay for earlier writes.
    fn empty(&self, host: &str) -> anyhow::Result<PathBuf> {
        let work = self.disk.path().join(host).join("work");
        drop(fs::remove_file(&work).or_else(|_| fs::remove_dir_all(&work)));
        rustix::fs::syncfs(File::open(self.disk.path())?)?;
        Ok(self.disk.path().join(host))
    }

    fn ensure_arrived(&self, hosts: [&str; 2]) -> anyhow::Result<()> {
        let [sent, copy] = hosts.map(|host| self.disk.path().join(host).join("work"));
        ensure_same(&sent, &copy)
    }

    fn require_ratio(&mut self, what: &str, ours: Vec<Duration>, theirs: Vec<Duration>, most: f64) {
        let [ours, theirs] = [ours, theirs].map(|mut times| {
            times.sort_unstable();
            times[times.len() / 2].as_secs_f64()
        });
        self.require(
            &format!("{what} ({ours:.2} s, {theirs:.2} s)"),
            ours / theirs,
            most,
        );
    }

    fn require(&mut self, what: &str, value: f64, most: f64) {
        crate::run::print(&format!("      {what}: {value:.2}; at most {most}"));
        if value > most {
            self.missed.push(what.to_owned());
        }
    }

    fn finish(self) -> anyhow::Result<Duration> {
        ensure!(self.missed.is_empty(), "missed: {}", self.missed.join("; "));
        Ok(Duration::ZERO)
    }
}

fn write_noise(path: &Path, bytes: usize) -> anyhow::Result<()> {
    let (mut file, mut rng) = (File::create(path)?, ChaCha8Rng::seed_from_u64(1));
    let mut block = vec![0; MB];
    for _ in 0..bytes / MB {
        rng.fill_bytes(&mut block);
        file.write_all(&block)?;
    }
    Ok(())
}

/// Writes `count` different files, a hundred to a folder.
fn write_files(root: &Path, count: usize, bytes: usize) -> anyhow::Result<()> {
    let (mut content, mut rng) = (vec![0; bytes], ChaCha8Rng::seed_from_u64(2));
    for number in 0..count {
        let folder = root.join((number / 100).to_string());
        fs::create_dir_all(&folder)?;
        rng.fill_bytes(&mut content);
        fs::write(folder.join(number.to_string()), &content)?;
    }
    Ok(())
}
