//! Application names of the form `name.owner`.

use std::{fmt, str::FromStr};

use data_encoding::BASE32_NOPAD;
use opus_core::OverlayId;

use crate::{label::check_label, pasted};

/// Length of an owner's key in base32: 32 bytes at 5 bits per character.
const OWNER_LETTERS: usize = 52;
/// Length of the shortest owner that a table shows.
const OWNER_LETTERS_MIN: usize = 6;

/// `name.owner`: a name and its owner's ed25519 key in lower-case base32 without padding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppRef {
    /// 1 to 32 of a-z, 0-9 and `-`.
    pub name: String,
    /// The owner's public key, or `None` if the user gave only the name.
    pub owner: Option<[u8; 32]>,
    /// The first letters of the owner, if the user gave only those.
    owner_prefix: Option<Box<str>>,
}

/// Error from parsing an application reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AppRefError {
    /// The part before the dot is invalid.
    #[error("{0}")]
    Name(String),
    /// The part after the dot is invalid.
    #[error("the owner after the dot must be {OWNER_LETTERS} letters of a-z and 2-7")]
    Owner,
}

impl AppRef {
    /// Creates a reference that includes the owner.
    pub fn new(name: &str, owner: [u8; 32]) -> Self {
        Self {
            name: name.to_owned(),
            owner: Some(owner),
            owner_prefix: None,
        }
    }

    /// Like [`str::parse`], but also accepts pasted text, and an owner shortened as in tables.
    pub fn from_input(input: &str) -> Result<Self, AppRefError> {
        let text = pasted::bare(input);
        // `web.$OWNER` with an empty variable must not select another owner's `web`.
        if input.contains('.') && !text.contains('.') {
            return Err(AppRefError::Owner);
        }
        let (name, owner) = text.split_once('.').unwrap_or((&text, ""));
        if !(OWNER_LETTERS_MIN..OWNER_LETTERS).contains(&owner.len()) || !is_base32(owner) {
            return text.parse();
        }
        let owner_prefix = Some(owner.into());
        Ok(Self {
            owner_prefix,
            ..name.parse()?
        })
    }

    /// Returns whether it has an owner, whole or shortened.
    pub const fn names_owner(&self) -> bool {
        self.owner.is_some() || self.owner_prefix.is_some()
    }

    /// Returns whether the user's `input` refers to the full name `full`.
    pub fn refers_to(input: &str, full: &str) -> bool {
        Self::from_input(input).is_ok_and(|it| full.parse().is_ok_and(|full| it.matches(&full)))
    }

    /// Returns whether `self`, which may lack the owner, refers to `full`.
    pub fn matches(&self, full: &Self) -> bool {
        self.name == full.name
            && (self.owner.is_none() || self.owner == full.owner)
            && (self.owner_prefix.is_none() || full.to_string().starts_with(&self.to_string()))
    }
}

impl fmt::Display for AppRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let Some(owner) = &self.owner {
            write!(f, ".{}", BASE32_NOPAD.encode(owner).to_ascii_lowercase())?;
        } else if let Some(prefix) = &self.owner_prefix {
            write!(f, ".{prefix}")?;
        }
        Ok(())
    }
}

impl FromStr for AppRef {
    type Err = AppRefError;

    fn from_str(text: &str) -> Result<Self, AppRefError> {
        let (name, owner) = match text.split_once('.') {
            Some((name, owner)) => (name, Some(parse_owner(owner)?)),
            None => (text, None),
        };
        check_label("the name", name).map_err(|error| AppRefError::Name(error.to_string()))?;
        Ok(Self {
            name: name.to_owned(),
            owner,
            owner_prefix: None,
        })
    }
}

/// Returns the overlay of an application: the first 8 bytes of the BLAKE3 hash of its name, a zero
/// byte and its owner.
pub fn overlay_of(name: &str, owner: &[u8; 32]) -> OverlayId {
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.as_bytes());
    hasher.update(&[0]);
    hasher.update(owner);
    let hash = hasher.finalize();
    let first = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
    OverlayId(u64::from_le_bytes(*first))
}

fn parse_owner(text: &str) -> Result<[u8; 32], AppRefError> {
    if text.len() != OWNER_LETTERS || !is_base32(text) {
        return Err(AppRefError::Owner);
    }
    BASE32_NOPAD
        .decode(text.to_ascii_uppercase().as_bytes())
        .ok()
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or(AppRefError::Owner)
}

fn is_base32(text: &str) -> bool {
    text.bytes()
        .all(|it| matches!(it, b'a'..=b'z' | b'2'..=b'7'))
}
