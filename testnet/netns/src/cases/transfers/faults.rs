//! Drawn runs of `send` and `receive`, each with faults. `OPUS_RUNS` sets their number, and
//! `OPUS_SEED` the first seed.
//!
//! Runs take place side by side, each on three hosts: the sender, and one or two receivers.

use std::{collections::BTreeMap, fs, io, path::PathBuf, time::Duration};

use anyhow::{Context, bail, ensure};
use opus_harness::{errors, noise, scaled, send_signal};
use rand::{RngExt, SeedableRng, rngs::ChaCha8Rng};
use rustix::process::Signal;
use tokio::{
    process::Child,
    time::{Instant, sleep_until, timeout},
};

use super::{id_of, start};
use crate::{
    Bed, Fault, Line,
    bed::{PATIENCE, directory},
    cases::{MB, number_in},
    sandbox,
};

const RUNS: u64 = 4;
const LANES_MAX: u64 = 10;
/// The large file takes two seconds, in which the faults begin.
const BYTES: usize = 2 * MB;
const UP_KBIT_PER_S: u32 = 8_000;
const FAULTS_WITHIN_MS: u64 = 2_800;
const FAULT_MS_MAX: u64 = 4_000;
/// The time for which each command waits for the other, or for its node.
const WAITS: &str = "--wait 25s --patience 25";

/// The files of a folder by name.
type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferFault {
    KillCommand,
    /// The command stays dead.
    EndCommand,
    PauseCommand,
    KillNode,
    StopNode,
    PauseNode,
    CutLine,
    /// At a receiver, the disk fills. At the sender, the large file is rewritten.
    Disk,
}

/// A fault at the host with this position.
#[derive(Clone, Copy, Debug)]
struct TimedFault {
    kind: TransferFault,
    host: usize,
    begin: Duration,
    end: Duration,
}

#[derive(Debug)]
struct DrawnRun {
    seed: u64,
    /// The sender comes first.
    hosts: Vec<String>,
    is_update: bool,
    faults: Vec<TimedFault>,
    lines: Vec<String>,
    commands: Vec<Child>,
}

pub(in crate::cases) async fn drawn(bed: &mut Bed, _: Duration) -> anyhow::Result<Duration> {
    let (first, count) = (number_in("OPUS_SEED", 1)?, number_in("OPUS_RUNS", RUNS)?);
    let lanes = count.clamp(1, LANES_MAX);
    bed.build(u8::try_from(3 * lanes)?, Line::V4, &[])?;
    bed.start_all().await?;
    for host in bed.running() {
        bed.net.set_upload(&host, Some(UP_KBIT_PER_S))?;
        fs::create_dir(inbox(&host))?;
        sandbox::mount(&format!(
            "-t tmpfs -o size=8m none {}",
            inbox(&host).display()
        ))?;
    }

    let (mut whole, mut slowest) = (0, Duration::ZERO);
    for round in (first..first + count).step_by(usize::try_from(lanes)?) {
        let mut runs = Vec::new();
        for (lane, seed) in (0..lanes).zip(round..first + count) {
            runs.push(DrawnRun::draw(bed, lane, seed).await?);
        }
        inflict(bed, &mut runs).await?;

        let healed = Instant::now();
        for run in runs {
            let story = format!("seed {}: {:?}", run.seed, run.faults);
            whole += u64::from(run.judge().await.context(story)?);
        }
        slowest = slowest.max(healed.elapsed());
    }
    bed.note(format!(
        "{count} runs from seed {first}, of which {whole} ended whole"
    ));
    Ok(slowest)
}

/// The most that the runs may take.
pub(crate) fn duration() -> anyhow::Result<Duration> {
    Ok(PATIENCE * u32::try_from(number_in("OPUS_RUNS", RUNS)?.div_ceil(LANES_MAX))?)
}

/// Starts the commands, and begins and ends all faults.
async fn inflict(bed: &mut Bed, runs: &mut [DrawnRun]) -> anyhow::Result<()> {
    let mut steps = Vec::new();
    for (at, run) in runs.iter_mut().enumerate() {
        for (host, line) in run.hosts.iter().zip(&run.lines) {
            run.commands.push(start(bed, host, line)?);
        }
        for &fault in &run.faults {
            steps.extend([
                (fault.begin, true, at, fault),
                (fault.end, false, at, fault),
            ]);
        }
    }

    steps.sort_by_key(|&(time, ..)| time);
    let began = Instant::now();
    for (time, begins, at, fault) in steps {
        sleep_until(began + time).await;
        runs[at].apply(bed, fault, begins).await?;
    }
    Ok(())
}

impl DrawnRun {
    async fn draw(bed: &mut Bed, lane: u64, seed: u64) -> anyhow::Result<Self> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let numbers = 3 * lane + 1..=3 * lane + rng.random_range(2..=3);
        let hosts: Vec<String> = numbers.map(|number| format!("p{number}")).collect();
        let is_update = rng.random();

        let mut faults = Vec::new();
        let first_host = rng.random_range(0..hosts.len());
        for host in (first_host..).take(rng.random_range(1..=2)) {
            let begin = Duration::from_millis(rng.random_range(0..FAULTS_WITHIN_MS));
            faults.push(TimedFault {
                kind: TransferFault::ALL[rng.random_range(0..TransferFault::ALL.len())],
                host: host % hosts.len(),
                begin,
                end: begin + Duration::from_millis(rng.random_range(1..FAULT_MS_MAX)),
            });
        }

        let mut ids = Vec::new();
        for host in &hosts {
            bed.answers(host).await?;
            ids.push(id_of(bed, host).await?);
        }
        // An earlier run's `send` may have stayed dead, and the same command would continue it.
        let name = format!("work{seed}");
        let update = if is_update { " --update" } else { "" };
        let mut lines = vec![format!("receive in --from {} {WAITS}{update}", ids[0]); hosts.len()];
        lines[0] = format!("send in/{name} --to {} {WAITS}", ids[1..].join(","));

        let run = Self {
            seed,
            hosts,
            is_update,
            faults,
            lines,
            commands: Vec::new(),
        };
        run.prepare()?;
        Ok(run)
    }

    fn prepare(&self) -> io::Result<()> {
        for (at, host) in self.hosts.iter().enumerate() {
            for entry in fs::read_dir(inbox(host))? {
                fs::remove_dir_all(entry?.path())?;
            }

            let files = if at == 0 { version(1) } else { self.earlier() };
            for (name, bytes) in files {
                fs::create_dir_all(self.folder(at))?;
                fs::write(self.folder(at).join(name), bytes)?;
            }
        }
        Ok(())
    }

    async fn apply(
        &mut self,
        bed: &mut Bed,
        fault: TimedFault,
        begins: bool,
    ) -> anyhow::Result<()> {
        let (host, folder) = (&self.hosts[fault.host], self.folder(fault.host));
        let command = &mut self.commands[fault.host];
        let pause = if begins { Signal::STOP } else { Signal::CONT };
        let ballast = inbox(host).join("ballast");

        match (fault.kind, begins) {
            (TransferFault::KillCommand | TransferFault::EndCommand, true) => {
                command.kill().await?;
            }
            (TransferFault::KillCommand, false) if !command.wait().await?.success() => {
                *command = start(bed, host, &self.lines[fault.host])?;
            }
            (TransferFault::PauseCommand, _) if command.id().is_some() => {
                send_signal(command, pause);
            }
            (TransferFault::KillNode, true) => bed.crash(host).await?,
            (TransferFault::StopNode, true) => bed.signal(host, Signal::TERM)?,
            (TransferFault::KillNode, false) => bed.respawn(host)?,
            (TransferFault::StopNode, false) => {
                bed.ended(host).await?;
                bed.respawn(host)?;
            }
            (TransferFault::PauseNode, _) => bed.signal(host, pause)?,
            (TransferFault::CutLine, true) => bed.net.fault(host, Fault::Cut)?,
            (TransferFault::CutLine, false) => bed.net.heal(host)?,
            (TransferFault::Disk, true) if fault.host == 0 => {
                let mut file = fs::File::options().write(true).open(folder.join("large"))?;
                io::Write::write_all(&mut file, &version(2)["large"])?;
            }
            (TransferFault::Disk, true) => {
                ensure!(
                    fs::write(ballast, vec![0; 9 * MB]).is_err(),
                    "the disk has room"
                );
            }
            (TransferFault::Disk, false) if fault.host > 0 => fs::remove_file(ballast)?,
            _ => {}
        }
        Ok(())
    }

    /// Waits for the commands, and checks the files. Returns whether `send` has succeeded.
    async fn judge(mut self) -> anyhow::Result<bool> {
        let (mut codes, mut logs) = (Vec::new(), String::new());
        for command in std::mem::take(&mut self.commands) {
            let ended = timeout(scaled(PATIENCE) * 2, command.wait_with_output()).await;
            let output = ended.with_context(|| format!("command {} hangs", codes.len()))??;
            codes.push(output.status.code());
            logs = format!("{logs}\n{}: {}", output.status, errors(&output));
        }
        ensure!(!logs.contains("panicked"), "{logs}");

        let is_sent = codes[0] == Some(0);
        for (at, &code) in codes.iter().enumerate().skip(1) {
            let checked = self.check_copy(at, is_sent || code == Some(0));
            checked.with_context(|| format!("receiver {at}:{logs}"))?;
        }

        let is_fatal = |fault: &TimedFault| {
            matches!(fault.kind, TransferFault::EndCommand | TransferFault::Disk)
        };
        if !is_sent && !self.faults.iter().any(is_fatal) {
            bail!("the transfer did not continue:{logs}");
        }
        Ok(is_sent)
    }

    fn check_copy(&self, at: usize, is_claimed: bool) -> anyhow::Result<()> {
        let mut copy = Files::new();
        for entry in fs::read_dir(self.folder(at)).into_iter().flatten() {
            let entry = entry?;
            copy.insert(
                entry.file_name().to_string_lossy().into(),
                fs::read(entry.path())?,
            );
        }

        let whole = [1, 2].map(|number| {
            let mut files = self.earlier();
            files.extend(version(number));
            files
        });
        ensure!(
            !is_claimed || whole.contains(&copy),
            "exit code 0 with wrong bytes"
        );

        let earlier = self.earlier();
        ensure!(
            earlier.keys().all(|name| copy.contains_key(name)),
            "a file is gone"
        );
        for (name, bytes) in &copy {
            let mut right = whole.iter().chain([&earlier]);
            ensure!(
                right.any(|files| files.get(name) == Some(bytes)),
                "{name} is damaged"
            );
        }
        Ok(())
    }

    /// The receivers' files before the transfer.
    fn earlier(&self) -> Files {
        let files = [
            ("large", noise(MB / 4)),
            ("3", b"old".into()),
            ("own", b"own".into()),
        ];
        let count = if self.is_update { files.len() } else { 0 };
        let files = files.into_iter().take(count);
        files
            .map(|(name, bytes)| (name.to_owned(), bytes))
            .collect()
    }

    fn folder(&self, at: usize) -> PathBuf {
        inbox(&self.hosts[at]).join(format!("work{}", self.seed))
    }
}

impl TransferFault {
    const ALL: [Self; 8] = [
        Self::KillCommand,
        Self::EndCommand,
        Self::PauseCommand,
        Self::KillNode,
        Self::StopNode,
        Self::PauseNode,
        Self::CutLine,
        Self::Disk,
    ];
}

/// The sender's files. The versions differ in the large one.
fn version(number: usize) -> Files {
    let small = (0..20).map(|name| (name.to_string(), noise(100 * name)));
    let large = noise(BYTES + number).split_off(number);
    small.chain([("large".to_owned(), large)]).collect()
}

fn inbox(host: &str) -> PathBuf {
    directory(host).join("in")
}
