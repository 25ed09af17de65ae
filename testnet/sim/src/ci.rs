//! The `[ci]` table, which scales any kind of scenario down for short runs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{
    kind::{ScenarioError, ensure},
    sample::SampledAim,
};

/// Overrides that reduce a scenario for CI.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CiOverrides {
    /// Nodes.
    pub nodes: Option<usize>,
    /// Network sizes. Dicast scenarios only.
    pub sizes: Option<Vec<usize>>,
    /// Overrides for the values of a relay or market trial, or for the world of a live stream.
    pub trial: toml::Table,
    /// Seeds.
    pub seeds: Option<Vec<u64>>,
    /// Expectations that do not apply at the reduced size. The scenario file gives the reasons.
    pub without: Vec<String>,
    /// Replaces `[sampled]`. With an empty table, the reduced size must meet every aim.
    pub sampled: Option<BTreeMap<String, SampledAim>>,
}

impl CiOverrides {
    /// Overrides values of `settings`, a struct or an enum of structs, and describes each change.
    /// Errors: a key is unknown or a value is invalid.
    pub(crate) fn override_trial<T: Serialize + DeserializeOwned>(
        &self,
        settings: &mut T,
    ) -> Result<Vec<String>, ScenarioError> {
        let all = toml::Table::try_from(&*settings);
        let mut all = all.map_err(|error| ScenarioError::new("ci.trial", error))?;
        let is_enum = all.len() == 1 && all.values().all(toml::Value::is_table);
        let values = if is_enum {
            all.iter_mut().find_map(|(_, value)| value.as_table_mut())
        } else {
            Some(&mut all)
        };
        let values = values.expect("an enum has one table");
        let mut changes = Vec::new();
        for (key, value) in &self.trial {
            let old = values.insert(key.clone(), value.clone());
            ensure(old.is_some(), key, "is no value of the trial")?;
            changes.extend(old.map(|old| format!("{key} {value} instead of {old}")));
        }
        let parsed = all.try_into();
        *settings = parsed.map_err(|error| ScenarioError::new("ci.trial", error))?;
        Ok(changes)
    }
}
