//! `node.config`, `node.config_check`, `node.reload` and `node.limit_set`: a node's configuration.

use std::collections::BTreeMap;

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use crate::body::bodies;

/// Longest key or value in `node.limit_set`, bytes.
const TEXT_BYTES_MAX: usize = 96 << 10;

/// `node.config`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeConfig {}

/// `node.config_check`: whether the node's next start would succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeConfigCheck {}

/// `node.reload`, admin only.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReload {}

/// `node.limit_set`, admin only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLimitSet {
    /// New values by key, such as `limits.up`: `200 Mbit/s`. `none` removes a limit, and `default`
    /// restores the value of the configuration.
    pub values: BTreeMap<String, String>,
}

/// Result of `node.config`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfigView {
    /// The keys that are set.
    pub settings: Vec<Setting>,
    /// The node's working directory, the base of relative paths.
    pub working_dir: String,
}

/// One key of the active configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The key, with dots between tables.
    pub key: String,
    /// The value: a text, a number, a boolean or a list.
    pub value: serde_json::Value,
    /// Human-readable source: a file, a variable, `command line`, `profile home` or `default`.
    pub origin: String,
}

/// Result of `node.reload`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reloaded {
    /// Keys whose new values took effect.
    pub changed: Vec<String>,
    /// Keys whose new values wait for a restart.
    pub restart: Vec<String>,
    /// Unknown keys and the like, one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// Result of `node.limit_set`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsSet {
    /// Keys whose new values took effect.
    pub changed: Vec<String>,
    /// Keys that were stored, but that a flag or a variable of the node overrides.
    pub overridden: Vec<String>,
}

impl ConfigView {
    /// The setting of `key`, if it is set.
    pub fn get(&self, key: &str) -> Option<&Setting> {
        self.settings.iter().find(|setting| setting.key == key)
    }

    /// The value of `key`, if it is a text.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.value.as_str()
    }

    /// The value of `key` as an absolute path.
    pub fn path(&self, key: &str) -> Option<std::path::PathBuf> {
        Some(std::path::Path::new(&self.working_dir).join(self.text(key)?))
    }
}

bodies!(
    NodeConfig,
    NodeConfigCheck,
    NodeReload,
    NodeLimitSet => limit_set,
    ConfigView,
    Reloaded,
    LimitsSet,
);

fn limit_set(params: &NodeLimitSet) -> Result<(), Malformed> {
    let mut texts = params.values.keys().chain(params.values.values());
    if texts.any(|text| text.len() > TEXT_BYTES_MAX) {
        return Err(Malformed::Invalid("key or value of more than 96 KiB"));
    }
    Ok(())
}
