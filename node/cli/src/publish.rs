//! `publish`: sends a file or standard input as frames of one source.
//!
//! Input leaves as soon as it is read, and the last frame is marked as the end of the stream. If
//! that frame has left before the input ends, an empty frame marks the end instead. In a complete
//! application, the command succeeds only if no receiver was left behind or has failed.
//!
//! Without `--lines`, a regular file is declared to the node with its length, so that receivers
//! fetch it from each other at their own pace. Other input follows the tree.

mod batch;
pub(super) mod credentials;
mod file;
mod input;
mod outgoing;
mod report;
mod verdict;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use clap::Args;
use opus_apps::{AppKind, Spec};
use opus_config::units;
use opus_ipc::{
    Code,
    client::{CallError, Client, SendTotals, Sender},
    message::{As, AttachParams, Attached, MemberEvent, MemberState, MembershipWatch},
    wire::MESSAGE_MAX,
};
use opus_model::Class;
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use self::{
    credentials::Credentials, input::Source, outgoing::Outgoing, report::SendReport, verdict::judge,
};
use super::{
    args::Global,
    audience::AudienceArgs,
    connect::{has_many_senders, spec_of},
    exit::{Exit, Failure},
    naming,
    output::{Output, duration, note, print_error, warn},
    progress::ProgressStyle,
    session::SessionArgs,
    slowed,
    source::{SourceOptions, require_users},
};

/// Timeout for the spec to reach the node.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// After a restart of the node, how long to wait for `--sinks` again before sending without them.
/// Their nodes need some seconds to find the new root, and a timed stream repeats no frames.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Options of `publish`.
#[derive(Args, Clone, Debug)]
pub(super) struct PublishArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Send this file instead of standard input
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Wait until N sinks have joined [default: 1 for a file, otherwise 0]
    #[arg(long, value_name = "N")]
    pub(super) sinks: Option<u64>,
    /// Timeout for --sinks, in seconds
    #[arg(long, value_name = "S", default_value_t = 60)]
    pub(super) wait: u64,
    /// Send each line, of up to 1 MiB, as one message
    #[arg(long)]
    pub(super) lines: bool,
    /// Wait until the application has no source, then send the input from that moment on
    #[arg(long)]
    standby: bool,
    #[command(flatten)]
    audience: AudienceArgs,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    session: SessionArgs,
}

impl PublishArgs {
    fn sinks(&self) -> u64 {
        self.sinks.unwrap_or(0)
    }
}

/// Sends the input, waits until it has arrived, and prints a summary.
pub(super) async fn publish(
    global: &Global,
    args: &PublishArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    super::sys::map_large_blocks();
    let source = Source::open(args.file.as_deref()).await?;
    let is_file = source.is_regular() && !args.lines && (args.file.is_some() || source.is_stored());
    let sinks = args.sinks.or(is_file.then_some(1));
    let args = &PublishArgs {
        sinks,
        ..args.clone()
    };
    let style = ProgressStyle::detect(output.is_json() || source.is_terminal());
    let client = args.session.connect(global, RETRY_TIMEOUT).await?;
    client.set_patience(args.session.duration());
    let credentials = &args.credentials;
    let app = restricted_app(&client, args).await?;
    let mut params = credentials.params(&client, &app, As::Source).await?;
    params.standby = args.standby;
    let read = || Outgoing::read(source, args.lines.then_some(MESSAGE_MAX));
    let (sender, mut input) = if args.standby {
        let mut input = read();
        (stand_by(&client, params, &mut input).await?, input)
    } else {
        // A command that cannot attach leaves its input unread.
        let sender = Sender::attach(client.clone(), params, 0).await?;
        (Some(sender), read())
    };
    let mut summary = Summary {
        app: args.app.clone(),
        ..Summary::default()
    };
    let mut verdict = Ok(());
    if let Some(mut sender) = sender {
        let spec = spec_of(&client, &sender.attached().app).await;
        if is_file {
            check_carries_files(spec.as_ref(), &sender.attached().app)?;
        }
        prepare(&mut sender, &mut input, spec.as_ref(), args);
        summary.sinks = wait_for_sinks(&client, &mut sender, args).await?;
        let started = Instant::now();
        summary.app.clone_from(&sender.attached().app);
        let (files, reports) = watch::channel(Vec::new());
        let delivery = spec.as_ref().and_then(|spec| spec.delivery);
        let report = SendReport::new(reports, style, input.bytes(), delivery);
        tokio::select! {
            sent = send_all(&client, &mut sender, &mut input, report, args) => sent?,
            never = report::poll(&client, &summary.app, &files), if !args.lines => match never {},
            never = slowed::report(&client, slowed::SENDING, &mut summary.limited_by) => {
                match never {}
            }
        }
        summary.ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        summary.totals = sender.totals();
        summary.receivers = sender.receivers();
        sender.detach().await;

        // Receivers of messages may leave when they have enough, and so may those of a group.
        let is_counted = |spec: Spec| spec.class() == Class::Complete && !spec.has_many_senders();
        let is_counted = spec.is_some_and(is_counted) && !args.lines;
        let required = if is_counted { args.sinks() } else { 0 };
        verdict = judge(&summary.receivers, summary.totals.left_behind, required);
    }
    summary.skipped = input.skipped();
    summary.print(output)?;
    if let Err(failure) = &verdict {
        naming::learn(&client).await;
        print_error(&failure.to_string());
    }
    Ok(if summary.skipped > 0 || verdict.is_err() {
        Exit::Failed
    } else {
        Exit::Done
    })
}

/// Applies `--to`, which also deploys a complete feed under a new name. Returns the application.
async fn restricted_app(client: &Client, args: &PublishArgs) -> Result<String, Failure> {
    let Some(asked) = args.audience.resolve(client).await? else {
        if spec_of(client, &args.app).await.is_none() {
            note(&format!(
                "waiting for {} to be deployed; --to WHO would create it",
                args.app
            ));
        }
        return Ok(args.app.clone());
    };

    if args.credentials.permit.is_none() {
        let name = args.app.split('.').next().unwrap_or_default();
        let first = Spec::new(name, AppKind::Multicast, 1);
        let mut first = first.map_err(|error| Failure::usage(error.to_string()))?;
        first.sla.reliability = 1.0;
        first.add_first_defaults(true);

        let source = SourceOptions {
            app: &args.app,
            key: args.credentials.key.as_deref(),
            audience: &args.audience,
        };
        if let Some((_, deployed)) = source.deploy(client, first).await? {
            return Ok(deployed.app);
        }
    }
    require_users(client, &args.app, &asked).await?;
    Ok(args.app.clone())
}

/// Errors: the application drops frames, so it would deliver a file with holes.
fn check_carries_files(spec: Option<&Spec>, app: &str) -> Result<(), Failure> {
    if spec.is_none_or(|spec| spec.class() == Class::Complete) {
        return Ok(());
    }

    let message = format!("{app} drops late frames, so it cannot carry a file; nothing was sent");
    Err(Failure::failed(message).help("use a feed with reliability = 1.0, or `opus-node send`"))
}

/// Adapts the batches to the application, and declares a file.
fn prepare(sender: &mut Sender, input: &mut Outgoing, spec: Option<&Spec>, args: &PublishArgs) {
    let is_complete = spec.is_some_and(|spec| spec.class() == Class::Complete);

    match input {
        Outgoing::File(file) => {
            sender.begin_file(file.bytes());
            sender.await_receivers(args.sinks(), Duration::from_secs(args.wait));
        }
        // Nothing slows down a timed source, and batches of short lines would overflow the queues
        // on their way. One call for each line paces them.
        Outgoing::Stream(input) => input.is_paced = args.lines && !is_complete,
    }
}

/// Waits until this program is the source. `None`: the input has ended first.
async fn stand_by(
    client: &Client,
    params: AttachParams,
    input: &mut Outgoing,
) -> Result<Option<Sender>, Failure> {
    let attach = client.retry_for(&params.app, || {
        Sender::attach(client.clone(), params.clone(), 0)
    });
    let mut has_discarded = false;
    tokio::select! {
        sender = attach => Ok(Some(sender?)),
        ended = input.discard(&mut has_discarded) => {
            warn("the input ended while another source was active");
            ended.map(|()| None)
        }
    }
}

/// Sends the input to its end, and waits until all of it is confirmed.
async fn send_all(
    client: &Client,
    sender: &mut Sender,
    input: &mut Outgoing,
    mut report: SendReport,
    args: &PublishArgs,
) -> Result<(), Failure> {
    while !input.is_read() || !sender.is_settled() {
        let has_room = !input.is_read() && sender.has_room();
        let mut step = tokio::select! {
            biased;
            () = report.due() => {
                report.update(sender);
                Ok(())
            }
            step = sender.progress() => step,
            batch = input.next(), if has_room => sender.send(batch?).await,
        };
        while let Err(error) = step {
            match sender.reattach(error).await {
                Err(CallError::Fault(fault)) if fault.code == Code::Busy && args.standby => {
                    let mut has_discarded = false;
                    tokio::select! {
                        attached = sender.stand_by() => attached?,
                        ended = input.discard(&mut has_discarded) => return ended,
                    }
                    if has_discarded {
                        sender.forget();
                    }
                }
                attached => attached?,
            }
            step = resume(client, sender, input, args).await;
        }
    }
    Ok(())
}

/// Continues on a new attachment.
async fn resume(
    client: &Client,
    sender: &mut Sender,
    input: &mut Outgoing,
    args: &PublishArgs,
) -> Result<(), CallError> {
    let mut count = 0;
    let rejoined = count_sinks(client, sender.attached(), args.sinks(), &mut count);
    let limit = REJOIN_TIMEOUT.min(Duration::from_secs(args.wait));
    match timeout(limit, rejoined).await {
        Ok(rejoined) => rejoined?,
        Err(_) => warn(&format!(
            "continuing with {count} of {} sinks",
            args.sinks()
        )),
    }

    // Warn first: resending can take seconds, or break off after some frames have left.
    if !sender.is_settled() {
        warn("attached again; unconfirmed frames are resent");
    }
    input.resend(sender).await
}

/// Waits for the requested number of sinks. Returns how many have joined.
async fn wait_for_sinks(
    client: &Client,
    sender: &mut Sender,
    args: &PublishArgs,
) -> Result<u64, Failure> {
    let mut count = 0;
    let joined = async {
        while let Err(error) =
            count_sinks(client, sender.attached(), args.sinks(), &mut count).await
        {
            sender.reattach(error).await?;
        }
        Ok::<(), CallError>(())
    };
    let Ok(joined) = timeout(Duration::from_secs(args.wait), joined).await else {
        let message = format!(
            "{count} of {} sinks joined within {} s",
            args.sinks(),
            args.wait
        );
        return Err(Failure::new(Exit::TimedOut, message).help("opus-node subscribe APP"));
    };
    joined?;
    Ok(count)
}

/// Keeps `count` at the number of members that receive, and returns when it reaches `wanted`.
async fn count_sinks(
    client: &Client,
    attached: &Attached,
    wanted: u64,
    count: &mut u64,
) -> Result<(), CallError> {
    if wanted == 0 {
        return Ok(());
    }
    let is_group = has_many_senders(client, &attached.app).await;
    let mut members = client.watch(&MembershipWatch { att: attached.att }).await?;
    let (mut joined, mut unlisted) = (BTreeSet::new(), 0);
    while *count < wanted {
        match members.next().await.ok_or(CallError::Lost(None))?? {
            MemberEvent::Member(member) if member.state == MemberState::Joined => {
                joined.insert((member.id, member.role));
            }
            MemberEvent::Member(member) => {
                joined.remove(&(member.id, member.role));
            }
            // Only the root of a group lists the sinks; other members learn their number.
            MemberEvent::Synced { sinks } if is_group => unlisted = sinks.unwrap_or(0),
            MemberEvent::Synced { .. } => {}
        }
        let with_role = |role| joined.iter().filter(|(_, it)| *it == role).count() as u64;
        *count = with_role(As::Sink).max(unlisted) + with_role(As::Peer);
    }
    Ok(())
}

/// What `publish` prints at its end.
#[derive(Debug, Default)]
struct Summary {
    app: String,
    totals: SendTotals,
    sinks: u64,
    /// See [`Sender::receivers`].
    receivers: BTreeMap<String, bool>,
    /// Lines that were too long.
    skipped: u64,
    ms: u64,
    limited_by: Option<String>,
}

impl Summary {
    fn print(&self, output: &mut Output) -> std::io::Result<()> {
        let Self { app, totals, .. } = self;
        let receivers = self.receivers.iter();
        let receivers = receivers.map(|(node, whole)| json!({"node": node, "whole": whole}));
        let mut document = json!({
            "app": app, "frames": totals.frames, "bytes": totals.bytes, "seq": totals.first,
            "last_seq": totals.last, "sinks": self.sinks, "ms": self.ms, "resent": totals.resent,
            "skipped": self.skipped,
            "left_behind": totals.left_behind, "receivers": receivers.collect::<Vec<_>>(),
        });
        if let Some(key) = self.limited_by.as_deref() {
            document["limited_by"] = key.into();
        }
        output.result(&document, |to| {
            let (size, time) = (units::about(totals.bytes), duration(self.ms));
            writeln!(
                to,
                "{app}: sent {} frames, {size}, in {time}",
                totals.frames
            )
        })
    }
}
