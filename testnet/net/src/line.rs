//! A node's line to the internet: one drop-tail queue, which the packets to all peers share.

use std::time::Duration;

use opus_core::{Seed, Time};

use crate::{
    conditions::{Conditions, Loss},
    link::{self, Fate, LinkState},
};

/// The properties of a line. The default is a perfect one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LineShape {
    /// `None`: unlimited.
    pub bytes_per_s: Option<u64>,
    /// A packet that would leave later than this is dropped, unless the queue is empty.
    pub queue_max: Duration,
    /// Loss behind the queue, so that a lost packet has used the line.
    pub loss: Loss,
}

/// The queue of a line.
#[derive(Clone, Debug)]
pub struct AccessLine {
    /// May change at any time. Queued packets keep their times.
    pub shape: LineShape,
    state: LinkState,
}

impl LineShape {
    /// A line of this rate without loss, whose queue holds 100 ms.
    pub fn kbit_per_s(kbit_per_s: u64) -> Self {
        Self {
            bytes_per_s: Some(125 * kbit_per_s),
            ..Self::default()
        }
    }

    /// The same line behind a reliable transport, whose buffer takes every packet.
    #[must_use]
    pub const fn unbounded(self) -> Self {
        Self {
            queue_max: Duration::MAX,
            ..self
        }
    }

    /// The same line, which also loses each packet with the probability `rate`.
    #[must_use]
    pub const fn losing(self, rate: f64) -> Self {
        Self {
            loss: Loss::Bernoulli { rate },
            ..self
        }
    }

    fn conditions(self) -> Conditions {
        let bytes = u128::from(self.bytes_per_s.unwrap_or(0)) * self.queue_max.as_micros();
        Conditions {
            loss: self.loss,
            bytes_per_s: self.bytes_per_s,
            queue_bytes: u64::try_from(bytes / 1_000_000).unwrap_or(u64::MAX),
            ..Conditions::default()
        }
    }
}

impl Default for LineShape {
    fn default() -> Self {
        Self {
            bytes_per_s: None,
            queue_max: Duration::from_millis(100),
            loss: Loss::None,
        }
    }
}

impl AccessLine {
    /// An idle line. The seed draws its loss.
    pub fn new(shape: LineShape, seed: Seed) -> Self {
        Self {
            shape,
            state: LinkState::new(link::key(seed)),
        }
    }

    /// Queues a packet. Returns the time at which it has left the line, or `None` if it is lost.
    pub fn send(&mut self, now: Time, bytes: usize) -> Option<Time> {
        let conditions = self.shape.conditions();
        match self.state.send(now, bytes, Duration::ZERO, &conditions) {
            Fate::Deliver(at) | Fate::Twice(at, _) => Some(at),
            Fate::Lost | Fate::Held => None,
        }
    }

    /// Whether the queue would accept a packet of `bytes`.
    pub fn has_room(&self, now: Time, bytes: usize) -> bool {
        self.state.has_room(now, bytes, &self.shape.conditions())
    }

    /// The time until the line has sent its queue.
    pub fn queue(&self, now: Time) -> Duration {
        self.state.free_at().since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_leave_at_the_rate_until_the_queue_overflows() {
        let mut line = AccessLine::new(LineShape::kbit_per_s(1_000), Seed::new(1));
        let left: Vec<_> = (0..12)
            .map_while(|_| line.send(Time::ZERO, 1_250))
            .collect();

        let expected: Vec<_> = (1..=10).map(|n| Time::from_millis(10 * n)).collect();
        assert_eq!(left, expected);
        assert_eq!(line.queue(Time::from_millis(30)), Duration::from_millis(70));
        assert!(line.has_room(Time::from_millis(10), 1_250));
    }

    #[test]
    fn lost_packet_has_used_the_line() {
        let mut line = AccessLine::new(LineShape::kbit_per_s(1_000).losing(1.0), Seed::new(1));

        assert_eq!(line.send(Time::ZERO, 1_250), None);
        assert_eq!(line.queue(Time::ZERO), Duration::from_millis(10));
    }
}
