//! Which nodes of a cell suit a tenant: those near its users.
//!
//! The market takes all slots of a cell for equally near, and so they are as a rule. But the only
//! cell of a young network reaches around the world, and where there are few nodes others do so
//! too. There a tenant's users are thought to go to its nearest slots, each of which serves as many
//! of them, and each slot sits where its own users have the shortest way.
//!
//! Source: Opus 2 (placement near demand).

use opus_model::Place;

/// In a cell that is not wider, microseconds of a round trip, it does not matter where a slot is.
const WIDE_US: u32 = 20_000;
/// How far a node without a coordinate is taken to be, milliseconds.
const UNKNOWN_MS: f32 = 100.0;
/// How many milliseconds of its users' way it weighs that a node has one slot more of an
/// application: its death costs more.
pub(super) const CROWD_MS: f32 = 10.0;

/// The round trips within a cell. Nodes are known by position.
#[derive(Debug)]
pub(super) struct Map {
    far_ms: Vec<Vec<f32>>,
    /// Pairs of nodes, the nearest first.
    ways: Vec<(usize, usize)>,
}

/// How far users are from nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Reach {
    /// For each node with slots that serve somebody, how far the users of its last slot, the
    /// farthest, are from each node, milliseconds.
    pub(super) served_ms: Vec<Option<Vec<f32>>>,
    /// The same of those whom no slot serves; empty if there are none.
    pub(super) left_ms: Vec<f32>,
}

impl Map {
    /// `None`: the nodes are near each other.
    pub(super) fn new(places: &[Place]) -> Option<Self> {
        let middle = places.iter().find(|place| place.is_known())?;
        let known = places.iter().filter(|place| place.is_known());
        if known.map(|place| middle.estimate_us(*place)).max()? <= WIDE_US {
            return None;
        }
        let way = |one: &Place, other: &Place| {
            let both = one.is_known() && other.is_known();
            #[expect(clippy::cast_precision_loss, reason = "a round trip")]
            let ms = one.estimate_us(*other) as f32 / 1e3;
            if both { ms } else { UNKNOWN_MS }
        };
        let row = |(at, one): (usize, &Place)| {
            let mut row: Vec<f32> = places.iter().map(|other| way(one, other)).collect();
            row[at] = 0.0;
            row
        };
        let far_ms: Vec<Vec<f32>> = places.iter().enumerate().map(row).collect();
        let nodes = 0..places.len();
        let mut ways: Vec<(usize, usize)> = nodes
            .clone()
            .flat_map(|one| nodes.clone().map(move |other| (one, other)))
            .collect();
        ways.sort_by(|a, b| far_ms[a.0][a.1].total_cmp(&far_ms[b.0][b.1]));
        Some(Self { far_ms, ways })
    }

    /// Sends users to slots. `wanted`: how many there are at each node, in any unit; `seats`: slots
    /// of each; `slots`: as many as there are to be. `None` without users or slots.
    pub(super) fn reach(&self, wanted: &[f32], seats: &[u32], slots: u32) -> Option<Reach> {
        let all: f32 = wanted.iter().sum();
        if all <= 0.0 || slots == 0 {
            return None;
        }
        let mut left = wanted.to_vec();
        #[expect(clippy::cast_precision_loss, reason = "slots of a cell")]
        let (each, count) = (all / slots as f32, |&seats: &u32| seats as f32);
        let mut room: Vec<f32> = seats.iter().map(|seats| each * count(seats)).collect();
        let mut served: Vec<Vec<(usize, f32)>> = vec![Vec::new(); seats.len()];
        for &(user, seat) in &self.ways {
            let some = left[user].min(room[seat]);
            if some > 0.0 {
                left[user] -= some;
                room[seat] -= some;
                served[seat].push((user, some));
            }
        }
        let left: Vec<(usize, f32)> = left.into_iter().enumerate().collect();
        let rest: f32 = left.iter().map(|(_, users)| users).sum();
        Some(Reach {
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

    /// How far these users are from each node.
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

    fn at(x_ms: i32) -> Place {
        Place::at(Position([x_ms * 1_000, 0, 0], 0, 10))
    }

    #[test]
    fn near_nodes_need_no_map() {
        assert!(Map::new(&[at(0), at(19), at(5)]).is_none());
        assert!(Map::new(&[Place::default(); 3]).is_none());
        assert!(Map::new(&[at(0), at(90), at(5)]).is_some());
    }

    #[test]
    fn each_slot_serves_the_users_that_are_nearest_to_it() {
        let map = Map::new(&[at(0), at(10), at(200), at(210)]).unwrap();
        let reach = map.reach(&[3.0, 0.0, 1.0, 0.0], &[0, 2, 0, 0], 4).unwrap();
        let served = reach.served_ms[1].as_ref().unwrap();
        assert!(
            served[0] < 0.1 && (served[1] - 10.0).abs() < 0.1,
            "{served:?}"
        );
        // One of three near, and the one far away.
        let left = &reach.left_ms;
        assert!(
            (left[0] - 100.0).abs() < 0.1 && (left[3] - 110.0).abs() < 0.1,
            "{left:?}"
        );
        assert_eq!(map.reach(&[0.0; 4], &[1; 4], 4), None);
    }
}
