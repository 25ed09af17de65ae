//! The rate of an overlay's frames, from the counters of the forwarding core.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, OverlayId};
use opus_relay::{Forward, LineEstimate};

/// Bytes that a frame adds to its payload: its header and tag, and the headers of a packet.
const FRAME_BYTES: u64 = 128;
/// Bytes of payload per byte of packet headers and encryption overhead.
const PAYLOAD_PER_HEADER_BYTE: u64 = 16;
/// Samples that a gauge keeps, about one per second. A stream that pauses for longer has ended.
const SAMPLES_MAX: usize = 30;
/// Consecutive samples that are averaged, since timers and queues shift frames between samples.
const SPAN: usize = 3;
/// Samples after which the rate is known. The first ones cover only the start of a stream.
const SETTLED: usize = 5;
/// Samples after which the mean of a bursty stream is known: whole periods of 2, 3, 4 and 6 s.
const MEAN_SETTLED: usize = 12;

/// Cumulative traffic that a node has received, by overlay, and the estimate of its line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Bytes that one copy of these frames takes on the wire.
    bytes: BTreeMap<OverlayId, u64>,
    /// See [`Forward::line`].
    pub(super) line: Option<LineEstimate>,
    /// See [`Forward::fetching_children`].
    pub(super) fetching: BTreeMap<OverlayId, BTreeSet<NodeId>>,
    /// Bytes on the wire of all pieces that were served.
    pub(super) served: u64,
}

impl Traffic {
    /// Reads the counters of a forwarding core.
    pub fn of(forward: &Forward) -> Self {
        let mut bytes = BTreeMap::<OverlayId, u64>::new();
        for (flow, stats) in forward.flows() {
            let headers = stats.frames * FRAME_BYTES + stats.bytes / PAYLOAD_PER_HEADER_BYTE;
            *bytes.entry(flow.overlay).or_default() += stats.bytes + headers;
        }
        Self {
            bytes,
            line: forward.line(),
            fetching: forward.fetching_children(),
            served: forward.piece_bytes() + forward.piece_bytes() / PAYLOAD_PER_HEADER_BYTE,
        }
    }
}

/// Recent rates of one overlay, in bytes per second for one copy of its frames.
#[derive(Debug, Default)]
pub(super) struct Gauge {
    total: u64,
    /// Oldest first, at most [`SAMPLES_MAX`]; empty while no frames flow.
    samples: VecDeque<u64>,
}

/// The rate of a stream, as a [`Gauge`] shows it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Reading {
    pub(super) bytes_per_s: u64,
    /// Whether frames have flowed for long enough to rely on it.
    pub(super) is_settled: bool,
}

impl Gauge {
    /// The highest recent rate. It follows a rise at once, and a fall after half a minute.
    pub(super) fn peak(&self) -> u64 {
        let starts = 0..(self.samples.len() + 1).saturating_sub(SPAN);
        let mean = |start| self.samples.range(start..start + SPAN).sum::<u64>() / SPAN as u64;
        let highest = starts.map(mean).max();
        highest.map_or(self.latest(), |mean| mean.max(self.latest() / 4 * 3))
    }

    /// The rate that all of the latest samples reached. A single burst does not raise it.
    pub(super) fn sustained(&self) -> u64 {
        let latest = self.samples.iter().rev().take(SPAN).copied().min();
        latest.filter(|_| self.samples.len() >= SPAN).unwrap_or(0)
    }

    /// The mean of all samples. The first burst of a stream counts as the data of several seconds.
    pub(super) fn mean(&self) -> u64 {
        self.samples.iter().sum::<u64>() / self.samples.len().max(MEAN_SETTLED / 2) as u64
    }

    /// The rate for a root to announce. The peak of a stream that `is_bursty` would leave its
    /// members too few slots.
    pub(super) fn reading(&self, is_bursty: bool) -> Reading {
        if is_bursty {
            Reading {
                bytes_per_s: self.mean(),
                is_settled: self.samples.len() >= MEAN_SETTLED,
            }
        } else {
            Reading {
                bytes_per_s: self.peak(),
                is_settled: self.is_settled(),
            }
        }
    }

    /// About the seconds for which frames have flowed, up to [`SAMPLES_MAX`].
    pub(super) fn age_s(&self) -> u64 {
        self.samples.len() as u64
    }

    pub(super) fn latest(&self) -> u64 {
        self.samples.back().copied().unwrap_or(0)
    }

    /// Whether frames have flowed for long enough to know their rate.
    pub(super) fn is_settled(&self) -> bool {
        self.samples.len() >= SETTLED
    }

    pub(super) fn note(&mut self, total: u64, elapsed: Duration) {
        // The total falls when the core forgets a former source.
        let bytes = total.saturating_sub(std::mem::replace(&mut self.total, total));
        let rate = u128::from(bytes) * 1_000_000 / elapsed.as_micros().max(1);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        let rate = u32::try_from(rate).unwrap_or(u32::MAX);
        self.samples.push_back(rate.into());
        if self.samples.iter().all(|&sample| sample == 0) {
            self.samples.clear();
        }
    }
}

/// Adds a sample to each overlay's gauge. `elapsed`: since the last sample, if there was one.
pub(super) fn sample(
    gauges: &mut BTreeMap<OverlayId, Gauge>,
    traffic: &Traffic,
    elapsed: Option<Duration>,
) {
    gauges.retain(|overlay, _| traffic.bytes.contains_key(overlay));
    for (&overlay, &total) in &traffic.bytes {
        let gauge = gauges.entry(overlay).or_default();
        match elapsed {
            Some(elapsed) => gauge.note(total, elapsed),
            None => gauge.total = total,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn gauge(samples: &[u64]) -> Gauge {
        let mut gauge = Gauge::default();
        for bytes in samples {
            gauge.note(gauge.total + bytes, Duration::from_secs(1));
        }
        gauge
    }

    #[test]
    fn peak_ignores_jitter_and_follows_a_rise_at_once() {
        assert_eq!(gauge(&[1_000, 1_000, 800, 1_200]).peak(), 1_000);
        assert_eq!(gauge(&[1_000, 1_000, 1_000, 8_000]).peak(), 6_000);
    }

    #[test]
    fn bursty_stream_counts_with_its_mean() {
        let bursts = gauge(&[2_000, 0].repeat(MEAN_SETTLED / 2));
        assert!(bursts.reading(false).bytes_per_s > 1_300);

        let reading = bursts.reading(true);
        assert_eq!((reading.bytes_per_s, reading.is_settled), (1_000, true));
        assert!(!gauge(&[2_000, 0].repeat(3)).reading(true).is_settled);
    }

    #[test]
    fn burst_is_not_sustained() {
        assert_eq!(gauge(&[9_000, 9_000]).sustained(), 0);
        assert_eq!(gauge(&[9_000, 9_000, 10]).sustained(), 10);
    }

    #[test]
    fn ignores_silence_before_and_long_after_stream() {
        assert!(!gauge(&[0, 0, 0, 0, 0, 1_000]).is_settled());
        let mut samples = vec![1_000; SETTLED];
        samples.extend([0; SAMPLES_MAX - 1]);
        assert!(gauge(&samples).is_settled());
        samples.push(0);
        assert!(!gauge(&samples).is_settled());
    }
}
