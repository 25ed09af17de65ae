//! `subscribe`: writes received frames to a file or to standard output. The frames of each source
//! are in order.
//!
//! The command exits after `--count` frames, or at a frame marked as the last if the application
//! has a single source and `--follow` is absent. After a restart of the node, it attaches again and
//! resumes after the last frame. Missing frames are reported as a gap, which is a failure in a
//! complete application or when writing to a file. However the command ends, it first writes all
//! frames that it has received.

mod download;
mod sys;
mod writer;

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    path::PathBuf,
    pin::pin,
    time::Duration,
};

use clap::Args;
use opus_config::units;
use opus_core::NodeId;
use opus_ipc::{
    client::{Client, Counts, Receiver},
    message::{As, NodeStatus},
};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::{
    download::{FileDownload, abandonment},
    writer::Writer,
};
use super::{
    args::Global,
    executor::{Signal, Signals, run_to_end},
    exit::{Exit, Failure},
    output::{Output, duration, print_error},
    progress::ProgressStyle,
    publish::credentials::Credentials,
    session::SessionArgs,
};

/// After a signal, the pause in the stream that shows that no frame is left in the socket.
const QUIET: Duration = Duration::from_millis(100);

/// After a signal, the longest time for taking the frames that the node counts as delivered.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Time without frames after which the node is asked whether it has joined its overlays.
const SILENCE: Duration = Duration::from_secs(5);

/// Options of `subscribe`.
#[derive(Args, Clone, Debug)]
pub(super) struct SubscribeArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(super) out: Option<PathBuf>,
    /// Keep the content of the --out file, and add to it
    #[arg(long, requires = "out")]
    append: bool,
    /// Wait for the next source when one ends
    #[arg(long)]
    follow: bool,
    /// Start with up to N kept frames
    #[arg(long, value_name = "N")]
    last: Option<u64>,
    /// Exit after N frames
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Flow to receive, 0 to 15
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=15))]
    pub(super) flow: u8,
    /// Append a newline to each frame
    #[arg(long)]
    pub(super) lines: bool,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    session: SessionArgs,
}

impl SubscribeArgs {
    /// Whether the output is one file, as opposed to the messages of a feed.
    const fn needs_whole_stream(&self) -> bool {
        !self.lines && !self.follow && self.last.is_none() && self.count.is_none()
    }
}

/// Receives until the end of the stream or a signal, and prints a summary.
pub(super) fn subscribe(
    global: &Global,
    args: &SubscribeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    run_to_end(async {
        let mut signals = Signals::fatal()?;
        let writer = Writer::start(args.out.as_deref(), args.append, args.lines)?;
        let (client, mut receiver) = tokio::select! {
            attached = attach(global, args) => attached?,
            signal = signals.next() => return exit_after(signal, args),
        };
        let started = Instant::now();
        let shares_terminal = args.out.is_none() && io::stdout().is_terminal();
        let style = ProgressStyle::detect(output.is_json() || shares_terminal);
        let mut download = FileDownload::new(client.clone(), receiver.app(), args.flow, style);
        let mut stopped_by = receive(
            &client,
            &mut receiver,
            &writer,
            &mut download,
            &mut signals,
            args,
        )
        .await;

        // The node forgets a file some time after its end, and the sync of a large one is slow.
        let mut verified = Ok(());
        let may_be_file = args.needs_whole_stream() && receiver.is_complete();
        if may_be_file && receiver.counts().ended && receiver.counts().gaps == 0 {
            tokio::select! {
                result = download.verify(receiver.counts()) => verified = result,
                signal = signals.next() => stopped_by = stopped_by.map(|_| Some(signal)),
            }
        }

        let is_stopping = matches!(stopped_by, Ok(Some(_)));
        writer.finish(is_stopping, &mut signals).await?;
        let stopped_by = stopped_by?;
        // After `--count` frames, the rest of the stream does not matter.
        if args.count != Some(receiver.counts().frames)
            && let Some(warning) = receiver.finish()
        {
            print_error(&warning.to_string());
        }
        if let Err(failure) = &verified {
            print_error(&failure.to_string());
        }
        let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        print_summary(receiver.app(), receiver.counts(), ms, args, output)?;
        if verified.is_err() || is_damaged(&receiver, args) {
            return Ok(Exit::Failed);
        }
        stopped_by.map_or(Ok(Exit::Done), |signal| exit_after(signal, args))
    })
}

async fn attach(global: &Global, args: &SubscribeArgs) -> Result<(Client, Receiver), Failure> {
    let client = args
        .session
        .connect(global, args.session.duration())
        .await?;
    super::slowed::watch(&client, super::slowed::RECEIVING);
    let credentials = &args.credentials;
    let mut params = credentials.params(&client, &args.app, As::Sink).await?;
    params.last = args.last.filter(|&last| last > 0);
    params.whole = args.needs_whole_stream();
    let receiver = Receiver::attach(client.clone(), params, args.flow).await?;
    Ok((client, receiver))
}

/// Passes messages to `writer` until the stream ends or the writer fails. Returns the signal that
/// stopped it earlier, if any.
async fn receive(
    client: &Client,
    receiver: &mut Receiver,
    writer: &Writer,
    download: &mut FileDownload,
    signals: &mut Signals,
    args: &SubscribeArgs,
) -> Result<Option<Signal>, Failure> {
    if args.count == Some(0) {
        return Ok(None);
    }
    let (activity, mut activities) = watch::channel(Counts::default());
    let (source, is_abandoned) = (download.source.clone(), download.is_abandoned.clone());
    let mut receiving = pin!(write_all(
        receiver,
        writer,
        &activity,
        &source,
        &is_abandoned,
        args
    ));
    let is_file = args.needs_whole_stream();
    let signal = tokio::select! {
        done = &mut receiving => return done.map(|()| None),
        () = writer.failed() => return Ok(None),
        never = explain_silence(client, activity.subscribe()) => match never {},
        never = download.follow(activity.subscribe()), if is_file => match never {},
        signal = signals.next() => signal,
    };
    let quiet = async { while timeout(QUIET, activities.changed()).await.is_ok() {} };
    tokio::select! {
        biased;
        _ = &mut receiving => {}
        () = quiet => {}
        () = sleep(DRAIN_TIMEOUT) => {}
    }
    Ok(Some(signal))
}

/// Returns at the end of the stream, or after `--count` frames.
async fn write_all(
    receiver: &mut Receiver,
    writer: &Writer,
    activity: &watch::Sender<Counts>,
    source: &watch::Sender<Option<NodeId>>,
    is_abandoned: &watch::Sender<bool>,
    args: &SubscribeArgs,
) -> Result<(), Failure> {
    loop {
        let is_first = receiver.counts().frames == 0 && receiver.counts().gaps == 0;
        // The patience runs only while no frame waits, so a slow reader does not use it up.
        let arrival = tokio::select! {
            biased;
            arrival = receiver.next() => arrival?,
            failure = abandonment(is_abandoned, args.session.duration()) => return Err(failure),
        };
        if is_first && receiver.counts().gaps > 0 && args.needs_whole_stream() {
            let failure = Failure::failed("the stream had begun, so its start is missing");
            print_error(
                &failure
                    .help("send it again, with publish --sinks N")
                    .to_string(),
            );
        }
        for warning in &arrival.warnings {
            print_error(&warning.to_string());
        }
        if let Some(message) = &arrival.message {
            source.send_replace(Some(message.src));
        }
        if arrival.message.is_some() || arrival.is_end {
            writer.write(arrival.message.map(|it| it.data)).await;
        }
        let counts = receiver.counts();
        activity.send_replace(*counts);
        let is_counted = args.count.is_some_and(|count| counts.frames >= count);
        if is_counted || counts.ended && !args.follow {
            return Ok(());
        }
    }
}

/// While nothing arrives, reports once if the node cannot join an overlay.
#[expect(clippy::infinite_loop, reason = "the result type says so")]
async fn explain_silence(client: &Client, mut activities: watch::Receiver<Counts>) -> Infallible {
    let mut is_reported = false;
    loop {
        sleep(SILENCE).await;
        if activities.borrow_and_update().has_changed() {
            is_reported = false;
            continue;
        }
        let status = client.call(&NodeStatus {}).await;
        let mut checks = status.into_iter().filter_map(|it| it.checks).flatten();
        let failed = checks.find(|check| check.name == "overlays" && !check.ok);
        let was_reported = std::mem::replace(&mut is_reported, failed.is_some());
        if let Some(check) = failed.filter(|_| !was_reported) {
            let cause = check.cause.unwrap_or_default();
            let mut failure = Failure::new(Exit::Unhealthy, format!("nothing arrives: {cause}"));
            failure.help = check.fix;
            print_error(&failure.to_string());
        }
    }
}

/// A stop request is the regular end of `--follow`. Otherwise the stream is incomplete.
fn exit_after(signal: Signal, args: &SubscribeArgs) -> Result<Exit, Failure> {
    if args.follow && signal.is_stop() {
        Ok(Exit::Done)
    } else {
        Err(signal.failure())
    }
}

/// Whether promised data is missing, or a file may lack data or contain it twice. With `--follow`,
/// a new source is expected, and only a byte stream suffers from repeated frames.
fn is_damaged(receiver: &Receiver, args: &SubscribeArgs) -> bool {
    let counts = receiver.counts();
    if args.out.is_none() {
        return counts.gaps > 0 && receiver.is_complete();
    }
    let is_repeated = if args.follow {
        counts.duplicates > 0 && !args.lines
    } else {
        counts.restarts > 0
    };
    counts.gaps > 0 || is_repeated
}

/// Prints the summary; on standard error if the payloads use standard output.
fn print_summary(
    app: &str,
    counts: &Counts,
    ms: u64,
    args: &SubscribeArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let Counts {
        frames,
        bytes,
        gaps,
        missing,
        ..
    } = *counts;
    let document = json!({
        "app": app, "frames": frames, "bytes": bytes, "gaps": gaps, "missing": missing,
        "restarts": counts.restarts, "duplicates": counts.duplicates,
        "seq": counts.first, "last_seq": counts.latest, "ended": counts.ended,
        "ms": ms,
    });
    let (size, time) = (units::about(bytes), duration(ms));
    let lost = if gaps > 0 {
        format!(", {missing} missing in {gaps} gaps")
    } else {
        String::new()
    };
    let text = format!("{app}: received {frames} frames, {size}, in {time}{lost}");
    if args.out.is_some() {
        output.result(&document, |to| writeln!(to, "{text}"))?;
    } else if output.is_json() {
        print_error(&document.to_string());
    } else {
        print_error(&text);
    }
    Ok(())
}
