//! Settings that an invitation may propose.

use std::{fmt, str::FromStr};

use opus_config::{
    HostingScope, MergedConfig,
    keys::{self, Key, NONE, ValueKind},
    units,
};
use opus_site::Carry;

/// The keys that may be proposed. Codes hold their indices in four bits; new keys go at the end.
const KEYS: [Key; 13] = [
    keys::SITE.key,
    keys::CARRY.key,
    keys::APPS_RUN.key,
    keys::LIMITS_UP.key,
    keys::LIMITS_DOWN.key,
    keys::LIMITS_MONTH.key,
    keys::LIMITS_MEMORY.key,
    keys::LIMITS_DISK.key,
    keys::LIMITS_CONNECTIONS.key,
    keys::LIMITS_PER_ADDRESS.key,
    keys::LIMITS_PER_BLOCK.key,
    keys::LIMITS_APPS.key,
    keys::HOSTING.key,
];

/// The lowest limits with which a node is still a working member of a network.
const NEEDS: [(Key, &str); 9] = [
    (keys::LIMITS_UP.key, "64 kbit/s"),
    (keys::LIMITS_DOWN.key, "64 kbit/s"),
    (keys::LIMITS_MONTH.key, "100 MB"),
    (keys::LIMITS_MEMORY.key, "64 MB"),
    (keys::LIMITS_DISK.key, "1 MB"),
    (keys::LIMITS_CONNECTIONS.key, "8"),
    (keys::LIMITS_PER_ADDRESS.key, "2"),
    (keys::LIMITS_PER_BLOCK.key, "2"),
    (keys::LIMITS_APPS.key, "8"),
];

/// In the exponent of a packed number: the base is 2 rather than 10.
const BINARY: u8 = 0x80;

/// Longest proposed text, bytes.
const TEXT_BYTES_MAX: usize = 48;

/// One proposed setting with a valid value. Parse it from `KEY=VALUE`.
#[derive(Clone, Debug)]
pub struct Proposal {
    key: Key,
    value: toml::Value,
}

impl Proposal {
    /// The key.
    pub fn key(&self) -> Key {
        self.key
    }

    /// The value, in normal form.
    pub fn value(&self) -> &toml::Value {
        &self.value
    }

    /// Whether a node would lend more with this setting than with `defaults`.
    pub fn lends_more_than(&self, defaults: &MergedConfig) -> bool {
        // An unset limit is no limit.
        let default = defaults.value(&self.key);
        default.is_some_and(|default| self.generosity(&self.value) > self.generosity(default))
    }

    /// The lowest limit that a member needs, if this one is below it.
    pub fn unmet_need(&self) -> Option<&'static str> {
        let (_, need) = NEEDS.iter().find(|(key, _)| *key == self.key)?;
        let minimum = self.key.accept(&self.key.read(need)).ok()?;
        (self.generosity(&self.value) < self.generosity(&minimum)).then_some(need)
    }

    /// The key's index and the value's bytes: a packed number, or else a text.
    /// No bytes are no limit.
    pub(super) fn encode(&self) -> (u8, Vec<u8>) {
        let index = (0..).zip(KEYS).find(|(_, key)| *key == self.key);
        let bytes = match (self.number(&self.value), self.value.as_str()) {
            (Some(number), _) => pack(number),
            (None, Some(NONE)) if self.key.name.starts_with("limits.") => Vec::new(),
            (None, text) => text.unwrap_or_default().into(),
        };
        (index.expect("checked: a key of the list").0, bytes)
    }

    /// Reverses [`Self::encode`]. `None`: the key is unknown, or the value invalid.
    pub(super) fn decode(index: u8, bytes: &[u8]) -> Option<Self> {
        let key = *KEYS.get(usize::from(index))?;
        let text = match (key.name.starts_with("limits."), bytes.len()) {
            (false, _) => String::from_utf8(bytes.to_vec()).ok()?,
            (true, 0) => NONE.to_owned(),
            (true, _) => unpack(bytes)?.to_string(),
        };
        Self::new(key, &text.into()).ok()
    }

    fn new(key: Key, value: &toml::Value) -> Result<Self, String> {
        let value = key.accept(value)?;
        let text = value.as_str().unwrap_or_default();
        if key == keys::APPS_RUN.key && text != "relay" {
            return Err("only apps.run=relay may be proposed; owners approve programs".to_owned());
        }
        // The text appears on the terminal of the invited person.
        if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
            return Err(format!(
                "must be at most {TEXT_BYTES_MAX} bytes of printable text"
            ));
        }
        Ok(Self { key, value })
    }

    /// Orders the values of this key by how much they lend.
    fn generosity(&self, value: &toml::Value) -> u64 {
        let text = value.as_str().unwrap_or_default();
        if self.key == keys::SITE.key {
            0
        } else if self.key == keys::APPS_RUN.key {
            u64::from(text != "off")
        } else if self.key == keys::HOSTING.key {
            HostingScope::NAMES
                .iter()
                .take_while(|it| **it != text)
                .count() as u64
        } else if self.key == keys::CARRY.key {
            Carry::parse(text).map_or(0, |carry| carry as u64)
        } else {
            self.number(value).unwrap_or(u64::MAX)
        }
    }

    /// A limit as a number; `None` for `none` and for other keys.
    fn number(&self, value: &toml::Value) -> Option<u64> {
        if let ValueKind::Rate(_) = self.key.kind {
            units::rate(value.as_str()?).ok()
        } else if let ValueKind::Size(_) = self.key.kind {
            units::size(value.as_str()?).ok()
        } else {
            u64::try_from(value.as_integer()?).ok()
        }
    }
}

impl FromStr for Proposal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("must be KEY=VALUE")?;
        let key = keys::find(name).filter(|key| KEYS.contains(key));
        let key = key.ok_or_else(|| {
            format!(
                "{name} cannot be proposed; the possible keys are {}",
                KEYS.map(|it| it.name).join(", ")
            )
        })?;
        Self::new(key, &key.read(value))
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} = {}", self.key.name, self.value)
    }
}

impl PartialEq for Proposal {
    fn eq(&self, other: &Self) -> bool {
        self.encode() == other.encode()
    }
}

impl Eq for Proposal {}

/// An exponent, then a factor in big-endian order. Limits are round, so two bytes are usual.
fn pack(number: u64) -> Vec<u8> {
    let split = |base: u64, mut exponent: u8| {
        let mut factor = number;
        while factor > 0 && factor.is_multiple_of(base) {
            (factor, exponent) = (factor / base, exponent + 1);
        }
        (factor, exponent)
    };
    let (factor, exponent) = split(10, 0).min(split(2, BINARY));
    let digits = factor.to_be_bytes().into_iter().skip_while(|&it| it == 0);
    std::iter::once(exponent).chain(digits).collect()
}

/// Reverses [`pack`]. `None`: the number is too large.
fn unpack(bytes: &[u8]) -> Option<u64> {
    let (exponent, digits) = bytes.split_first()?;
    let base: u64 = if exponent & BINARY == 0 { 10 } else { 2 };
    let append = |sum: u64, &digit| Some(sum.checked_mul(256)? | u64::from(digit));
    let factor = digits.iter().try_fold(0, append)?;
    factor.checked_mul(base.checked_pow(u32::from(exponent & !BINARY))?)
}
