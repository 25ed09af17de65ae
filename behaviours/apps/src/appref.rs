//! Application names of the form `name.owner`.

use std::{fmt, str::FromStr};

use data_encoding::BASE32_NOPAD;
use opus_core::OverlayId;

use crate::spec::check_label;

/// Length of an owner's key in base32: 32 bytes at 5 bits per character.
const OWNER_LETTERS: usize = 52;

/// `name.owner`: a name and its owner's ed25519 key in lower-case base32 without padding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AppRef {
    /// 1 to 32 of a-z, 0-9 and `-`.
    pub name: String,
    /// The owner's public key, or `None` if the user gave only the name.
    pub owner: Option<[u8; 32]>,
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
        }
    }

    /// Returns whether `self`, which may lack the owner, refers to `full`.
    pub fn matches(&self, full: &Self) -> bool {
        self.name == full.name && (self.owner.is_none() || self.owner == full.owner)
    }
}

impl fmt::Display for AppRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)?;
        if let Some(owner) = &self.owner {
            write!(f, ".{}", BASE32_NOPAD.encode(owner).to_ascii_lowercase())?;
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
    let is_base32 = |byte: u8| byte.is_ascii_lowercase() || (b'2'..=b'7').contains(&byte);
    if text.len() != OWNER_LETTERS || !text.bytes().all(is_base32) {
        return Err(AppRefError::Owner);
    }
    BASE32_NOPAD
        .decode(text.to_ascii_uppercase().as_bytes())
        .ok()
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or(AppRefError::Owner)
}
