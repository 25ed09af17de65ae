//! Delays between the nodes of a cell and a tenant's users.
//!
//! The exchange treats all slots of a cell as equally close, which usually holds. But the only cell
//! of a young network spans the world, and cells in sparse areas are wide too. For such cells, this
//! module assumes that users go to the nearest slots and that all slots serve equally many users.
//! Each slot is then placed closest to its own users.
//!
//! Source: Opus 2 (placement near demand).

use opus_model::OptionalPosition;

/// Round-trip time up to which placement within a cell ignores distance.
pub(super) const WIDE_US: u32 = 20_000;
/// The same in a cell with on-demand tenants.
pub(super) const WIDE_ON_DEMAND_US: u32 = 5_000;
/// Assumed round-trip time to a node without a coordinate.
const UNKNOWN_MS: f32 = 100.0;
/// Penalty for each slot that a tenant already has on a node, because a failure of the node would
/// cost it more.
pub(super) const CROWD_MS: f32 = 10.0;

/// The round-trip times between the nodes of a cell, by node index.
#[derive(Debug)]
pub(super) struct DelayMatrix {
    far_ms: Vec<Vec<f32>>,
    /// All pairs of nodes, nearest first.
    by_delay: Vec<(usize, usize)>,
}

/// The delays between a tenant's users and each node.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct UserDelays {
    /// For each node that serves users: the mean delay from the users of its last slot, which are
    /// the farthest, to each node.
    pub(super) served_ms: Vec<Option<Vec<f32>>>,
    /// The mean delay from unserved users to each node. Empty if all users are served.
    pub(super) left_ms: Vec<f32>,
}

impl DelayMatrix {
    /// Returns `None` if all nodes are close to each other.
    pub(super) fn new(places: &[OptionalPosition], wide_us: u32) -> Option<Self> {
        let middle = places.iter().find(|place| place.is_known())?;
        let known = places.iter().filter(|place| place.is_known());
        if known.map(|place| middle.estimate_us(*place)).max()? <= wide_us {
            return None;
        }
        let delay_ms = |one: &OptionalPosition, other: &OptionalPosition| {
            let both = one.is_known() && other.is_known();
            #[expect(clippy::cast_precision_loss, reason = "round-trip times are small")]
            let ms = one.estimate_us(*other) as f32 / 1e3;
            if both { ms } else { UNKNOWN_MS }
        };
        let row = |(at, one): (usize, &OptionalPosition)| {
            let mut row: Vec<f32> = places.iter().map(|other| delay_ms(one, other)).collect();
            row[at] = 0.0;
            row
        };
        let far_ms: Vec<Vec<f32>> = places.iter().enumerate().map(row).collect();
        let nodes = 0..places.len();
        let mut by_delay: Vec<(usize, usize)> = nodes
            .clone()
            .flat_map(|one| nodes.clone().map(move |other| (one, other)))
            .collect();
        by_delay.sort_by(|a, b| far_ms[a.0][a.1].total_cmp(&far_ms[b.0][b.1]));
        Some(Self { far_ms, by_delay })
    }

    /// Assigns users to the nearest slots.
    ///
    /// `wanted` is the demand at each node in any unit, `placed` the current slots per node, and
    /// `slots` the target total. Returns `None` without users or slots.
    pub(super) fn assign_users(
        &self,
        wanted: &[f32],
        placed: &[u32],
        slots: u32,
    ) -> Option<UserDelays> {
        let all: f32 = wanted.iter().sum();
        if all <= 0.0 || slots == 0 {
            return None;
        }
        let mut left = wanted.to_vec();
        #[expect(
            clippy::cast_precision_loss,
            reason = "slot counts of a cell are small"
        )]
        let (each, count) = (all / slots as f32, |&placed: &u32| placed as f32);
        let mut room: Vec<f32> = placed.iter().map(|placed| each * count(placed)).collect();
        let mut served: Vec<Vec<(usize, f32)>> = vec![Vec::new(); placed.len()];
        for &(user, node) in &self.by_delay {
            let some = left[user].min(room[node]);
            if some > 0.0 {
                left[user] -= some;
                room[node] -= some;
                served[node].push((user, some));
            }
        }
        let left: Vec<(usize, f32)> = left.into_iter().enumerate().collect();
        let rest: f32 = left.iter().map(|(_, users)| users).sum();
        Some(UserDelays {
            served_ms: served
                .iter()
                .map(|users| (!users.is_empty()).then(|| self.mean_ms(&last(users, each))))
                .collect(),
            left_ms: if rest > all * 1e-3 {
                self.mean_ms(&left)
            } else {
                Vec::new()
            },
        })
    }

    /// Returns the mean delay from `users` to each node.
    fn mean_ms(&self, users: &[(usize, f32)]) -> Vec<f32> {
        let all: f32 = users.iter().map(|(_, users)| users).sum();
        let mut mean = vec![0.0; self.far_ms.len()];
        for &(user, some) in users {
            for (mean, ms) in mean.iter_mut().zip(&self.far_ms[user]) {
                *mean += some / all * ms;
            }
        }
        mean
    }
}

/// The last `some` of `users`.
fn last(users: &[(usize, f32)], mut some: f32) -> Vec<(usize, f32)> {
    let users = users.iter().rev().map_while(|&(user, count)| {
        let count = count.min(some);
        some -= count;
        (count > 0.0).then_some((user, count))
    });
    users.collect()
}

#[cfg(test)]
mod tests {
    use opus_model::Position;

    use super::*;

    fn at(x_ms: i32) -> OptionalPosition {
        OptionalPosition::at(Position([x_ms * 1_000, 0, 0], 0, 10))
    }

    #[test]
    fn nearby_nodes_need_no_matrix() {
        assert!(DelayMatrix::new(&[at(0), at(19), at(5)], WIDE_US).is_none());
        assert!(DelayMatrix::new(&[OptionalPosition::default(); 3], WIDE_US).is_none());
        assert!(DelayMatrix::new(&[at(0), at(90), at(5)], WIDE_US).is_some());
    }

    #[test]
    fn each_slot_serves_its_nearest_users() {
        let map = DelayMatrix::new(&[at(0), at(10), at(200), at(210)], WIDE_US).unwrap();
        let reach = map
            .assign_users(&[3.0, 0.0, 1.0, 0.0], &[0, 2, 0, 0], 4)
            .unwrap();
        let served = reach.served_ms[1].as_ref().unwrap();
        assert!(
            served[0] < 0.1 && (served[1] - 10.0).abs() < 0.1,
            "{served:?}"
        );
        // One of the three nearby users and the distant user remain unserved.
        let left = &reach.left_ms;
        assert!(
            (left[0] - 100.0).abs() < 0.1 && (left[3] - 110.0).abs() < 0.1,
            "{left:?}"
        );
        assert_eq!(map.assign_users(&[0.0; 4], &[1; 4], 4), None);
    }
}
