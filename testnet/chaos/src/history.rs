//! What the programs and the nodes of a run observed.

use std::time::Duration;

use opus_core::Time;

use crate::plan::App;

/// `deadline_ms` of the timed applications.
pub const DEADLINE: Duration = Duration::from_secs(1);
/// `keep_s` of the complete applications, which is the default.
pub const KEEP: Duration = Duration::from_secs(60);

/// The records of a run, ordered by time. All times come from the driver's clock.
pub type History = [(Time, Observation)];

/// One frame of a workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FrameId {
    /// Its application.
    pub app: App,
    /// The node of its sender.
    pub sender: usize,
    /// Its number. Each sender counts from 0, without gaps and across restarts of its node.
    pub number: u64,
}

/// One observation at a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Observation {
    /// A sender passed a frame to its node. Each further record of the same frame permits one
    /// duplicate.
    Sent(FrameId),
    /// A new receiver attached, and is owed the frames sent from now on. A receiver that resumes
    /// after a restart of its node is not new.
    Attached {
        /// The application.
        app: App,
        /// The receiver's node.
        node: usize,
    },
    /// A receiver got a payload.
    Received {
        /// The application.
        app: App,
        /// The receiver's node.
        node: usize,
        /// The result of [`FrameId::parse`].
        frame: Option<FrameId>,
    },
    /// A receiver was told that it has missed frames.
    Gap {
        /// The application.
        app: App,
        /// The receiver's node.
        node: usize,
        /// The node whose frames are missing, if the report names it.
        sender: Option<usize>,
    },
    /// A receiver has not reached a sender since its own node restarted, and may lack frames.
    Unconfirmed {
        /// The application.
        app: App,
        /// The receiver's node.
        node: usize,
    },
    /// The owner deployed a spec.
    Deployed {
        /// The application.
        app: App,
        /// The node that got it.
        node: usize,
        /// Its version.
        version: u64,
    },
    /// A request of a client ended.
    Request {
        /// The client's node.
        node: usize,
        /// Whether a live replica answered.
        is_served: bool,
    },
    /// An event of the long-lived connection that the client at this node holds.
    Connection(usize, ConnectionEvent),
    /// A node reported the version of a spec.
    Version {
        /// The application.
        app: App,
        /// The node.
        node: usize,
        /// The version; 0 if the node does not know the application.
        version: u64,
    },
    /// A node reported the size of the network.
    Count {
        /// The node.
        node: usize,
        /// The number of nodes; 0 if it has no figure.
        count: usize,
    },
    /// The node began to stop, or died.
    Down(usize),
    /// The node was suspended.
    Paused(usize),
    /// The node runs again, after a restart or a pause.
    Up(usize),
    /// The clock of some node jumped forward by this much.
    Jumped(Duration),
}

/// An event of a connection on which a replica echoes numbered lines. Neither end closes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionEvent {
    /// The client asked for a new connection.
    Requested,
    /// The replica at this node answered.
    Opened(usize),
    /// The line with this number returned, or one that the client never sent.
    Echoed(Option<u64>),
    /// The connection ended with an error.
    Reset,
    /// The connection ended as if it were complete.
    Closed,
}

impl FrameId {
    /// The frame's payload: a line of up to 200 bytes, without its end. Its content follows from
    /// the id, so that any change shows.
    pub fn payload(self) -> String {
        let hash = (self.number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ self.sender as u64;
        let filler = format!("{hash:016x}").repeat(1 + (hash >> 61) as usize);
        let name = self.app.name();
        format!("{name} {} {} {filler}", self.sender, self.number)
    }

    /// The frame that has exactly this payload, if any.
    pub fn parse(payload: &[u8]) -> Option<Self> {
        let text = str::from_utf8(payload).ok()?;
        let mut words = text.split(' ');
        let name = words.next()?;
        let frame = Self {
            app: App::ALL.into_iter().find(|app| app.name() == name)?,
            sender: words.next()?.parse().ok()?,
            number: words.next()?.parse::<u32>().ok()?.into(),
        };
        (frame.payload() == text).then_some(frame)
    }
}
