//! Demand for slots, derived from the rate at which local clients look up each service.

use std::collections::BTreeMap;

use opus_apps::{Component, Spec};
use opus_core::OverlayId;

/// Smoothing time of the lookup rate, in samples of one second.
const SMOOTHING: f32 = 3.0;
/// A sample this many standard deviations above the rate counts as a flash crowd.
const CROWD_DEVIATIONS: f32 = 3.0;
/// Demand is reported again when it has changed by more than this fraction.
const CHANGE_MIN: f64 = 0.05;
/// Seconds for which a single lookup keeps its demand, up to [`HELD_SLOTS_MAX`]. Rare requests
/// thus count as steady.
const HELD_S: u32 = 12;
const HELD_SLOTS_MAX: f32 = 0.005;
/// Seconds for which [`TRACE`] of that remains. It keeps the replica, but yields to other clients.
const TRACE_S: u32 = 25;
const TRACE: f32 = 0.02;

/// The slots that local clients need for each service, as last reported to the market.
#[derive(Debug, Default)]
pub(super) struct ClientDemand {
    /// Bounded by the services that the node subscribes to.
    reported: BTreeMap<OverlayId, f64>,
}

impl ClientDemand {
    /// Takes the slots that each service needs now, and returns the services whose demand must be
    /// reported again.
    ///
    /// `spec` looks up the spec of a service. A service has no demand if its spec is unknown, or if
    /// it has no program that could run in a slot.
    pub(super) fn update<'a>(
        &mut self,
        mut needs: BTreeMap<OverlayId, f64>,
        spec: impl Fn(OverlayId) -> Option<&'a Spec>,
    ) -> Vec<OverlayId> {
        needs.retain(|&app, slots| *slots > 0.0 && spec(app).is_some_and(has_program));
        let mut changed = Vec::new();
        for (&app, &slots) in &needs {
            let before = self.slots(app);
            if (slots - before).abs() > CHANGE_MIN * before {
                self.reported.insert(app, slots);
                changed.push(app);
            }
        }
        let ended = self.reported.keys().filter(|app| !needs.contains_key(app));
        changed.extend(ended);
        self.reported.retain(|app, _| needs.contains_key(app));
        changed
    }

    /// The demand to report for a service, in slots.
    pub(super) fn slots(&self, app: OverlayId) -> f64 {
        self.reported.get(&app).copied().unwrap_or_default()
    }
}

/// The smoothed rate of lookups per second, after a second with `lookups` of them.
///
/// A flash crowd takes effect immediately. Otherwise the slots that it needs could be sold while
/// the mean is still rising.
pub(super) fn rate_after(rate: f32, lookups: f32) -> f32 {
    let noise = CROWD_DEVIATIONS * (rate + 1.0).sqrt();
    if lookups > rate + noise {
        lookups
    } else {
        rate + (lookups - rate) / SMOOTHING
    }
}

/// The slots for `rate` lookups per second that each `need` some, `idle_s` after the last one.
pub(super) fn slots_for(rate: f32, need: f32, idle_s: u32) -> f64 {
    if rate <= 0.0 || idle_s >= TRACE_S {
        return 0.0;
    }
    let held = (need / SMOOTHING).min(HELD_SLOTS_MAX);
    let held = if idle_s < HELD_S { held } else { held * TRACE };
    (rate * need).max(held).into()
}

pub(super) fn has_program(spec: &Spec) -> bool {
    let mut components = spec.components.iter();
    components.any(|component| !matches!(component, Component::Relay))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_lookup_is_held_then_fades_and_ends() {
        let slots = [0, 11, 12, 25].map(|idle_s| slots_for(1e-4, 3e-4, idle_s));
        let millionths = slots.map(|it| (it * 1e6).round()).to_vec();
        assert_eq!(millionths, [100.0, 100.0, 2.0, 0.0]);
        assert!(slots_for(0.0, 1.0, 0) <= 0.0, "no lookup yet");
    }

    #[test]
    fn flash_crowd_counts_immediately_and_noise_is_smoothed() {
        assert!((rate_after(5.0, 50.0) - 50.0).abs() < 1e-6);
        assert!(rate_after(5.0, 10.0) < 8.0);
        let settled = (0..20).fold(50.0, |rate, _| rate_after(rate, 5.0));
        assert!((settled - 5.0_f32).abs() < 0.5, "{settled}");
        assert!(rate_after(50.0, 5.0) > 30.0, "the crowd may return");
    }
}
