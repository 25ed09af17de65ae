//! The variables of a playlist (`EXT-X-DEFINE`). Source: RFC 8216, second edition, 4.3.

use std::{collections::BTreeMap, sync::Arc};

use crate::playlist::attributes::attribute;

/// Limit of all substitutions in one playlist. Values may refer to each other, and so multiply.
const EXPANSION_BYTES_MAX: usize = 32 << 20;

pub(super) type Variables = BTreeMap<String, String>;

/// The values that a playlist can use.
#[derive(Debug, Default)]
pub(super) struct Definitions {
    /// The variables of the multivariant playlist.
    pub(super) imports: Arc<Variables>,
    /// The parameters of the playlist's URL.
    pub(super) query: Variables,
    pub(super) defined: Variables,
    pub(super) expanded_bytes: usize,
}

impl Definitions {
    /// Reads the attributes of a definition. One without a value fails where it is used.
    pub(super) fn define(&mut self, list: &str) {
        let own = attribute(list, "NAME").zip(attribute(list, "VALUE"));
        let outer = [("IMPORT", &*self.imports), ("QUERYPARAM", &self.query)];
        let found = outer.iter().find_map(|(key, values)| {
            let name = attribute(list, key)?;
            Some((name, values.get(name)?.as_str()))
        });
        if let Some((name, value)) = own.or(found)
            && self.expanded_bytes < EXPANSION_BYTES_MAX
        {
            self.expanded_bytes += value.len();
            self.defined.insert(name.to_owned(), value.to_owned());
        }
    }

    /// Replaces each `{$name}`. The error is the name of a variable without a usable value.
    pub(super) fn expand(&mut self, line: &str) -> Result<String, String> {
        let mut parts = line.split("{$");
        let mut text = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let Some((name, rest)) = part.split_once('}') else {
                text.extend(["{$", part]);
                continue;
            };
            let value = self.defined.get(name);
            let value = value
                .filter(|_| self.expanded_bytes < EXPANSION_BYTES_MAX)
                .ok_or(name)?;
            self.expanded_bytes += value.len();
            text.extend([value, rest]);
        }
        Ok(text)
    }
}
