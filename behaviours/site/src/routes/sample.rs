//! The root's list for one subscriber, if replicas state capacities or URLs.
//!
//! **Size.** Capacities have no fixed unit, so the root relates each to the median. A replica that
//! states none counts as the median, and so does a leased slot. Nothing verifies a capacity, so its
//! effect is capped. If a replica then reports overload, `balance.rs` lowers its weight further.
//!
//! **Sample.** A list holds 16 nodes. If it held the heaviest, all other replicas would stay idle.
//! It is therefore a *priority sample*: each replica's priority is its weight divided by a random
//! number, and the highest ones are listed. Dividing a listed replica's weight by its chance to be
//! listed keeps its expected share of the clients. Source: Duffield, Lund and Thorup 2007,
//! "Priority sampling for estimation of arbitrary subset sums".
//!
//! Both factors become part of the entry's pull.

use std::time::Duration;

use opus_core::{NodeId, Time};
use opus_model::Position;

use super::replica::{PULL_MIN, Replica, fitting, nearness};

/// Range of a replica's size, as a multiple of the median capacity. Among `n` others of the median
/// size, a false claim thus gains at most 16 / (16 + n) of the clients.
const SIZE_MIN: f32 = 1.0 / 256.0;
const SIZE_MAX: f32 = 16.0;
/// Time for which a subscriber keeps its random numbers, and so most of its list.
const ROTATION: Duration = Duration::from_secs(30);

/// The node for which a list is made.
#[derive(Clone, Copy, Debug)]
pub(super) struct Requester {
    pub(super) id: NodeId,
    pub(super) position: Option<Position>,
    /// The latency bound of the service.
    pub(super) latency_ms: u32,
}

#[derive(Clone, Copy, Debug)]
struct Ranked<'a> {
    replica: &'a Replica,
    /// Its pull times its size.
    factor: f32,
    weight: f32,
    random: f32,
}

/// Returns as many of `all` as fit in a list, with pulls that reflect their capacities.
pub(super) fn sample(now: Time, all: &[&Replica], requester: Requester) -> Vec<Replica> {
    let round = now.since(Time::ZERO).as_secs() / ROTATION.as_secs();
    let median = median_capacity(all);
    let near = nearness(all, requester.position, requester.latency_ms);
    let ranked = all.iter().zip(near).map(|(&replica, near)| {
        let factor = replica.pull().max(PULL_MIN) * size(replica, median);
        Ranked {
            replica,
            factor,
            weight: replica.slot_count() * factor * near,
            random: uniform(requester.id, replica.contact.id, round),
        }
    });
    let mut ranked: Vec<Ranked<'_>> = ranked.collect();
    // Replicas beyond the latency bound have no weight, and fill the list at random.
    ranked.sort_by(|a, b| {
        let higher = b.priority().total_cmp(&a.priority());
        higher.then(a.random.total_cmp(&b.random))
    });
    let (listed, rest) = ranked.split_at(fitting(ranked.iter().map(|it| it.replica)));
    let threshold = rest.first().map_or(0.0, Ranked::priority);
    let factors = || listed.iter().map(|it| it.factor / it.chance(threshold));
    let highest = factors().fold(f32::MIN_POSITIVE, f32::max);
    let entries = listed.iter().zip(factors());
    entries
        .map(|(it, factor)| it.replica.with_factor(factor / highest))
        .collect()
}

impl Ranked<'_> {
    fn priority(&self) -> f32 {
        self.weight / self.random
    }

    /// Returns the probability that its priority exceeds `threshold`.
    fn chance(&self, threshold: f32) -> f32 {
        if self.weight < threshold {
            self.weight / threshold
        } else {
            1.0
        }
    }
}

/// Returns the lower median of the stated capacities. Of two replicas, the larger one is thus
/// capped.
fn median_capacity(all: &[&Replica]) -> f32 {
    let mut stated: Vec<u64> = all.iter().filter_map(|it| it.offers.capacity()).collect();
    let Some(last) = stated.len().checked_sub(1) else {
        return 1.0;
    };
    *stated.select_nth_unstable(last / 2).1 as f32
}

/// Returns the factor by which the stated capacity changes the weight of a node's slots.
fn size(replica: &Replica, median: f32) -> f32 {
    replica.offers.capacity().map_or(1.0, |capacity| {
        let own = (capacity as f32 / median.max(1.0)).clamp(SIZE_MIN, SIZE_MAX);
        (replica.slots as f32 + own) / replica.slot_count()
    })
}

/// Returns a pseudo-random number above 0 and up to 1 that depends only on its arguments.
fn uniform(subscriber: NodeId, replica: NodeId, round: u64) -> f32 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&subscriber.0).update(&replica.0);
    let [high, low, ..] = *hasher.update(&round.to_be_bytes()).finalize().as_bytes();
    (f32::from(u16::from_be_bytes([high, low])) + 1.0) / 65_536.0
}

#[cfg(test)]
mod tests {
    use opus_core::Contact;

    use super::*;
    use crate::routes::{Offer, Offers, REPLICAS_MAX, Serving, balance::balance, weigh};

    fn replica(index: u32, capacity: Option<u64>, slots: u32, load: f32) -> Replica {
        let url = None;
        let serving = Serving {
            offers: Offers::new([(0, Offer { capacity, url })]),
            slots,
            load: Some(load),
            ..Serving::default()
        };
        Replica::new(Contact::bare(NodeId::from_index(index)), None, &serving)
    }

    fn owned(capacities: &[u64]) -> Vec<Replica> {
        let owned = |(index, &capacity)| replica(index, Some(capacity), 0, 0.0);
        (0..).zip(capacities).map(owned).collect()
    }

    /// Returns each replica's mean share of the clients of `lists` subscribers and rounds.
    fn shares(all: &[Replica], lists: u32) -> Vec<f32> {
        let (all, mut shares): (Vec<_>, _) = (all.iter().collect(), vec![0.0; all.len()]);
        for list in 0..lists {
            let requester = Requester {
                id: NodeId([u8::try_from(list % 20).unwrap(); 32]),
                position: None,
                latency_ms: 100,
            };
            let now = Time::ZERO + ROTATION * (list / 20);
            let listed = sample(now, &all, requester);
            assert_eq!(listed.len(), all.len().min(REPLICAS_MAX));
            let weights = weigh(&listed, None, 100);
            for (replica, weight) in listed.iter().zip(&weights) {
                let index = all.iter().position(|it| it.contact == replica.contact);
                shares[index.unwrap()] += weight / weights.iter().sum::<f32>() / lists as f32;
            }
        }
        shares
    }

    fn assert_ratios(shares: &[f32], ratios: &[f32]) {
        let all: f32 = ratios.iter().sum();
        let is_close = |(share, ratio): (&f32, &f32)| (share * all / ratio - 1.0).abs() < 0.05;
        assert!(shares.iter().zip(ratios).all(is_close), "{shares:?}");
    }

    #[test]
    fn slots_and_silent_replicas_count_as_the_median() {
        let mut all = owned(&[5_000_000, 20_000_000, 200_000_000]);
        all.extend([replica(3, None, 0, 0.0), replica(4, None, 3, 0.0)]);
        all.push(replica(5, Some(20_000_000), 2, 0.0));
        assert_ratios(&shares(&all, 1), &[0.25, 1.0, 10.0, 1.0, 3.0, 3.0]);
    }

    #[test]
    fn absurd_capacity_is_capped_and_yields_to_overload() {
        assert_ratios(&shares(&owned(&[10, u64::MAX]), 1), &[1.0, 16.0]);
        // Three equal replicas have clients for 1.5 of them.
        let (claims, mut all) = ([10, 10, u64::MAX], owned(&[10, 10, u64::MAX]));
        for _ in 0..10 {
            for ((index, entry), share) in (0..).zip(all.clone()).zip(shares(&all, 1)) {
                let at = usize::try_from(index).unwrap();
                all[at] = replica(index, Some(claims[at]), 0, 1.5 * share);
                all[at].set_pull(entry.pull());
            }
            balance(all.iter_mut().collect());
        }
        assert!(1.5 * shares(&all, 1)[2] < 1.0, "{:?}", shares(&all, 1));
    }

    #[test]
    fn hundreds_of_replicas_get_clients_by_capacity() {
        let capacities: Vec<u64> = (0..300).map(|index| [1, 4, 20][index % 3]).collect();
        let shares = shares(&owned(&capacities), 2_000);
        let of_class = |class| shares.iter().skip(class).step_by(3).sum::<f32>();
        assert_ratios(&[0, 1, 2].map(of_class), &[1.0, 4.0, 20.0]);
        assert!(shares.iter().all(|&share| share > 0.0));
    }
}
