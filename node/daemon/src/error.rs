//! Errors that prevent or end a run of the node.

use opus_config::{ConfigError, identity::IdentityError, state::StateError};
use opus_ipc::bind::BindError;
use opus_runtime::StartError;
use opus_transport::net::transport;

use super::listen::ListenError;

/// Why the node failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The configuration.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The identity.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// A state file.
    #[error(transparent)]
    State(#[from] StateError),
    /// The socket, or another node has it.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The network.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The transports.
    #[error(transparent)]
    Transport(#[from] transport::TransportFailure),
    /// A listen address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// The inviter has refused the code of `join`.
    #[error("the invitation is refused: {0}")]
    Refused(#[from] opus_member::Refusal),
    /// The state is that of a closed network, but the settings are not.
    #[error(
        "this node is in a closed network, but has no network_key and would admit any node; \
         restore joined.toml, or repeat `opus-node join CODE` or `opus-node create`; to leave \
         that network, delete {0}*"
    )]
    NoNetworkKey(std::path::PathBuf),
    /// The key of `create`.
    #[error(transparent)]
    Appoint(#[from] opus_member::AppointError),
    /// The private network key.
    #[error(
        "cannot use {path} as the private network key: {why}; copy the key file of another node, \
         or create a key with: opus-node id new --psk --out FILE"
    )]
    Psk {
        /// Path of the key file.
        path: String,
        /// The cause.
        why: String,
    },
    /// The node's event loop ended unexpectedly, which is a bug.
    #[error("the node stopped because of a defect ({0}); please report it with the end of the log")]
    Ended(String),
    /// A system call failed.
    #[error("cannot {action}: {error}")]
    System {
        /// The attempted action.
        action: &'static str,
        /// The system's error.
        error: std::io::Error,
    },
}

/// Wraps the error of a system call with the attempted `action`.
pub(super) fn system(action: &'static str) -> impl FnOnce(std::io::Error) -> RunError {
    move |error| RunError::System { action, error }
}
