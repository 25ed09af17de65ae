//! Feature `logins`: the visitors of gateway entries with a login. Times are Unix seconds.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// `gateway.invite`: makes a link that gives one browser a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayInvite {
    /// The URL of the entry.
    pub url: String,
    /// The visitor's name.
    pub label: String,
    /// The last second in which the link can be used.
    pub expires: u64,
}

/// Result of `gateway.invite`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayLink {
    /// A secret URL.
    pub link: String,
}

/// `gateway.visitors`: lists the logins and the open links of an entry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayVisitors {
    /// The URL of the entry.
    pub url: String,
    /// The number of lines to omit. An empty result is the end.
    pub skip: u32,
}

/// A login or an open link.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VisitorLine {
    /// The visitor's name.
    pub label: String,
    /// The name or the peer id of the node that has made the link.
    pub gateway: String,
    /// When it did so.
    pub invited: u64,
    /// The end of an open link; `None` for a login.
    pub expires: Option<u64>,
}

/// `gateway.revoke`: ends all logins and links of a visitor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GatewayRevoke {
    /// The URL of the entry.
    pub url: String,
    /// The visitor's name.
    pub label: String,
}

bodies!(GatewayInvite, GatewayLink, GatewayVisitors, GatewayRevoke);
