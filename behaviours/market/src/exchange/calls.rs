//! Requests are repeated until answered and executed at most once.
//!
//! Requests have increasing numbers. The sender repeats a request until the reply arrives or the
//! deadline passes. Each message carries the sender's *floor*: all its requests below that number
//! are finished. The receiver therefore stores few requests and still recognises arbitrarily late
//! duplicates.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{NodeId, Time};

use super::{
    config::{self, Config},
    wire::{Payload, Trade},
};
use crate::Cell;

/// Identifies an incoming request by its sender and number.
pub(crate) type Key = (NodeId, u64);

/// The pending outgoing requests.
#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// The number of the next request.
    next: u64,
    /// At most `config::CALLS_MAX`. Overflow: the request is not made.
    open: BTreeMap<u64, Call>,
}

/// A pending outgoing request.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) to: Cell,
    /// The message to repeat until a reply arrives.
    pub(crate) body: Payload,
    pub(crate) stage: CallStage,
    pub(crate) caller: Caller,
    pub(crate) since: Time,
    /// The deadline.
    pub(crate) until: Time,
}

/// The progress of an outgoing request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CallStage {
    /// No reply yet.
    Asked,
    /// The peer voted yes, and this agent has not decided yet.
    Voted,
    /// The trade is committed; only `Done` ends the request.
    Committed,
}

/// The local consumer of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Caller {
    /// A purchase that this agent coordinates. The trade has the number of the request.
    Purchase,
    /// A sale, and the index of the holder in it.
    Sale(Key, usize),
    /// A local bidder that was asked to release slots and tries to move.
    Concession(Key),
    /// No consumer; the message only has to arrive.
    Notification,
    /// A report of the book. If it does not arrive soon, a newer one replaces it.
    Report,
}

impl Call {
    /// The number of slots requested, if this is an unanswered bid.
    pub(crate) fn bids_for(&self) -> i32 {
        if let (Payload::Bid(bid), CallStage::Asked) = (&self.body, self.stage) {
            i32::try_from(bid.values.0.len()).unwrap_or(0)
        } else {
            0
        }
    }
}

impl Calls {
    /// Keeps request numbers increasing across an agent's terms and restarts.
    pub(crate) fn begin(&mut self, first: u64) {
        self.next = self.next.max(first);
    }

    /// Returns whether another request fits. Notifications have twice the limit, because dropping
    /// one leaves a book wrong until the next report.
    pub(crate) fn has_room(&self, caller: Caller) -> bool {
        let max = match caller {
            Caller::Notification => 2 * config::CALLS_MAX,
            Caller::Purchase | Caller::Sale(..) | Caller::Concession(_) | Caller::Report => {
                config::CALLS_MAX
            }
        };
        self.open.len() < max
    }

    /// The number of the next request.
    pub(crate) const fn next(&self) -> u64 {
        self.next
    }

    pub(crate) fn open(&mut self, call: Call) -> u64 {
        let serial = self.next;
        self.next += 1;
        self.open.insert(serial, call);
        serial
    }

    /// All requests below this number are finished.
    pub(crate) fn floor(&self) -> u64 {
        self.open
            .first_key_value()
            .map_or(self.next, |(&serial, _)| serial)
    }

    pub(crate) fn get(&self, serial: u64) -> Option<&Call> {
        self.open.get(&serial)
    }

    pub(crate) fn get_mut(&mut self, serial: u64) -> Option<&mut Call> {
        self.open.get_mut(&serial)
    }

    pub(crate) fn close(&mut self, serial: u64) -> Option<Call> {
        self.open.remove(&serial)
    }

    /// Numbers of the requests to `cell`.
    pub(crate) fn to(&self, cell: Cell) -> Vec<u64> {
        let to = self.open.iter().filter(|(_, call)| call.to == cell);
        to.map(|(&serial, _)| serial).collect()
    }

    /// The cells with pending requests.
    pub(crate) fn cells(&self) -> BTreeSet<Cell> {
        self.open.values().map(|call| call.to).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Call> {
        self.open.values()
    }

    pub(crate) fn all(&self) -> Vec<u64> {
        self.open.keys().copied().collect()
    }
}

/// The timeout of each step of a trade. A caller always waits longer than its callee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Timeout {
    /// The buyer waits one round for the cell.
    Purchase,
    /// The cell waits for its holders.
    Sale {
        /// Number of further moves allowed.
        hops: u8,
    },
    /// A holder waits for the cell that it would move to.
    Concession,
    /// A message that must arrive is repeated until the cell counts as silent.
    Delivery,
}

impl Timeout {
    pub(crate) fn duration(self, config: &Config) -> Duration {
        let tenths = match self {
            Self::Purchase => 10,
            Self::Sale { hops: 0 } => 4,
            Self::Sale { .. } => 8,
            Self::Concession => 6,
            Self::Delivery => 10 * config.silent_rounds,
        };
        config.round * tenths / 10
    }
}

/// The ID of the trade that starts with this request.
pub(crate) const fn trade(cell: Cell, serial: u64) -> Trade {
    Trade { cell, serial }
}
