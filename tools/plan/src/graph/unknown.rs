//! Warns about unknown fields in a graph, since a misspelt `loss` would silently mean no loss.

#![expect(
    clippy::zero_sized_map_values,
    reason = "serde reads an object only into a map"
)]

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{
    Deserialize, Deserializer,
    de::{IgnoredAny, SeqAccess, Visitor},
};

const GRAPH: &[&str] = &[
    "format",
    "nodes",
    "groups",
    "links",
    "source",
    "destination",
    "deadline_ms",
];
const GROUP: &[&str] = &["id", "outage"];
const LINK: &[&str] = &[
    "id", "from", "to", "delay_ms", "loss", "outage", "groups", "cost",
];

/// Maximum names reported per kind of object.
const NAMES_MAX: usize = 8;

/// The field names of one object.
type Fields = BTreeMap<String, IgnoredAny>;

/// The field names that occur in a graph's lists.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Lists {
    #[serde(deserialize_with = "union")]
    groups: Fields,
    #[serde(deserialize_with = "union")]
    links: Fields,
}

/// Returns one warning per kind of object with unknown fields. `text` must be a valid graph.
pub(super) fn warnings(text: &str) -> Vec<String> {
    let graph: Fields = serde_json::from_str(text).unwrap_or_default();
    let lists: Lists = serde_json::from_str(text).unwrap_or_default();
    let kinds = [
        ("the graph", graph, GRAPH),
        ("a group", lists.groups, GROUP),
        ("a link", lists.links, LINK),
    ];
    let mut warnings = Vec::new();
    for (what, fields, known) in kinds {
        let unknown = fields.keys().filter(|name| !known.contains(&name.as_str()));
        let quoted = |name: &String| format!("{:?}", name.chars().take(40).collect::<String>());
        let names: BTreeSet<String> = unknown.take(NAMES_MAX).map(quoted).collect();
        if !names.is_empty() {
            let (names, known) = (Vec::from_iter(names).join(", "), known.join(", "));
            warnings.push(format!(
                "warning: {what} has {names}, which has no effect; known fields are {known}"
            ));
        }
    }
    warnings
}

/// Merges the objects of a list one by one, because a graph may have a million links.
fn union<'de, D: Deserializer<'de>>(reader: D) -> Result<Fields, D::Error> {
    struct Union;

    impl<'de> Visitor<'de> for Union {
        type Value = Fields;

        fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
            to.write_str("a list of objects")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Fields, A::Error> {
            let mut all = Fields::new();
            while let Some(fields) = list.next_element::<Fields>()? {
                all.extend(fields);
            }
            Ok(all)
        }
    }
    reader.deserialize_seq(Union)
}
