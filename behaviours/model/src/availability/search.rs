//! Finds a valuable set of replicas by greedy growth and local search.
//!
//! One more replica can lower availability where two more raise it, because a majority of two needs
//! both. The set therefore first grows to its maximum size, regardless of each step's gain. Local
//! search then improves the best intermediate set.

use super::{Need, Sites, availability, served};

/// The value and cost of replicas.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Bid {
    /// Value per second if all requests are answered.
    pub worth: f64,
    /// Fixed cost per second of one replica.
    pub each: f64,
    /// Maximum number of replicas; at least 1.
    pub most: usize,
}

/// A set of replicas.
#[derive(Clone, Debug, PartialEq)]
pub struct Choice {
    /// Indices of their cells, ascending.
    pub replicas: Vec<usize>,
    /// See [`availability`].
    pub availability: f64,
    /// Value per second of the requests served within capacity, minus the cost of the replicas.
    pub value: f64,
}

/// Minimum gain that counts, as a fraction of [`Bid::worth`].
const GAIN: f64 = 1e-9;

impl Choice {
    /// Evaluates a set of distinct cell indices.
    pub fn of(sites: &Sites, need: Need, bid: Bid, mut replicas: Vec<usize>) -> Self {
        replicas.sort_unstable();
        let availability = availability(sites, need, &replicas);
        Self {
            value: bid.worth * availability * served(sites, &replicas)
                - bid.each * replicas.len() as f64,
            availability,
            replicas,
        }
    }
}

/// Finds a local optimum: adding, removing or replacing one cell does not improve it.
///
/// `before` is the current set, which stays unless another is better. Ties go to the first set
/// found, so the result is deterministic.
pub fn choose(sites: &Sites, need: Need, bid: Bid, before: &[usize]) -> Choice {
    let all = sites.sites().len();
    let of = |replicas: Vec<usize>| Choice::of(sites, need, bid, replicas);
    let better = |than: &Choice, by: &Choice| by.value > than.value + GAIN * bid.worth;
    let mut best = of(before.to_vec());
    let mut grown: Vec<usize> = Vec::new();
    while grown.len() < bid.most.min(all) {
        let more = (0..all).filter(|cell| !grown.contains(cell));
        let sets = more.map(|cell| of([grown.as_slice(), &[cell]].concat()));
        let Some(next) = sets.reduce(|best, next| if better(&best, &next) { next } else { best })
        else {
            break;
        };
        grown.clone_from(&next.replicas);
        if better(&best, &next) || best.replicas.len() > bid.most {
            best = next;
        }
    }
    loop {
        let steps = steps(&best.replicas, all, bid.most).into_iter().map(of);
        let next = steps.reduce(|best, next| if better(&best, &next) { next } else { best });
        match next {
            Some(next) if better(&best, &next) => best = next,
            _ => return best,
        }
    }
}

/// All sets that result from adding, removing or replacing one cell.
fn steps(replicas: &[usize], all: usize, most: usize) -> Vec<Vec<usize>> {
    let without = |cell: usize| replicas.iter().copied().filter(move |&other| other != cell);
    let others: Vec<usize> = (0..all).filter(|cell| !replicas.contains(cell)).collect();
    let mut sets = Vec::new();
    for &cell in replicas {
        sets.push(without(cell).collect());
        sets.extend(
            others
                .iter()
                .map(|&other| without(cell).chain([other]).collect()),
        );
    }
    if replicas.len() < most {
        sets.extend(others.iter().map(|&other| [replicas, &[other]].concat()));
    }
    sets
}
