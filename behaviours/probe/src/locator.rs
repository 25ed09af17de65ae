//! This node's network coordinate, and when its movement is worth an event.

use opus_core::{Draws, NodeId};
use opus_model::coordinate::{Coordinate, DIMENSIONS};
use rand::RngExt;

use self::anchors::Anchors;

mod anchors;

/// Movement of the coordinate that triggers an event, as a fraction of the round-trip time.
const DRIFT_SHARE: f64 = 0.05;

/// Minimum movement in milliseconds that triggers an event. No decision depends on less.
const DRIFT_MS_MIN: f64 = 0.5;

/// The coordinate and the samples that it is fitted to.
#[derive(Debug, Default)]
pub(crate) struct Locator {
    coordinate: Coordinate,
    /// The coordinate in the last [`crate::Event::Moved`].
    reported: Coordinate,
    anchors: Anchors,
}

impl Locator {
    /// Takes one Vivaldi step, using a round-trip time that the peer at `peer` reported. Returns
    /// the new coordinate if it has moved far enough to report.
    pub(crate) fn step(
        &mut self,
        rng: &mut Draws,
        peer: &Coordinate,
        rtt_us: u32,
    ) -> Option<Coordinate> {
        let direction = random_direction(rng);
        let sample_ms = f64::from(rtt_us) / 1e3;
        self.coordinate = self.coordinate.updated(peer, sample_ms, direction);
        self.take_movement(sample_ms)
    }

    /// Records a measured round trip and refits the coordinate to all anchors. Returns the new
    /// coordinate if it has moved far enough to report.
    pub(crate) fn refit(
        &mut self,
        rng: &mut Draws,
        peer: NodeId,
        coordinate: Coordinate,
        rtt_us: u32,
    ) -> Option<Coordinate> {
        self.anchors.record(peer, coordinate, rtt_us);
        let direction = random_direction(rng);
        let samples = self.anchors.iter();
        let samples: Vec<(Coordinate, f64)> = samples
            .map(|(coordinate, rtt_us)| (*coordinate, f64::from(rtt_us) / 1e3))
            .collect();
        let nearest_ms = samples.iter().map(|it| it.1).fold(f64::MAX, f64::min);
        self.coordinate = self.coordinate.fitted(&samples, direction);
        self.take_movement(nearest_ms)
    }

    pub(crate) const fn coordinate(&self) -> Coordinate {
        self.coordinate
    }

    /// The round-trip time to put in a ping to `peer`; 0 if it is unknown.
    pub(crate) fn rtt_us(&self, peer: NodeId) -> u32 {
        self.anchors.rtt_us(peer).unwrap_or(0)
    }

    fn take_movement(&mut self, sample_ms: f64) -> Option<Coordinate> {
        let threshold_ms = (sample_ms * DRIFT_SHARE).max(DRIFT_MS_MIN);
        (drift_ms(&self.reported, &self.coordinate) > threshold_ms).then(|| {
            self.reported = self.coordinate;
            self.coordinate
        })
    }

    pub(crate) fn prefetch(&self) {
        self.anchors.prefetch();
    }
}

fn random_direction(rng: &mut Draws) -> [f32; DIMENSIONS] {
    rng.draw(|rng| std::array::from_fn(|_| rng.random_range(-1.0..1.0)))
}

/// Distance between two coordinates in milliseconds, including their heights.
fn drift_ms(a: &Coordinate, b: &Coordinate) -> f64 {
    let (a_ms, b_ms) = (a.position_ms(), b.position_ms());
    let squares = a_ms
        .iter()
        .zip(b_ms)
        .map(|(a, b)| f64::from(a - b) * f64::from(a - b));
    squares.sum::<f64>().sqrt() + f64::from((a.height_ms() - b.height_ms()).abs())
}
