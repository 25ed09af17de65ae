//! Messages about the replicas of a service.

use opus_core::{Contact, Limits, Malformed, NodeId, Wire};
use opus_model::Position;
use serde::{Deserialize, Serialize};

use super::{REPLICAS_MAX, Replica};

/// Maximum plausible rate of lookups or requests, per second.
const RATE_MAX: f32 = 1e9;

/// A message about the replicas of one service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RouteMessage {
    /// To the root: the status of the sender's replica and its requests per second, or `None` if it
    /// has stopped accepting clients.
    Serve(Option<(Replica, Option<f32>)>),
    /// To the cell's agent or the root: subscribes to the replica list. The receiver replies
    /// immediately and after each change, as long as the sender repeats this every few seconds.
    Find {
        /// The sender's position.
        place: Option<Position>,
        /// Lookups per second at the sender and its subscribers.
        asks: f32,
        /// Requests one page of the root's table instead.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        page: Option<Cursor>,
    },
    /// Reply to `Find`.
    Found {
        /// The best replicas for the subscriber, at most `REPLICAS_MAX`.
        replicas: Vec<Replica>,
        /// Slots needed for one lookup per second.
        need: f32,
        /// Whether the list is complete. A new root does not know all replicas yet.
        settled: bool,
        /// Present if `replicas` is a page of the root's table.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        page: Option<Page>,
    },
    /// To a replica that the agent lists: asks whether it serves.
    Check,
    /// Reply to `Check`, if the sender serves.
    Confirm,
    /// Forwarded to a replica: asks it to dial a node that has clients for it but cannot dial it.
    Meet {
        /// The replica's node.
        replica: NodeId,
        /// The node to dial.
        guest: Contact,
    },
}

/// A holder's replica and its requests per second, as the reports of `fetch` carry them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct HolderEntry(pub(super) Replica, pub(super) Option<f32>);

impl Wire for HolderEntry {
    const LIMITS: Limits = Limits {
        text_keys: true,
        ..Limits::STRICT
    };

    fn check(&mut self) -> Result<(), Malformed> {
        self.1 = self.1.map(rate);
        self.0.check()
    }
}

/// The start of a page of the root's table, which is ordered by node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The last node of the previous page.
    pub after: Option<NodeId>,
}

/// The bounds of a page of the root's table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// The cursor of the request.
    pub after: Option<NodeId>,
    /// The cursor of the next page, if there is one.
    pub next: Option<NodeId>,
}

impl RouteMessage {
    /// Rejects or clamps invalid values from a peer.
    pub(crate) fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Serve(None) | Self::Check | Self::Confirm => Ok(()),
            Self::Meet { guest, .. } => guest.check(),
            Self::Serve(Some((replica, served))) => {
                *served = served.map(rate);
                replica.check()
            }
            Self::Find { place, asks, .. } => {
                *place = place.map(Position::clamped);
                *asks = rate(*asks);
                Ok(())
            }
            Self::Found { replicas, need, .. } => {
                if replicas.len() > REPLICAS_MAX {
                    return Err(Malformed::Invalid("list too long"));
                }
                *need = rate(*need);
                replicas.iter_mut().try_for_each(Replica::check)
            }
        }
    }
}

/// Clamps a rate to the valid range.
const fn rate(value: f32) -> f32 {
    if value.is_nan() {
        0.0
    } else {
        value.clamp(0.0, RATE_MAX)
    }
}
