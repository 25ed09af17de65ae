//! Acknowledgement timeouts of planned flows.

use std::time::Duration;

use opus_core::Time;

use super::{
    PlanRouter, earliest,
    rule::{AckMode, Awaited, RetryPath},
};
use crate::{
    context::{Ctx, Timer},
    stats::FlowStats,
};

/// A timer that fires this late means that the node stalled, so replies may be waiting unread.
const STALL_THRESHOLD: Duration = Duration::from_millis(3);
/// Extra time that a stalled node gets to read those replies.
const CATCH_UP: Duration = Duration::from_millis(3);

impl PlanRouter {
    /// Retransmits the frames whose acknowledgement is overdue.
    pub(crate) fn on_timeout(&mut self, ctx: &mut Ctx<'_>, stats: &mut FlowStats) {
        // A timer set for another frame must not shorten the catch-up period.
        if let Some(until) = self.stalled_at.map(|at| at + CATCH_UP)
            && ctx.now < until
        {
            ctx.timers.set(Timer::AckTimeout(self.name.at), until);
            return;
        }
        let stalled_at = self.stalled_at.take();
        if stalled_at.is_none()
            && self
                .first_due()
                .is_some_and(|due| due + STALL_THRESHOLD < ctx.now)
        {
            self.stalled_at = Some(ctx.now);
            ctx.timers
                .set(Timer::AckTimeout(self.name.at), ctx.now + CATCH_UP);
            return;
        }
        let until = stalled_at.unwrap_or(ctx.now);
        for at in 0..self.parts.len() {
            for link in 0..self.parts[at].outbound.len() {
                for ack_mode in AckMode::ALL {
                    while let Some(sent) =
                        self.parts[at].outbound[link].pop_missing(until, ack_mode)
                    {
                        if self.stop_awaiting(at, link, (sent.seq, sent.again)) {
                            self.parts[at].outbound[link].on_missing(sent, ack_mode);
                            self.retransmit(ctx, (at, link), sent.seq, RetryPath::Other, stats);
                        }
                    }
                }
            }
        }
        self.arm(ctx);
    }

    /// Sets the timer for the earliest outstanding reply.
    fn arm(&mut self, ctx: &mut Ctx<'_>) {
        let next = self.first_due();
        self.wake_at(ctx, next);
    }

    /// Deadline of the earliest outstanding reply. Discards answered entries on the way.
    fn first_due(&mut self) -> Option<Time> {
        let mut next: Option<Time> = None;
        for part in &mut self.parts {
            let epoch = part.epoch;
            for (link, state) in part.outbound.iter_mut().enumerate() {
                let is_awaited = |sent: &Awaited| {
                    let kept = self.kept.get(sent.seq);
                    let kept = kept.filter(|kept| kept.epoch == epoch);
                    kept.is_some_and(|kept| kept.marks.awaits(link, sent.again))
                };
                for awaited in &mut state.awaited {
                    while awaited.front().is_some_and(|sent| !is_awaited(sent)) {
                        awaited.pop_front();
                    }
                    next = earliest(next, awaited.front().map(|sent| sent.due));
                }
            }
        }
        next
    }
}
