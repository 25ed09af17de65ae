//! Follows the sequence of each source: finds gaps and breaks, drops the frames that a stream
//! repeats, and joins long messages.

use std::{collections::BTreeMap, fmt, mem};

use bytes::Bytes;
use opus_core::NodeId;

use super::stream::{Mismatch, ReceivedStream};
use crate::{
    message::{Frame, Resume, stream::StreamMark},
    wire::MESSAGE_MAX,
};

/// Maximum sources tracked: twice as many as can send at once. Overflow: the source that has been
/// silent for longest is forgotten.
const SOURCES_MAX: usize = 128;

/// The bits of a sequence number above these hold the boot count of the source.
const BOOT_BITS: u32 = 40;

/// Counters of received and missing frames. A long message counts as one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Messages.
    pub frames: u64,
    /// Their payload bytes.
    pub bytes: u64,
    /// Places at which frames are missing.
    pub gaps: u64,
    /// Missing frames; 1 for a gap of unknown length.
    pub missing: u64,
    /// How often a source continued with a new sequence, without having ended its old one, and
    /// without a mark that joins the two.
    pub restarts: u64,
    /// Streams that gave way to another one before their end.
    pub abandoned: u64,
    /// Streams that differed from their length or digest.
    pub mismatches: u64,
    /// The declared length of the latest stream, bytes.
    pub declared: Option<u64>,
    /// Frames that their source marked as possible duplicates, and that no mark rules out.
    pub duplicates: u64,
    /// Sequence number of the first message.
    pub first: Option<u64>,
    /// Sequence number of the latest message.
    pub latest: Option<u64>,
    /// Whether the latest frame ended the stream of the only source.
    pub ended: bool,
}

/// What one frame or notice has brought.
#[derive(Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Arrival {
    /// The message that the frame completes, with that frame's source, number and flags.
    pub message: Option<Frame>,
    /// Whether the frame is the last one of its source.
    pub is_end: bool,
    /// Gaps and restarts before the message.
    pub warnings: Vec<Warning>,
}

/// A break in the sequence of a source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Warning {
    /// The source continues with a new sequence at this number. That alone is no gap.
    Restarted(u64),
    /// Frames are missing.
    Gap {
        /// Their number, if it is known.
        frames: Option<u64>,
        /// The frame that follows them, if one has arrived.
        before: Option<u64>,
    },
    /// The message that ends at this number was over 1 MiB, and counts as a gap.
    Oversized(u64),
    /// The receiver was away, and has not reached a source since. Its last frames may be missing.
    Unconfirmed,
    /// A stream has broken off, and another one begins at this number.
    Abandoned(u64),
    /// The stream that has just ended is not the one that its sender has stated.
    Differs(Mismatch),
    /// The only source has left before the end of its stream, and has stayed away for the client's
    /// patience.
    SourceGone,
}

impl fmt::Display for Warning {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Restarted(seq) => write!(f, "the source restarted at {seq}"),
            Self::Gap { frames, before } => match (frames, before) {
                (Some(frames), Some(seq)) => write!(f, "gap: {frames} frames before {seq}"),
                (None, Some(seq)) => write!(f, "gap: frames are missing before {seq}"),
                (_, None) => f.write_str("gap: frames are missing after the latest one"),
            },
            Self::Oversized(seq) => write!(f, "gap: a message over 1 MiB before {seq}"),
            Self::Unconfirmed => f.write_str(
                "possible gap: a source has been unreachable since this node restarted, and had \
                 not ended its stream",
            ),
            Self::Abandoned(seq) => write!(f, "the source broke off and began again at {seq}"),
            Self::Differs(Mismatch::Length { stated, received }) => write!(
                f,
                "the file has {stated} bytes, but the stream ended after {received}"
            ),
            Self::Differs(Mismatch::Digest) => {
                f.write_str("the stream differs from the digest of its source")
            }
            Self::SourceGone => f.write_str("the source has left before the end of its stream"),
        }
    }
}

/// The state of all sources of one flow.
#[derive(Debug, Default)]
pub(super) struct Tracker {
    pub(super) counts: Counts,
    /// Whether several sources send at once.
    has_many: bool,
    /// Number of kept messages that were requested from each source.
    last: u64,
    /// Whether a stream without its start has a gap.
    needs_start: bool,
    sources: BTreeMap<NodeId, SourceState>,
    /// Number of frames taken, which orders the sources by their latest frame.
    clock: u64,
    /// What may follow the latest frame of a source. Bounded like `sources`.
    tails: BTreeMap<NodeId, Tail>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tail {
    /// Frames may have been sent while the receiver was away.
    Unconfirmed,
    /// A notice has reported a gap, which is counted.
    Lost,
}

#[derive(Debug, Default)]
struct SourceState {
    seq: u64,
    heard_at: u64,
    has_ended: bool,
    messages: u64,
    /// The start of a long message.
    partial: Vec<u8>,
    /// Whether the current message is over the limit, so that its parts are dropped.
    is_oversized: bool,
    /// `None` without marks.
    stream: Option<ReceivedStream>,
}

impl Tracker {
    pub(super) fn new(has_many: bool) -> Self {
        Self {
            has_many,
            ..Self::default()
        }
    }

    /// Expects `last` kept messages from each source first.
    pub(super) fn starting_with(self, last: u64) -> Self {
        Self { last, ..self }
    }

    /// Expects each stream from its start, if `needs_start`.
    pub(super) fn requiring_start(self, needs_start: bool) -> Self {
        Self {
            needs_start,
            ..self
        }
    }

    /// Takes the next frame. Frames that were taken before, and direct messages, yield nothing.
    pub(super) fn take(&mut self, mut frame: Frame) -> Arrival {
        if frame.flags & Frame::NOTICE != 0 {
            return self.take_notice(&frame);
        }
        let known = self.sources.get(&frame.src);
        let is_old = known.is_some_and(|it| boot(it.seq) == boot(frame.seq) && frame.seq <= it.seq);
        if is_old || frame.flags & Frame::DIRECT != 0 {
            return Arrival::default();
        }

        let mut warnings = Vec::new();
        let (mut source, is_new) = self.continue_source(&mut frame, &mut warnings);
        let is_end = frame.flags & Frame::LAST != 0;
        self.clock += 1;
        (source.seq, source.heard_at) = (frame.seq, self.clock);
        if !is_new {
            self.remember(frame.src, source);
            return Arrival::default();
        }

        source.has_ended = is_end;
        self.counts.declared = source.stream.as_ref().and_then(ReceivedStream::bytes);
        if let Some(stream) = &mut source.stream {
            stream.add(frame.seq, &frame.data);
            stream.may_repeat &= frame.flags & Frame::DUPLICATE != 0;
            if !stream.may_repeat {
                frame.flags &= !Frame::DUPLICATE;
            }
        }
        if is_end && let Some(mismatch) = source.stream.as_ref().and_then(ReceivedStream::mismatch)
        {
            self.counts.mismatches += 1;
            warnings.push(Warning::Differs(mismatch));
        }

        let has_more = frame.flags & Frame::MORE != 0;
        let message = source.join(frame.data, has_more);
        if message.is_none() && !has_more {
            self.count_gap(1);
            warnings.push(Warning::Oversized(frame.seq));
        }
        source.messages += u64::from(message.is_some());
        self.remember(frame.src, source);
        let message = message.filter(|message| !(is_end && message.is_empty()));
        self.counts.ended = is_end && !self.has_many;
        if let Some(message) = &message {
            self.counts.first = self.counts.first.or(Some(frame.seq));
            self.counts.latest = Some(frame.seq);
            self.counts.frames += 1;
            self.counts.bytes += message.len() as u64;
            self.counts.duplicates += u64::from(frame.flags & Frame::DUPLICATE != 0);
        }
        Arrival {
            message: message.map(|data| Frame { data, ..frame }),
            is_end,
            warnings,
        }
    }

    /// The only source, if its stream has begun and has not ended.
    pub(super) fn open_source(&self) -> Option<NodeId> {
        let (&id, source) = self.sources.first_key_value()?;
        (!self.has_many && !source.has_ended).then_some(id)
    }

    /// Records that the receiver was away, so that unended streams need a frame or a notice.
    pub(super) fn on_return(&mut self) {
        let unended = self.sources.iter().filter(|(_, source)| !source.has_ended);
        for (&id, _) in unended {
            self.tails.entry(id).or_insert(Tail::Unconfirmed);
        }
        self.trim_tails();
    }

    pub(super) fn has_unconfirmed(&self) -> bool {
        self.tails.values().any(|&tail| tail == Tail::Unconfirmed)
    }

    /// Counts the unconfirmed streams as one gap.
    pub(super) fn finish(&mut self) -> Option<Warning> {
        let is_open = self.has_unconfirmed();
        self.tails.clear();
        is_open.then(|| {
            self.count_gap(1);
            Warning::Unconfirmed
        })
    }

    /// The latest frame of each source, the most recent first.
    pub(super) fn positions(&self) -> Vec<Resume> {
        let mut sources: Vec<_> = self.sources.iter().collect();
        sources.sort_by_key(|(_, source)| std::cmp::Reverse(source.heard_at));
        let position = |(&src, source): (&NodeId, &SourceState)| Resume {
            src,
            seq: source.seq,
        };
        sources.into_iter().map(position).collect()
    }

    fn take_notice(&mut self, notice: &Frame) -> Arrival {
        let mut arrival = Arrival::default();
        if notice.flags & Frame::LOST == 0 {
            self.tails.remove(&notice.src);
        } else if self.tails.insert(notice.src, Tail::Lost) != Some(Tail::Lost) {
            self.trim_tails();
            self.count_gap(1);
            arrival.warnings.push(Warning::Gap {
                frames: None,
                before: None,
            });
        }
        arrival
    }

    /// Removes the mark of `frame`, and counts the gap or break before it. Returns the state of its
    /// source, and whether the frame is new to its stream.
    fn continue_source(
        &mut self,
        frame: &mut Frame,
        warnings: &mut Vec<Warning>,
    ) -> (SourceState, bool) {
        let (mark, seq) = (take_mark(frame), frame.seq);
        let own = self.sources.remove(&frame.src);
        let is_same_run = own.as_ref().is_some_and(|own| boot(own.seq) == boot(seq));
        let previous = match own {
            None if !self.has_many => self.sources.pop_first().map(|(_, other)| other),
            own => own,
        };
        let is_open = previous
            .as_ref()
            .is_some_and(|previous| !previous.has_ended);
        let mut source = previous.unwrap_or_default();

        // Kept frames come without the end marks between them.
        let is_kept = source.partial.is_empty() && (1..=self.last).contains(&source.messages);
        let is_continued = match (&mut source.stream, mark) {
            (Some(stream), Some(mark)) => stream.follow(mark, seq),
            (Some(_), None) => is_same_run && is_open && !(is_kept && seq > source.seq + 1),
            (None, _) => false,
        };
        // A source that returns may also repeat a stream that has ended here.
        let is_repeated = source.has_ended && is_same_run && frame.flags & Frame::DUPLICATE != 0;

        let mut skipped = 0;
        if let Some(stream) = &source.stream
            && (is_continued || (is_repeated && mark.is_none()))
        {
            let Some(missing) = stream.missing_before(seq) else {
                self.tails.remove(&frame.src);
                return (source, false);
            };
            skipped = missing;
        } else {
            let is_another = mark.is_some_and(|mark| mark.offset == 0 || source.stream.is_some());
            if is_open && !is_kept && is_same_run {
                skipped = seq - source.seq - 1;
            }
            if is_open && !is_kept && is_another {
                self.counts.abandoned += 1;
                warnings.push(Warning::Abandoned(seq));
            }
            if is_open && !is_same_run {
                self.counts.restarts += 1;
                warnings.push(Warning::Restarted(seq));
            }
            // A standby that returns attaches anew, so its node takes this frame for a start.
            if self.needs_start && mark.is_some_and(|mark| mark.offset > 0) {
                frame.flags |= Frame::LOST;
            }
            source.stream = mark.map(|mark| ReceivedStream::new(mark, seq));
        }

        warnings.extend(self.check_gap(frame, skipped));
        if !warnings.is_empty() {
            source = SourceState {
                stream: source.stream,
                ..SourceState::default()
            };
        }
        (source, true)
    }

    /// Counts a gap before `frame`, which follows `skipped` missing ones.
    fn check_gap(&mut self, frame: &Frame, skipped: u64) -> Option<Warning> {
        let tail = self.tails.remove(&frame.src);
        if skipped == 0 && frame.flags & Frame::LOST == 0 {
            return None;
        }

        if tail == Some(Tail::Lost) {
            self.counts.missing = self.counts.missing.saturating_add(skipped.max(1) - 1);
        } else {
            self.count_gap(skipped.max(1));
        }
        Some(Warning::Gap {
            frames: (skipped > 0).then_some(skipped),
            before: Some(frame.seq),
        })
    }

    fn count_gap(&mut self, missing: u64) {
        self.counts.gaps += 1;
        self.counts.missing = self.counts.missing.saturating_add(missing);
    }

    fn trim_tails(&mut self) {
        while self.tails.len() > SOURCES_MAX {
            self.tails.pop_first();
        }
    }

    fn remember(&mut self, id: NodeId, source: SourceState) {
        if self.sources.len() >= if self.has_many { SOURCES_MAX } else { 1 } {
            let oldest = self.sources.iter().min_by_key(|(_, it)| it.heard_at);
            if let Some((&oldest, _)) = oldest {
                self.sources.remove(&oldest);
            }
        }
        self.sources.insert(id, source);
    }
}

impl SourceState {
    /// Adds a part. Returns the message if it is complete and within the limit.
    fn join(&mut self, part: Bytes, has_more: bool) -> Option<Bytes> {
        if self.is_oversized || self.partial.len() + part.len() > MESSAGE_MAX {
            self.partial = Vec::new();
            self.is_oversized = has_more;
            return None;
        }
        if self.partial.is_empty() && !has_more {
            return Some(part);
        }
        self.partial.extend_from_slice(&part);
        (!has_more).then(|| mem::take(&mut self.partial).into())
    }
}

fn take_mark(frame: &mut Frame) -> Option<StreamMark> {
    if frame.flags & Frame::MARKED == 0 {
        return None;
    }

    let (payload, mark) = frame.data.split_last_chunk()?;
    let (length, mark) = (payload.len(), StreamMark::decode(mark));
    frame.data.truncate(length);
    frame.flags &= !Frame::MARKED;
    Some(mark)
}

fn boot(seq: u64) -> u64 {
    seq >> BOOT_BITS
}

#[cfg(test)]
mod tests;
