//! Messages of the protocol `permit` and their validation.

use opus_apps::Permit;
use opus_core::{Limits, Malformed, NodeId, OverlayId, Wire};
use serde::{Deserialize, Serialize};

use super::frame_keys::{KeyMessage, KeyStep, PLAIN_ENDS_MAX};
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
    /// Concerns the keys of sealed frames.
    Keys(KeyMessage),
}

impl Message {
    /// Returns whether it is worth a dial. Replies use the connection of their request.
    pub(super) const fn is_request(&self) -> bool {
        match self {
            Self::Request { .. } => true,
            Self::Reply { .. } => false,
            Self::Keys(message) => match message.step {
                KeyStep::WantCurrent | KeyStep::Want { .. } | KeyStep::WantPlainEnds => true,
                KeyStep::Grant(_) | KeyStep::PlainEnds(_) => false,
            },
        }
    }
}

impl Wire for Message {
    /// The longest list of plain ends takes about 2 KiB.
    const LIMITS: Limits = Limits {
        bytes: 4 << 10,
        depth: 8,
        items: 8 * PLAIN_ENDS_MAX,
        text_keys: true,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Request { .. } | Self::Reply { root: None, .. } | Self::Keys(_) => Ok(()),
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
