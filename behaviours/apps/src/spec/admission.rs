//! The one decision of which node may take which role without a permit.

use opus_core::NodeId;

use super::{AppKind, Component, Spec};
use crate::{
    access::{Access, PermitRole, REVOKED_MAX},
    audience::Audience,
    error::SpecError,
    roster_view::RosterView,
};

static NO_TABLE: Access = Access::OMITTED;

impl Spec {
    /// Returns whether the audiences let `node` take `role`. As with a permit, a node that is named
    /// as a sender or a replica may also receive.
    pub fn admits(&self, node: NodeId, role: PermitRole, roster: &RosterView) -> bool {
        let is_admitted = self.audience(role).includes(node, roster)
            || (role == PermitRole::Receive && self.names_sender(node, roster));
        is_admitted && !self.excludes(node, roster)
    }

    /// Like [`Self::admits`], for the clients of a service.
    pub fn admits_client(&self, node: NodeId, roster: &RosterView) -> bool {
        let is_admitted =
            self.access().connect.includes(node, roster) || self.names_sender(node, roster);
        is_admitted && !self.excludes(node, roster)
    }

    /// Returns whether `node` may send, serve, or be one of the [`Self::users`].
    pub fn admits_in_any_role(&self, node: NodeId, roster: &RosterView) -> bool {
        let is_user = self.users().includes(node, roster) && !self.excludes(node, roster);
        is_user || self.admits(node, self.sending_role(), roster)
    }

    /// Returns whether `node` takes no role, even with a permit.
    pub fn excludes(&self, node: NodeId, roster: &RosterView) -> bool {
        self.revoked.contains(&node) || roster.expelled.contains(&node)
    }

    /// Returns the audience of `role`.
    pub fn audience(&self, role: PermitRole) -> &Audience {
        self.access().of(role)
    }

    /// Returns the audience that `--to` sets: the clients of a service, or else the receivers.
    pub fn users(&self) -> &Audience {
        if self.kind == AppKind::Service {
            &self.access().connect
        } else {
            &self.access().receive
        }
    }

    /// Sets the [`Self::users`]. Only the owner then serves a narrow service, unless others are
    /// named.
    pub fn set_users(&mut self, users: Audience) {
        let access = self.access.get_or_insert_default();
        if self.kind != AppKind::Service {
            access.receive = users;
            return;
        }

        if users.is_narrow() && !access.serve.is_narrow() {
            access.serve = Audience::OWNER;
        }
        access.connect = users;
    }

    /// Returns whether the audience of `role` is narrow.
    pub fn requires(&self, role: PermitRole) -> bool {
        self.audience(role).is_narrow()
    }

    /// Returns whether the audience of a service's clients is narrow.
    pub fn is_private(&self) -> bool {
        self.access().connect.is_narrow()
    }

    /// Returns whether only a closed network can interpret its audiences.
    pub fn needs_roster(&self) -> bool {
        let keys = self.access().keys();
        keys.iter().any(|(_, audience)| audience.needs_roster())
    }

    /// Returns whether the owner lets `node` hold and serve the content.
    pub fn may_be_hosted_by(&self, node: NodeId) -> bool {
        let Some(content) = self.content.as_ref().filter(|_| !self.retired) else {
            return false;
        };
        let permit = content.permit_of(node);
        !self.revoked.contains(&node)
            && (!self.requires(PermitRole::Serve)
                || permit.is_some_and(|permit| permit.serial >= self.serial()))
    }

    /// Returns how many other nodes should hold the release, without a store's former hosts.
    pub fn wanted_copies(&self) -> usize {
        let Some(content) = &self.content else {
            return 0;
        };
        let may_copy = |node| node != content.node.0 && self.may_be_hosted_by(node);

        if let Some(table) = &self.state {
            table.hosts.iter().filter(|host| may_copy(host.0)).count()
        } else if self.requires(PermitRole::Serve) {
            let named = content.hosts.iter().filter(|host| may_copy(host.node));
            named.count().min(content.copies.into())
        } else {
            content.copies.into()
        }
    }

    /// Returns the lowest serial that a valid permit can have.
    pub fn serial(&self) -> u64 {
        self.access().serial
    }

    /// Checks that the roles of the application's components are wide. The market chooses their
    /// nodes, so no list can name them.
    ///
    /// Errors: [`SpecError`], which names the key of `[access]`.
    pub fn check_component_access(&self) -> Result<(), SpecError> {
        let problem = "must be \"any\": the components need this role, and the market chooses \
                       their nodes, so they have no permits";
        let mut roles = self.component_roles().iter();
        match roles.find(|&&role| self.requires(role)) {
            Some(role) => Err(SpecError::field(format!("access.{role}"), problem)),
            None => Ok(()),
        }
    }

    pub(crate) fn component_roles(&self) -> &'static [PermitRole] {
        let only_relays = (self.components.iter()).all(|component| *component == Component::Relay);
        match self.kind {
            _ if only_relays || self.content.is_some() => &[],
            AppKind::Service => &[PermitRole::Serve],
            AppKind::MultiSender => &[PermitRole::Send, PermitRole::Receive],
            AppKind::Multicast | AppKind::Unicast => &[PermitRole::Receive],
        }
    }

    pub(super) fn check_access(&self) -> Result<(), SpecError> {
        for (key, audience) in self.access().keys() {
            let invalid = |error| SpecError::field(format!("access.{key}"), format!("{error}"));
            audience.check().map_err(invalid)?;
        }

        let (key, problem) = if self.is_private() && self.kind != AppKind::Service {
            ("connect", "needs kind = \"service\"".to_owned())
        } else if self.is_private() && !self.requires(PermitRole::Serve) {
            let problem = "needs serve = \"owner\", or any node could pose as the service";
            ("connect", problem.to_owned())
        } else if self.revoked.len() > REVOKED_MAX {
            let problem = format!(
                "may list at most {REVOKED_MAX} nodes; name machines in the audiences, and \
                 raise access.serial, which voids all permits and empties the list"
            );
            ("revoked", problem)
        } else if !self.revoked.is_empty() && self.access.is_none() {
            ("revoked", "needs [access]".to_owned())
        } else {
            return Ok(());
        };
        Err(SpecError::field(format!("access.{key}"), problem))
    }

    fn names_sender(&self, node: NodeId, roster: &RosterView) -> bool {
        let senders = self.audience(self.sending_role());
        senders.is_narrow() && senders.includes(node, roster)
    }

    pub(crate) fn access(&self) -> &Access {
        self.access.as_ref().unwrap_or(&NO_TABLE)
    }
}
