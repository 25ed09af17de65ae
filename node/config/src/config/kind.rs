//! Types of values: how they are read from text, normalized and checked.

use std::net::SocketAddr;

use hickory_proto::rr::Name;
use libp2p::Multiaddr;
use opus_apps::pasted;
use toml::Value;

use super::{
    Block, Gate, Rule, filter,
    prices::{self, number},
    programs::{self, Trusted, public_key},
    text::{plain, unquoted},
    units::{self, UnitError},
};

/// The value that removes a limit.
pub const NONE: &str = "none";

/// Type and range of the values of a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ValueKind {
    /// One DNS label.
    Label,
    /// Any text.
    Text,
    /// A log filter.
    Filter,
    /// An ed25519 key, as `app grant` shows it.
    PublicKey,
    /// A list of such keys.
    PublicKeys,
    /// A file or directory.
    Path,
    /// `true` or `false`.
    Flag,
    /// A whole number in this range.
    Count(u64, u64),
    /// A number in this range.
    Number(f64, f64),
    /// Tables of a peer and the cost of links to it.
    Links,
    /// Tables of a program and its digest.
    Programs,
    /// A list of owners' public keys, or `any`.
    Owners,
    /// A list of at most this many applications, with their owners.
    Apps(usize),
    /// `512 MiB` or `none`; at least this many bytes.
    Size(u64),
    /// `10 Mbit/s` or `none`; at least this many bit/s.
    Rate(u64),
    /// `on`, `off`, or an address and port.
    Listener,
    /// An address and port: `0.0.0.0:5354`.
    Socket,
    /// A domain, such as `opus.`.
    Domain,
    /// A list of services and the addresses for their clients: `kv=0.0.0.0:8080`.
    Gates,
    /// A list of multiaddresses.
    Addresses,
    /// A list of peer ids and address blocks.
    Rules,
    /// A list of address blocks.
    Blocks,
    /// A private IPv4 block with a prefix of 16 bits.
    PrivateBlock,
    /// One of these words.
    Choice(&'static [&'static str]),
}

impl ValueKind {
    /// Converts the text of a variable or a flag to a value, without validating it.
    pub(super) fn read(self, text: &str) -> Value {
        if self == Self::Path {
            text.into()
        } else {
            unquoted(text).into()
        }
    }

    /// Checks `value` and returns its normal form, so that equal settings compare equal.
    ///
    /// Errors: a sentence that names the value, the cause and the valid values.
    pub fn accept(self, value: &Value) -> Result<Value, String> {
        let written = match value.as_str() {
            Some(text) => self.clean(text),
            None => value.to_string(),
        };
        let lower = written.to_lowercase();
        let is_scalar = !value.is_array() && !value.is_table();
        let invalid = |cause: &str| {
            let shown = value
                .as_str()
                .map_or(written.clone(), |it| format!("{it:?}"));
            format!("{shown} is invalid{cause} {}", self.expected())
        };
        let accepted: Option<Value> = match self {
            Self::Label => is_label(&lower).then(|| lower.into()),
            Self::Text => (value.is_str() || value.is_integer()).then(|| written.as_str().into()),
            Self::Filter if is_scalar => return filter::normalize(&written).map(Into::into),
            Self::Filter => None,
            Self::PublicKey => public_key(&lower).map(|_| lower.into()),
            Self::Path => value.as_str().filter(|it| !it.is_empty()).map(Into::into),
            Self::Flag => boolean(&lower).map(Into::into),
            Self::Count(min, max) => count(&lower, min, max),
            Self::Number(min, max) => {
                let number = number(value).or_else(|| lower.parse().ok());
                number.filter(|n| (min..=max).contains(n)).map(Into::into)
            }
            Self::Size(_) | Self::Rate(_) if [NONE, "unlimited"].contains(&lower.as_str()) => {
                Some(NONE.into())
            }
            Self::Size(min) => {
                let size = quantity(units::size(&written), min, units::show_size);
                Some(size.map_err(|cause| invalid(&cause))?)
            }
            Self::Rate(min) if matches!(units::rate(&written), Ok(0)) => {
                return Err(format!(
                    "0 is below the minimum of {}; write \"none\" for no limit, or set carry to \
                     \"nothing\" to forward for no other node",
                    units::show_rate(min)
                ));
            }
            Self::Rate(min) => {
                let rate = quantity(units::rate(&written), min, units::show_rate);
                Some(rate.map_err(|cause| invalid(&cause))?)
            }
            Self::Listener => listener(&lower),
            Self::Socket => socket(&lower),
            Self::Domain => (value.is_str() && domain(&lower).is_some()).then(|| lower.into()),
            Self::PrivateBlock => private_block(&lower).map(|it| it.net().to_string().into()),
            Self::Choice(words) => {
                let word = if boolean(&lower) == Some(false) {
                    "off"
                } else {
                    &lower
                };
                words.contains(&word).then(|| word.into())
            }
            Self::Links
            | Self::Programs
            | Self::Apps(_)
            | Self::Owners
            | Self::PublicKeys
            | Self::Gates
            | Self::Addresses
            | Self::Rules
            | Self::Blocks => match self.items(value) {
                Some(items) => return self.accept_list(items),
                None => None,
            },
        };
        accepted.ok_or_else(|| invalid(","))
    }

    /// Removes what a mail or a chat adds. In paths and free text, punctuation is content.
    fn clean(self, text: &str) -> String {
        let is_name = matches!(
            self,
            Self::Label | Self::Apps(_) | Self::Addresses | Self::Rules
        );
        if is_name || matches!(self, Self::PublicKey | Self::PublicKeys | Self::Owners) {
            plain(&pasted::bare(text))
        } else {
            plain(text)
        }
    }

    /// The items of a list. A text is a list with commas or spaces between its items.
    fn items(self, value: &Value) -> Option<Vec<Value>> {
        let Some(text) = value.as_str() else {
            return value.as_array().cloned();
        };
        // An address that a mail has wrapped is one item. Two addresses would also parse as one.
        let joined = pasted::bare(text);
        let starts = text.lines().filter(|it| pasted::bare(it).starts_with('/'));
        let is_one = starts.count() == 1 && !joined.contains([',', ' ']);
        if self == Self::Addresses && is_one && joined.parse::<Multiaddr>().is_ok() {
            return Some(vec![joined.into()]);
        }
        let text = plain(text);
        let text = text
            .strip_prefix('[')
            .and_then(|it| it.strip_suffix(']'))
            .unwrap_or(&text);
        // Paths of programs may contain spaces.
        let parts = text.split(|it| it == ',' || (it == ' ' && self != Self::Programs));
        let parts = parts
            .map(|it| unquoted(it.trim()))
            .filter(|it| !it.trim_matches(['>', '`']).is_empty());
        let item = |part: &str| {
            if self == Self::Links {
                prices::read_link(part)
            } else if self == Self::Programs {
                programs::read_program(part)
            } else {
                part.into()
            }
        };
        Some(parts.map(item).collect())
    }

    fn accept_list(self, items: Vec<Value>) -> Result<Value, String> {
        if matches!(self, Self::Links | Self::Programs) {
            let tables: Result<Vec<Value>, String> = items.into_iter().map(table).collect();
            let list = Value::from(tables?);
            if self == Self::Links {
                prices::links(&list)?;
            } else {
                programs::programs(&list)?;
            }
            return Ok(list);
        }
        let texts = items.iter().map(|item| {
            let text = item.as_str().ok_or("must be a list of strings")?;
            self.accept_item(self.clean(text)).map(Value::from)
        });
        let list = Value::from(texts.collect::<Result<Vec<_>, String>>()?);
        if let Self::Apps(max) = self
            && programs::overlays(&list)?.len() > max
        {
            return Err(format!("names more than {max} applications"));
        }
        Ok(list)
    }

    fn accept_item(self, text: String) -> Result<String, String> {
        // Peer ids and paths are the only items in which letter case matters.
        let lower = text.to_lowercase();
        if self == Self::Addresses {
            let address = text.parse::<Multiaddr>();
            let address = address.map_err(|error| {
                format!(
                    "{text} is not a multiaddress: {error}; write it like \
                     /ip4/192.0.2.7/tcp/4801, with the protocols in lower case"
                )
            });
            address.map(|_| text)
        } else if self == Self::Rules {
            let rule = text.parse::<Rule>();
            rule.map_err(|error| format!("{text:?} {error}"))?;
            Ok(text)
        } else if self == Self::Blocks && text.parse::<Block>().is_err() {
            Err(format!(
                "{text:?} must be an IP address or a block (203.0.113.0/24)"
            ))
        } else if self == Self::Gates {
            let gate = text.parse::<Gate>();
            gate.map(|it| {
                if it.options.is_empty() && it.url.path.is_empty() {
                    lower
                } else {
                    it.to_string()
                }
            })
            .map_err(|why| format!("{text:?}: {why}"))
        } else if self == Self::Owners {
            Trusted::check(&lower).map(|()| lower)
        } else if self == Self::PublicKeys && public_key(&lower).is_none() {
            Err(format!(
                "{text:?} is not an owner's key; `opus-node id show --key FILE` prints it"
            ))
        } else {
            Ok(lower)
        }
    }

    fn expected(self) -> String {
        let expected = match self {
            Self::Count(min, max) => return format!("must be a whole number from {min} to {max}"),
            Self::Number(min, max) => return format!("must be a number from {min} to {max}"),
            Self::Choice(words) => return format!("must be one of {}", words.join(", ")),
            Self::Label => "1 to 32 of a-z, 0-9 and -",
            Self::Text => "a text",
            Self::Filter => "a log filter, such as \"info,opus_overlay=debug\"",
            Self::PublicKey => "52 letters of a-z and 2-7, as `app grant` prints",
            Self::PublicKeys => "a list of owners' keys",
            Self::Path => "a path",
            Self::Flag => "true or false",
            Self::Links => "tables of peer and cost_ms",
            Self::Programs => "tables of path and digest",
            Self::Owners => "a list of owners, or [\"any\"]",
            Self::Apps(_) => "a list of applications as name.owner",
            Self::Size(_) => "a size such as \"512 MiB\" or \"20 GB\", or \"none\"",
            Self::Rate(_) => "a rate such as \"10 Mbit/s\" or \"2 MB/s\", or \"none\"",
            Self::Listener => "\"on\", \"off\", or an address and port such as \"127.0.0.1:4880\"",
            Self::Socket => "an address and port, such as \"0.0.0.0:5354\"",
            Self::Domain => "a domain, such as \"opus.\"",
            Self::PrivateBlock => "a private IPv4 block with /16, such as \"10.119.0.0/16\"",
            Self::Gates => "a list such as [\"kv=0.0.0.0:8080\"]",
            Self::Addresses => "a list of multiaddresses",
            Self::Rules => "a list of peer ids and address blocks",
            Self::Blocks => "a list of IP addresses and address blocks",
        };
        format!("must be {expected}")
    }
}

pub(super) fn private_block(text: &str) -> Option<opus_reach::AddressBlock> {
    opus_reach::AddressBlock::new(opus_reach::parse_lan(text).ok()?)
}

/// A domain with its final dot.
pub(super) fn domain(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok()?;
    name.set_fqdn(true);
    (!name.is_root()).then_some(name)
}

/// A name in the spelling of the key table: lower case, with `_` between words.
pub(super) fn fold(name: &str) -> String {
    let parts: Vec<String> = name.split('.').map(plain).collect();
    parts.join(".").to_lowercase().replace(['-', ' '], "_")
}

/// Errors: the cause, worded to follow "is invalid".
fn quantity(
    parsed: Result<u64, UnitError>,
    min: u64,
    show: fn(u64) -> String,
) -> Result<Value, String> {
    match parsed {
        Ok(quantity) if quantity >= min => Ok(show(quantity).into()),
        Ok(quantity) => Err(format!(
            ": {} is below the minimum of {}; it",
            show(quantity),
            show(min)
        )),
        Err(cause) => Err(format!(": {cause}; it")),
    }
}

/// Normalizes an entry of `overlay.link` or `apps.approved`.
fn table(item: Value) -> Result<Value, String> {
    let Value::Table(written) = item else {
        return Ok(item);
    };
    let mut table = toml::Table::new();
    for (name, value) in written {
        let name = fold(&name);
        let value = match (name.as_str(), value.as_str().map(plain)) {
            ("cost_ms", text) => {
                let cost_ms = number(&value).or_else(|| text?.parse().ok());
                cost_ms.map_or(value, Value::Float)
            }
            ("digest", Some(text)) => text.to_lowercase().into(),
            ("peer", Some(text)) => text.into(),
            _ => value,
        };
        if table.insert(name.clone(), value).is_some() {
            return Err(format!("an entry sets {name} twice"));
        }
    }
    Ok(table.into())
}

/// Reads `120`, `120.00`, `1_200` and `1 200`, but not `1.000`, which may be a thousand.
fn count(text: &str, min: u64, max: u64) -> Option<Value> {
    let whole = text.strip_suffix(".00").or_else(|| text.strip_suffix(".0"));
    let mut groups = whole.unwrap_or(text).split(' ');
    let first = groups.next()?.replace('_', "");
    let digits = groups.try_fold(first, |all, it| (it.len() == 3).then(|| all + it))?;
    let count: i64 = digits.parse().ok()?;
    (min..=max)
        .contains(&u64::try_from(count).ok()?)
        .then(|| count.into())
}

fn listener(text: &str) -> Option<Value> {
    match boolean(text) {
        Some(is_on) => Some(if is_on { "on" } else { "off" }.into()),
        None => socket(text),
    }
}

fn socket(text: &str) -> Option<Value> {
    let address = text.replacen("localhost:", "127.0.0.1:", 1);
    Some(address.parse::<SocketAddr>().ok()?.to_string().into())
}

fn boolean(word: &str) -> Option<bool> {
    match word {
        "1" | "true" | "yes" | "on" | "enabled" => Some(true),
        "0" | "false" | "no" | "off" | "disabled" => Some(false),
        _ => None,
    }
}

fn is_label(text: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=32).contains(&text.len()) && text.bytes().all(is_valid)
}
