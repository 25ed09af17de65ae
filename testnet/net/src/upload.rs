//! Cross traffic: an endless TCP upload with CUBIC, which shares a node's [`AccessLine`].
//!
//! A loss is noticed when the packet's acknowledgement would have arrived.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use crate::{AccessLine, Cubic};

const PACKET_BYTES: usize = 1_500;

/// The sender of the upload.
#[derive(Debug)]
pub struct TcpUpload {
    round_trip: Duration,
    cubic: Cubic,
    /// Bounded by the window.
    in_flight: VecDeque<SentPacket>,
    acked_bytes: u64,
}

#[derive(Debug)]
struct SentPacket {
    sent_at: Time,
    known_at: Time,
    is_lost: bool,
}

impl TcpUpload {
    /// An upload to a server with this round trip on an empty line.
    pub fn new(round_trip: Duration) -> Self {
        Self {
            round_trip,
            cubic: Cubic::default(),
            in_flight: VecDeque::new(),
            acked_bytes: 0,
        }
    }

    /// Handles the acknowledgements until `now`, and fills the window. Returns when to call again.
    /// The line needs a rate, because nothing else bounds the window.
    pub fn step(&mut self, now: Time, line: &mut AccessLine) -> Time {
        assert!(line.shape.bytes_per_s.is_some(), "the line has no rate");

        while let Some(packet) = self.in_flight.pop_front_if(|packet| packet.known_at <= now) {
            if packet.is_lost {
                self.cubic.on_loss(now, packet.sent_at);
            } else {
                self.cubic.on_ack(now, packet.sent_at);
                self.acked_bytes += PACKET_BYTES as u64;
            }
        }

        while (self.in_flight.len() + 1) as f64 <= self.cubic.window() {
            let is_lost = line.send(now, PACKET_BYTES).is_none();
            self.in_flight.push_back(SentPacket {
                sent_at: now,
                known_at: now + line.queue(now) + self.round_trip,
                is_lost,
            });
        }
        self.in_flight[0].known_at
    }

    /// All bytes that have reached the server, with their headers.
    pub const fn acked_bytes(&self) -> u64 {
        self.acked_bytes
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Seed;

    use super::*;
    use crate::LineShape;

    fn share_of_the_line(loss: f64) -> f64 {
        let mut line = AccessLine::new(LineShape::kbit_per_s(20_000).losing(loss), Seed::new(1));
        let mut upload = TcpUpload::new(Duration::from_millis(40));

        let mut now = Time::ZERO;
        while now < Time::from_secs(20) {
            now = upload.step(now, &mut line);
        }
        upload.acked_bytes() as f64 / 50e6
    }

    #[test]
    fn fills_a_line_unless_it_loses_packets() {
        assert!((0.95..=1.0).contains(&share_of_the_line(0.0)));
        assert!(share_of_the_line(0.02) < 0.25);
    }
}
