//! `publish`: sends a file or standard input as frames of one source.
//!
//! Payloads of 48 KiB are sent in batches, and the last one is marked as the end of the stream.
//! With `--lines`, each line is sent immediately, so the last one cannot be marked; an empty frame
//! marks the end instead. The command then flushes. In a complete application, every joined sink
//! has all frames when it exits.

use std::{
    collections::{BTreeSet, VecDeque},
    convert::Infallible,
    fs::File,
    io::{self, BufRead, BufReader, Read},
    path::PathBuf,
    time::Duration,
};

use bytes::Bytes;
use clap::Args;
use opus_ipc::{
    Code,
    client::{Answer, Attachment, CallError, Client},
    message::{AppAttach, As, EventItem, EventLine, MemberItem, MemberState, NodeEvents, Sent},
};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::{
    args::Global,
    connect::{connect_with_retry, lease},
    exit::{Exit, Failure},
    output::{Output, duration, print_error},
};
use crate::{config::units, runtime::SLOWED_EVENT};

/// Payload size, bytes. It is below `limits.payload`, and 16 payloads with headers fit an IPC
/// frame.
const PAYLOAD: usize = 48 << 10;

/// Payloads per call.
const BATCH: usize = 16;

/// Batches in flight in addition to the current one.
const BATCHES_AHEAD: usize = 1;

/// Timeout for the spec to reach the node.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Options of `publish`.
#[derive(Args, Clone, Debug)]
pub(super) struct PublishArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Send this file instead of standard input
    #[arg(long, value_name = "FILE")]
    pub(super) file: Option<PathBuf>,
    /// Wait until N sinks have joined
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(super) sinks: u64,
    /// Timeout for --sinks, in seconds
    #[arg(long, value_name = "S", default_value_t = 60)]
    pub(super) wait: u64,
    /// Send each line immediately as one frame
    #[arg(long)]
    pub(super) lines: bool,
}

/// Sends the input, waits until it has arrived, and prints a summary.
pub(super) async fn publish(
    global: &Global,
    args: &PublishArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let input = Input::open(args)?;
    let client = connect_with_retry(global, RETRY_TIMEOUT).await?;
    let params = AppAttach {
        app: args.app.clone(),
        role: As::Source,
        lease: lease(),
        ports: None,
        resume: None,
    };
    let attachment = client.attach(params).await?;
    let sinks = wait_for_sinks(&attachment, args).await?;
    let started = Instant::now();
    let mut limited_by = None;
    let sent = tokio::select! {
        sent = async {
            let sent = send_all(&attachment, input).await?;
            flush(&attachment).await.map(|()| sent)
        } => sent?,
        never = report_limits(&client, &mut limited_by) => match never {},
    };
    let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let app = attachment.attached().app;
    drop(attachment.detach().await);
    let Summary { frames, bytes, .. } = sent;
    let mut document = json!({
        "app": app, "frames": frames, "bytes": bytes, "seq": sent.first, "last_seq": sent.last,
        "sinks": sinks, "ms": ms,
    });
    if let Some(key) = limited_by {
        document["limited_by"] = key.into();
    }
    output.result(&document, |to| {
        let (size, time) = (units::about(bytes), duration(ms));
        writeln!(to, "{app}: sent {frames} frames, {size}, in {time}")
    })?;
    Ok(Exit::Done)
}

/// Reports on standard error when a limit of the node slows its programs down, and keeps the
/// limit's key in `limited_by`. Components may not read events, and learn nothing.
async fn report_limits(client: &Client, limited_by: &mut Option<String>) -> Infallible {
    let params = NodeEvents {
        level: Some("debug".to_owned()),
        kind: Some(SLOWED_EVENT.to_owned()),
    };
    if let Ok(mut events) = client.watch(&params).await {
        while let Some(Ok(event)) = events.next().await {
            if let EventItem::Event(EventLine { kind, msg: key, .. }) = event
                && kind == SLOWED_EVENT
                && limited_by.as_ref() != Some(&key)
            {
                print_error(&format!(
                    "{key} of this node slows down the stream; see: opus-node limit"
                ));
                *limited_by = Some(key);
            }
        }
    }
    std::future::pending().await
}

/// Waits for the requested number of sinks. Returns how many have joined.
async fn wait_for_sinks(attachment: &Attachment, args: &PublishArgs) -> Result<u64, Failure> {
    if args.sinks == 0 {
        return Ok(0);
    }
    let limit = Duration::from_secs(args.wait);
    let mut joined = BTreeSet::new();
    let watch = async {
        let mut members = attachment.members().await?;
        while let Some(item) = members.next().await {
            let MemberItem::Member {
                id, role, state, ..
            } = item?
            else {
                continue;
            };
            if role == As::Sink && state == MemberState::Joined {
                joined.insert(id);
            } else {
                joined.remove(&id);
            }
            if joined.len() as u64 >= args.sinks {
                return Ok(());
            }
        }
        Err(Failure::new(
            Exit::Failed,
            "the node ended the membership stream",
        ))
    };
    let Ok(done) = timeout(limit, watch).await else {
        let (have, want) = (joined.len(), args.sinks);
        let message = format!("{have} of {want} sinks joined within {} s", args.wait);
        return Err(Failure::new(Exit::TimedOut, message).help("opus-node subscribe APP"));
    };
    done?;
    Ok(joined.len() as u64)
}

/// Totals of the sent frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Summary {
    frames: u64,
    bytes: u64,
    first: Option<u64>,
    last: Option<u64>,
}

impl Summary {
    /// Waits for the node to accept `batch`, and adds it to the totals.
    async fn add(&mut self, batch: Batch) -> Result<(), Failure> {
        let sent = batch.answer.wait().await?;
        if sent.n != batch.frames {
            let (count, taken) = (batch.frames, sent.n);
            let why = format!("the node accepted only {taken} of {count} frames in a batch");
            return Err(Failure::new(Exit::Failed, why));
        }
        if batch.is_end {
            return Ok(());
        }
        self.frames += sent.n;
        self.bytes += batch.bytes;
        self.first = self.first.or(Some(sent.seq));
        self.last = Some(sent.seq + sent.n.saturating_sub(1));
        Ok(())
    }
}

/// A batch in flight to the node.
struct Batch {
    answer: Answer<Sent>,
    frames: u64,
    bytes: u64,
    /// Whether the batch only marks the end of the stream.
    is_end: bool,
}

/// Sends all batches, with up to [`BATCHES_AHEAD`] unacknowledged.
async fn send_all(attachment: &Attachment, input: Input) -> Result<Summary, Failure> {
    let mut summary = Summary::default();
    let mut ahead = VecDeque::new();
    let mut reading = read_ahead(input);
    loop {
        let (input, batch, is_last) = reading
            .await
            .map_err(|error| Failure::new(Exit::Failed, format!("the reader failed: {error}")))??;
        reading = if is_last {
            read_ahead(Input::empty())
        } else {
            read_ahead(input)
        };
        let bytes = batch.iter().map(Bytes::len).sum::<usize>() as u64;
        ahead.push_back(Batch {
            frames: batch.len() as u64,
            bytes,
            is_end: is_last && bytes == 0,
            answer: attachment.send_ahead(batch, is_last).await?,
        });
        while ahead.len() > BATCHES_AHEAD || is_last && !ahead.is_empty() {
            if let Some(oldest) = ahead.pop_front() {
                summary.add(oldest).await?;
            }
        }
        if is_last {
            return Ok(summary);
        }
    }
}

type Reading = tokio::task::JoinHandle<Result<(Input, Vec<Bytes>, bool), Failure>>;

/// Reads one batch on a blocking thread, since standard input may block indefinitely.
fn read_ahead(mut input: Input) -> Reading {
    tokio::task::spawn_blocking(move || {
        let (batch, is_last) = input.batch()?;
        Ok((input, batch, is_last))
    })
}

/// Waits until every joined sink has all frames. Timed applications return at once.
async fn flush(attachment: &Attachment) -> Result<(), Failure> {
    match attachment.flush().await {
        Err(CallError::Fault(fault)) if fault.code == Code::Unsupported => Ok(()),
        done => Ok(done?),
    }
}

/// Splits a byte stream into payloads. Except for lines, it reads one ahead to detect the last.
struct Input {
    from: Box<dyn BufRead + Send>,
    lines: bool,
    ahead: Option<Bytes>,
}

impl Input {
    fn open(args: &PublishArgs) -> Result<Self, Failure> {
        let Some(path) = &args.file else {
            let stdin = BufReader::with_capacity(PAYLOAD, io::stdin());
            return Ok(Self::new(Box::new(stdin), args.lines));
        };
        let file = File::open(path).map_err(|error| {
            Failure::new(
                Exit::Failed,
                format!("cannot open {}: {error}", path.display()),
            )
        })?;
        Ok(Self::new(Box::new(BufReader::new(file)), args.lines))
    }

    fn new(from: Box<dyn BufRead + Send>, lines: bool) -> Self {
        Self {
            from,
            lines,
            ahead: None,
        }
    }

    fn empty() -> Self {
        Self::new(Box::new(io::empty()), false)
    }

    /// Returns at least one payload, and whether the input has ended.
    ///
    /// An empty input yields one empty payload, which marks the end. Lines are returned one at a
    /// time, followed by such an empty payload.
    fn batch(&mut self) -> Result<(Vec<Bytes>, bool), Failure> {
        if self.lines {
            let line = self.payload()?;
            let is_last = line.is_none();
            return Ok((vec![line.unwrap_or_default()], is_last));
        }
        let mut batch = Vec::new();
        if let Some(ahead) = self.ahead.take() {
            batch.push(ahead);
        } else {
            batch.push(self.payload()?.unwrap_or_default());
        }
        while let Some(payload) = self.payload()? {
            if batch.len() == BATCH {
                self.ahead = Some(payload);
                return Ok((batch, false));
            }
            batch.push(payload);
        }
        Ok((batch, true))
    }

    /// The next payload; `None` at the end.
    fn payload(&mut self) -> Result<Option<Bytes>, Failure> {
        let mut bytes = Vec::new();
        let mut limited = Read::take(&mut self.from, PAYLOAD as u64);
        let read = if self.lines {
            limited.read_until(b'\n', &mut bytes)
        } else {
            limited.read_to_end(&mut bytes)
        };
        let count = read.map_err(|error| {
            Failure::new(Exit::Failed, format!("cannot read the input: {error}"))
        })?;
        if self.lines && bytes.ends_with(b"\n") {
            bytes.pop();
        }
        Ok((count > 0).then(|| bytes.into()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn batches(bytes: &[u8], lines: bool) -> Vec<(Vec<Bytes>, bool)> {
        let from = io::Cursor::new(bytes.to_vec());
        let mut input = Input::new(Box::new(from), lines);
        let mut batches = Vec::new();
        loop {
            let (batch, is_last) = input.batch().unwrap();
            batches.push((batch, is_last));
            if is_last {
                return batches;
            }
        }
    }

    #[test]
    fn empty_input_yields_one_empty_payload() {
        assert_eq!(batches(b"", false), [(vec![Bytes::new()], true)]);
    }

    #[test]
    fn last_full_batch_is_marked_as_the_end() {
        let bytes = vec![7; 2 * BATCH * PAYLOAD];
        let batches = batches(&bytes, false);
        let counts: Vec<(usize, bool)> = batches.iter().map(|(b, last)| (b.len(), *last)).collect();
        assert_eq!(counts, [(BATCH, false), (BATCH, true)]);
    }

    #[test]
    fn each_line_becomes_one_frame() {
        let batches = batches(b"one\n\ntwo", true);
        let lines: Vec<&[u8]> = batches.iter().map(|(batch, _)| &batch[0][..]).collect();
        assert_eq!(
            lines,
            [&b"one"[..], b"", b"two", b""],
            "three lines and the end marker"
        );
        assert!(batches.iter().all(|(batch, _)| batch.len() == 1));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]

        #[test]
        fn payloads_joined_are_the_input(length in 0_usize..2_000_000, seed in any::<u8>()) {
            let pattern = (0..=250).map(|byte: u8| byte ^ seed).cycle();
            let bytes: Vec<u8> = pattern.take(length).collect();
            let batches = batches(&bytes, false);
            let payloads = batches.iter().flat_map(|(batch, _)| batch);
            prop_assert!(payloads.flatten().eq(&bytes));
            prop_assert!(batches.iter().all(|(batch, _)| (1..=BATCH).contains(&batch.len())));
        }
    }
}
