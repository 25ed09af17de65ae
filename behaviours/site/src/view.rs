//! Read-only views of the site manager, for IPC and the simulator.

use std::fmt;

use opus_apps::{App, AppRef};
use opus_core::{Contact, NodeId, OverlayId};

use crate::wire::{MemberState, Role};

/// An application and this node's part in it.
#[derive(Clone, Debug)]
pub struct AppRow<'a> {
    /// Name, overlay, spec and signed bytes.
    pub app: &'a App,
    /// The application's state at this node.
    pub state: AppState,
    /// Its root, unless none is known or the root has withdrawn.
    pub root: Option<&'a Contact>,
    /// The root's epoch.
    pub epoch: u64,
    /// Number of members, if this node is the root.
    pub members: Option<usize>,
}

/// The state of an application at this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppState {
    /// Its owner has retired it.
    Retired,
    /// No local program is attached.
    Unattached,
    /// A local source is checking whether the known root still has a source.
    Claiming,
    /// Local sinks are attached, but the overlay has no root.
    Waiting,
    /// This node has asked the root to admit it.
    Joining,
    /// This node is admitted, but has no parent at present.
    Searching,
    /// This node is in the tree.
    Joined,
    /// This node is the root, for a local source.
    Rooted,
    /// The local source has detached, and the overlay remains for the drain time.
    Draining,
}

/// Why a node has no path to the announced root of an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// There is no connection to this root.
    RootUnreachable(NodeId),
    /// This root is connected, but has not admitted the node.
    NotAdmitted(NodeId),
    /// The limits of the members leave no free child slot.
    NoChildSlot,
    /// The root is connected, but no member is reachable directly and accepts a child.
    NoParent,
    /// The node has a parent, but this ancestor has none.
    CutOff(NodeId),
}

/// One member of an overlay that this node roots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberView {
    /// Its id and address.
    pub contact: Contact,
    /// Its role.
    pub role: Role,
    /// Its state.
    pub state: MemberState,
}

/// The members of an overlay, as far as every member knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// The programs that may send, ordered by id.
    pub senders: Vec<SenderView>,
    /// Number of nodes with a program that only receives, once the root has reported it.
    pub sinks: Option<u32>,
    /// Whether the list is complete: it comes from the current root, or there is no root.
    pub synced: bool,
}

/// One program that may send.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SenderView {
    /// The source id of its frames.
    pub id: NodeId,
    /// Its node. The hint may be empty.
    pub node: Contact,
    /// The name that it chose. Untrusted, and not necessarily unique.
    pub name: Option<String>,
    /// [`Role::Source`] or [`Role::Peer`].
    pub role: Role,
    /// [`MemberState::Joining`] or [`MemberState::Joined`].
    pub state: MemberState,
    /// Whether its node may receive, as far as this node has verified. The role is only its claim.
    pub is_in_audience: bool,
}

/// One local attachment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachmentRow {
    /// Attachment id.
    pub att: u32,
    /// Full name of the application.
    pub app: AppRef,
    /// Its overlay.
    pub overlay: OverlayId,
    /// The program's role.
    pub role: Role,
    /// The application's state at this node.
    pub state: AppState,
}

impl AppState {
    /// Returns the text that `app list` shows.
    pub const fn text(self) -> &'static str {
        match self {
            Self::Retired => "retired",
            Self::Unattached => "unattached",
            Self::Claiming => "asking for another source",
            Self::Waiting => "waiting for a source",
            Self::Joining => "joining",
            Self::Searching => "looking for a parent",
            Self::Joined => "joined",
            Self::Rooted => "rooted",
            Self::Draining => "draining",
        }
    }
}

impl fmt::Display for AppState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
