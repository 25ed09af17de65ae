//! Feature `refresh`: `app.refresh`, which fetches an application's current spec from other nodes.

use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// The name of this feature.
pub const REFRESH_FEATURE: &str = "refresh";

/// Parameters of `app.refresh`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AppRefresh {
    /// The full name.
    pub app: String,
}

bodies!(AppRefresh);
