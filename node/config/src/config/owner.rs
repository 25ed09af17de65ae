//! `owner.toml`: the settings of `opus-node limit`, in the data directory.

use std::path::Path;

use super::{
    ConfigError, Origin,
    keys::{self, Key},
    layers::{Layer, LayerValue, Layers, SourceReader},
};

/// Name of the file.
pub const FILE: &str = "owner.toml";

/// The keys that the file may set.
pub const KEYS: [Key; 9] = [
    keys::LIMITS_UP.key,
    keys::LIMITS_DOWN.key,
    keys::LIMITS_MONTH.key,
    keys::LIMITS_MEMORY.key,
    keys::LIMITS_DISK.key,
    keys::CARRY.key,
    keys::HOSTING.key,
    keys::HOSTING_BANNED.key,
    keys::OUTBOUND.key,
];

/// A key of [`KEYS`] and its new value in normal form. `None` removes the key from the file.
pub type Change = (Key, Option<toml::Value>);

/// Reads a new value; the text `default` removes the key. Errors: a sentence with the cause.
pub fn change(name: &str, text: &str) -> Result<Change, String> {
    let key = keys::find(name).filter(|key| KEYS.contains(key));
    let key = key.ok_or_else(|| {
        format!(
            "{name:?} is not one of {}",
            KEYS.map(|it| it.name).join(", ")
        )
    })?;
    if text.trim().eq_ignore_ascii_case("default") {
        return Ok((key, None));
    }
    match key.accept(&key.read(text)) {
        Ok(value) => Ok((key, Some(value))),
        Err(problem) => Err(format!("{key}: {problem}")),
    }
}

/// Applies `changes` to the owner's layer; `data_dir` names the origin.
pub fn apply(layers: &mut Layers, data_dir: &Path, changes: &[Change]) {
    update(&mut layers.owner, data_dir, changes);
}

/// The new text of the file in `data_dir`. Its other settings stay; if it is corrupt, the settings
/// in `layers` replace them.
pub fn changed_file(layers: &Layers, data_dir: &Path, changes: &[Change]) -> String {
    let mut reader = SourceReader::default();
    let mut layer = reader.owner_file(data_dir);
    if !reader.errors.is_empty() {
        layer.clone_from(&layers.owner);
    }
    update(&mut layer, data_dir, changes);
    let head = "# Written by `opus-node limit`. Overrides the configuration files.\n";
    let lines = layer
        .iter()
        .map(|(key, it)| format!("{key} = {}\n", it.value));
    std::iter::once(head.to_owned()).chain(lines).collect()
}

fn update(layer: &mut Layer, data_dir: &Path, changes: &[Change]) {
    for (key, value) in changes {
        layer.remove(key);
        let entry = value.clone().map(|value| LayerValue {
            value,
            origin: Origin::File(data_dir.join(FILE)),
            line: None,
        });
        layer.extend(entry.map(|entry| (*key, entry)));
    }
}

impl SourceReader {
    /// Reads `owner.toml` in `data_dir`, if it is there.
    pub(super) fn owner_file(&mut self, data_dir: &Path) -> Layer {
        let path = data_dir.join(FILE);
        // The start reports an unusable data directory, with a better message.
        if !path.exists() {
            return Layer::new();
        }
        let mut layer = self.file(&path, false);
        layer.retain(|key, entry| {
            let is_allowed = KEYS.contains(key) || *key == keys::GATEWAY_ADDED.key;
            if !is_allowed {
                self.errors.push(ConfigError::Value {
                    key: key.to_string(),
                    origin: entry.origin.clone(),
                    line: entry.line,
                    problem: "this file is for `opus-node limit`; move the key to opus.toml".into(),
                });
            }
            is_allowed
        });
        layer
    }
}
