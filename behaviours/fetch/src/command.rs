//! The interface between the machine and the node's store.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Contact, NodeId, OverlayId};

use crate::{
    Digest,
    manifest::Piece,
    wire::{HolderDuty, HolderState},
};

/// Mean interval between the first reports of two spares, if all nodes are willing.
const REPORT_SPACING: Duration = Duration::from_millis(10);
/// Upper limit of the time that these reports take together.
const REPORT_SPREAD_MAX: Duration = Duration::from_secs(60);

/// A command from the local node.
#[derive(Clone, Debug)]
pub enum Command {
    /// Sets this node's contact, and all applications that concern it.
    Follow(Contact, BTreeMap<OverlayId, HostingTerms>),
    /// Lists the known pieces of the current release by number, each with whether it is on disk.
    /// The list grows when the index or its pages have arrived. An empty one ends the transfer.
    Inventory(OverlayId, Vec<(Piece, bool)>),
    /// The piece of an [`Event::Write`] is on disk.
    Written(PieceRef),
    /// Answers an [`Event::Read`]. Without bytes, the request is refused.
    Send(NodeId, PieceRef, Option<Bytes>),
    /// A piece is missing or damaged, and goes before all others.
    Need(OverlayId, Digest),
    /// Sets this node's entry in the replica list of a site. It stays until it is replaced.
    Entry {
        /// The site.
        app: OverlayId,
        /// `None` if the replica takes no clients.
        entry: Option<Bytes>,
        /// Whether it must not wait for the site's next report.
        is_urgent: bool,
    },
    /// Answers an [`Event::Logs`] with its number, the number of the next line, and the lines.
    Lines(OverlayId, u64, u64, Vec<String>),
}

/// An event for the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The addresses of a node that is about to be dialled.
    Address(Contact),
    /// A peer has requested a piece.
    Read(NodeId, PieceRef, Digest),
    /// A verified piece must be stored.
    Write(PieceRef, Bytes),
    /// The owner's node has requested the replica's output, from this line on.
    Logs(OverlayId, u64),
    /// Output of the replica at another node.
    Lines(OverlayId, NodeId, Vec<String>),
    /// At the root: the entries of all other holders that it can reach. Emitted after each change,
    /// and every 4 s unless there are none.
    Entries(OverlayId, Vec<(NodeId, Bytes)>),
    /// This root has left a holder's report about a site unanswered.
    Unanswered(OverlayId, NodeId),
}

/// A piece of one release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PieceRef {
    /// The application.
    pub app: OverlayId,
    /// The release.
    pub manifest: Digest,
    /// The piece's position in the inventory.
    pub number: usize,
}

/// An application's spec, and this node's relation to it.
#[derive(Clone, Debug)]
pub struct HostingTerms {
    /// The current release.
    pub manifest: Digest,
    /// Number of nodes that keep a copy, besides the origin.
    pub copies: usize,
    /// The node at which the owner has deployed it.
    pub origin: NodeId,
    /// The only nodes that may hold the content, if it is private.
    pub hosts: Option<BTreeSet<NodeId>>,
    /// The guests of a closed network, which hold no content.
    pub guests: BTreeSet<NodeId>,
    /// The root of the service.
    pub root: Option<Contact>,
    /// The root's epoch. It also changes when the root restarts, and so has lost its table.
    pub epoch: u64,
    /// This node's duty unless the root assigns it a copy.
    pub duty: HolderDuty,
    /// Whether the node had content when it began to follow, and so may be the last holder.
    pub has_content: bool,
    /// Whether a user waits for the roster.
    pub is_watched: bool,
    /// Whether it is a static site, whose reports take turns while nothing changes.
    pub is_site: bool,
    /// The size of the network, or 0 if it is unknown.
    pub nodes: u64,
    /// The state of this node's copy.
    pub state: HolderState,
}

impl HostingTerms {
    /// The period over which the spares of the network spread their first reports.
    pub(crate) fn report_spread(&self) -> Duration {
        let nodes = self.nodes.try_into().unwrap_or(u32::MAX);
        (REPORT_SPACING * nodes).min(REPORT_SPREAD_MAX)
    }

    pub(crate) fn allows(&self, node: NodeId) -> bool {
        let hosts = self.hosts.as_ref();
        hosts.is_none_or(|hosts| hosts.contains(&node)) && !self.guests.contains(&node)
    }
}
