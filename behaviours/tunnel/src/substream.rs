//! The state of one substream, and the receiver's positions, which outlast it.

use std::time::Duration;

use opus_core::Time;

use crate::{
    frame::{HEADER, SessionFrame, Slot},
    reader::FrameReader,
    report::PathReport,
};

/// Identifies a substream of a session, until another one replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SubstreamId {
    pub slot: Slot,
    pub(crate) generation: u32,
}

#[derive(Debug, Default)]
pub(crate) struct SubstreamState {
    pub(crate) generation: u32,
    pub(crate) reader: FrameReader,
    /// The position of the current or next logged frame.
    pub(crate) position: u64,
    /// Frames that are lost with this substream.
    pub(crate) unlogged: Vec<u8>,
    /// The value of the ping to answer.
    pub(crate) ping: Option<u64>,
    /// Whether the first ping has left, which measures the path before data queues on it.
    pub(crate) has_pinged: bool,
    /// The round trip of the last ping.
    pub(crate) round_trip: Duration,
    /// On the urgent lane: the last reports of this end and of the peer.
    pub(crate) sent_report: PathReport,
    pub(crate) peer_report: PathReport,
}

/// The received positions of one lane, or of the datagrams.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Receipt {
    /// The position up to which bytes were handled. It may lie within a body.
    pub(crate) handled: u64,
    /// The end of the last whole frame.
    pub(crate) whole: u64,
    pub(crate) acked: u64,
    /// The position of the urgent lane that the next frame waits for.
    pub(crate) after: u64,
    /// The generation of the lane's newest substream.
    pub(crate) generation: u32,
    /// When the lane last proved to work.
    pub(crate) heard_at: Time,
}

impl Receipt {
    pub(crate) fn new(now: Time) -> Self {
        Self {
            heard_at: now,
            ..Self::default()
        }
    }

    pub(crate) fn ack(&mut self, slot: Slot) -> [u8; HEADER] {
        self.acked = self.whole;
        SessionFrame::Ack(slot, self.whole).encode(0)
    }

    pub(crate) const fn unacked(&self) -> u64 {
        self.whole - self.acked
    }
}
