//! Messages of the protocol `permit` and their validation.

use opus_apps::Permit;
use opus_core::{Limits, Malformed, NodeId, OverlayId, Wire};
use serde::{Deserialize, Serialize};

use crate::wire::{RootAnnouncement, check_epoch};

/// A request for evidence, or the reply.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Requests a node's permit to send or serve, and the signed root announcement. A client
    /// of a service replies with its own permit to connect.
    Request {
        /// The application's overlay.
        overlay: OverlayId,
        /// The node.
        node: NodeId,
    },
    /// Reply to `Request`.
    Reply {
        /// The application's overlay.
        overlay: OverlayId,
        /// The permit, if the sender has it.
        permit: Option<Box<Permit>>,
        /// The announcement that the sender follows.
        root: Option<Box<RootAnnouncement>>,
    },
}

impl Wire for Message {
    /// A reply with two permits, a signature and the longest address takes about 650 bytes.
    const LIMITS: Limits = Limits {
        bytes: 2 << 10,
        depth: 8,
        items: 128,
        text_keys: true,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Request { .. } | Self::Reply { root: None, .. } => Ok(()),
            Self::Reply {
                root: Some(announcement),
                ..
            } => {
                check_epoch(announcement.epoch)?;
                announcement.root.check()
            }
        }
    }
}
