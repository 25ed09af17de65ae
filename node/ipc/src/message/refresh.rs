//! Feature `refresh`: `app.refresh`, which fetches an application's current spec from other nodes.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// Parameters of `app.refresh`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AppRefresh {
    /// The full name.
    pub app: String,
}

/// Result of `app.refresh`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Refreshed {
    /// No peer was asked, although the node has had some. It has no bootstrap address to wait for.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolated: bool,
}

bodies!(AppRefresh, Refreshed);
