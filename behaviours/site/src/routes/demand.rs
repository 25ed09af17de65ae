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
/// Demand up to this many slots counts as none.
const SLOTS_NEGLIGIBLE: f64 = 1e-3;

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
        needs.retain(|&app, slots| *slots > SLOTS_NEGLIGIBLE && spec(app).is_some_and(has_program));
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

fn has_program(spec: &Spec) -> bool {
    let mut components = spec.components.iter();
    components.any(|component| !matches!(component, Component::Relay))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flash_crowd_counts_immediately_and_noise_is_smoothed() {
        assert!((rate_after(5.0, 50.0) - 50.0).abs() < 1e-6);
        assert!(rate_after(5.0, 10.0) < 8.0);
        let settled = (0..20).fold(50.0, |rate, _| rate_after(rate, 5.0));
        assert!((settled - 5.0_f32).abs() < 0.5, "{settled}");
        assert!(rate_after(50.0, 5.0) > 30.0, "the crowd may return");
    }
}
