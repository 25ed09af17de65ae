//! `name.*`, feature `names`: the node's table of pinned short names.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::app::appref;
use crate::body::bodies;

/// `name.list`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameList {}

/// Result of `name.list`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Names {
    /// The pins, sorted by name.
    pub names: Vec<NameLine>,
    /// In a closed network, the names that mean an application which no pin names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub claimed: Vec<NameLine>,
}

/// One pin, and the result of `name.set`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLine {
    /// The local name.
    pub name: String,
    /// `name.owner` of the application that it means.
    pub app: String,
    /// Whether the application is retired.
    pub retired: bool,
}

/// `name.set`: pins a local name, and replaces an earlier pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameSet {
    /// The local name, without a dot.
    pub name: String,
    /// `name.owner`.
    pub app: String,
}

/// `name.forget`: removes a pin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameForget {
    /// The local name, without a dot.
    pub name: String,
}

/// `name.check`, feature `audiences`: whether a deployment here would get its short name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameCheck {
    /// `name.owner`.
    pub app: String,
}

/// Result of `name.check`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct NameChecked {
    /// Why it would not. In an open network, nothing reserves a name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub taken: Option<String>,
    /// The machine whose claim to the name is in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimant: Option<String>,
    /// A statement of the network's key about the name needs a later time than this.
    pub changed: u64,
}

bodies!(NameCheck, NameChecked, NameList, Names, NameLine, NameSet => set, NameForget => forget);

fn set(params: &NameSet) -> Result<(), Malformed> {
    local_name(&params.name)?;
    appref(&params.app)
}

fn forget(params: &NameForget) -> Result<(), Malformed> {
    local_name(&params.name)
}

fn local_name(name: &str) -> Result<(), Malformed> {
    if appref(name).is_err() || name.contains('.') {
        return Err(Malformed::Invalid("name is a short name: a-z 0-9 -"));
    }
    Ok(())
}
