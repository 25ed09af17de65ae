//! The record of a run: when each node lived, where it was in the tree, and which segments it got.

use std::{collections::BTreeMap, time::Duration};

use opus_chaos::Misconduct;
use opus_core::Time;

/// The nodes of the source and the standby. All others are relays.
pub(super) const SOURCE: usize = 0;
pub(super) const STANDBY: usize = 1;
pub(super) const SENDERS: usize = 2;

/// A new relay is owed the segments from this long after the start of its node. In that time it
/// connects, learns the spec and joins the tree.
const STARTUP: Duration = Duration::from_secs(5);

/// The life of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Life {
    pub(super) up_mbit: f64,
    pub(super) started: Time,
    pub(super) death: Option<Death>,
    pub(super) misconduct: Option<Misconduct>,
    /// The measured segments at whose time its node reported a cause of missing frames.
    pub(super) told: usize,
}

/// The end of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Death {
    pub(super) at: Time,
    pub(super) silent: bool,
}

/// One segment of the stream. Its tables cover the nodes that had started when it was due.
#[derive(Debug)]
pub(super) struct Segment {
    /// When the encoder finished it.
    pub(super) due: Time,
    /// Each node's parent at that time.
    pub(super) parents: Vec<Option<usize>>,
    /// The root of the tree at that time.
    pub(super) root: Option<usize>,
    /// The bytes of frames that the senders had sent by then.
    pub(super) sender_bytes: u64,
    /// One bit for each frame that a node has received.
    frames: Vec<[u64; 4]>,
    /// Time after `due` at which a node had all frames.
    pub(super) delays: Vec<Option<Duration>>,
}

/// All nodes and segments of a run, by number.
#[derive(Debug, Default)]
pub(super) struct Audience {
    pub(super) lives: Vec<Life>,
    pub(super) segments: Vec<Segment>,
    /// Deliveries of frames that no sender has sent.
    pub(super) forged: u64,
}

impl Segment {
    pub(super) fn new(due: Time, root: Option<usize>, parents: Vec<Option<usize>>) -> Self {
        Self {
            due,
            root,
            sender_bytes: 0,
            frames: vec![[0; 4]; parents.len()],
            delays: vec![None; parents.len()],
            parents,
        }
    }

    /// Records that `node` received frame `index` of `count`.
    pub(super) fn on_frame(&mut self, now: Time, node: usize, index: u8, count: usize) {
        let Some(frames) = self.frames.get_mut(node) else {
            return;
        };
        frames[usize::from(index / 64)] |= 1 << (index % 64);
        if self.frames_of(node) == count {
            self.delays[node].get_or_insert(now.since(self.due));
        }
    }

    /// Number of frames that `node` has received.
    pub(super) fn frames_of(&self, node: usize) -> usize {
        let words = self.frames[node].iter();
        words.map(|word| word.count_ones() as usize).sum()
    }

    pub(super) fn is_in_time(&self, node: usize, within: Duration) -> bool {
        self.delays[node].is_some_and(|delay| delay <= within)
    }

    /// `node` and its ancestors, upwards. A loop is cut off.
    pub(super) fn path(&self, node: usize) -> impl Iterator<Item = usize> {
        let parent = |&node: &usize| *self.parents.get(node)?;
        std::iter::successors(Some(node), parent).take(self.parents.len())
    }

    /// Hops from the root to `node`; `None` if its ancestors do not lead there.
    pub(super) fn depth(&self, node: usize) -> Option<usize> {
        self.path(node).position(|above| Some(above) == self.root)
    }
}

impl Audience {
    /// For each honest relay: the part of its segments from `since` on that has arrived at all.
    pub(super) fn shares(&self, since: Time) -> BTreeMap<usize, f64> {
        let mut counts = BTreeMap::<usize, (u32, u32)>::new();
        for segment in self.segments.iter().filter(|segment| segment.due >= since) {
            for node in self.owed(segment, Duration::ZERO) {
                let (arrived, owed) = counts.entry(node).or_default();
                *arrived += u32::from(segment.delays[node].is_some());
                *owed += 1;
            }
        }

        let share = |(node, (arrived, owed))| (node, f64::from(arrived) / f64::from(owed));
        counts.into_iter().map(share).collect()
    }

    /// The senders' frames in their worst minute from `since` on, as a multiple of the stream.
    pub(super) fn copies_in_worst_minute(&self, since: Time, segment_bytes: usize) -> f64 {
        let first = self.segments.partition_point(|segment| segment.due < since);
        let segments = &self.segments[first..];
        let minute_end = since + Duration::from_secs(60);
        let count = segments.partition_point(|segment| segment.due < minute_end);
        let count = count.min(segments.len().saturating_sub(1)).max(1);

        let minutes = segments.windows(count + 1);
        let sent = minutes.map(|minute| minute[count].sender_bytes - minute[0].sender_bytes);
        sent.max().unwrap_or(0) as f64 / (count * segment_bytes) as f64
    }

    /// The honest relays that are owed `segment`: they have started up, and live until it is late.
    pub(super) fn owed(&self, segment: &Segment, within: Duration) -> impl Iterator<Item = usize> {
        let due = segment.due;
        let is_owed = move |life: &Life| {
            life.misconduct.is_none()
                && life.started + STARTUP <= due
                && life.death.is_none_or(|it| it.at > due + within)
        };
        let relays = self.lives.iter().enumerate().skip(SENDERS);
        relays.filter_map(move |(node, life)| is_owed(life).then_some(node))
    }
}
