//! The table `[access]`: the roles for which a node needs the owner's permit.

use std::{fmt, str::FromStr};

/// Maximum number of revoked nodes. They take 6,800 of a spec's 8,192 bytes.
pub const REVOKED_MAX: usize = 200;

/// The owner's access policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Access {
    /// The nodes that may publish.
    pub send: Allowed,
    /// The nodes that may attach a replica.
    pub serve: Allowed,
    /// The nodes that may subscribe.
    pub receive: Allowed,
    /// The nodes that may connect to a service. Their permits have the role of receiving, because
    /// the signed form of a permit has only three roles.
    pub connect: Allowed,
    /// Permits with a lower serial are revoked.
    pub serial: u64,
}

/// The nodes that may take a role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowed {
    /// Every node.
    Any,
    /// Nodes with a permit from the owner.
    Owner,
}

/// A role that a permit grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PermitRole {
    /// Publishing frames. Includes receiving.
    Send,
    /// Running a replica of a service. Includes receiving.
    Serve,
    /// Subscribing.
    Receive,
}

impl Access {
    /// Sending and serving need a permit, and every node may receive.
    pub const OWNER_ONLY: Self = Self {
        send: Allowed::Owner,
        serve: Allowed::Owner,
        receive: Allowed::Any,
        connect: Allowed::Any,
        serial: 1,
    };

    /// Returns the nodes that may take `role`.
    pub const fn allowed(&self, role: PermitRole) -> Allowed {
        match role {
            PermitRole::Send => self.send,
            PermitRole::Serve => self.serve,
            PermitRole::Receive => self.receive,
        }
    }
}

impl Default for Access {
    fn default() -> Self {
        Self {
            send: Allowed::Any,
            serve: Allowed::Any,
            ..Self::OWNER_ONLY
        }
    }
}

impl Allowed {
    /// Returns the name used in specs.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Any => "any",
            Self::Owner => "owner",
        }
    }
}

impl PermitRole {
    /// All roles. A role's index is its number in a permit.
    pub const ALL: [Self; 3] = [Self::Send, Self::Serve, Self::Receive];

    /// Returns the name used in specs and on the command line.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Send => "send",
            Self::Serve => "serve",
            Self::Receive => "receive",
        }
    }

    /// Returns whether a permit for this role also grants `role`. Every member of an overlay gets
    /// its frames, so each role includes receiving.
    pub fn includes(self, role: Self) -> bool {
        self == role || role == Self::Receive
    }
}

impl fmt::Display for PermitRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

impl FromStr for PermitRole {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut roles = Self::ALL.into_iter();
        let role = roles.find(|role| role.name().eq_ignore_ascii_case(text));
        role.ok_or("the role must be send, serve or receive")
    }
}
