//! The part of the directory that belongs to this node alone, and the commands that change it.

use std::sync::Arc;

use opus_apps::{AppRef, RosterView};
use opus_core::OverlayId;

/// A local request to the directory.
#[derive(Clone, Debug)]
pub enum DirectoryCommand {
    /// A program or client uses this name. In an open network, a short name is pinned if it matches
    /// exactly one application. The application is protected from floods of specs.
    Use(AppRef),
    /// Pins the short name of this application, in place of an earlier pin. Has no effect if the
    /// table is full.
    Pin(AppRef),
    /// Removes the pin of this short name.
    Forget(String),
    /// Restores the state of an earlier run. Send it before the specs.
    Restore(LocalDirectory),
    /// Offers a signed spec that an earlier run stored. Unlike a deployment, it pins no name.
    RestoreSpec(Vec<u8>),
    /// The roster of a closed network has changed. Send it before the specs.
    Roster(Arc<RosterView>),
    /// Asks a few peers for their spec of an application; see [`crate::Site::refresh_progress`].
    Refresh {
        /// A number that no other refresh has.
        id: u64,
        /// The application.
        overlay: OverlayId,
    },
}

/// What a node must store of its directory, besides the specs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalDirectory {
    /// The full names of the applications whose short names are pinned; at most 1,024.
    pub pins: Vec<AppRef>,
    /// Applications that were evicted, with their last versions, oldest first; at most 4,096.
    pub evicted: Vec<(OverlayId, u64)>,
}
