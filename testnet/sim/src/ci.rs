//! The `[ci]` table, which scales any kind of scenario down for short runs.

use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// Overrides that reduce a scenario for CI.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CiOverrides {
    /// Nodes.
    pub nodes: Option<usize>,
    /// Network sizes. Dicast scenarios only.
    pub sizes: Option<Vec<usize>>,
    /// Overrides for values of the trial. Relay and market scenarios only.
    pub trial: toml::Table,
    /// Seeds.
    pub seeds: Option<Vec<u64>>,
    /// Expectations that do not apply at the reduced size. The scenario file gives the reasons.
    pub without: Vec<String>,
}

impl CiOverrides {
    /// Replaces the seeds, removes expectations and returns a description of each change.
    ///
    /// Errors: `without` names an expectation that the scenario does not have.
    pub(crate) fn apply<E: Serialize + DeserializeOwned>(
        &self,
        seeds: &mut Vec<u64>,
        expect: &mut E,
    ) -> Result<Vec<String>, String> {
        let mut changes = Vec::new();
        if let Some(few) = &self.seeds {
            changes.push(format!("seeds {few:?} instead of {seeds:?}"));
            seeds.clone_from(few);
        }
        for name in &self.without {
            remove_expectation(expect, name)?;
            changes.push(format!("{name} not checked"));
        }
        Ok(changes)
    }
}

/// Overrides values in the nested table of a trial and returns a description of each change.
/// Errors: a key is unknown or a value is invalid.
pub(crate) fn override_trial<T: Serialize + DeserializeOwned>(
    trial: &mut T,
    to: &toml::Table,
) -> Result<Vec<String>, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let mut all = toml::Table::try_from(&*trial).map_err(|error| describe(&error))?;
    let mut changes = Vec::new();
    for values in all.iter_mut().filter_map(|(_, trial)| trial.as_table_mut()) {
        for (key, value) in to {
            let old = values.insert(key.clone(), value.clone());
            let old = old.ok_or_else(|| format!("{key} is no value of the trial"))?;
            changes.push(format!("{key} {value} instead of {old}"));
        }
    }
    *trial = all
        .try_into()
        .map_err(|error: toml::de::Error| describe(&error))?;
    Ok(changes)
}

/// Removes one expectation. Errors: there is none with this name.
fn remove_expectation<E: Serialize + DeserializeOwned>(
    expect: &mut E,
    name: &str,
) -> Result<(), String> {
    let mut table = toml::Table::try_from(&*expect).map_err(|error| error.to_string())?;
    if table.remove(name).is_none() {
        return Err(format!("{name} is not expected"));
    }
    *expect = table
        .try_into()
        .map_err(|error: toml::de::Error| error.to_string())?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DicastExpect, Expect};

    #[test]
    fn removes_an_expectation_only_once() {
        let small = CiOverrides {
            seeds: Some(vec![1]),
            without: vec!["rdp_max".to_owned()],
            ..CiOverrides::default()
        };
        let mut expect = Expect {
            rdp_max: Some(1.5),
            delivered: Some(1.0),
            ..Expect::default()
        };
        let mut seeds = vec![1, 2];
        let changes = small.apply(&mut seeds, &mut expect).unwrap();
        assert_eq!(
            changes,
            ["seeds [1] instead of [1, 2]", "rdp_max not checked"]
        );
        assert_eq!((expect.rdp_max, expect.delivered), (None, Some(1.0)));
        let again = small.apply(&mut seeds, &mut expect);
        assert_eq!(again, Err("rdp_max is not expected".to_owned()));
        let mut expect = DicastExpect {
            one_tree_s_max: Some(15),
            ..DicastExpect::default()
        };
        remove_expectation(&mut expect, "one_tree_s_max").unwrap();
        assert_eq!(expect, DicastExpect::default());
    }
}
