//! Profiles: defaults for a node at home, on a public address or in a lab. The table of keys has
//! their values.

use std::fmt;

/// A set of defaults for one kind of deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Profile {
    /// Behind a router; the default.
    Home,
    /// On a public address.
    Server,
    /// In a lab, a company network or a test.
    Isolated,
}

impl Profile {
    /// All names, in the order of the variants.
    pub const NAMES: [&'static str; 3] = ["home", "server", "isolated"];

    /// The profile's name.
    pub const fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
