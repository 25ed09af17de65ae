//! Scheduled events and per-node driver state.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{HomeRouter, Time};

use super::{
    account::Traffic, clock::Clock, connection_table::ConnectionTable, packets::PacketKey,
    settings::SendCounters,
};

/// A node index stored in 32 bits, which keeps queue entries small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Index(u32);

impl Index {
    pub(super) fn of(node: usize) -> Self {
        Self(u32::try_from(node).expect("a topology is far below 2^32 nodes"))
    }

    pub(super) const fn get(self) -> usize {
        self.0 as usize
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Scheduled {
    Timeout {
        node: Index,
    },
    Arrival {
        from: Index,
        to: Index,
        connection: u32,
        packet: PacketKey,
    },
    /// A dial completes or times out.
    Dialled {
        from: Index,
        to: Index,
        incarnations: (u32, u32),
    },
    /// A dial that is already known to fail.
    DialFailed {
        from: Index,
        to: Index,
        incarnation: u32,
    },
    /// `node` notices that the connection is gone.
    Closed {
        node: Index,
        peer: Index,
        connection: u32,
    },
    /// A hole punch completes. Ignored if the circuit has ended.
    Punched {
        one: Index,
        other: Index,
        connection: u32,
    },
    /// The silence timeout of a connection. Ignored if the cut or pause has ended.
    Silence {
        one: Index,
        other: Index,
        connection: u32,
    },
    /// The idle timeout of a connection. Ignored if either end needs the connection again.
    Idle {
        one: Index,
        other: Index,
        connection: u32,
    },
    Redial {
        from: Index,
        to: Index,
        incarnation: u32,
    },
    /// The link's capacity is free again.
    Writable {
        from: Index,
        to: Index,
        connection: u32,
    },
    /// The end of a pause.
    Resume {
        node: Index,
        pause: u32,
    },
}

impl Scheduled {
    /// Returns the nodes whose hosts the event may call. The end of a pause may also call others.
    pub(super) fn nodes(self) -> impl Iterator<Item = usize> {
        let (one, other) = match self {
            Self::Timeout { node }
            | Self::Arrival { to: node, .. }
            | Self::DialFailed { from: node, .. }
            | Self::Closed { node, .. }
            | Self::Idle { one: node, .. }
            | Self::Redial { from: node, .. }
            | Self::Writable { from: node, .. }
            | Self::Resume { node, .. } => (node, None),
            Self::Dialled { from, to, .. } => (from, Some(to)),
            Self::Silence { one, other, .. } | Self::Punched { one, other, .. } => {
                (one, Some(other))
            }
        };
        std::iter::once(one).chain(other).map(Index::get)
    }
}

#[derive(Debug)]
pub(super) struct NodeState<H> {
    /// `None` if the node is down or its host is lent.
    pub(super) host: Option<Box<H>>,
    /// Whether the host is running ahead in a batch.
    pub(super) lent: bool,
    /// Number of this node's events in the window.
    pub(super) in_window: u32,
    /// The queued timeout that is still valid. It is never later than the host's deadline.
    pub(super) armed: Option<Time>,
    pub(super) links: ConnectionTable,
    /// Peers that the host dialled and did not release.
    pub(super) wanted: BTreeSet<usize>,
    /// Bootstrap contacts that the node itself keeps connected.
    pub(super) kept: BTreeSet<usize>,
    /// Whether the last crash was a power failure, after which the machine sends nothing.
    pub(super) silent: bool,
    /// The router of a node that cannot be dialled; see `Driver::hide`.
    pub(super) router: Option<HomeRouter>,
    /// Whether the node is paused; see `Driver::pause`.
    pub(super) stalled: bool,
    pub(super) clock: Clock,
    pub(super) tallies: SendCounters,
    pub(super) traffic: Traffic,
    /// Frame bytes sent and received.
    pub(super) frame_bytes: u64,
    /// When each peer was last pinged; bounded by the nodes.
    pub(super) pinged: BTreeMap<usize, Time>,
    /// When a hidden node last sent a datagram to each peer; bounded by the nodes.
    pub(super) nat_mappings: BTreeMap<usize, Time>,
}

impl<H> NodeState<H> {
    pub(super) fn new() -> Self {
        Self {
            host: None,
            lent: false,
            in_window: 0,
            armed: None,
            links: ConnectionTable::default(),
            wanted: BTreeSet::new(),
            kept: BTreeSet::new(),
            silent: false,
            router: None,
            stalled: false,
            clock: Clock::default(),
            tallies: SendCounters::default(),
            traffic: Traffic::default(),
            frame_bytes: 0,
            pinged: BTreeMap::new(),
            nat_mappings: BTreeMap::new(),
        }
    }
}
