//! Timed streams: `publish --lines` at a steady rate, and `subscribe`.

use std::{fs, process::Stdio, time::Duration};

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::message::{AppLine, AppList};
use tokio::{
    io::AsyncWriteExt,
    process::{Child, ChildStdin, Command},
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use crate::{
    Bed,
    bed::{POLL_INTERVAL, ask, directory},
};

/// Bytes of a line, and the time between two: 1.6 Mbit/s.
const LINE_BYTES: usize = 4_000;
const LINE_INTERVAL: Duration = Duration::from_millis(20);

/// Time for the last frames to arrive: their deadline, and the subscriber's write.
const DRAIN: Duration = Duration::from_millis(1_500);

/// A running publisher and its subscribers.
#[derive(Debug)]
pub(crate) struct Stream {
    input: ChildStdin,
    /// Ended when the stream is dropped.
    _programs: Vec<Child>,
    /// Each sink, with the lines that it had received when the count began.
    sinks: Vec<(String, u64)>,
    /// Lines sent since the count began.
    pub(crate) lines: u64,
}

impl Bed {
    /// Starts a publisher and subscribers. Returns as soon as all sinks have a parent.
    pub(crate) async fn open_stream(
        &self,
        app: &str,
        from: &str,
        to: &[String],
        limit: Duration,
    ) -> anyhow::Result<Stream> {
        let mut publish =
            self.client(from, &format!("publish {app} --lines --sinks {}", to.len()))?;
        let mut publisher = publish.stdin(Stdio::piped()).spawn()?;
        let input = publisher
            .stdin
            .take()
            .context("the publisher has no input")?;
        let mut programs = vec![publisher];
        for host in to {
            let output = fs::File::create(directory(host).join("lines"))?;
            let mut subscribe = self.client(host, &format!("subscribe {app}"))?;
            programs.push(subscribe.stdout(output).spawn()?);
        }
        let begun = Instant::now();
        let list = AppList {
            after: None,
            max: None,
        };
        let has_joined = |line: &AppLine| line.app.starts_with(app) && line.state == "joined";
        for host in to {
            while !ask(host, &list).await?.iter().any(has_joined) {
                ensure!(begun.elapsed() < scaled(limit), "{host} does not join");
                sleep(POLL_INTERVAL / 10).await;
            }
        }
        Ok(Stream {
            input,
            _programs: programs,
            sinks: to.iter().map(|host| (host.clone(), 0)).collect(),
            lines: 0,
        })
    }

    pub(crate) fn client(&self, host: &str, line: &str) -> anyhow::Result<Command> {
        let mut command = self.command(host, &format!("{line} --socket socket"))?;
        command.stdout(Stdio::null()).stderr(Stdio::null());
        Ok(command)
    }
}

impl Stream {
    /// Sends lines for `seconds`.
    pub(crate) async fn send(&mut self, seconds: u32) -> anyhow::Result<()> {
        self.send_at(1, seconds).await
    }

    /// The same at `speed` times the usual rate.
    pub(crate) async fn send_at(&mut self, speed: u32, seconds: u32) -> anyhow::Result<()> {
        let mut line = vec![b'x'; LINE_BYTES - 1];
        line.push(b'\n');
        let mut ticks = interval(LINE_INTERVAL / speed);
        // On a busy machine the stream becomes slower, not bursty.
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for _ in 0..u128::from(speed * seconds) * 1_000 / LINE_INTERVAL.as_millis() {
            ticks.tick().await;
            let written = self.input.write_all(&line).await;
            written.context("the publisher has ended")?;
            self.lines += 1;
        }
        Ok(())
    }

    /// The sink that lost the most of the counted lines, and their number.
    pub(crate) async fn worst_sink(&self) -> anyhow::Result<(String, u64)> {
        sleep(DRAIN).await;
        let mut counts = Vec::new();
        for (host, before) in &self.sinks {
            counts.push((received(host)? - before, host));
        }
        let (lines, host) = counts.into_iter().min().context("there is no sink")?;
        Ok((host.clone(), self.lines.saturating_sub(lines)))
    }

    /// Counts only the lines from now on. Call it when no line is in flight.
    pub(crate) fn count_anew(&mut self) -> anyhow::Result<()> {
        self.lines = 0;
        for (host, before) in &mut self.sinks {
            *before = received(host)?;
        }
        Ok(())
    }
}

/// Lines that the subscriber on a host has written.
fn received(host: &str) -> anyhow::Result<u64> {
    Ok(fs::metadata(directory(host).join("lines"))?.len() / LINE_BYTES as u64)
}
