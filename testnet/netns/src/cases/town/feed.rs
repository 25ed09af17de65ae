//! Numbered lines from `publish` in one home to `subscribe` in the others.

use std::{
    cell::Cell,
    fs::{self, File},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, ensure};
use opus_harness::scaled;
use opus_ipc::message::AppList;
use tokio::{
    io::AsyncWriteExt,
    process::{Child, ChildStdin},
    time::{Instant, sleep, timeout},
};

use super::{results::Failures, setup::Town};
use crate::{
    Bed,
    bed::{PATIENCE, POLL_INTERVAL, ask, directory},
};

/// Specs of the two delivery classes, without a name.
pub(super) const COMPLETE: &str = "kind = \"multicast\"\nversion = 1\n[sla]\nreliability = 1.0\n";
pub(super) const TIMED: &str = "kind = \"multicast\"\nversion = 1\n";

pub(super) const SHORT_LINE_BYTES: usize = 16;
const FEED_LINES: usize = 1_000;

/// 32 kbit/s, as speech. Two cores must carry it to 60 processes while other applications run.
const STREAM_LINE_BYTES: usize = 800;
const STREAM_INTERVAL: Duration = Duration::from_millis(200);
/// A minute of the stream.
const STREAM_LINES_MIN: usize = 300;
/// The default `reliability` of a spec.
const STREAM_PERCENT_MIN: usize = 99;
/// Time for the last frames to arrive: their deadline, and the subscriber's write.
const STREAM_DRAIN: Duration = Duration::from_secs(2);

/// Sends a complete feed to all other members, which must join within `join_max`.
pub(super) async fn complete(
    bed: &Bed,
    town: &Town,
    app: &str,
    source: &str,
    join_max: Duration,
) -> anyhow::Result<String> {
    let begun = Instant::now();
    let mut feed = Feed::open(bed, town, app, source).await?;
    let joined = begun.elapsed();
    let text = format!(
        "{} receivers joined in {joined:.1?} (limit {join_max:?})",
        feed.receivers.len()
    );

    for _ in 0..FEED_LINES {
        feed.send(SHORT_LINE_BYTES).await?;
    }
    feed.delivered().await.context(text.clone())?;

    let text = format!("{text}, and had all lines after {:.1?}", begun.elapsed());
    ensure!(joined <= join_max, text);
    Ok(text)
}

/// Sends a timed stream from `a1` to all other members while `work` runs. `work` runs even if the
/// stream fails, and its result lives until the stream ends.
pub(super) async fn timed_during(
    bed: &Bed,
    town: &Town,
    app: &str,
    work: impl Future,
) -> anyhow::Result<String> {
    let opened = Feed::open(bed, town, app, "a1").await;

    let is_working = Cell::new(true);
    let working = async {
        let result = work.await;
        is_working.set(false);
        result
    };
    let streaming = async {
        let mut feed = opened?;
        while is_working.get() || feed.lines < STREAM_LINES_MIN {
            feed.send(STREAM_LINE_BYTES).await?;
            sleep(STREAM_INTERVAL).await;
        }

        sleep(STREAM_DRAIN).await;
        feed.mostly_delivered()
    };

    let (_held, result) = tokio::join!(working, streaming);
    result
}

/// A running publisher and its subscribers.
pub(super) struct Feed {
    app: String,
    source: String,
    receivers: Vec<String>,
    input: ChildStdin,
    /// Ended when the feed is dropped.
    _programs: Vec<Child>,
    sent: String,
    lines: usize,
}

impl Feed {
    /// Starts the programs, and waits until all other members have joined.
    pub(super) async fn open(
        bed: &Bed,
        town: &Town,
        app: &str,
        source: &str,
    ) -> anyhow::Result<Self> {
        let spawn = |host: &str, line: &str| -> anyhow::Result<Child> {
            let errors = File::create(directory(host).join(app).with_extension("err"))?;
            Ok(bed
                .client(host, line)?
                .stdin(Stdio::piped())
                .stderr(errors)
                .spawn()?)
        };

        let receivers = town.others(source);
        let mut programs = Vec::new();
        for host in &receivers {
            programs.push(spawn(
                host,
                &format!("subscribe {app} --lines --out {app}.out"),
            )?);
        }

        let wait_s = scaled(2 * PATIENCE).as_secs();
        let publish = format!(
            "publish {app} --lines --sinks {} --wait {wait_s}",
            receivers.len()
        );
        let mut publisher = spawn(source, &publish)?;
        let input = publisher
            .stdin
            .take()
            .context("the publisher has no input")?;
        programs.push(publisher);

        let feed = Self {
            app: app.to_owned(),
            source: source.to_owned(),
            receivers,
            input,
            _programs: programs,
            sent: String::new(),
            lines: 0,
        };
        feed.await_all(async |host| feed.ensure_joined(host).await)
            .await?;
        Ok(feed)
    }

    pub(super) async fn send(&mut self, bytes: usize) -> anyhow::Result<()> {
        let line = format!("{:0bytes$}\n", self.lines);
        let written = timeout(scaled(PATIENCE), self.input.write_all(line.as_bytes())).await;
        ensure!(
            matches!(written, Ok(Ok(()))),
            "the publisher takes no input{}",
            self.last_message(&self.source)
        );

        self.sent += &line;
        self.lines += 1;
        Ok(())
    }

    /// Waits until each receiver has written exactly the lines that were sent.
    pub(super) async fn delivered(&self) -> anyhow::Result<()> {
        let delivered = self.await_all(async |host| {
            let received = self.read(host, "out");
            ensure!(
                received == self.sent,
                "output differs, with {} of {} lines",
                received.lines().count(),
                self.lines
            );
            Ok(())
        });
        delivered.await
    }

    fn mostly_delivered(&self) -> anyhow::Result<String> {
        let mut failures = Failures::default();
        let mut lines_min = self.lines;
        for host in &self.receivers {
            let lines = self.read(host, "out").lines().count();
            lines_min = lines_min.min(lines);
            if lines * 100 < self.lines * STREAM_PERCENT_MIN {
                failures.add(host, format!("{lines} of {} lines", self.lines));
            }
        }

        failures.ensure_none()?;
        Ok(format!(
            "each receiver has at least {lines_min} of {} lines",
            self.lines
        ))
    }

    /// Waits until `check` has passed once for each receiver.
    async fn await_all(
        &self,
        check: impl AsyncFn(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let deadline = Instant::now() + scaled(PATIENCE);
        let mut waiting = self.receivers.clone();
        loop {
            let mut failures = Failures::default();
            for host in std::mem::take(&mut waiting) {
                if let Err(error) = check(&host).await {
                    failures.add(&host, format!("{error:#}{}", self.last_message(&host)));
                    waiting.push(host);
                }
            }

            if failures.is_empty() || Instant::now() > deadline {
                let source = format!("source {}{}", self.source, self.last_message(&self.source));
                return failures.ensure_none().context(source);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn ensure_joined(&self, host: &str) -> anyhow::Result<()> {
        let apps = ask(
            host,
            &AppList {
                after: None,
                max: None,
            },
        )
        .await?;
        let prefix = format!("{}.", self.app);
        let line = apps.iter().find(|line| line.app.starts_with(&prefix));

        let state = &line.context("the application is unknown")?.state;
        ensure!(state == "joined", "not joined, but {state}");
        Ok(())
    }

    /// The last line on the standard error of the host's program, in brackets.
    fn last_message(&self, host: &str) -> String {
        let errors = self.read(host, "err");
        errors
            .lines()
            .last()
            .map_or_default(|line| format!(" ({line})"))
    }

    /// A file that the program has not created yet is empty.
    fn read(&self, host: &str, extension: &str) -> String {
        fs::read_to_string(directory(host).join(&self.app).with_extension(extension))
            .unwrap_or_default()
    }
}
