//! Gradual improvement of the tree: each attached member drifts towards a cheaper parent.

mod choice;

use self::choice::Attachment;
pub(crate) use self::choice::Choice;
use crate::{
    Event, config,
    ctx::Ctx,
    discovery::Discovery,
    wire::{OfferKind, Pressure},
};

/// Maximum number of switches to a costlier edge with less delay, per knob value. Edge reversals
/// consider only cost, so without this limit the two could undo each other forever.
const COSTLIER_SWITCHES_MAX: u8 = 2;

/// In a shaped tree, a switch must shorten the RTT to the root by this much. Smaller gains are not
/// worth a catch-up.
const SHORTCUT_US_MIN: u32 = 80_000;

/// The RTT that is as bad as one more level, where a frame waits about 60 ms for its turn.
const LEVEL_US: u32 = 120_000;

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
        if tree.is_shaped() {
            return shortcut(cx, discovery);
        }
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
        let candidates = discovery.candidates(cx);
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

/// In a shaped tree: chooses the free regular slot with the shortest path, at the member's own
/// level or above. Such a switch makes no level weaker, so it does not undo the shaping.
fn shortcut(cx: &Ctx<'_>, discovery: &Discovery) -> Option<Choice> {
    let delay_max_us = cx.tree.delay_us().saturating_sub(SHORTCUT_US_MIN);
    let weighed = discovery.candidates(cx).into_iter().filter_map(|it| {
        let above = u32::try_from(discovery.peer(it.id)?.path.len()).ok()?;
        let levels = u32::from(cx.tree.depth()).checked_sub(above + 1)?;
        // A member of unknown position seems to be at the top, so its levels do not count yet.
        let saved_us = if above == 0 { 0 } else { levels * LEVEL_US };
        let delay_us = i64::from(it.delay_us) + i64::from(it.rtt_us) - i64::from(saved_us);
        (it.has_slot && delay_us < delay_max_us.into()).then_some((delay_us, it))
    });
    let (_, best) = weighed.min_by_key(|(delay_us, it)| (!it.fresh, *delay_us, it.id))?;
    Some(if best.fresh {
        Choice::Offer(best.id, OfferKind::Cheaper)
    } else {
        Choice::Ask(best.id)
    })
}
