//! Turns among the replicas of one service at this node, if they state capacities.
//!
//! Each client advances its replica's virtual time by the inverse of the capacity, and the replica
//! with the earliest time is next. Source: Goyal, Vin and Cheng 1996, start-time fair queueing.

use super::offer::split;

/// Virtual time for a client of the largest replica, and the maximum for any other.
const STRIDE_MIN: f32 = 256.0;
const STRIDE_MAX: f32 = 1_048_576.0;

/// The virtual times at which a replica's last turn started and ended.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turn {
    start: u64,
    end: u64,
}

/// A replica that could take a client.
#[derive(Clone, Copy, Debug)]
pub(super) struct Contender {
    pub(super) capacity: Option<u64>,
    pub(super) load_level: u8,
    pub(super) clients: usize,
    pub(super) turn: Turn,
    /// When it was last chosen, counted in choices.
    pub(super) chosen_at: u64,
}

/// Returns the index of the replica for the next client, and its new turn.
///
/// The lowest load level comes first, then the fewest clients for its capacity, then the turn.
pub(super) fn next(contenders: &[Contender]) -> Option<(usize, Turn)> {
    let capacities: Vec<_> = contenders.iter().map(|it| it.capacity).collect();
    let strides = strides(&capacities);
    let longest = strides.iter().copied().max()?;
    // Without capacities, the replicas just alternate.
    let is_timed = capacities.iter().any(Option::is_some);
    let now = contenders.iter().map(|it| it.turn.start).max()?;
    let start = |it: &Contender| it.turn.end.max(now) * u64::from(is_timed);
    let indexed = contenders.iter().zip(strides).enumerate();
    let (index, (chosen, stride)) = indexed.min_by_key(|&(_, (it, stride))| {
        let clients = it.clients as u64 * stride / longest;
        (it.load_level, clients, start(it), it.chosen_at)
    })?;
    let (start, end) = (start(chosen), start(chosen) + stride);
    Some((index, Turn { start, end }))
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "from 256 to 2^20"
)]
fn strides(capacities: &[Option<u64>]) -> Vec<u64> {
    let shares = split(capacities);
    let largest = shares.iter().copied().fold(0.0, f32::max);
    let stride = |share: &f32| (largest / share * STRIDE_MIN).min(STRIDE_MAX).round() as u64;
    shares.iter().map(stride).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 clients each replica gets. `stay`: whether they stay connected.
    fn counts<const N: usize>(capacities: [Option<u64>; N], stay: bool) -> [usize; N] {
        let mut counts = [0; N];
        let mut all = capacities.map(|capacity| Contender {
            capacity,
            load_level: 0,
            clients: 0,
            turn: Turn::default(),
            chosen_at: 0,
        });
        for choice in 1..=1_000 {
            let (index, turn) = next(&all).unwrap();
            (all[index].turn, all[index].chosen_at) = (turn, choice);
            all[index].clients += usize::from(stay);
            counts[index] += 1;
        }
        counts
    }

    #[test]
    fn short_and_long_connections_follow_the_capacities() {
        for stay in [false, true] {
            assert_eq!(counts([None, None], stay), [500, 500]);
            let [small, large] = counts([Some(2), Some(3)], stay);
            assert!(small.abs_diff(400) <= 2, "{small} and {large}");
            let [small, _, large] = counts([Some(1), None, Some(u64::MAX)], stay);
            assert!(
                small <= 1 && large.abs_diff(666) <= 2,
                "{small} and {large}"
            );
        }
    }
}
