//! Detects a parent that is alive but does not deliver, whatever it claims.
//!
//! Members report their progress with their tree position. A member is *starved* if it lacks frames
//! that its grandparent has had for a while, or misses a larger share of them. It asks the
//! grandparent after a gap or a silence. Any other member's progress counts too, but much later:
//! the cause may be further up, where another member is about to act.
//!
//! If the next parent starves it as well, the member's own line is the likely cause, and it leaves
//! less and less often.

use std::time::Duration;

use opus_core::{Backoff, NodeId, Time};

use crate::{config, ctx::Ctx, discovery::Discovery, local::Timer, wire::NewestFrame};

/// Time for which a member may lack a frame: 500 ms, plus the interval of its node's reports.
const PATIENCE: Duration = Duration::from_millis(700);
/// The same for the frames of a distant member, and for complete flows, which lag by a window.
const PATIENCE_LONG: Duration = Duration::from_secs(3);
/// Fewer missing frames may just be the lost end of a stream.
const LAG_FRAMES_MIN: u64 = 3;
/// Percentage points from which one member misses clearly more than another.
pub(crate) const MISSED_POINTS: u8 = 10;
/// A pause of the node's reports from which a stream is silent: one report is missing.
const SILENCE: Duration = Duration::from_millis(400);
/// The same for a stream of lone frames, which pauses after each. Earlier queries would outnumber
/// its frames, and could hardly find a lag of [`LAG_FRAMES_MIN`].
const SILENCE_SPARSE: Duration = Duration::from_millis(2_500);
/// Shortest interval between two queries of the grandparent.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// A silence causes queries for this long. Gossip covers the time after it.
const ASKS_FOR: Duration = Duration::from_secs(4);
/// Reports in a row, each within [`ASKS_FOR`] of the last, after which a silence is suspicious.
const STEADY_REPORTS: u8 = 5;
/// Starvation lasts this long after its last evidence.
const EVIDENCE_FOR: Duration = Duration::from_secs(3);
/// A member that is starved this soon after it left a parent suspects its own line.
const RELAPSE_WITHIN: Duration = Duration::from_secs(30);
/// Relapses in a row that cause no wait, if the parent is their likely cause.
const EXCUSES_MAX: u8 = 4;
/// The wait before such a member leaves again.
const BACKOFF: Backoff = Backoff::from_secs(10, 300);

/// A member's comparison of its progress with other members' progress.
#[derive(Debug, Default)]
pub(crate) struct Starvation {
    /// The deadline of the overlay's frames; `None` for complete flows, and before the first frame.
    deadline: Option<Duration>,
    arrivals: Arrivals,
    attached_at: Time,
    asked_at: Time,
    /// Frames that the grandparent or the parent has, and frames that another member has.
    near: Option<Lag>,
    far: Option<Lag>,
    /// Whether the parent's last report shows that it lacks the same frames.
    is_parent_behind: bool,
    /// The first and the last evidence of the current run.
    evidence: Option<(Time, Time)>,
    starved_until: Time,
    /// When the member last left a parent as starved.
    left_at: Option<Time>,
    /// Parents in a row that starved it, not counting the first.
    relapses: u32,
    excuses: u8,
    leaves_from: Time,
}

/// The rhythm of the node's reports that frames have arrived.
#[derive(Debug, Default)]
struct Arrivals {
    last_at: Time,
    steady_reports: u8,
    /// Reports in a row of a single frame.
    lone_reports: u8,
}

impl Arrivals {
    fn record(&mut self, now: Time, frames: u64) {
        let extend = |run: u8, continues: bool| if continues { run.saturating_add(1) } else { 0 };
        self.steady_reports = extend(self.steady_reports, now.since(self.last_at) <= ASKS_FOR);
        self.lone_reports = extend(self.lone_reports, frames == 1);
        self.last_at = now;
    }

    /// The pause from which the stream is silent.
    const fn silence_min(&self) -> Duration {
        if self.lone_reports >= STEADY_REPORTS {
            SILENCE_SPARSE
        } else {
            SILENCE
        }
    }
}

/// A frame that another member has, and this one lacks.
#[derive(Clone, Copy, Debug)]
struct Lag {
    flow: u64,
    top: u64,
    /// When the other member received it.
    since: Time,
    /// When this member learnt of it, and the bytes that it had received then.
    noted: (Time, u64),
}

impl Starvation {
    pub(crate) fn is_starved(&self, now: Time) -> bool {
        now < self.starved_until
    }

    /// Whether several parents in a row have starved the member.
    pub(crate) const fn suspects_own_line(&self) -> bool {
        self.relapses > 0
    }

    /// Whether the member should look for another parent.
    pub(crate) fn wants_to_leave(&self, now: Time) -> bool {
        self.is_starved(now) && self.leaves_from <= now
    }

    /// Starts afresh with a new parent. `was_starved`: the member left the previous one for that.
    pub(crate) fn on_attached(&mut self, now: Time, was_starved: bool) {
        self.attached_at = now;
        self.near = None;
        self.far = None;
        self.is_parent_behind = false;
        self.evidence = None;
        self.starved_until = Time::ZERO;
        if was_starved {
            self.left_at = Some(now);
        }
    }

    /// Records that the member's own flow has advanced by `frames`.
    pub(crate) fn on_progress(&mut self, now: Time, frames: u64, deadline: Option<Duration>) {
        self.arrivals.record(now, frames);
        self.deadline = deadline;
    }

    /// Compares the progress of `from` with the member's own.
    pub(crate) fn compare(&mut self, cx: &Ctx<'_>, from: NodeId, theirs: NewestFrame) {
        let (now, feed) = (cx.local.now, cx.tree.feed());
        let age = Duration::from_millis(theirs.age_ms.into());
        // Earlier frames are not owed to the member.
        if !is_watched(cx) || now.since(self.attached_at) < age + SILENCE {
            return;
        }
        let is_near = cx.tree.path().take(2).any(|id| id == from);
        let is_flowing = now.since(self.arrivals.last_at) < ASKS_FOR && age < ASKS_FOR;
        let misses_less =
            is_flowing && feed.missed() >= theirs.missed.saturating_add(MISSED_POINTS);
        let is_ahead = theirs.top >= feed.top(theirs.flow).saturating_add(LAG_FRAMES_MIN);
        if cx.tree.parent_id() == Some(from) {
            self.is_parent_behind = !misses_less && !is_ahead;
        }
        if is_near && misses_less {
            self.starve(cx);
        }
        if is_ahead {
            let lag = if is_near {
                &mut self.near
            } else {
                &mut self.far
            };
            lag.get_or_insert(Lag {
                flow: theirs.flow,
                top: theirs.top,
                since: Time(now.0.saturating_sub(u64::from(theirs.age_ms) * 1_000)),
                noted: (now, feed.bytes()),
            });
        }
    }

    /// Judges the lags that are old enough, queries the grandparent if need be, and sets the timer.
    pub(crate) fn review(&mut self, cx: &mut Ctx<'_>, known: &mut Discovery) {
        let now = cx.local.now;
        if !is_watched(cx) {
            self.on_attached(self.attached_at, false);
            return;
        }
        let rtt_us = cx.tree.parent().map_or(0, |parent| parent.rtt_us);
        let base = if self.deadline.is_some() {
            PATIENCE
        } else {
            PATIENCE_LONG
        };
        let patience = base + Duration::from_micros(rtt_us.into());
        let rate = self.deadline.and(cx.tree.measured_rate()).unwrap_or(0);
        // Any member can invent progress, so a distant one counts only while frames are scarce.
        let is_starved = judge(cx, &mut self.near, patience, rate, self.deadline)
            | judge(cx, &mut self.far, patience.max(PATIENCE_LONG), rate, None);
        if is_starved {
            self.starve(cx);
        }

        if now.since(self.starved_until.max(self.attached_at)) > RELAPSE_WITHIN {
            self.relapses = 0;
            self.excuses = 0;
        }
        let silence = now.since(self.arrivals.last_at);
        // Large frames arrive singly from a parent that is too slow for them.
        let silence_min = if cx.tree.feed().is_bulk() {
            SILENCE
        } else {
            self.arrivals.silence_min()
        };
        let expects_frames = self.arrivals.steady_reports >= STEADY_REPORTS && silence <= ASKS_FOR;
        // Only a tree with failover keeps a connection to the grandparent.
        let interval = if cx.tree.limits_senders() || self.has_evidence(now) {
            ASK_INTERVAL
        } else {
            ASK_INTERVAL.max(silence / 2)
        };
        let has_just_left = (self.excuses > 0 || !cx.tree.feed().is_bulk())
            && self.left_at.is_some_and(|at| now.since(at) <= ASKS_FOR);
        let has_doubts = self.has_evidence(now)
            || ((self.far.is_some() || has_just_left) && silence >= SILENCE)
            || (expects_frames
                && (silence >= silence_min || cx.tree.feed().missed() >= MISSED_POINTS))
            || (expects_frames
                && cx.tree.limits_senders()
                && now.since(self.asked_at) >= config::HEARTBEAT);
        if has_doubts && now.since(self.asked_at) >= interval && cx.tree.explores() {
            self.asked_at = now;
            ask_ancestors(cx, known);
        }
        if has_doubts || self.near.is_some() || self.far.is_some() {
            cx.set_timer(Timer::Starvation, now + ASK_INTERVAL / 4);
        } else if expects_frames {
            cx.set_timer(Timer::Starvation, self.arrivals.last_at + silence_min);
        }
    }

    fn has_evidence(&self, now: Time) -> bool {
        self.evidence
            .is_some_and(|(_, last)| now.since(last) < EVIDENCE_FOR)
    }

    fn starve(&mut self, cx: &Ctx<'_>) {
        let now = cx.local.now;
        let first = self.evidence.filter(|_| self.has_evidence(now));
        let first = first.map_or(now, |(first, _)| first);
        self.evidence = Some((first, now));
        // A parent that is starved itself gets the time to move, with its whole branch.
        if self.is_parent_behind && now.since(first) < PATIENCE_LONG {
            return;
        }
        let is_relapse = self
            .left_at
            .take()
            .is_some_and(|at| now.since(at) <= RELAPSE_WITHIN);
        // A weak line of its own would still pass some frames.
        let feed = cx.tree.feed();
        let is_cut_off =
            feed.bytes() == 0 || (now.since(self.arrivals.last_at) >= PATIENCE && !feed.is_bulk());
        if is_relapse && is_cut_off && self.excuses < EXCUSES_MAX {
            self.excuses += 1;
        } else if is_relapse {
            self.leaves_from = now + BACKOFF.nth(self.relapses);
            self.relapses += 1;
        }
        self.starved_until = now + EVIDENCE_FOR;
    }
}

/// Whether another parent could help. All paths lead to the root. A parent's claim that it has lost
/// the root is no excuse.
fn is_watched(cx: &Ctx<'_>) -> bool {
    let parent = cx.tree.parent_id();
    parent.is_some_and(|id| id != cx.tree.root().id)
}

/// Removes a `lag` that has ended or has lasted too long. Returns whether it has lasted too long.
///
/// A parent needs longer than the `patience` to pass on a burst. That is in order for a quarter of
/// the `deadline`, while the frames arrive at half of the stream's `rate` or more.
fn judge(
    cx: &Ctx<'_>,
    lag: &mut Option<Lag>,
    patience: Duration,
    rate: u32,
    deadline: Option<Duration>,
) -> bool {
    let (now, feed) = (cx.local.now, cx.tree.feed());
    lag.take_if(|it| feed.top(it.flow) >= it.top);
    let is_overdue = |it: &mut Lag| {
        let (lacking, watched) = (now.since(it.since), now.since(it.noted.0));
        let is_slow = feed.bytes() - it.noted.1 <= (watched * (rate / 2)).as_secs();
        let is_late = deadline.is_some_and(|deadline| lacking >= deadline / 4);
        lacking >= patience && watched >= SILENCE && (is_slow || is_late)
    };
    lag.take_if(is_overdue).is_some()
}

fn ask_ancestors(cx: &mut Ctx<'_>, known: &mut Discovery) {
    if let Some(parent) = cx.tree.parent_id() {
        known.query(cx, parent);
    }
    let Some(grandparent) = cx.tree.grandparent().cloned() else {
        return;
    };
    if cx.local.connections.connected(grandparent.id) || cx.local.rtt(grandparent.id).is_some() {
        known.query(cx, grandparent.id);
    } else if !cx.local.rtts.unreachable(cx.local.now, grandparent.id) {
        // A measurement also passes the address to the node.
        cx.measure(&grandparent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_of_lone_frames_excuses_longer_pauses() {
        let mut arrivals = Arrivals::default();
        for second in 0..STEADY_REPORTS.into() {
            assert_eq!(arrivals.silence_min(), SILENCE);
            arrivals.record(Time::from_secs(second), 1);
        }
        assert_eq!(arrivals.silence_min(), SILENCE_SPARSE);

        arrivals.record(Time::from_secs(6), 2);
        assert_eq!(arrivals.silence_min(), SILENCE);
    }
}
