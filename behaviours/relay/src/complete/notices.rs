//! Decides whether a sink has missed frames, also while no new frame arrives to report it.

use std::time::Duration;

use super::{Complete, Role, activity::time_of, cursor::Cursor};
use crate::{
    command::Notice,
    context::Ctx,
    segments::{Segments, incarnation, incarnation_start},
};

/// Time for which frames must seem lost before a notice reports it. An upstream node that lacks
/// them first has to ask its own upstream neighbour.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

/// What a sink without pending frames can expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outlook {
    /// Frames are on their way, or the upstream neighbour has not reported its own.
    Unknown,
    /// The sink has all frames that were sent.
    Current,
    /// Frames are missing, and no node offers them.
    Lost,
}

impl Complete {
    /// Whether `cursor` misses frames if it continues at `seq` instead of `next`.
    pub(super) fn misses(&self, cursor: &Cursor, next: u64, seq: u64) -> bool {
        if seq <= next {
            return false;
        }
        if incarnation(seq) == incarnation(next) || seq > incarnation_start(seq) {
            return true;
        }
        match self.statement {
            Some(statement) if statement.incarnation >= incarnation(seq) => statement.reaches(next),
            // A released node hides the end, which a sink that has been away may have missed.
            Some(_) | None => cursor.is_returning,
        }
    }

    /// Whether a `cursor` that still searches for its first frame, and finds it at `seq`, has
    /// missed frames of an earlier incarnation.
    pub(super) fn misses_predecessor(&self, ctx: &Ctx<'_>, cursor: &Cursor, seq: u64) -> bool {
        let (Some(statement), Some(seek)) = (self.statement, &cursor.seek) else {
            return false;
        };
        // At the source, a sink without a position is the sending program itself, or a new one.
        self.role != Role::Source
            && statement.incarnation == incarnation(seq)
            && statement.is_owed(ctx.now, seek.since())
    }

    /// Emits the notices that are due. Returns whether another one may follow.
    pub(super) fn tick_notices(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut is_pending = false;
        for index in 0..self.cursors.len() {
            let outlook = self.outlook(ctx, &self.cursors[index]);
            let cursor = &mut self.cursors[index];
            let is_lost = outlook == Outlook::Lost && !cursor.is_notified;
            cursor.lost_ticks = if is_lost { cursor.lost_ticks + 1 } else { 0 };
            let has_gap = is_lost && time_of(ctx, cursor.lost_ticks) >= NOTICE_DELAY;
            is_pending |= is_lost && !has_gap;
            cursor.is_notified |= has_gap;
            let is_back = outlook == Outlook::Current && std::mem::take(&mut cursor.is_returning);
            if has_gap || is_back {
                ctx.out.notify(Notice {
                    att: cursor.att,
                    flow: self.name.id,
                    has_gap,
                });
            }
        }
        is_pending
    }

    fn outlook(&self, ctx: &Ctx<'_>, cursor: &Cursor) -> Outlook {
        if cursor.has_gap {
            return Outlook::Lost;
        }
        let offered = self.offered();
        let (Some(&(first, _)), Some(&(_, end))) = (offered.runs().first(), offered.runs().last())
        else {
            return Outlook::Unknown;
        };
        let Some(next) = cursor.next.filter(|_| cursor.seek.is_none()) else {
            let is_lost = self.misses_predecessor(ctx, cursor, first);
            return if is_lost {
                Outlook::Lost
            } else {
                Outlook::Unknown
            };
        };
        let resume = offered.resumes_after(next).unwrap_or(next);
        // The upstream neighbour may lack the same frames, and still be in the old incarnation.
        let is_cut_off = end <= next && self.statement.is_some_and(|it| it.reaches(next));
        let is_behind = self.stable >= resume && incarnation(self.stable) == incarnation(resume);
        if self.ring.get(next).is_some() {
            Outlook::Unknown
        } else if is_cut_off || self.misses(cursor, next, resume) {
            Outlook::Lost
        } else if resume < end || is_behind {
            Outlook::Unknown
        } else {
            Outlook::Current
        }
    }

    /// The frames that this node can still obtain; none while that is not known.
    fn offered(&self) -> Segments {
        let Some(up) = self.upstreams.first() else {
            return self.ring.segments();
        };
        // Any neighbour may have the frames of a former source.
        if !up.confirmed || self.role == Role::Former {
            return Segments::EMPTY;
        }
        let mut offered = up.segments;
        if let Some(start) = up.start.filter(|_| offered.runs().is_empty()) {
            offered.push(start, start);
        }
        offered
    }
}
