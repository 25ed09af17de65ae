//! The records of logins, and the secrets whose hashes they contain.

use std::{fmt, str::FromStr};

use data_encoding::HEXLOWER;
use opus_apps::{AppRef, Permit};
use opus_core::{Limits, Malformed, codec};
use serde::{Deserialize, Serialize};
use serde_bytes::{ByteArray, ByteBuf};

use crate::names;

/// Records of one gateway's node. Overflow: it reuses a slot, or refuses the command.
pub(super) const SLOTS_MAX: u16 = 1_024;

const LIMITS: Limits = Limits {
    bytes: 280,
    depth: 4,
    items: 32,
    text_keys: true,
};

/// What a login opens: one port of a service, under one host name and path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DoorId(ByteArray<16>);

/// The secret in a link or in a cookie. Its text form is hexadecimal.
#[derive(Clone, Copy)]
pub struct LoginToken([u8; 16]);

/// The hash of a [`LoginToken`], for one door and one purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenHash(ByteArray<16>);

/// The content of one slot of a gateway. It is a byte string inside its statement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "ByteBuf", into = "ByteBuf")]
pub struct LoginRecord {
    pub(super) slot: u16,
    /// The time of writing, which is later than that of the slot's previous record.
    pub(crate) at_s: u64,
    pub(super) door: DoorId,
    pub(super) fact: LoginFact,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum LoginFact {
    /// The gateway has made this link.
    #[serde(rename = "i")]
    Invited(LoginLink),
    /// A browser has used another gateway's link here, and waits for this cookie.
    #[serde(rename = "q")]
    Requested {
        #[serde(rename = "l")]
        link: TokenHash,
        #[serde(rename = "c")]
        cookie: TokenHash,
    },
    /// Ends the links of this name that were issued until then.
    #[serde(rename = "r")]
    Revoked {
        #[serde(rename = "n")]
        name: String,
        #[serde(rename = "t")]
        until_s: u64,
    },
    /// The gateway's permit, which shows other gateways that it is in the audience.
    #[serde(rename = "p")]
    Permitted(Permit),
    #[serde(rename = "v")]
    Vacant,
}

/// An invitation, and its use. Times are seconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoginLink {
    /// The visitor's name.
    #[serde(rename = "n")]
    pub name: String,
    #[serde(rename = "l")]
    pub(super) link: TokenHash,
    /// Later than all revocations of the name that its gateway knew, whatever their clocks.
    #[serde(rename = "t")]
    pub issued_s: u64,
    /// The last second in which it can be used. The login then lasts until it is revoked.
    #[serde(rename = "e")]
    pub expires_s: u64,
    /// `None` until it is used.
    #[serde(rename = "c")]
    pub cookie: Option<TokenHash>,
}

impl DoorId {
    /// `app` is a full name.
    pub fn new(app: &AppRef, port: u16, host: &str, path: &str) -> Self {
        let text = format!("opus/door/1 {app} {port} {host} {path}");
        Self(short_hash(text.as_bytes()))
    }

    /// Returns a few letters that tell the doors of one host apart.
    pub fn tag(self) -> String {
        HEXLOWER.encode(&self.0[..4])
    }
}

impl LoginRecord {
    pub const fn door(&self) -> DoorId {
        self.door
    }

    /// Its slot, as a part of its statement's key.
    pub(crate) fn detail(&self) -> [u8; 32] {
        let mut detail = [0; 32];
        detail[..2].copy_from_slice(&self.slot.to_be_bytes());
        detail
    }
}

impl LoginToken {
    /// Takes its bytes from a `random` secret.
    pub const fn new(random: [u8; 32]) -> Self {
        Self(*random.first_chunk().expect("a secret is longer"))
    }

    pub fn as_link(self, door: DoorId) -> TokenHash {
        self.hash(b'l', door)
    }

    pub fn as_cookie(self, door: DoorId) -> TokenHash {
        self.hash(b'c', door)
    }

    fn hash(self, purpose: u8, door: DoorId) -> TokenHash {
        let mut input = [purpose; 33];
        input[1..17].copy_from_slice(&door.0[..]);
        input[17..].copy_from_slice(&self.0);
        TokenHash(short_hash(&input))
    }
}

impl FromStr for LoginToken {
    type Err = Malformed;

    fn from_str(text: &str) -> Result<Self, Malformed> {
        let mut bytes = [0; 16];
        let is_valid = text.len() == 2 * bytes.len()
            && HEXLOWER.decode_mut(text.as_bytes(), &mut bytes).is_ok();
        is_valid
            .then_some(Self(bytes))
            .ok_or(Malformed::Invalid("token of a login"))
    }
}

impl fmt::Display for LoginToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for LoginToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginToken").finish_non_exhaustive()
    }
}

impl From<LoginRecord> for ByteBuf {
    fn from(record: LoginRecord) -> Self {
        codec::encode(&(record.slot, record.at_s, record.door, record.fact)).into()
    }
}

impl TryFrom<ByteBuf> for LoginRecord {
    type Error = Malformed;

    fn try_from(bytes: ByteBuf) -> Result<Self, Malformed> {
        let (slot, at_s, door, fact) = codec::decode(&bytes, LIMITS)?;
        let has_valid_name = match &fact {
            LoginFact::Invited(LoginLink { name, .. }) | LoginFact::Revoked { name, .. } => {
                names::name_from(name).as_ref() == Ok(name)
            }
            LoginFact::Requested { .. } | LoginFact::Permitted(_) | LoginFact::Vacant => true,
        };
        if !has_valid_name || slot >= SLOTS_MAX {
            return Err(Malformed::Invalid("name or slot of a login"));
        }

        Ok(Self {
            slot,
            at_s,
            door,
            fact,
        })
    }
}

fn short_hash(input: &[u8]) -> ByteArray<16> {
    let hash = blake3::hash(input);
    ByteArray::new(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"))
}
