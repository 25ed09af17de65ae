//! The state that only the root of an overlay uses: its roster, its plan and its tuning.

use opus_apps::AppRef;
use opus_core::{OverlayId, Time};
use opus_model::audience::Choice;

pub use self::knob::KnobChoice;
use self::{copies::Copies, knob::KnobTuner};
pub(crate) use self::{
    handover::Handover,
    knob::set_knob,
    roster::{Roster, RosterEntry},
    sender_table::{Declared, SenderTable},
};
use crate::{ctx::Ctx, plans::Planner, timer::Timer};

mod copies;
mod handover;
mod knob;
mod roster;
mod sender_table;

/// The root's state of one overlay.
#[derive(Debug)]
pub(crate) struct RootState {
    pub(crate) roster: Roster,
    pub(crate) senders: SenderTable,
    pub(crate) handover: Handover,
    /// Present while frames need more than the tree.
    pub(crate) planner: Option<Box<Planner>>,
    knob: KnobTuner,
    copies: Copies,
}

impl RootState {
    pub(crate) fn new(members_max: usize) -> Self {
        Self {
            roster: Roster::new(members_max),
            senders: SenderTable::default(),
            handover: Handover::default(),
            planner: None,
            knob: KnobTuner::default(),
            copies: Copies::default(),
        }
    }

    /// Returns whether the next source must wait for the previous one's last frames.
    pub(crate) fn delays_handover(&self, now: Time) -> bool {
        let mut members = self.roster.iter();
        let is_joining = || members.any(|(_, it)| !it.has_joined && !it.lacks_parent(now));
        self.handover.must_wait(now, is_joining)
    }

    /// Re-evaluates the knob and the number of copies, if they are due.
    pub(crate) fn tune(&mut self, ctx: &mut Ctx, now: Time, overlay: OverlayId, app: &AppRef) {
        self.knob.evaluate(ctx, now, overlay, app, &self.roster);
        let Some(sinks) = self.copies.evaluate(ctx, now, overlay, &self.roster) else {
            return;
        };
        if let Some(planner) = &mut self.planner {
            planner.set_worthwhile(sinks);
        } else if !sinks.is_empty() {
            self.start_plan(now).set_worthwhile(sinks);
            ctx.timers.set_earliest(Timer::Plan(overlay), now);
        }
    }

    /// Returns the planner, creating it if necessary.
    pub(crate) fn start_plan(&mut self, now: Time) -> &mut Planner {
        self.planner
            .get_or_insert_with(|| Box::new(Planner::new(now)))
    }

    /// Releases the relay nodes, and returns all frames to the tree.
    pub(crate) fn end_plan(&mut self, ctx: &mut Ctx, overlay: OverlayId) {
        ctx.timers.clear(Timer::Plan(overlay));
        if let Some(mut planner) = self.planner.take() {
            planner.release(ctx, overlay);
        }
    }

    /// Discards the chosen knob, after the owner changed the spec's setting.
    pub(crate) fn reset_knob(&mut self) {
        self.knob = KnobTuner::default();
    }

    pub(crate) const fn knob_choice(&self) -> Option<KnobChoice> {
        self.knob.choice()
    }

    /// With many senders: returns the utility and cost of the second copy, while it is enabled.
    pub(crate) fn second_copy(&self) -> Option<Choice> {
        self.copies.second_copy()
    }
}
