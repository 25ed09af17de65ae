//! Load balancing: the root lowers the *pull*, a weight factor, of replicas that are busier than
//! the rest.
//!
//! Slots and distance determine where clients go (`replica.rs`), so near replicas fill first. The
//! resulting load reaches the root seconds later, and clients later still. If clients followed the
//! load directly, they would all move to the replica that was just idle. Above half the capacity,
//! the replicas would then be overloaded in turn. Instead, the root adjusts each pull slightly in
//! every refresh interval, until no replica is much busier than the mean.

use super::replica::{PULL_MIN, Replica};

/// Load up to which near replicas fill regardless of the others. Queues grow long above it.
pub(super) const ENOUGH: f32 = 0.75;
/// Exponent of the change in pull per step and unit of load. At twice this gain, loads oscillate
/// when reports take six seconds.
const GAIN: f32 = 0.4;
/// Load from which a replica is saturated, so that its true demand may be far higher.
const FULL: f32 = 0.98;
/// Assumed excess load of a saturated replica, as a multiple of the mean idle fraction.
const OVERRUN: f32 = 1.5;
/// Assumed load of a replica that reports none.
const LOAD_UNKNOWN: f32 = 0.5;

/// Runs one balancing step over all replicas of a service.
pub(super) fn balance(mut replicas: Vec<&mut Replica>) {
    let known = replicas.iter().map(|replica| {
        let load = replica.load().unwrap_or(LOAD_UNKNOWN);
        (replica.pull(), load, replica.slot_count())
    });
    let pulls = next(&known.collect::<Vec<_>>());
    for (replica, pull) in replicas.iter_mut().zip(pulls) {
        replica.set_pull(pull);
    }
}

/// Returns the next pull of each replica from its current pull, load and slots. The maximum is 1.
fn next(replicas: &[(f32, f32, f32)]) -> Vec<f32> {
    let slots: f32 = replicas.iter().map(|(.., slots)| slots).sum();
    let busy: f32 = replicas.iter().map(|(_, load, slots)| load * slots).sum();
    let mean = busy / slots.max(1.0);
    let pull = |&(pull, load, _): &(f32, f32, f32)| {
        let headroom = mean.max(ENOUGH) - load;
        let is_overrun = load >= FULL && mean < FULL;
        let headroom = if is_overrun {
            headroom.min(-OVERRUN * (1.0 - mean))
        } else {
            headroom
        };
        (pull * libm::expf(GAIN * headroom)).min(1.0)
    };
    let pulls: Vec<f32> = replicas.iter().map(pull).collect();
    let highest = pulls.iter().copied().fold(PULL_MIN, f32::max);
    let pulls = pulls.into_iter();
    pulls.map(|pull| (pull / highest).max(PULL_MIN)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// Returns the highest load at each step. `near` is each replica's weight by distance, and load
    /// reports are `late` steps old.
    fn fullest(near: &[f32], all: f32, late: usize) -> Vec<f32> {
        let mut pulls = vec![1.0; near.len()];
        let mut reports: VecDeque<Vec<f32>> = vec![vec![0.0; near.len()]; late].into();
        let step = |_| {
            let weights: Vec<f32> = near
                .iter()
                .zip(&pulls)
                .map(|(near, pull)| near * pull)
                .collect();
            let sum: f32 = weights.iter().sum();
            let loads = weights.iter().map(|weight| all * weight / sum);
            let loads: Vec<f32> = loads.collect();
            reports.push_back(loads.iter().map(|load| load.min(1.0)).collect());
            let reported = reports.pop_front().unwrap_or_default();
            let known = pulls
                .iter()
                .zip(reported)
                .map(|(&pull, load)| (pull, load, 1.0));
            pulls = next(&known.collect::<Vec<_>>());
            loads.into_iter().fold(0.0, f32::max)
        };
        (0..100).map(step).collect()
    }

    #[test]
    fn spreads_local_overload_without_oscillation() {
        let near = [1.0, 0.5, 0.25, 0.12, 0.06, 0.03, 0.02, 0.01];
        for late in 0..3 {
            for all in [2.0, 4.0, 6.5, 7.2] {
                let fullest = fullest(&near, all, late);
                let rest = fullest[60..].iter().copied().fold(0.0, f32::max);
                assert!(
                    fullest[0] > 1.0 && rest < 1.0,
                    "{all} after {late}: {fullest:?}"
                );
            }
        }
    }

    #[test]
    fn near_replica_keeps_its_share_under_light_load() {
        let fullest = fullest(&[1.0, 0.1], 0.7, 1);
        assert!(
            fullest.iter().all(|load| (load - 0.636).abs() < 0.01),
            "{fullest:?}"
        );
    }
}
