//! Steadies the transport's samples of a link, which come once a second.

use std::time::Duration;

use crate::command::TransportSample;

/// Plans avoid a link with this loss. It then carries few packets, and would often look good by
/// chance, so the value stays for a number of samples.
const HEAVY_LOSS: f64 = 0.08;
const HELD_SAMPLES: u8 = 30;

#[derive(Clone, Copy, Debug)]
pub(super) struct TransportHistory {
    pub(super) last: TransportSample,
    /// The lower of two samples, because one may stem from a burst.
    pub(super) rtt: Duration,
    pub(super) planned_loss: f64,
    held_for: u8,
}

impl TransportHistory {
    pub(super) fn after(before: Option<Self>, sample: TransportSample) -> Self {
        let (planned_loss, held_for) = match before {
            _ if sample.loss > HEAVY_LOSS => (sample.loss, HELD_SAMPLES),
            Some(before) if before.held_for > 0 => (before.planned_loss, before.held_for - 1),
            Some(_) | None => (sample.loss, 0),
        };

        Self {
            last: sample,
            rtt: before.map_or(sample.rtt, |before| before.last.rtt.min(sample.rtt)),
            planned_loss,
            held_for,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_heavy_loss_is_held() {
        let rtt = Duration::from_millis(30);

        for (loss, samples) in [(0.05, 1), (0.1, 31)] {
            let first = TransportHistory::after(None, TransportSample { rtt, loss });
            let histories = std::iter::successors(Some(first), |&before| {
                Some(TransportHistory::after(
                    Some(before),
                    TransportSample { rtt, loss: 0.0 },
                ))
            });

            assert_eq!(
                histories
                    .take(60)
                    .filter(|history| history.planned_loss > 0.0)
                    .count(),
                samples
            );
        }
    }
}
