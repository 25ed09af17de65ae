//! The table `[access]`: the audience of each role.

use std::{fmt, str::FromStr};

use std::collections::BTreeMap;

use crate::audience::Audience;

/// Maximum number of revoked nodes. They take 6,800 of a spec's 8,192 bytes.
pub const REVOKED_MAX: usize = 200;

/// The owner's access policy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Access {
    /// The nodes that may publish.
    pub send: Audience,
    /// The nodes that may attach a replica.
    pub serve: Audience,
    /// The nodes that may subscribe.
    pub receive: Audience,
    /// The nodes that may connect to a service. Their permits have the role of receiving, because
    /// the signed form of a permit has only three roles.
    pub connect: Audience,
    /// Permits with a lower serial are revoked.
    pub serial: u64,
    /// Whether the audience of senders or replicas is a default, which the owner has not written.
    pub has_default: bool,
    /// The audience that the owner's file has, for each key that a command has changed since.
    pub filed: BTreeMap<String, Audience>,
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
    /// Sending and serving need a permit, and every member may receive.
    pub const OWNER_ONLY: Self = Self {
        send: Audience::OWNER,
        serve: Audience::OWNER,
        receive: Audience::ANY,
        connect: Audience::OMITTED,
        serial: 1,
        has_default: false,
        filed: BTreeMap::new(),
    };

    /// An empty table, which admits the same nodes as none.
    pub const OMITTED: Self = Self {
        send: Audience::OMITTED,
        serve: Audience::OMITTED,
        receive: Audience::OMITTED,
        connect: Audience::OMITTED,
        serial: 1,
        has_default: false,
        filed: BTreeMap::new(),
    };

    /// Returns the audience of `role`.
    pub const fn of(&self, role: PermitRole) -> &Audience {
        match role {
            PermitRole::Send => &self.send,
            PermitRole::Serve => &self.serve,
            PermitRole::Receive => &self.receive,
        }
    }

    /// Like [`Self::of`].
    pub const fn of_mut(&mut self, role: PermitRole) -> &mut Audience {
        match role {
            PermitRole::Send => &mut self.send,
            PermitRole::Serve => &mut self.serve,
            PermitRole::Receive => &mut self.receive,
        }
    }

    /// Returns each audience with its key in the table.
    pub const fn keys(&self) -> [(&'static str, &Audience); 4] {
        [
            ("send", &self.send),
            ("serve", &self.serve),
            ("receive", &self.receive),
            ("connect", &self.connect),
        ]
    }

    /// Returns the audiences in the order of [`Self::keys`].
    pub const fn audiences_mut(&mut self) -> [&mut Audience; 4] {
        [
            &mut self.send,
            &mut self.serve,
            &mut self.receive,
            &mut self.connect,
        ]
    }
}

impl Default for Access {
    fn default() -> Self {
        Self {
            send: Audience::ANY,
            serve: Audience::ANY,
            ..Self::OWNER_ONLY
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
