//! The text of an invitation: `opus1`, then base32 in lower case.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | flags: 1 authority, 2 private, 4 key, 8 closed; the number of addresses in bits 4 and 5 |
//! | 1 + n | network name; empty for `main` |
//! | 32, 32 | authority and key, if flagged |
//! | 32, 16 | public network key and ticket, if closed |
//! | 1 + n (+ 32) | each address. Bit 7 of the length: a node id follows, else the last one holds |
//! | 1 | number of proposals |
//! | 1 + n | each proposal: four bits each of key and length (15: the length follows), value |
//! | any | padding, up to the shortest length |
//! | 4 | checksum: BLAKE3 of the bytes before it |
//!
//! An address is a binary multiaddress. The lengths 120 to 127 mean a short form instead: an IP
//! address, then a port. Their lowest bits are 1 QUIC rather than TCP, 2 IPv6, 4 no port (4801).

use std::{net::IpAddr, str::FromStr};

use data_encoding::BASE32_NOPAD;
use libp2p::{Multiaddr, multiaddr::Protocol};
use opus_apps::pasted::{self, PasteError, TokenGaps};
use opus_config::keys::ValueKind;
use opus_core::NodeId;
use opus_member::Ticket;
use opus_transport::net::addr::{peer_of, without_peer};

use super::{ADDRESSES_MAX, Access, Invite, Proposal};

const PREFIX: &str = "opus1";
const CHECKSUM_CONTEXT: &str = "opus invitation 1";
const CHECKSUM_BYTES: usize = 4;
/// Shortest content: 101 characters.
const BYTES_MIN: usize = 60;
/// Longest content with more than one address: 199 characters.
const BYTES_MAX: usize = 121;
const DEFAULT_NETWORK: &str = "main";

const AUTHORITY: u8 = 1;
const PRIVATE: u8 = 2;
const KEY: u8 = 4;
const CLOSED: u8 = 8;
const NEW_NODE: u8 = 0x80;

const SHORT_FORM: u8 = 120;
const QUIC: u8 = 1;
const IPV6: u8 = 2;
const USUAL_PORT: u8 = 4;
const PORT: u16 = 4801;

/// In place of a proposal's length: the length is in the next byte.
const LONG_VALUE: u8 = 15;

/// Why a text is not a code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodeError {
    /// The prefix is missing.
    #[error("an invitation code begins with opus1; copy the whole line of `opus-node invite`")]
    Prefix,
    /// A character outside the alphabet, and its position from 1.
    #[error(
        "the invitation code is mistyped: character {1} is {0:?}, but only a-z and 2-7 follow opus1"
    )]
    Character(char, usize),
    /// The checksum does not match.
    #[error("the invitation code is truncated or mistyped: its checksum fails; copy it again")]
    Checksum,
    /// The text has different codes.
    #[error("the text has several invitation codes; pass only one")]
    Several,
    /// The checksum matches, but this version does not accept the content.
    #[error("the invitation code has content that this version does not accept; update opus-node")]
    Content,
}

impl Invite {
    /// The code. It drops the last addresses to stay within 200 characters, but keeps the first.
    ///
    /// Errors: a sentence about an address that a code cannot hold.
    pub fn to_code(&self) -> Result<String, String> {
        let mut count = self.addresses.len().min(ADDRESSES_MAX);
        let mut bytes = self.encode(count)?;
        while bytes.len() + CHECKSUM_BYTES > BYTES_MAX && count > 1 {
            count -= 1;
            bytes = self.encode(count)?;
        }
        Ok(seal(bytes))
    }

    /// The content with the first `count` addresses.
    fn encode(&self, count: usize) -> Result<Vec<u8>, String> {
        let length = |n: usize| u8::try_from(n).expect("checked: short");
        let (access, key) = match &self.access {
            Access::Open => (0, None),
            Access::Private => (PRIVATE, None),
            Access::Key(key) => (PRIVATE | KEY, Some(key)),
        };
        let network = if self.network == DEFAULT_NETWORK {
            ""
        } else {
            &self.network
        };
        let flags = length(count) << 4 | access | self.authority.map_or(0, |_| AUTHORITY);
        let mut bytes = vec![flags, length(network.len())];
        bytes.extend(network.bytes());
        bytes.extend(self.authority.iter().chain(key).flatten());
        if let Some((network_key, ticket)) = self.network_key.zip(self.ticket) {
            bytes[0] |= CLOSED;
            bytes.extend(network_key.iter().chain(&ticket.secret));
        }
        let mut last = None;
        for address in &self.addresses[..count] {
            let node = peer_of(address).as_ref().and_then(opus_swarm::node_id);
            let node = node.ok_or_else(|| format!("{address} does not end in a node's peer id"))?;
            let (head, location) = pack(&without_peer(address.clone()))
                .ok_or_else(|| format!("{address} must have 1 to 119 bytes before its peer id"))?;
            let is_new = last.replace(node) != Some(node);
            bytes.push(head | if is_new { NEW_NODE } else { 0 });
            bytes.extend(location);
            bytes.extend(is_new.then_some(node.0).iter().flatten());
        }
        bytes.push(length(self.proposals.len()));
        for (key, value) in self.proposals.iter().map(Proposal::encode) {
            let size = length(value.len());
            bytes.push(key << 4 | size.min(LONG_VALUE));
            bytes.extend((size >= LONG_VALUE).then_some(size));
            bytes.extend(value);
        }
        Ok(bytes)
    }
}

impl FromStr for Invite {
    type Err = CodeError;

    /// Finds the code in [`pasted`] text. Ignores letter case.
    fn from_str(text: &str) -> Result<Self, CodeError> {
        let found = pasted::find(text, PREFIX, TokenGaps::Any, |code| {
            let data = code.get(PREFIX.len()..)?.to_ascii_uppercase();
            let bytes = BASE32_NOPAD.decode(data.as_bytes()).ok()?;
            let (content, sum) = bytes.split_last_chunk()?;
            (*sum == checksum(content)).then(|| content.to_vec())
        });
        match found {
            Ok(content) => decode(Fields(&content)).ok_or(CodeError::Content),
            Err(PasteError::Missing) => Err(CodeError::Prefix),
            Err(PasteError::Several) => Err(CodeError::Several),
            Err(PasteError::Damaged) => Err(wrong_letter(text).unwrap_or(CodeError::Checksum)),
        }
    }
}

/// Finds a letter outside the alphabet in the code's first word. Later words may be a sentence.
fn wrong_letter(text: &str) -> Option<CodeError> {
    let text = text.to_ascii_lowercase();
    let mut letters = text.split_once(PREFIX)?.1.chars().zip(PREFIX.len() + 1..);
    let (letter, at) = letters.find(|(it, _)| !matches!(it, 'a'..='z' | '2'..='7'))?;
    letter
        .is_alphanumeric()
        .then_some(CodeError::Character(letter, at))
}

/// The length or the short form of an address, and its bytes. `None`: it is empty or too long.
fn pack(location: &Multiaddr) -> Option<(u8, Vec<u8>)> {
    let parts: Vec<Protocol<'_>> = location.iter().collect();
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "all other protocols have no short form"
    )]
    let host = match parts.first()? {
        Protocol::Ip4(ip) => Some((0, ip.octets().to_vec())),
        Protocol::Ip6(ip) => Some((IPV6, ip.octets().to_vec())),
        _ => None,
    };
    let transport = match parts[1..] {
        [Protocol::Tcp(port)] => Some((0, port)),
        [Protocol::Udp(port), Protocol::QuicV1] => Some((QUIC, port)),
        _ => None,
    };
    let Some(((family, mut bytes), (transport, port))) = host.zip(transport) else {
        let length = u8::try_from(location.len()).ok()?;
        return (length < SHORT_FORM).then(|| (length, location.to_vec()));
    };
    let head = SHORT_FORM | family | transport;
    if port == PORT {
        return Some((head | USUAL_PORT, bytes));
    }
    bytes.extend(port.to_be_bytes());
    Some((head, bytes))
}

/// Pads `content`, and adds the checksum and the prefix.
pub(super) fn seal(mut content: Vec<u8>) -> String {
    // Zeros would become a run of equal letters, which people miscount.
    let missing = (BYTES_MIN - CHECKSUM_BYTES).saturating_sub(content.len());
    let padding = blake3::hash(&content);
    content.extend(padding.as_bytes().iter().cycle().take(missing));
    content.extend(checksum(&content));
    format!("{PREFIX}{}", BASE32_NOPAD.encode(&content).to_lowercase())
}

fn checksum(content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = blake3::derive_key(CHECKSUM_CONTEXT, content);
    *hash.first_chunk().expect("a hash has 32 bytes")
}

fn decode(mut fields: Fields<'_>) -> Option<Invite> {
    let flags = fields.byte()?;
    let network = match str::from_utf8(fields.counted()?).ok()? {
        "" => DEFAULT_NETWORK.to_owned(),
        name => ValueKind::Label
            .accept(&name.into())
            .ok()?
            .as_str()?
            .to_owned(),
    };
    let authority = if flags & AUTHORITY == 0 {
        None
    } else {
        Some(fields.array()?)
    };
    let access = match flags & (PRIVATE | KEY) {
        0 => Access::Open,
        PRIVATE => Access::Private,
        both if both == PRIVATE | KEY => Access::Key(fields.array()?),
        _ => return None,
    };
    let closed = match flags & CLOSED {
        0 => None,
        _ => Some((fields.array()?, fields.array()?)),
    };
    let mut addresses = Vec::new();
    let mut peer = None;
    for _ in 0..flags >> 4 {
        let head = fields.byte()?;
        let location = fields.location(head & !NEW_NODE)?;
        if head & NEW_NODE != 0 {
            peer = Some(opus_swarm::peer_id(&NodeId(fields.array()?)));
        }
        let address = location.with(Protocol::P2p(peer?));
        // Names in an address are free text. They must survive the terminal and the file.
        let text = address.to_string();
        let is_plain = text.bytes().all(|byte| byte.is_ascii_graphic());
        addresses.push(text.parse().ok().filter(|it| is_plain && *it == address)?);
    }
    let mut proposals: Vec<Proposal> = Vec::new();
    for _ in 0..fields.byte()? {
        let head = fields.byte()?;
        let value = match head & LONG_VALUE {
            LONG_VALUE => fields.counted()?,
            size => fields.take(size)?,
        };
        let proposal = Proposal::decode(head >> 4, value)?;
        if proposals.iter().any(|other| other.key() == proposal.key()) {
            return None;
        }
        proposals.push(proposal);
    }
    let is_complete = (1..=ADDRESSES_MAX).contains(&addresses.len());
    let inviter = opus_swarm::node_id(&peer_of(addresses.first()?)?)?;
    is_complete.then_some(Invite {
        network,
        addresses,
        authority,
        access,
        network_key: closed.map(|(key, _)| key),
        ticket: closed.map(|(_, secret)| Ticket { inviter, secret }),
        proposals,
    })
}

/// The unread bytes of a code. Each method returns `None` at their end.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, count: u8) -> Option<&'a [u8]> {
        self.0.split_off(..usize::from(count))
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.split_off_first().copied()
    }

    fn counted(&mut self) -> Option<&'a [u8]> {
        let count = self.byte()?;
        self.take(count)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    /// Reverses [`pack`].
    fn location(&mut self, head: u8) -> Option<Multiaddr> {
        if head < SHORT_FORM {
            let location = Multiaddr::try_from(self.take(head)?.to_vec()).ok();
            return location.filter(|it| !it.is_empty());
        }
        let host = Multiaddr::from(match head & IPV6 {
            0 => IpAddr::from(self.array::<4>()?),
            _ => IpAddr::from(self.array::<16>()?),
        });
        let port = match head & USUAL_PORT {
            0 => u16::from_be_bytes(self.array()?),
            _ => PORT,
        };
        Some(match head & QUIC {
            0 => host.with(Protocol::Tcp(port)),
            _ => host.with(Protocol::Udp(port)).with(Protocol::QuicV1),
        })
    }
}
