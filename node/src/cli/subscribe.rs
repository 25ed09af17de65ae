//! `subscribe`: writes received frames to a file or to standard output. The frames of each source
//! are in order.
//!
//! The command exits after `--count` frames, or at a frame marked as the last if the application
//! has a single source. An empty last frame only marks the end. After a restart of the node, the
//! client attaches again and resumes after the last frame. Missing frames are reported as a gap,
//! which is a failure when writing to a file.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use opus_apps::Spec;
use opus_core::{NodeId, codec};
use opus_ipc::{
    Code,
    client::{CallError, Client, Frames},
    message::{AppAttach, AppShow, As, Frame},
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::{
    args::Global,
    connect::{connect_with_retry, lease},
    exit::{Exit, Failure},
    output::{Output, duration, print_error},
};
use crate::config::units;

/// Frames in flight from the node: 64 of 48 KiB are 3 MiB, within a client's 4 MiB.
const CREDIT: u32 = 64;

/// Maximum sources tracked; far more than can send at once.
const SOURCES_MAX: usize = 1_024;

/// Delay before retrying after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The bits of a sequence number above these hold the boot count of the source.
const BOOT_BITS: u32 = 40;

/// Options of `subscribe`.
#[derive(Args, Clone, Debug)]
pub(super) struct SubscribeArgs {
    /// Application, as name or name.owner
    pub(super) app: String,
    /// Write to this file instead of standard output
    #[arg(long, value_name = "FILE")]
    pub(super) out: Option<PathBuf>,
    /// Exit after N frames
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Flow to receive, 0 to 15
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=15))]
    pub(super) flow: u8,
    /// Append a newline to each frame
    #[arg(long)]
    pub(super) lines: bool,
    /// How long to wait for the node to come back, in seconds
    #[arg(long, value_name = "S", default_value_t = 120)]
    pub(super) patience: u64,
}

/// Receives until the end of the stream, and prints a summary.
pub(super) async fn subscribe(
    global: &Global,
    args: &SubscribeArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let mut sink = PayloadWriter::open(args.out.as_deref(), args.lines)?;
    let patience = Duration::from_secs(args.patience);
    let client = connect_with_retry(global, patience).await?;
    let params = AppAttach {
        app: args.app.clone(),
        role: As::Sink,
        lease: lease(),
        ports: None,
        resume: None,
    };
    let attachment = client.attach(params).await?;
    let started = Instant::now();
    let mut stats = ReceiveStats {
        has_many: has_many(&client, attachment.attached().app).await,
        ..ReceiveStats::default()
    };
    let mut frames = attachment.frames(Some(args.flow), CREDIT);
    let frames_max = args.count.unwrap_or(u64::MAX);
    while stats.frames < frames_max && !stats.ended {
        let Some(frame) = next(&mut frames, patience).await? else {
            sink.finish(output)?;
            return Err(Failure::new(Exit::Failed, "the node ended the stream"));
        };
        let before = stats.frames;
        for warning in stats.take(&frame) {
            print_error(&warning);
        }
        if stats.frames > before {
            sink.write(&frame, output)?;
        }
    }
    sink.finish(output)?;
    let ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    print_summary(&attachment.attached().app, &stats, ms, args, output)?;
    // After a restart of the source, the file may contain data twice.
    let corrupt = args.out.is_some() && (stats.missing > 0 || stats.restarts > 0);
    Ok(if corrupt { Exit::Failed } else { Exit::Done })
}

/// Whether several sources may send at once. Assumes one if the spec is not readable.
async fn has_many(client: &Client, app: String) -> bool {
    let view = client.call(&AppShow { app }).await.ok();
    let spec = view.and_then(|view| Spec::from_cbor(&codec::encode(&view.spec)).ok());
    spec.is_some_and(|spec| spec.has_many_senders())
}

/// Returns the next frame, retrying transient errors. `None`: the node ended the stream.
async fn next(frames: &mut Frames<'_>, patience: Duration) -> Result<Option<Frame>, Failure> {
    let asked = Instant::now();
    loop {
        match frames.next().await {
            None => return Ok(None),
            Some(Ok(frame)) => return Ok(Some(frame)),
            Some(Err(error)) if is_transient(&error) && asked.elapsed() < patience => {
                sleep(RETRY_DELAY).await;
            }
            Some(Err(error)) => return Err(error.into()),
        }
    }
}

/// Whether the error may be due to a restart of the node.
fn is_transient(error: &CallError) -> bool {
    let code = error.fault().map(|fault| fault.code);
    matches!(error, CallError::Lost(_)) || matches!(code, Some(Code::Unavailable | Code::NotFound))
}

/// Prints the summary; on standard error if the payloads use standard output.
fn print_summary(
    app: &str,
    stats: &ReceiveStats,
    ms: u64,
    args: &SubscribeArgs,
    output: &mut Output,
) -> Result<(), Failure> {
    let ReceiveStats {
        frames,
        bytes,
        gaps,
        missing,
        restarts,
        ..
    } = *stats;
    let document = json!({
        "app": app, "frames": frames, "bytes": bytes, "gaps": gaps, "missing": missing,
        "restarts": restarts,
        "seq": stats.first, "last_seq": stats.latest, "ended": stats.ended,
        "ms": ms,
    });
    let (size, time) = (units::about(bytes), duration(ms));
    let lost = if missing > 0 {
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

/// Counters of received and missing frames.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ReceiveStats {
    frames: u64,
    bytes: u64,
    gaps: u64,
    missing: u64,
    restarts: u64,
    first: Option<u64>,
    latest: Option<u64>,
    /// Whether several sources send at once.
    has_many: bool,
    /// Last sequence number of each source. Overflow: cleared, without reporting gaps.
    last: BTreeMap<NodeId, u64>,
    ended: bool,
}

impl ReceiveStats {
    /// Counts a frame. Returns warnings about gaps and restarts.
    fn take(&mut self, frame: &Frame) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_last = frame.flags & Frame::LAST != 0;
        let is_end = is_last && frame.data.is_empty();
        match self.last.get(&frame.src) {
            Some(&seq) if boots(seq) == boots(frame.seq) => {
                let skipped = frame.seq.saturating_sub(seq + 1);
                if skipped > 0 {
                    self.gaps += 1;
                    self.missing += skipped;
                    warnings.push(format!("gap: {skipped} frames before {}", frame.seq));
                }
            }
            None if self.has_many || self.latest.is_none() => {
                self.first = self.first.or(Some(frame.seq));
            }
            Some(_) | None => {
                self.restarts += 1;
                warnings.push(format!("the source restarted at {}", frame.seq));
            }
        }
        if !self.has_many || self.last.len() >= SOURCES_MAX {
            self.last.clear();
        }
        self.last.insert(frame.src, frame.seq);
        self.ended = !self.has_many && is_last;
        if !is_end {
            self.latest = Some(frame.seq);
            self.frames += 1;
            self.bytes += frame.data.len() as u64;
        }
        warnings
    }
}

fn boots(seq: u64) -> u64 {
    seq >> BOOT_BITS
}

/// Destination of the payloads.
enum PayloadWriter {
    File {
        file: BufWriter<File>,
        path: PathBuf,
        lines: bool,
    },
    Output {
        lines: bool,
    },
}

impl PayloadWriter {
    fn open(path: Option<&Path>, lines: bool) -> Result<Self, Failure> {
        let Some(path) = path else {
            return Ok(Self::Output { lines });
        };
        let file = File::create(path).map_err(|error| unwritable(path, &error))?;
        Ok(Self::File {
            file: BufWriter::with_capacity(1 << 20, file),
            path: path.to_owned(),
            lines,
        })
    }

    fn write(&mut self, frame: &Frame, output: &mut Output) -> Result<(), Failure> {
        let end = |lines: bool| if lines { &b"\n"[..] } else { b"" };
        match self {
            Self::File { file, path, lines } => {
                let written = file.write_all(&frame.data);
                let written = written.and_then(|()| file.write_all(end(*lines)));
                written.map_err(|error| unwritable(path, &error))
            }
            Self::Output { lines } => {
                output.bytes(&frame.data)?;
                output.bytes(end(*lines))?;
                Ok(output.flush()?)
            }
        }
    }

    /// Flushes the output, and syncs it if it is a regular file.
    fn finish(&mut self, output: &mut Output) -> Result<(), Failure> {
        match self {
            Self::File { file, path, .. } => {
                let flushed = file.flush().and_then(|()| file.get_ref().metadata());
                let synced = flushed.and_then(|metadata| {
                    if metadata.is_file() {
                        file.get_ref().sync_all()
                    } else {
                        Ok(())
                    }
                });
                synced.map_err(|error| unwritable(path, &error))
            }
            Self::Output { .. } => Ok(output.flush()?),
        }
    }
}

fn unwritable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(
        Exit::Failed,
        format!("cannot write {}: {error}", path.display()),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(src: u8, seq: u64, flags: u32) -> Frame {
        Frame {
            src: NodeId([src; 32]),
            seq,
            flags,
            data: bytes::Bytes::from_static(b"four"),
        }
    }

    #[test]
    fn consecutive_frames_have_no_gaps() {
        let mut stats = ReceiveStats::default();
        for seq in 5..9 {
            assert_eq!(stats.take(&frame(1, seq, 0)), [""; 0]);
        }
        assert!(!stats.ended);
        assert_eq!(
            stats.take(&frame(1, 9, Frame::LAST | Frame::REPAIRED)),
            [""; 0]
        );
        assert!(stats.ended);
        assert_eq!((stats.frames, stats.bytes, stats.missing), (5, 20, 0));
        assert_eq!((stats.first, stats.latest), (Some(5), Some(9)));
    }

    #[test]
    fn empty_last_frame_only_marks_the_end() {
        let mut stats = ReceiveStats::default();
        stats.take(&frame(1, 5, 0));
        stats.take(&Frame {
            data: bytes::Bytes::new(),
            ..frame(1, 6, Frame::LAST)
        });
        assert_eq!(
            (stats.frames, stats.latest, stats.ended),
            (1, Some(5), true)
        );
    }

    #[test]
    fn skipped_sequence_numbers_are_a_gap() {
        let mut stats = ReceiveStats::default();
        stats.take(&frame(1, 5, 0));
        assert_eq!(stats.take(&frame(1, 9, 0)), ["gap: 3 frames before 9"]);
        assert_eq!((stats.gaps, stats.missing), (1, 3));
    }

    #[test]
    fn restarted_or_moved_source_is_not_a_gap() {
        let mut stats = ReceiveStats::default();
        stats.take(&frame(1, 1 << 40 | 7, 0));
        let restarted = stats.take(&frame(1, 2 << 40 | 1, 0));
        assert!(restarted[0].starts_with("the source restarted"));
        stats.take(&frame(2, 1 << 40 | 1, 0));
        assert_eq!((stats.gaps, stats.missing, stats.restarts), (0, 0, 2));
    }

    #[test]
    fn tracks_multiple_sources_independently() {
        let mut stats = ReceiveStats {
            has_many: true,
            ..ReceiveStats::default()
        };
        for seq in 1..4 {
            for src in [1, 2] {
                assert_eq!(stats.take(&frame(src, seq, 0)), [""; 0]);
            }
        }
        stats.take(&frame(1, 4, Frame::LAST));
        assert!(!stats.ended);
        assert_eq!(stats.take(&frame(2, 6, 0)), ["gap: 2 frames before 6"]);
        assert!(stats.take(&frame(2, 1 << 40 | 1, 0))[0].starts_with("the source restarted"));
    }
}
