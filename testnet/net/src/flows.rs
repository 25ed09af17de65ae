//! The benchmark set of flows for the planner.
//!
//! Each flow has its own [`overlay`] of 20 to 30 nodes, and its endpoints are farther apart than
//! the median pair. The first 20 flows are *tight*: their deadline is 1.7 times the minimum delay
//! plus 5 ms. That allows another path but rarely a retransmission. The others are *slack*, with 3
//! times the minimum delay.

use opus_core::Seed;
use opus_model::{Flow, Network, flow::Reach};

use crate::underlay::overlay;

/// Number of flows in the set.
pub const FLOWS: usize = 38;
/// Number of tight flows. They come first.
pub const TIGHT: usize = 20;

/// Returns flow `id`, which must be below [`FLOWS`]. Seed 0 gives the standard set.
pub fn flow(id: usize, seed: u64) -> (Network, Flow) {
    assert!(id < FLOWS, "there are {FLOWS} flows, not {id}");
    // Strides coprime to the number of choices spread the flows over all choices.
    let nodes = 20 + id * 7 % 11;
    let network = overlay(nodes, Seed::new(seed + id as u64));
    let mut pairs: Vec<(f64, usize, usize)> = Vec::new();
    for destination in 0..nodes {
        let flow = Flow {
            source: 0,
            destination,
            deadline_ms: 0.0,
        };
        let remaining_ms = Reach::new(&network, flow).remaining_ms;
        let others = (0..nodes).filter(|&source| source != destination);
        pairs.extend(others.map(|source| (remaining_ms[source], source, destination)));
    }
    pairs.sort_by(|a, b| a.0.total_cmp(&b.0).then((a.1, a.2).cmp(&(b.1, b.2))));
    let half = pairs.len() / 2;
    let (delay_ms, source, destination) = pairs[half + id * 31 % half];
    let deadline_ms = if id < TIGHT {
        1.7 * delay_ms + 5.0
    } else {
        3.0 * delay_ms
    };
    let flow = Flow {
        source,
        destination,
        deadline_ms,
    };
    (network, flow)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_are_reproducible_and_depend_on_the_seed() {
        for id in [0, 7, 37] {
            let (network, flow) = flow(id, 0);
            assert_eq!(self::flow(id, 0), (network.clone(), flow));
            assert_ne!(self::flow(id, 1).0, network);
            let least_ms = Reach::new(&network, flow).remaining_ms[flow.source];
            let factor = flow.deadline_ms / least_ms;
            assert!(
                if id < TIGHT {
                    factor < 2.0
                } else {
                    factor > 2.9
                },
                "{factor}"
            );
        }
    }
}
