//! Warns about unknown fields in a graph, since a misspelt `loss` would silently mean no loss.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde_ignored::Path;

/// Maximum names reported per kind of object. Overflow: later names are dropped.
const NAMES_MAX: usize = 8;

/// Characters of a name that a warning shows.
const NAME_CHARS_MAX: usize = 40;

/// Parses a graph. Also returns one warning per kind of object with unknown fields.
pub(super) fn parse<T: DeserializeOwned>(text: &str) -> serde_json::Result<(T, Vec<String>)> {
    let mut unknown: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    let mut reader = serde_json::Deserializer::from_str(text);
    let graph = serde_ignored::deserialize(&mut reader, |path| {
        if let Path::Map { parent, key } = path {
            let names = unknown.entry(kind(parent)).or_default();
            if names.len() < NAMES_MAX {
                let name: String = key.chars().take(NAME_CHARS_MAX).collect();
                names.insert(format!("{name:?}"));
            }
        }
    })?;
    reader.end()?;

    let warnings = unknown.into_iter().map(|(kind, names)| {
        let names = Vec::from_iter(names).join(", ");
        format!("warning: {kind} has {names}, which has no effect; correct the name, or remove it")
    });
    Ok((graph, warnings.collect()))
}

fn kind(object: &Path<'_>) -> &'static str {
    match object.to_string().split_once('.') {
        Some(("links", _)) => "a link",
        Some(("groups", _)) => "a group",
        _ => "the graph",
    }
}
