//! A configuration key: its values, its defaults, and the Rust type that the node reads it as.

use std::{cmp::Ordering, fmt, ops::Deref, str::FromStr};

use serde::de::DeserializeOwned;
use toml::Value;

use super::{Profile, kind::ValueKind, units};

/// In the place of a built-in value: there is none.
pub(super) const UNSET: &str = "";

/// One key of a configuration file. Keys compare by their names.
#[derive(Clone, Copy, Debug)]
pub struct Key {
    /// Its name with dots between tables.
    pub name: &'static str,
    /// Type and range of its values.
    pub kind: ValueKind,
    /// One line for `config show` and `env`.
    pub doc: &'static str,
    /// Whether a running node applies a new value. Other keys need a restart.
    pub is_live: bool,
    /// Its default, written as in a variable.
    default: &'static str,
    /// The values that override the default, in the order of [`Profile::NAMES`].
    profiles: [&'static str; 3],
}

/// A key whose values become a `T`.
#[derive(Debug)]
pub struct TypedKey<T> {
    /// The key without its type.
    pub key: Key,
    /// Converts a value in normal form. `None` only for the limit `none`.
    pub(super) convert: fn(&Value) -> Option<T>,
}

impl Key {
    /// Its environment variable.
    pub fn variable(&self) -> String {
        format!("OPUS_{}", self.name.to_uppercase().replace('.', "_"))
    }

    /// Checks `value` and returns its normal form. The error names the valid values.
    pub fn accept(&self, value: &Value) -> Result<Value, String> {
        self.kind.accept(value)
    }

    /// Converts the text of a variable or a flag to a value, without validating it.
    pub fn read(&self, text: &str) -> Value {
        self.kind.read(text)
    }

    /// The value that `profile` sets, or the default for `None`.
    pub(super) fn built_in(&self, profile: Option<Profile>) -> Option<Value> {
        let text = profile.map_or(self.default, |profile| self.profiles[profile as usize]);
        let accept = || {
            self.accept(&text.into())
                .expect("built-in values are valid")
        };
        (text != UNSET).then(accept)
    }
}

impl<T> TypedKey<T> {
    pub(super) const fn or(mut self, default: &'static str) -> Self {
        self.key.default = default;
        self
    }

    pub(super) const fn profiles(
        mut self,
        home: &'static str,
        server: &'static str,
        isolated: &'static str,
    ) -> Self {
        self.key.profiles = [home, server, isolated];
        self
    }

    pub(super) const fn live(mut self) -> Self {
        self.key.is_live = true;
        self
    }

    pub(super) const fn described(mut self, doc: &'static str) -> Self {
        self.key.doc = doc;
        self
    }
}

impl<T> Deref for TypedKey<T> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.name == other.name
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        self.name.cmp(other.name)
    }
}

/// A key that needs a restart and has no default.
pub(super) const fn custom<T>(
    name: &'static str,
    kind: ValueKind,
    convert: fn(&Value) -> Option<T>,
) -> TypedKey<T> {
    let key = Key {
        name,
        kind,
        doc: "",
        is_live: false,
        default: UNSET,
        profiles: [UNSET; 3],
    };
    TypedKey { key, convert }
}

pub(super) const fn plain<T: DeserializeOwned>(name: &'static str, kind: ValueKind) -> TypedKey<T> {
    custom(name, kind, |value| value.clone().try_into().ok())
}

pub(super) const fn list<T: FromStr>(name: &'static str, kind: ValueKind) -> TypedKey<Vec<T>> {
    custom(name, kind, |value| {
        let items = value.as_array()?.iter();
        items.map(|item| item.as_str()?.parse().ok()).collect()
    })
}

/// A limit in bytes.
pub(super) const fn size(name: &'static str, min: u64) -> TypedKey<u64> {
    custom(name, ValueKind::Size(min), |it| {
        units::size(it.as_str()?).ok()
    })
}

/// A limit in bit/s.
pub(super) const fn rate(name: &'static str, min: u64) -> TypedKey<u64> {
    custom(name, ValueKind::Rate(min), |it| {
        units::rate(it.as_str()?).ok()
    })
}
