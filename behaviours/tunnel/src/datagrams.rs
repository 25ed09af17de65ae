//! Sends the datagrams of a session's UDP channels, or drops them if the path is full.
//!
//! If the urgent lane runs over QUIC, each takes a QUIC datagram: its channel (4 bytes, big endian)
//! and its body. Otherwise they wait for a window, and use the substream of that lane.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use crate::{
    budget::Loan,
    flight::{Aim, Flight},
    frame::{HEADER, SessionFrame},
};

/// Longest wait for the window. It lets a burst pass, such as a key frame.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Bytes that wait for the driver of QUIC datagrams. Overflow: the new one is dropped.
const UNORDERED_BYTES_MAX: usize = 512 << 10;

/// The outgoing datagrams of a session.
#[derive(Debug)]
pub(crate) struct DatagramQueue {
    /// Whether the peer takes QUIC datagrams.
    pub(crate) is_unordered: bool,
    unordered: VecDeque<Vec<u8>>,
    unordered_bytes: usize,
    /// Bounded by the share of `loan`. Overflow: the new datagram is dropped.
    waiting: VecDeque<WaitingDatagram>,
    loan: Loan,
    flight: Flight,
    sent: u64,
    acked: u64,
}

#[derive(Debug)]
struct WaitingDatagram {
    channel: u32,
    body: Vec<u8>,
    expiry: Time,
}

impl DatagramQueue {
    pub(crate) fn new(loan: Loan) -> Self {
        Self {
            is_unordered: false,
            unordered: VecDeque::new(),
            unordered_bytes: 0,
            waiting: VecDeque::new(),
            loan,
            flight: Flight::default(),
            sent: 0,
            acked: 0,
        }
    }

    pub(crate) fn push(&mut self, now: Time, channel: u32, body: Vec<u8>) {
        if self.is_unordered {
            if self.unordered_bytes < UNORDERED_BYTES_MAX {
                let datagram = [&channel.to_be_bytes()[..], &body].concat();
                self.unordered_bytes += HEADER + datagram.len();
                self.unordered.push_back(datagram);
            }
        } else if self.loan.bytes() <= self.loan.share() {
            self.loan.resize(self.loan.bytes() + HEADER + body.len());
            self.waiting.push_back(WaitingDatagram {
                channel,
                body,
                expiry: now + WAIT_MAX,
            });
        }
    }

    pub(crate) fn pop_unordered(&mut self) -> Option<Vec<u8>> {
        let datagram = self.unordered.pop_front()?;
        self.unordered_bytes -= HEADER + datagram.len();

        Some(datagram)
    }

    pub(crate) fn has_unordered(&self) -> bool {
        !self.unordered.is_empty()
    }

    /// Returns to the substream, until the peer's next report.
    pub(crate) fn end_unordered(&mut self) {
        self.is_unordered = false;
        self.unordered.clear();
        self.unordered_bytes = 0;
    }

    /// Returns the next frame that may leave, and drops the datagrams that have waited too long.
    pub(crate) fn pop(&mut self, now: Time) -> Option<Vec<u8>> {
        loop {
            let is_late = self.waiting.front()?.expiry < now;
            if !is_late && self.sent - self.acked >= self.flight.window() {
                return None;
            }
            let WaitingDatagram { channel, body, .. } = self.waiting.pop_front()?;
            self.loan.resize(self.loan.bytes() - HEADER - body.len());
            if !is_late && let Ok(length) = u16::try_from(body.len()) {
                self.sent += (HEADER + body.len()) as u64;
                self.flight.on_sent(now, self.sent, self.sent - self.acked);
                let position = self.sent;
                let header = SessionFrame::Datagram { length, position }.encode(channel);
                return Some([&header[..], &body].concat());
            }
        }
    }

    pub(crate) fn on_ack(&mut self, now: Time, position: u64) {
        self.acked = position.clamp(self.acked, self.sent);
        self.flight.on_acked(now, self.acked, Aim::Delay);
    }

    /// Takes the datagrams in flight as lost, because a substream has ended.
    pub(crate) fn restart(&mut self) {
        self.acked = self.sent;
        self.flight = Flight::default();
    }
}
