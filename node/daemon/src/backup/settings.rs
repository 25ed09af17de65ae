//! Adapts files of settings to the machine on which a node is restored.

use std::path::{Path, PathBuf};

use opus_config::keys;
use toml::{Table, Value};

/// The user's own settings, which every start reads.
pub(super) const OWN_FILE: &str = "opus.toml";

pub(super) fn parse(bytes: &[u8]) -> Option<Table> {
    opus_text::decode_stored(bytes).parse().ok()
}

/// Returns one file with the effect of `layers`, the weakest first, whose state is in `data_dir`.
/// `None` if the only layer can stay as it is, with its comments.
pub(super) fn merge(layers: Vec<Table>, data_dir: &Path) -> Option<Vec<u8>> {
    let mut is_changed = layers.len() > 1;
    let mut merged = Table::new();
    for layer in layers {
        overlay(&mut merged, layer);
    }

    let dir = Value::from(data_dir.display().to_string());
    if let Some(stated) = merged.get_mut(keys::DATA_DIR.name) {
        is_changed |= *stated != dir;
        *stated = dir;
    }
    is_changed.then(|| merged.to_string().into_bytes())
}

/// Whether two versions of `joined.toml` name the same network.
pub(super) fn is_same_network(one: &Table, other: &Table) -> bool {
    [keys::NETWORK.name, keys::NETWORK_KEY.name]
        .iter()
        .all(|&key| one.get(key) == other.get(key))
}

/// Replaces each old path that begins a quoted text, by the first of `moves` that fits.
pub(super) fn move_paths(text: &str, moves: &[(PathBuf, PathBuf)]) -> String {
    let (mut rewritten, mut rest) = (String::new(), text);
    while let Some(start) = rest.find(['"', '\'']) {
        let (before, after) = rest.split_at(start + 1);
        rewritten.push_str(before);
        rest = after;

        let found = moves.iter().find_map(|(old, new)| {
            let tail = after.strip_prefix(old.to_str()?)?;
            tail.starts_with(['/', '"', '\''])
                .then_some((new.to_string_lossy(), tail))
        });
        if let Some((new, tail)) = found {
            rewritten.push_str(&new.replace('\\', "\\\\").replace('"', "\\\""));
            rest = tail;
        }
    }
    rewritten + rest
}

fn overlay(weaker: &mut Table, stronger: Table) {
    for (key, value) in stronger {
        match (weaker.get_mut(&key), value) {
            (Some(Value::Table(inner)), Value::Table(table)) => overlay(inner, table),
            (_, value) => drop(weaker.insert(key, value)),
        }
    }
}
