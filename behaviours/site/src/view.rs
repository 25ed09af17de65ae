//! Read-only views of the site manager, for IPC and the simulator.

use std::fmt;

use opus_apps::{App, AppRef, Spec};
use opus_core::{Contact, NodeId, OverlayId};

use crate::{
    command::{MemberState, Refusal, Role},
    directory::Known,
    machine::Site,
    membership::{Membership, Phase},
};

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

impl Site {
    /// Returns all known applications, ordered by overlay.
    pub fn apps(&self) -> impl Iterator<Item = AppRow<'_>> {
        self.directory.iter().map(|known| self.row(known))
    }

    /// Finds the application that `app` refers to. The owner may be omitted if the name is unique.
    ///
    /// Errors: [`Refusal::NotFound`], [`Refusal::Ambiguous`].
    pub fn app(&self, app: &AppRef) -> Result<AppRow<'_>, Refusal> {
        self.directory.find(app).map(|known| self.row(known))
    }

    /// Returns the overlay of the application that `app` refers to. Errors: as for [`Site::app`].
    pub fn overlay_of(&self, app: &AppRef) -> Result<OverlayId, Refusal> {
        self.directory.find(app).map(|known| known.app.overlay)
    }

    /// Returns the spec in force for `overlay`.
    pub fn spec(&self, overlay: OverlayId) -> Option<&Spec> {
        self.directory.get(overlay).map(|known| &known.app.spec)
    }

    /// Returns the members of `overlay`, ordered by id. Empty unless this node is the root.
    pub fn members(&self, overlay: OverlayId) -> Vec<MemberView> {
        let Some(membership) = self.memberships.get(&overlay).filter(|m| m.is_rooted()) else {
            return Vec::new();
        };
        membership
            .roster
            .iter()
            .map(|(_, member)| MemberView {
                contact: member.contact.clone(),
                role: member.role,
                state: member.state,
            })
            .collect()
    }

    /// Returns all local attachments, ordered by id.
    pub fn attachments(&self) -> Vec<AttachmentRow> {
        self.attachments
            .iter()
            .map(|(&att, attachment)| AttachmentRow {
                att,
                app: attachment.app.clone(),
                overlay: attachment.overlay,
                role: attachment.role,
                state: self.state(attachment.overlay),
            })
            .collect()
    }

    /// Returns the state of the application of `overlay` at this node.
    pub fn state(&self, overlay: OverlayId) -> AppState {
        let retired = self.spec(overlay).is_some_and(|spec| spec.retired);
        match self.memberships.get(&overlay) {
            _ if retired => AppState::Retired,
            Some(membership) if !membership.lending.is_on() => membership_state(membership),
            Some(_) | None => AppState::Unattached,
        }
    }

    /// Returns this node's parent and children in `overlay`.
    pub fn edges(&self, overlay: OverlayId) -> Option<(Option<NodeId>, &[NodeId])> {
        let edges = &self.memberships.get(&overlay)?.edges;
        Some((edges.parent, &edges.children))
    }

    fn row<'a>(&self, known: &'a Known) -> AppRow<'a> {
        let overlay = known.app.overlay;
        let rooted = self.memberships.get(&overlay).filter(|m| m.is_rooted());
        let live = known.root.as_ref().filter(|note| !note.gone);
        AppRow {
            app: &known.app,
            state: self.state(overlay),
            root: live.map(|note| &note.root),
            epoch: known.root.as_ref().map_or(0, |note| note.epoch),
            members: rooted.map(|membership| membership.roster.len()),
        }
    }
}

fn membership_state(membership: &Membership) -> AppState {
    match &membership.phase {
        Phase::Rooted { draining: true, .. } => AppState::Draining,
        Phase::Rooted { .. } => AppState::Rooted,
        Phase::Member { .. } | Phase::Joining { .. } | Phase::Waiting
            if membership.claim.is_some() =>
        {
            AppState::Claiming
        }
        Phase::Member { .. } if membership.is_attached() => AppState::Joined,
        Phase::Member { .. } => AppState::Searching,
        Phase::Joining { .. } => AppState::Joining,
        Phase::Waiting => AppState::Waiting,
    }
}
