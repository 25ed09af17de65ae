//! `subscribe`: writes received frames to a file or to standard output. The frames of each source
//! are in order.
//!
//! The command exits after `--count` frames, or at a frame marked as the last if the application
//! has a single source and `--follow` is absent. After a restart of the node, it attaches again and
//! resumes after the last frame. Missing frames are reported as a gap, which is a failure in a
//! complete application or when writing to a file. However the command ends, it first writes all
//! frames that it has received. The source of a whole stream learns whether it was stored.

mod download;
mod sys;
mod writer;

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    path::{Path, PathBuf},
    pin::pin,
    time::Duration,
};

use clap::Args;
use opus_config::units;
use opus_ipc::{
    client::{Client, Counts, Receiver, Warning},
    message::{As, NodeStatus},
};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use self::{
    download::FileDownload,
    writer::{WriteMode, Writer},
};
use super::{
    args::Global,
    executor::{Signal, Signals, run_to_end},
    exit::{Exit, Failure},
    output::{Output, duration, print_error, warn},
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
    /// Write to this file; - is standard output, the default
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

    const fn write_mode(&self) -> WriteMode {
        if self.append {
            WriteMode::Append
        } else if self.lines || self.follow {
            WriteMode::Overwrite
        } else {
            WriteMode::Replace
        }
    }

    /// The file of `--out`. `None`: standard output.
    fn file(&self) -> Option<&Path> {
        self.out.as_deref().filter(|path| path.as_os_str() != "-")
    }
}

/// Receives until the end of the stream or a signal, and prints a summary.
pub(super) fn subscribe(
    global: &Global,
    args: &SubscribeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    super::sys::map_large_blocks();
    run_to_end(async {
        let mut signals = Signals::fatal()?;
        let writer = Writer::start(args.file(), args.write_mode(), args.lines)?;
        let (client, mut receiver) = tokio::select! {
            attached = attach(global, args) => attached?,
            signal = signals.next() => return exit_after(signal, args),
        };
        let started = Instant::now();
        let shares_terminal = args.file().is_none() && io::stdout().is_terminal();
        let download = FileDownload {
            client: client.clone(),
            app: receiver.app().to_owned(),
            flow: args.flow,
            style: ProgressStyle::detect(output.is_json() || shares_terminal),
        };
        let stopped_by = receive(
            &client,
            &mut receiver,
            &writer,
            &download,
            &mut signals,
            args,
        )
        .await;

        // After `--count` frames, the rest of the stream does not matter.
        let is_counted = args.count == Some(receiver.counts().frames);
        if !is_counted
            && stopped_by.is_ok()
            && let Some(warning) = receiver.finish()
        {
            print_error(&warning.to_string());
        }
        let is_damaged = is_damaged(&receiver, args);
        let is_whole = matches!(stopped_by, Ok(None)) && !is_damaged;

        let is_stopping = matches!(stopped_by, Ok(Some(_)));
        writer.finish(is_whole, is_stopping, &mut signals).await?;
        let stopped_by = stopped_by?;
        let (app, counts) = (receiver.app().to_owned(), *receiver.counts());
        if is_whole && args.needs_whole_stream() {
            confirm(receiver, &mut signals).await;
        }

        let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        print_summary(&app, &counts, ms, args, output)?;
        if is_damaged {
            return Ok(Exit::Failed);
        }
        stopped_by.map_or(Ok(Exit::Done), |signal| exit_after(signal, args))
    })
}

/// Passes the verdict to the source. The output is whole in any case.
async fn confirm(receiver: Receiver, signals: &mut Signals) {
    tokio::select! {
        confirmed = receiver.confirm() => {
            if let Err(error) = confirmed {
                warn(&format!("the source does not learn that the stream is whole: {error}"));
            }
        }
        _ = signals.next() => {}
    }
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
    params.confirms = params.whole && args.flow == 0;
    let receiver = Receiver::attach(client.clone(), params, args.flow).await?;
    Ok((client, receiver))
}

/// Passes messages to `writer` until the stream ends or the writer fails. Returns the signal that
/// stopped it earlier, if any.
async fn receive(
    client: &Client,
    receiver: &mut Receiver,
    writer: &Writer,
    download: &FileDownload,
    signals: &mut Signals,
    args: &SubscribeArgs,
) -> Result<Option<Signal>, Failure> {
    if args.count == Some(0) {
        return Ok(None);
    }
    let (activity, mut activities) = watch::channel(Counts::default());
    let mut receiving = pin!(write_all(receiver, writer, &activity, args));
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
    args: &SubscribeArgs,
) -> Result<(), Failure> {
    loop {
        let is_first = receiver.counts().frames == 0 && receiver.counts().gaps == 0;
        let arrival = receiver.next().await?;
        if is_first && receiver.counts().gaps > 0 && args.needs_whole_stream() {
            let failure = Failure::failed("the stream had begun, so its start is missing");
            print_error(
                &failure
                    .help("send it again, with publish --sinks N")
                    .to_string(),
            );
        }
        for warning in &arrival.warnings {
            check_goes_on(*warning, receiver, args)?;
            print_error(&warning.to_string());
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

/// Errors: the stream that the command waits for will not reach its end.
fn check_goes_on(
    warning: Warning,
    receiver: &Receiver,
    args: &SubscribeArgs,
) -> Result<(), Failure> {
    if warning == Warning::SourceGone && !args.follow {
        let seconds = args.session.duration().as_secs();
        let message = format!("{warning}, and has not returned in {seconds} s");
        return Err(Failure::failed(message).help("send it again, or raise --patience"));
    }

    let is_one_file =
        args.needs_whole_stream() && receiver.is_complete() && !receiver.has_many_senders();
    if is_one_file && matches!(warning, Warning::Abandoned(_)) {
        let message = "the source broke off and began again, so the first stream is incomplete";
        return Err(Failure::failed(message).help("start subscribe again, and then publish"));
    }
    Ok(())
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

/// Whether promised data is missing, or a file may lack data or contain it twice. With `--follow`
/// and in a group, new sources are expected, and only a byte stream suffers from repeated frames.
fn is_damaged(receiver: &Receiver, args: &SubscribeArgs) -> bool {
    let counts = receiver.counts();
    if args.file().is_none() && !receiver.is_complete() {
        return false;
    }

    let is_one_stream = !args.follow && !receiver.has_many_senders();
    let is_stored = args.file().is_some() || args.needs_whole_stream();
    let is_repeated = if args.follow {
        counts.duplicates > 0 && !args.lines
    } else {
        counts.restarts > 0
    };
    counts.gaps > 0
        || counts.mismatches > 0
        || (is_one_stream && counts.abandoned > 0)
        || (is_stored && is_repeated)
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
    if args.file().is_some() {
        output.result(&document, |to| writeln!(to, "{text}"))?;
    } else if output.is_json() {
        print_error(&document.to_string());
    } else {
        print_error(&text);
    }
    Ok(())
}
