//! Warns about unknown fields in a graph, since a misspelt `loss` would silently mean no loss.

use std::{borrow::Cow, collections::BTreeSet, fmt};

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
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

/// Returns one warning per kind of object with unknown fields. `text` must be a valid graph.
pub(super) fn warnings(text: &str) -> Vec<String> {
    let mut names = [const { BTreeSet::new() }; 3];
    let mut reader = serde_json::Deserializer::from_str(text);
    // This cannot fail, because the text was already parsed as a graph.
    drop(Object { names: &mut names }.deserialize(&mut reader));
    let kinds = [("the graph", GRAPH), ("a group", GROUP), ("a link", LINK)];
    let unknown = names
        .iter()
        .zip(kinds)
        .filter(|(names, _)| !names.is_empty());
    unknown
        .map(|(names, (what, known))| {
            let names: Vec<String> = names.iter().map(|name| format!("{name:?}")).collect();
            let (names, known) = (names.join(", "), known.join(", "));
            format!("warning: {what} has {names}, which has no effect; known fields are {known}")
        })
        .collect()
}

/// Unknown names in the graph, its groups and its links.
type Names = [BTreeSet<String>; 3];

/// The graph itself.
struct Object<'a> {
    names: &'a mut Names,
}

/// The groups, or the links.
struct List<'a> {
    names: &'a mut BTreeSet<String>,
    known: &'static [&'static str],
}

/// A group, or a link.
struct Item<'a> {
    names: &'a mut BTreeSet<String>,
    known: &'static [&'static str],
}

fn note(names: &mut BTreeSet<String>, known: &[&str], name: &str) {
    if names.len() < NAMES_MAX && !known.contains(&name) {
        names.insert(name.chars().take(40).collect());
    }
}

/// A name, copied only if it is written with escapes.
#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de> DeserializeSeed<'de> for Object<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Object<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a graph")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let [graph, groups, links] = self.names;
        while let Some(Name(name)) = map.next_key()? {
            let (names, known) = match name.as_ref() {
                "groups" => (&mut *groups, GROUP),
                "links" => (&mut *links, LINK),
                name => {
                    note(graph, GRAPH, name);
                    map.next_value::<IgnoredAny>()?;
                    continue;
                }
            };
            map.next_value_seed(List { names, known })?;
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for List<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_seq(self)
    }
}

impl<'de> Visitor<'de> for List<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        loop {
            let item = Item {
                names: &mut *self.names,
                known: self.known,
            };
            if list.next_element_seed(item)?.is_none() {
                break;
            }
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Item<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<(), D::Error> {
        reader.deserialize_map(self)
    }
}

impl<'de> Visitor<'de> for Item<'_> {
    type Value = ();

    fn expecting(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        while let Some(Name(name)) = map.next_key()? {
            note(self.names, self.known, &name);
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}
