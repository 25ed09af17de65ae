//! `owner.toml`: the settings of `opus-node limit`, in the data directory.

use std::{fs, io, path::Path};

use super::{
    Origin,
    layers::{Entry, Layer, Layers, Reader},
};
use crate::state;

/// Name of the file.
pub const FILE: &str = "owner.toml";

/// The keys that the file may set.
pub const KEYS: [&str; 6] = [
    "limits.up",
    "limits.down",
    "limits.month",
    "limits.memory",
    "limits.disk",
    "carry",
];

/// A key of [`KEYS`] and its new value in normal form. `None` removes the key from the file.
pub type Change = (&'static str, Option<toml::Value>);

/// Applies `changes` to the owner's layer; `data_dir` names the origin.
pub fn apply(layers: &mut Layers, data_dir: &Path, changes: &[Change]) {
    change(&mut layers.owner, data_dir, changes);
}

/// Applies `changes` to the file in `data_dir`, atomically. Other settings in the file stay; if it
/// is damaged, those of `layers` replace them.
///
/// Errors: the file cannot be written, and is unchanged.
pub fn store(layers: &Layers, data_dir: &Path, changes: &[Change]) -> io::Result<()> {
    let mut reader = Reader::default();
    let mut layer = reader.owner_file(data_dir);
    if !reader.errors.is_empty() {
        layer.clone_from(&layers.owner);
    }
    change(&mut layer, data_dir, changes);
    let mut lines =
        vec!["# Written by `opus-node limit`. Overrides the configuration files.\n".to_owned()];
    lines.extend(
        layer
            .iter()
            .map(|(name, it)| format!("{name} = {}\n", it.value)),
    );
    let temporary = data_dir.join(format!("{FILE}.new"));
    let written = state::write(&temporary, lines.concat().as_bytes())
        .and_then(|()| fs::rename(&temporary, data_dir.join(FILE)));
    if written.is_err() {
        drop(fs::remove_file(&temporary));
    }
    written.and_then(|()| state::sync_dir(data_dir))
}

fn change(layer: &mut Layer, data_dir: &Path, changes: &[Change]) {
    for (name, value) in changes {
        layer.remove(name);
        let entry = value.clone().map(|value| Entry {
            value,
            origin: Origin::File(data_dir.join(FILE)),
            line: None,
        });
        layer.extend(entry.map(|entry| (*name, entry)));
    }
}
