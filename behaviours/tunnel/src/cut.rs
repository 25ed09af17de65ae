//! The reasons why a client's connection is cut.

/// Why a channel or its whole session has ended early. The client sees a reset.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Cut {
    #[error("the other end has reset the connection, has ended, or was idle for limits.idle_s")]
    Reset,
    #[error("no path to the other node for 120 s; run `opus-node doctor` at both nodes")]
    NoPath,
    #[error("the other node has restarted, or has given up waiting for a path")]
    Restarted,
    #[error("the other node has stopped")]
    PeerStopped,
    #[error("this node is stopping")]
    Stopping,
    #[error("the tunnel was closed because it had no clients")]
    Unused,
    #[error("one of the nodes is expelled from the network")]
    Expelled,
    #[error("one of the nodes has violated the tunnel protocol")]
    Violation,
}
