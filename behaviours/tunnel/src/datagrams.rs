//! Sends the datagrams of a session's UDP channels, or drops them if the path is full.
//!
//! Datagrams use the [`PacketPath`] where it works. Otherwise they take turns on many substreams,
//! the *stripes*, because over QUIC a lost packet stalls only its own substream. Without QUIC they
//! use the substream of the urgent lane.

use std::{collections::VecDeque, time::Duration};

use opus_core::Time;

use crate::{
    budget::Loan,
    flight::{Aim, Flight},
    frame::{HEADER, SessionFrame, Slot},
    packets::PacketPath,
};

/// Longest wait for the window. It lets a burst pass, such as a key frame.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// Time for which datagrams share a stripe, so that a burst stays in order.
const STRIPE_TIME: Duration = Duration::from_millis(4);
/// Bytes on substreams from which stripes are worth opening. The packet path needs a moment.
const STRIPES_FROM: u64 = 8 << 10;

/// The outgoing datagrams of a session.
#[derive(Debug)]
pub(crate) struct DatagramQueue {
    pub(crate) packets: PacketPath,
    /// Bounded by the share of `loan`. Overflow: the new datagram is dropped.
    waiting: VecDeque<WaitingDatagram>,
    loan: Loan,
    flight: Flight,
    sent: u64,
    acked: u64,
    stripe: Slot,
    stripe_until: Time,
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
            packets: PacketPath::default(),
            waiting: VecDeque::new(),
            loan,
            flight: Flight::default(),
            sent: 0,
            acked: 0,
            stripe: Slot::URGENT,
            stripe_until: Time::ZERO,
        }
    }

    pub(crate) fn push(&mut self, now: Time, channel: u32, body: Vec<u8>) {
        if !self.packets.send(now, channel, &body) && self.loan.bytes() <= self.loan.share() {
            self.loan.resize(self.loan.bytes() + HEADER + body.len());
            self.waiting.push_back(WaitingDatagram {
                channel,
                body,
                expiry: now + WAIT_MAX,
            });
        }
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

    /// The substream for the next frame.
    pub(crate) fn slot(&mut self, now: Time, is_attached: impl Fn(&Slot) -> bool) -> Slot {
        if now >= self.stripe_until || !is_attached(&self.stripe) {
            let later = Slot::stripes().filter(|&slot| slot > self.stripe);
            let next = later.chain(Slot::stripes()).find(is_attached);
            self.stripe = next.unwrap_or(Slot::URGENT);
            self.stripe_until = now + STRIPE_TIME;
        }
        self.stripe
    }

    pub(crate) fn on_ack(&mut self, now: Time, position: u64) {
        self.acked = position.clamp(self.acked, self.sent);
        self.flight.on_acked(now, self.acked, Aim::Delay);
    }

    pub(crate) const fn wants_stripes(&self) -> bool {
        self.sent >= STRIPES_FROM
    }

    /// Takes the datagrams in flight as lost, because a substream has ended.
    pub(crate) fn restart(&mut self) {
        self.acked = self.sent;
        self.flight = Flight::default();
    }
}
