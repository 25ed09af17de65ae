//! Gradual improvement of the tree: each attached member drifts towards a cheaper parent.

mod choice;

use self::choice::Attachment;
pub(crate) use self::choice::Choice;
use crate::{
    Event, config,
    ctx::Ctx,
    discovery::{Candidate, Discovery},
    wire::Pressure,
};

/// Maximum number of switches to a costlier edge with less delay, per knob value. Edge reversals
/// consider only cost, so without this limit the two could undo each other forever.
const COSTLIER_SWITCHES_MAX: u8 = 2;

/// The state of a member's parent choice under the current knob.
#[derive(Debug)]
pub(crate) struct Drift {
    costlier_switches_left: u8,
    /// Whether [`Event::BoundMissed`] was emitted for the current violation.
    reported_miss: bool,
}

impl Drift {
    pub(crate) const fn new() -> Self {
        Self {
            costlier_switches_left: COSTLIER_SWITCHES_MAX,
            reported_miss: false,
        }
    }

    /// Decides on the next step. `None` if the member cannot or may not improve its position.
    pub(crate) fn choose(&mut self, cx: &Ctx<'_>, discovery: &Discovery) -> Option<Choice> {
        let (local, tree) = (&*cx.local, &*cx.tree);
        if !tree.is_rooted(local) || !tree.explores() {
            return None;
        }
        let parent = tree.parent()?;
        let pressure = parent.pressure(local);
        let current = Attachment {
            direct_us: tree.direct_us()?,
            delay_us: tree.delay_us(),
            cost_us: match pressure {
                Pressure::None => parent.cost_us(local),
                Pressure::Move | Pressure::Yield | Pressure::Leave => u32::MAX,
            },
            slack_us: match pressure {
                Pressure::None | Pressure::Move => tree.slack_us(local),
                Pressure::Yield | Pressure::Leave => i64::MAX,
            },
            alpha_milli: tree.alpha_milli(),
            gain_milli: config::GAIN_MILLI,
            jitter_us: tree.vantage().jitter_us,
            weighs_delay: self.costlier_switches_left > 0,
            must_go: pressure == Pressure::Leave,
        };
        let mut candidates = discovery.candidates(cx);
        if tree.limits_senders() {
            // A full root makes no room for violators, and all of them would keep asking it.
            let may_have_slot = |root: &Candidate| root.has_slot && !tree.has_single_branch();
            candidates.retain(|other| other.id != tree.root().id || may_have_slot(other));
        }

        let choice = choice::choose(&current, &candidates);
        if let Choice::Offer(id, _) = choice
            && candidates
                .iter()
                .any(|it| it.id == id && it.cost_us > current.cost_us)
        {
            self.costlier_switches_left = self.costlier_switches_left.saturating_sub(1);
        }
        Some(choice)
    }

    /// Emits [`Event::BoundMissed`], once per violation.
    pub(crate) fn report_miss(&mut self, cx: &mut Ctx<'_>) {
        if !std::mem::replace(&mut self.reported_miss, true) {
            let overlay = cx.tree.overlay();
            cx.local.event(Event::BoundMissed { overlay });
        }
    }

    pub(crate) const fn on_bound_met(&mut self) {
        self.reported_miss = false;
    }
}
