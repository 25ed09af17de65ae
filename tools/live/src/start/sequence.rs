//! Gives the encoder's segments their numbers and times in the stream. Pure: time is an input.
//!
//! A track continues where the stream ends: after the encoder's segment with the same digest, or
//! else with its newest segment and a discontinuity. Numbers never go back and skip nothing; a
//! segment that the encoder lost becomes a gap.
//!
//! At a *break* (a start, a takeover, a restart of the encoder), the first quality that has a
//! segment sets an *anchor*. The other tracks follow it, so that the same content has the same
//! number in all qualities, and no track waits for another.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::time::Instant;

use self::{
    anchor::{Anchor, Junction, Placement, SKEW_MAX, follow, own_number},
    lane::Lane,
    outgoing::{describe, gaps, missing},
};
pub(super) use self::{lane::Tail, outgoing::Outgoing};
use crate::{
    encoder::{Chunk, Timeline, Update},
    playlist::INDEPENDENT,
    segment::{Declaration, SegmentInfo, SourceInfo, Track},
    takeover::{Supply, tolerance},
    window::Snapshot,
};

mod anchor;
mod lane;
mod outgoing;
#[cfg(test)]
mod tests;

/// Lost segments that become gaps. More are a break, which players pass without waiting.
const LOST_MAX: u64 = 5;

/// A clock that is further from the stream's times is wrong, and adopts them.
const CLOCK_ERROR_MS_MAX: u64 = 10_000;

/// The end of each track of the stream, by name.
pub(super) type Tails = BTreeMap<String, Tail>;

/// Unix time that advances with the monotonic clock, so that it never jumps.
#[derive(Clone, Copy, Debug)]
pub(super) struct Clock {
    pub(super) unix_ms: u64,
    /// The moment at which it was `unix_ms`.
    pub(super) at: Instant,
}

/// The encoder's tracks.
#[derive(Debug)]
pub(super) struct Sequencer {
    lanes: Vec<Lane>,
    layout: Vec<Declaration>,
    clock: Clock,
    timeline: Timeline,
    /// The stream as it was at the takeover, and when it had last advanced.
    inherited: (Tails, Instant),
    anchor: Option<Anchor>,
    anchors: u64,
}

impl Clock {
    /// Notes that the stream's time was `unix_ms` at the moment `at`.
    fn compare(&mut self, unix_ms: u64, at: Instant) {
        if self.unix_ms(at).abs_diff(unix_ms) > CLOCK_ERROR_MS_MAX {
            *self = Self { unix_ms, at };
        }
    }

    pub(super) fn unix_ms(self, at: Instant) -> u64 {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let later = self.unix_ms.saturating_add(ms(at - self.at));
        later.saturating_sub(ms(self.at - at))
    }
}

impl Sequencer {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            lanes: Vec::new(),
            layout: Vec::new(),
            clock,
            timeline: Timeline::default(),
            inherited: (Tails::new(), clock.at),
            anchor: None,
            anchors: 0,
        }
    }

    pub(super) fn handle(&mut self, update: Update) {
        match update {
            Update::Tracks(specs, layout) => {
                self.layout = layout;
                let (mut old, tails) = (std::mem::take(&mut self.lanes), &mut self.inherited.0);
                tails.extend(
                    old.iter()
                        .filter_map(|it| Some((it.spec.name.clone(), it.tail?))),
                );
                for spec in specs {
                    let known = old.iter().position(|lane| lane.spec.name == spec.name);
                    let lane = known.map_or_else(|| Lane::new(spec.clone()), |it| old.remove(it));
                    let tail = tails.get(&spec.name).copied();
                    self.lanes.push(Lane { spec, tail, ..lane });
                }
            }
            Update::Chunk(name, chunk) => {
                if let Some(lane) = self.lane_mut(&name) {
                    lane.push(chunk);
                }
            }
            Update::Listed(name, progress) => {
                if let Some(lane) = self.lane_mut(&name) {
                    lane.progress = Some(progress);
                }
            }
        }
    }

    /// Prepares to continue a stream that last advanced at `seen`. With `is_live`, its last segment
    /// ended at that time, so its times go on even if this machine's clock differs.
    pub(super) fn resume(&mut self, tails: Tails, seen: Instant, is_live: bool) {
        for lane in &mut self.lanes {
            (lane.tail, lane.cursor) = (tails.get(&lane.spec.name).copied(), None);
        }
        if let Some(unix_ms) = tails
            .values()
            .map(|tail| tail.end_ms)
            .max()
            .filter(|_| is_live)
        {
            self.clock.compare(unix_ms, seen);
        }
        (self.inherited, self.anchor) = ((tails, seen), None);
    }

    /// Returns the next segment, after any gaps that precede it. Of several tracks that are ready,
    /// the lowest number goes first, and then the smallest segment.
    pub(super) fn next(&mut self, source: &Arc<SourceInfo>) -> Vec<Outgoing> {
        self.match_digests();
        let plans = self.lanes.iter().enumerate().filter_map(|(at, lane)| {
            let plan = self.plan(lane)?;
            Some(((plan.number, lane.chunks[plan.index].data.len()), at, plan))
        });
        let first = plans.min_by_key(|(order, ..)| *order);
        first.map_or_else(Vec::new, |(_, at, plan)| self.commit(at, plan, source))
    }

    /// The encoder's copies of the segments that the window lacks, up to the point of takeover.
    /// The previous source may have failed before any relay had fetched them.
    pub(super) fn missing(&self, window: &Snapshot, source: &Arc<SourceInfo>) -> Vec<Outgoing> {
        let of_lane = |lane| missing(lane, window, self.inherited.1, source);
        self.lanes.iter().filter_map(of_lane).flatten().collect()
    }

    /// What the encoder could add to a stream that last advanced at `seen`. If its source
    /// `is_gone`, the encoder need not prove that it has outlived the source's.
    pub(super) fn supply(
        &self,
        now: Instant,
        tails: &Tails,
        seen: Instant,
        is_gone: bool,
    ) -> Supply {
        let ready = || self.variants().filter(|lane| lane.progress.is_some());
        let matched = |lane: &Lane| lane.find(tails.get(&lane.spec.name)?.digest?, seen);
        let is_same_encoder = ready().any(|lane| matched(lane).is_some());
        let due = ready().filter_map(|lane| {
            if is_same_encoder {
                let chunk = lane.chunks.get(matched(lane)? + 1)?;
                return Some(chunk.arrived + tolerance(chunk.duration()));
            }
            let newest = lane.chunks.back()?;
            let is_recent = now - newest.end <= 2 * newest.duration() || tails.is_empty();
            let unopposed = (is_gone && is_recent).then_some(newest.arrived.min(seen));
            unopposed.or_else(|| lane.outlived_at(seen))
        });
        match due.min() {
            Some(due) => Supply::Segment(due),
            None if self.has_ended() => Supply::End,
            None if ready().next().is_some() => Supply::Starting,
            None => Supply::Nothing,
        }
    }

    /// Whether the encoder has ended all qualities.
    pub(super) fn has_ended(&self) -> bool {
        self.variants().next().is_some() && self.variants().all(Lane::has_ended)
    }

    /// The tracks, each with its next number if it has one.
    pub(super) fn tracks(&self) -> impl Iterator<Item = (Arc<Track>, Option<u64>)> {
        self.lanes
            .iter()
            .map(|lane| (lane.track(), lane.tail.map(|tail| tail.next)))
    }

    pub(super) fn layout(&self) -> Vec<Declaration> {
        self.layout.clone()
    }

    pub(super) fn clock(&self) -> Clock {
        self.clock
    }

    /// Looks for the stream's last segments among the encoder's, qualities first.
    fn match_digests(&mut self) {
        for wants_variant in [true, false] {
            for lane in &mut self.lanes {
                let may_match = self
                    .anchor
                    .map_or(wants_variant, |anchor| anchor.is_seamless);
                if !may_match || lane.is_variant() != wants_variant || lane.cursor.is_some() {
                    continue;
                }
                let tail = lane.tail.filter(|_| lane.progress.is_some());
                let find = |tail: Tail| Some((tail, lane.find(tail.digest?, self.inherited.1)?));
                let Some((tail, index)) = tail.and_then(find) else {
                    continue;
                };
                if self.anchor.is_none() {
                    let chunk = &lane.chunks[index];
                    self.clock.compare(tail.end_ms, chunk.end);
                    self.anchors += 1;
                    self.anchor = Some(Anchor {
                        first: (tail.next, tail.end_ms),
                        breaks: tail.discontinuity_sequence,
                        is_seamless: true,
                        number: tail.next - 1,
                        sequence: chunk.sequence,
                        end: chunk.end,
                    });
                }
                lane.seek(index);
                lane.anchor = self.anchors;
            }
        }
    }

    fn plan(&self, lane: &Lane) -> Option<Placement> {
        let common = self.common_next();
        let index = match lane.cursor.zip(lane.tail) {
            Some((cursor, tail)) => {
                let index = cursor.following;
                let chunk = lane.chunks.get(index)?;
                let lost = chunk.sequence.saturating_sub(cursor.sequence + 1);
                let number = tail.next.saturating_add(lost);
                if chunk.run == cursor.run && (lost <= LOST_MAX || number <= common + 1) {
                    return Some(Placement {
                        index,
                        number,
                        junction: Junction::Continues,
                    });
                }
                index
            }
            None => lane.progress.map(|_| lane.run_start())?,
        };
        if let Some(anchor) = self.anchor.filter(|_| lane.anchor < self.anchors) {
            let plan = follow(&anchor, lane, index)?;
            if plan.number <= common + SKEW_MAX || !lane.is_variant() {
                return Some(plan);
            }
        }
        let is_new = self.inherited.0.values().all(|tail| tail.end_ms == 0);
        let wanted = if is_new { lane.opening() } else { 1 };
        let index = match lane.cursor {
            Some(_) => index,
            None if lane.is_variant() => index.max(lane.chunks.len().saturating_sub(wanted)),
            None => return None,
        };
        lane.chunks.get(index).map(|_| Placement {
            index,
            number: own_number(lane, common),
            junction: Junction::SetsAnchor,
        })
    }

    fn commit(&mut self, at: usize, plan: Placement, source: &Arc<SourceInfo>) -> Vec<Outgoing> {
        let (lane, common) = (&self.lanes[at], self.common_next());
        let chunk = lane.chunks[plan.index].clone();
        let is_seamless = self.anchor.is_some_and(|it| it.is_seamless) && lane.cursor.is_none();
        let is_break = plan.junction == Junction::SetsAnchor
            || (plan.junction == Junction::FollowsAnchor && !is_seamless);
        let mut outgoing = gaps(lane, plan.number, &chunk, source);
        let tail = outgoing
            .last()
            .map(|gap| Tail::after(&gap.info))
            .or(lane.tail);
        // The tail of an earlier event has only a number.
        let tail = tail.filter(|tail| tail.end_ms > 0);
        let discontinuity = tail.is_some() && (is_break || chunk.is_discontinuous);
        let of_others = self
            .variants()
            .filter_map(|it| Some(it.tail?.discontinuity_sequence));
        let before = tail.map(|it| it.discontinuity_sequence).or(of_others.max());
        let own = before.unwrap_or(0) + u64::from(discontinuity);
        // Players match tracks by this number, also one that was absent at earlier breaks.
        let shared = self.anchor.filter(|_| discontinuity && is_break);
        let shared = shared.map(|it| it.breaks + u64::from(plan.junction == Junction::SetsAnchor));
        let mut info = SegmentInfo {
            wall_ms: self.start_ms(&chunk, plan, tail),
            discontinuity,
            discontinuity_sequence: own.max(shared.unwrap_or(0)),
            ..describe(lane, plan.number, &chunk, source)
        };
        if plan.junction == Junction::SetsAnchor {
            let number = if lane.is_variant() {
                plan.number
            } else {
                common
            };
            self.anchors += 1;
            self.anchor = Some(Anchor {
                first: (number, info.wall_ms),
                breaks: info.discontinuity_sequence,
                is_seamless: false,
                number,
                sequence: chunk.sequence,
                end: chunk.end,
            });
        }
        let lane = &mut self.lanes[at];
        lane.seek(plan.index);
        lane.tail = Some(Tail::after(&info));
        if plan.junction != Junction::Continues {
            lane.anchor = self.anchors;
        } else if let Some(anchor) = &mut self.anchor
            && lane.is_variant()
            && lane.anchor == self.anchors
        {
            (anchor.number, anchor.sequence, anchor.end) = (plan.number, chunk.sequence, chunk.end);
        }
        info.tags = self.tags(&chunk, info.wall_ms);
        let Chunk { data, init, .. } = chunk;
        outgoing.push(Outgoing { info, data, init });
        outgoing
    }

    /// The tags of a segment that starts at `wall_ms` in the stream.
    fn tags(&mut self, chunk: &Chunk, wall_ms: u64) -> Vec<String> {
        let ahead_ms = chunk
            .date_ms
            .map_or(0, |it| wall_ms.wrapping_sub(it).cast_signed());
        let ranges = chunk
            .ranges
            .iter()
            .map(|it| self.timeline.tag(it, ahead_ms));
        let independent = chunk.is_independent.then(|| INDEPENDENT.to_owned());
        ranges.chain(independent).collect()
    }

    /// The start of a segment in Unix ms, usually the end of its predecessor. Times that are ahead
    /// of the clock approach it slowly, and after a pause they catch up at once.
    fn start_ms(&self, chunk: &Chunk, plan: Placement, tail: Option<Tail>) -> u64 {
        let by_clock = self
            .clock
            .unix_ms(chunk.end)
            .saturating_sub(chunk.duration_ms.into());
        let end_ms = tail.map_or(0, |tail| tail.end_ms);
        let (first, duration_ms) = (self.anchor.map(|it| it.first), u64::from(chunk.duration_ms));
        match (plan.junction, first) {
            (Junction::Continues, _) if by_clock <= end_ms + duration_ms + 1_000 => {
                by_clock.clamp(end_ms.saturating_sub(duration_ms / 8), end_ms)
            }
            (Junction::FollowsAnchor, Some((number, ms))) if number == plan.number => {
                ms.max(end_ms)
            }
            _ => by_clock.max(end_ms),
        }
    }

    /// The lowest number that no quality has used.
    fn common_next(&self) -> u64 {
        let own = self.variants().filter_map(|lane| lane.tail);
        // With other tracks than the stream had, numbers still go on.
        let inherited = || self.inherited.0.values().map(|tail| tail.next).max();
        own.map(|tail| tail.next)
            .max()
            .or_else(inherited)
            .unwrap_or(0)
    }

    fn variants(&self) -> impl Iterator<Item = &Lane> {
        self.lanes.iter().filter(|lane| lane.is_variant())
    }

    fn lane_mut(&mut self, name: &str) -> Option<&mut Lane> {
        self.lanes.iter_mut().find(|lane| lane.spec.name == name)
    }
}
