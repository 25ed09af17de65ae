//! Where a local sink starts in each flow.

use std::{collections::VecDeque, time::Duration};

use opus_core::{NodeId, Time};

use crate::{config::Config, flow::FlowId};

/// Maximum positions per sink. Overflow: the oldest is forgotten, so the sink may receive that
/// flow's kept frames again if its sender returns.
const POSITIONS_MAX: usize = 4 * Config::SENDERS;

/// What a new sink receives first; see [`crate::Command::SinkFrom`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SinkStart {
    /// When the program attached. In the complete class, it receives all frames sent since then,
    /// even if this node joined the overlay later.
    pub since: Time,
    /// How long before `since` it first attached, if that was before this node started.
    pub earlier: Duration,
    /// Maximum number of earlier messages that it receives from each flow's kept frames.
    pub last: u32,
    /// Sources and the last sequence number received on their flow 0. The sink continues after
    /// these, instead of following `since` and `last`.
    pub resume: Vec<(NodeId, u64)>,
    /// Complete class: it counts as a gap if the first frame does not begin its stream.
    pub whole: bool,
    /// Complete class: it takes one stream of flow 0, whose source waits for
    /// [`crate::Forward::confirm`]. It skips the stream that this node has confirmed last.
    pub confirms: bool,
}

/// The moment from which a sink is owed frames. It may precede the start of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Since {
    at: Time,
    earlier: Duration,
}

impl Since {
    /// Whether a frame that is `age` old at `now` was sent after this moment.
    pub(crate) fn includes(self, now: Time, age: Duration) -> bool {
        age < (now - self.at).saturating_add(self.earlier)
    }
}

/// The start of a sink in one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowStart {
    /// With the next frame that arrives.
    Next,
    /// After this sequence number.
    After(u64),
    /// With `last` messages that were sent before `since`.
    Since { since: Since, last: u32 },
}

/// A sink's request, and its positions in flows that have closed since.
#[derive(Debug)]
pub(crate) struct Starts {
    /// For flows without a position.
    default: FlowStart,
    /// Position in flow 0 of whichever source the overlay has.
    any_source: Option<u64>,
    /// Source, flow number and last sequence number received, oldest entry first.
    positions: VecDeque<(NodeId, u8, u64)>,
    /// See [`SinkStart::whole`].
    pub(crate) whole: bool,
    /// See [`SinkStart::confirms`].
    pub(crate) confirms: bool,
    /// The source and the last frame of the stream that it skips.
    pub(crate) skipped: Option<(NodeId, u64)>,
}

impl Starts {
    /// For a sink that starts with the next frame, or on flow 0 after `resume`.
    pub(crate) const fn next_or_after(resume: Option<u64>) -> Self {
        Self {
            default: FlowStart::Next,
            any_source: resume,
            positions: VecDeque::new(),
            whole: false,
            confirms: false,
            skipped: None,
        }
    }

    pub(crate) fn new(start: &SinkStart) -> Self {
        let resume = start.resume.iter().take(POSITIONS_MAX);
        Self {
            default: FlowStart::Since {
                since: Since {
                    at: start.since,
                    earlier: start.earlier,
                },
                last: start.last,
            },
            any_source: None,
            whole: start.whole,
            confirms: start.confirms,
            skipped: None,
            positions: resume.map(|&(source, seq)| (source, 0, seq)).collect(),
        }
    }

    /// In an overlay with one source: a sink that resumes after another source than `current` has
    /// been away, and is owed what was sent in the last `kept_for`.
    pub(crate) fn catch_up_with(&mut self, current: NodeId, kept_for: Duration) {
        let mut sources = self.positions.iter().map(|&(source, ..)| source);
        if let FlowStart::Since { since, .. } = &mut self.default
            && since.earlier.is_zero()
            && !self.positions.is_empty()
            && sources.all(|source| source != current)
        {
            since.earlier = kept_for;
        }
    }

    /// Adopts the positions that the same sink had reached before its overlay was closed.
    pub(crate) fn inherit(&mut self, earlier: Self) {
        for (source, flow, seq) in earlier.positions {
            self.note(source, flow, seq);
        }
    }

    /// Records that the sink has received a flow up to `seq`.
    pub(crate) fn note(&mut self, source: NodeId, flow: u8, seq: u64) {
        self.positions
            .retain(|&(of, number, _)| (of, number) != (source, flow));
        if self.positions.len() >= POSITIONS_MAX {
            self.positions.pop_front();
        }
        self.positions.push_back((source, flow, seq));
    }

    pub(crate) fn of(&self, id: FlowId) -> FlowStart {
        let mut positions = self.positions.iter();
        let known = positions.find(|&&(source, flow, _)| (source, flow) == (id.source, id.flow));
        let seq = known.map(|&(_, _, seq)| seq);
        seq.or(self.any_source.filter(|_| id.flow == 0))
            .map_or(self.default, FlowStart::After)
    }
}
