//! Names the bad path that explains a failed `delivery`.

use std::time::Duration;

use opus_core::{NodeId, OverlayId};
use opus_runtime::Core;
use opus_swarm::peer_id;

/// Lower loss after repairs hardly explains a missed target.
const LOSS_MIN: f64 = 0.001;

/// Higher loss slows the transport, whatever the deadline.
const HEAVY_LOSS: f64 = 0.08;

/// The remedy for any bad path.
pub(super) const FIX: &str =
    "add a public node with good paths to both ends, or allow the frames more time";

#[derive(Clone, Copy, Debug, Default)]
struct PathFacts {
    is_dead: bool,
    rtt: Duration,
    loss: f64,
}

/// Describes the first bad path to one of `peers`.
pub(super) fn explain(core: &Core, overlay: OverlayId, peers: &[NodeId]) -> Option<String> {
    let deadline = core.site().deadline(overlay);

    peers.iter().find_map(|&peer| {
        let id = peer_id(&peer);
        let path = core.data().traffic().path_towards(core.now(), id);
        let facts = PathFacts {
            is_dead: core.site().is_unanswered(core.now(), peer),
            rtt: path
                .map(|path| path.rtt)
                .or_else(|| core.probed_rtt(peer))
                .unwrap_or_default(),
            loss: path.and_then(|path| path.loss).unwrap_or(0.0),
        };

        Some(format!(
            "the path to {id} is {}",
            describe(facts, deadline)?
        ))
    })
}

fn describe(path: PathFacts, deadline: Option<Duration>) -> Option<String> {
    let rtt_ms = path.rtt.as_millis();
    let round_trips = deadline.unwrap_or(Duration::MAX).as_secs_f64() / path.rtt.as_secs_f64();
    let sends = (0.8 * round_trips).round().max(1.0);

    if path.is_dead {
        Some("dead".to_owned())
    } else if let Some(deadline) = deadline
        && path.rtt / 2 >= deadline * 4 / 5
    {
        Some(format!(
            "slow: a round trip takes {rtt_ms} ms, and the deadline is {} ms",
            deadline.as_millis()
        ))
    } else if path.loss > HEAVY_LOSS || path.loss.powf(sends) >= LOSS_MIN {
        Some(format!(
            "lossy: it loses {:.1} % of the packets, and each repair takes {rtt_ms} ms",
            100.0 * path.loss
        ))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_only_a_path_that_explains_misses() {
        let good = PathFacts {
            rtt: Duration::from_millis(100),
            ..PathFacts::default()
        };
        let described = |path| describe(path, Some(Duration::from_millis(150))).unwrap_or_default();

        assert_eq!(described(good), "");
        assert!(described(PathFacts { loss: 0.01, ..good }).starts_with("lossy"));
        assert_eq!(
            describe(
                PathFacts { loss: 0.01, ..good },
                Some(Duration::from_secs(2))
            ),
            None
        );
        assert_eq!(
            described(PathFacts {
                is_dead: true,
                ..good
            }),
            "dead"
        );
        assert!(
            described(PathFacts {
                rtt: 4 * good.rtt,
                ..good
            })
            .starts_with("slow")
        );
        assert!(described(PathFacts { loss: 0.2, ..good }).starts_with("lossy: it loses 20.0 %"));
    }
}
