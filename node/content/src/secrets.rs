//! Recognises the files that a site must never publish.
//!
//! Only the first piece of a file is examined, and archives are not opened. Text that merely
//! mentions a key, or shows a shortened one, passes.

use std::{borrow::Cow, fmt};

/// Files that a message names. Overflow: the others are counted.
const NAMED_MAX: usize = 10;
/// Base64 letters of the shortest key in PEM, which is Ed25519.
const PEM_LETTERS_MIN: usize = 64;
/// Size up to which a file is searched for the formats that have no frame, bytes.
const SMALL_BYTES_MAX: usize = 16 << 10;
/// Hexadecimal digits of a ticket: an inviter's id and 16 secret bytes.
const TICKET_DIGITS: usize = 96;

/// What makes a file secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretKind {
    /// The key of an owner, a network or a node.
    OpusKey,
    /// The file of `backup`.
    Backup,
    /// The file of `state export`.
    Export,
    /// The shared key of a private network.
    SharedKey,
    /// The ticket of an invitation.
    Ticket,
    /// A private key of another program.
    PrivateKey,
    /// A file of variables, such as `prod.env`.
    Variables,
}

/// The secret files of a release, by path.
#[derive(Debug, Default)]
pub struct SecretFiles {
    named: Vec<(String, SecretKind)>,
    count: usize,
}

impl SecretKind {
    /// Examines the file at `path`, which begins with `start`.
    pub fn of(path: &str, start: &[u8]) -> Option<Self> {
        // The version byte tells these files from text that begins with the same word.
        let has_magic = |magic| matches!(start.strip_prefix(magic), Some([1..=8, ..]));

        if has_magic(&b"OPUSKEY1"[..]) {
            Some(Self::OpusKey)
        } else if has_magic(b"OPUSBAK") {
            Some(Self::Backup)
        } else if has_magic(b"OPUSSTATE") {
            Some(Self::Export)
        } else if is_der_key(start) {
            Some(Self::PrivateKey)
        } else {
            Self::of_text(&path.to_ascii_lowercase(), text_of(start)?.trim())
        }
    }

    fn of_text(path: &str, text: &str) -> Option<Self> {
        let is_small = text.len() <= SMALL_BYTES_MAX;
        // Manuals show complete sample keys.
        let is_page =
            text.starts_with('<') && [".html", ".htm"].iter().any(|end| path.ends_with(end));
        // A checksum by SHA-384 looks the same.
        let is_ticket = text.len() == TICKET_DIGITS && is_hex(text) && !path.contains("384");

        if is_page {
            None
        } else if is_ticket {
            Some(Self::Ticket)
        } else if is_small && is_shared_key(text) {
            Some(Self::SharedKey)
        } else if has_pem_key(text) || is_small && has_unframed_key(text) {
            Some(Self::PrivateKey)
        } else {
            is_env_name(path).then_some(Self::Variables)
        }
    }
}

impl fmt::Display for SecretKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OpusKey => "a key of Opus",
            Self::Backup => "the backup of a node",
            Self::Export => "the export of a store",
            Self::SharedKey => "the key of a private network",
            Self::Ticket => "the ticket of an invitation",
            Self::PrivateKey => "a private key",
            Self::Variables => "a file of variables",
        })
    }
}

impl SecretFiles {
    /// Whether no secret was found.
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    pub(crate) fn examine(&mut self, path: &str, start: &[u8]) {
        let Some(kind) = SecretKind::of(path, start) else {
            return;
        };

        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push((path.to_owned(), kind));
        }
    }
}

impl fmt::Display for SecretFiles {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (path, kind)) in self.named.iter().enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            write!(f, "{comma}{path:?} ({kind})")?;
        }
        match self.count - self.named.len() {
            0 => Ok(()),
            more => write!(f, " and {more} more"),
        }
    }
}

/// `None` for a binary file.
fn text_of(start: &[u8]) -> Option<Cow<'_, str>> {
    match start {
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0xef, 0xbb, 0xbf, ..] => {
            Some(opus_text::decode_stored(start).into())
        }
        _ if start.contains(&0) => None,
        _ => Some(String::from_utf8_lossy(start)),
    }
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

fn is_base64(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
}

/// Also matches the copies that editors and people make.
fn is_env_name(path: &str) -> bool {
    let path = path.trim_end_matches('~');
    ["", ".local", ".bak", ".old", ".orig"]
        .iter()
        .filter_map(|end| path.strip_suffix(end))
        .any(|rest| matches!(rest.rsplit_once('.'), Some((_, "env"))))
}

/// The node also reads a key with the quotes and line breaks of a mail.
fn is_shared_key(text: &str) -> bool {
    let Some((_, rest)) = text.split_once("/key/swarm/psk/1.0.0/") else {
        return false;
    };

    let letters: String = rest.chars().filter(char::is_ascii_alphanumeric).collect();
    let key = letters.strip_prefix("base16").and_then(|key| key.get(..64));
    key.is_some_and(is_hex)
}

/// Finds the frame that PEM, OpenSSH and PGP share, also within a string of JSON or a script.
fn has_pem_key(text: &str) -> bool {
    text.split("BEGIN ").skip(1).any(|block| {
        let Some((label, rest)) = block.split_once("----") else {
            return false;
        };
        if !label.contains("PRIVATE KEY") {
            return false;
        }

        let body = rest.trim_start_matches('-').split("----").next();
        let body = body.unwrap_or_default().replace("\\/", "/");
        let body = body.replace("\\r", "").replace("\\n", "\n");
        // Lines with a colon are headers, such as the cipher of an encrypted key.
        let lines = body.lines().filter(|line| !line.contains(':'));
        let letters: String = lines.flat_map(str::split_whitespace).collect();
        letters.len() >= PEM_LETTERS_MIN && is_base64(&letters)
    })
}

/// The key files of `PuTTY`, age and `WireGuard`, and JSON Web Keys.
fn has_unframed_key(text: &str) -> bool {
    let packed: String = text.split_whitespace().collect();
    let is_web_key = packed.starts_with('{')
        && packed.contains("\"kty\":")
        && ["\"d\":\"", "\"k\":\""]
            .iter()
            .any(|field| packed.contains(field));
    let has_value = |label: &str, letters: usize| {
        let mut values = packed.split(label).skip(1);
        values.any(|rest| rest.get(..letters).is_some_and(is_base64))
    };

    is_web_key
        || text.starts_with("PuTTY-User-Key-File-")
        || has_value("AGE-SECRET-KEY-1", 58)
        || packed.contains("[Interface]") && has_value("PrivateKey=", 44)
}

/// A whole file in DER whose first fields are those of PKCS #1, #8 or #12, or of SEC 1.
fn is_der_key(file: &[u8]) -> bool {
    let (length, fields) = match file {
        [0x30, 0x82, high, low, fields @ ..] => (u16::from_be_bytes([*high, *low]), fields),
        [0x30, 0x81, length, fields @ ..] | [0x30, length @ ..=0x7f, fields @ ..] => {
            (u16::from(*length), fields)
        }
        _ => return false,
    };

    usize::from(length) == fields.len()
        && matches!(
            fields,
            [2, 1, 0, 2, ..] | [2, 1, 0 | 1 | 3, 0x30, ..] | [2, 1, 1, 4, ..]
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pem(label: &str, head: &str) -> String {
        let body = "Ab0+".repeat(16);
        format!("-----BEGIN {label}-----\n{head}{body}\n-----END {label}-----\n")
    }

    #[test]
    fn finds_private_keys_under_any_name() {
        let plain = pem("PRIVATE KEY", "");
        let utf16 = format!("\u{feff}{plain}");
        let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let der = [&[0x30, 46, 2, 1, 0, 0x30][..], &[7; 42]].concat();
        let texts = [
            plain.replace('\n', "\r\n"),
            pem("OPENSSH PRIVATE KEY", ""),
            pem("PGP PRIVATE KEY BLOCK", "Version: 2\n\n"),
            pem("RSA PRIVATE KEY", "Proc-Type: 4,ENCRYPTED\n\n"),
            pem("CERTIFICATE", "") + &plain,
            format!("{{\"private_key\": {plain:?}}}"),
            format!("# created\nAGE-SECRET-KEY-1{}\n", "Q".repeat(58)),
            format!("[Interface]\nPrivateKey = {}=\n", "a".repeat(43)),
            "PuTTY-User-Key-File-3: ssh-ed25519\n".to_owned(),
            r#"{"kty": "OKP", "d": "nWGx", "x": "11qY"}"#.to_owned(),
        ];

        for file in texts
            .map(String::into_bytes)
            .into_iter()
            .chain([utf16, der])
        {
            let found = SecretKind::of("notes.html", &file);
            assert_eq!(found, Some(SecretKind::PrivateKey), "{file:?}");
        }
    }

    #[test]
    fn finds_variables_by_name() {
        for path in ["prod.env", "a/PROD.ENV", "prod.env.bak", "prod.env~"] {
            assert_eq!(SecretKind::of(path, b"A=1"), Some(SecretKind::Variables));
        }
    }

    #[test]
    fn passes_public_files_and_text_about_keys() {
        let sample = pem("PRIVATE KEY", "");
        for (path, text) in [
            ("ca.pem", pem("CERTIFICATE", "")),
            ("key.asc", pem("PGP PUBLIC KEY BLOCK", "")),
            ("manual.html", format!("<pre>{sample}</pre>")),
            ("manual.md", pem("PRIVATE KEY", "...\n")),
            ("pem.js", "a='-----BEGIN PRIVATE KEY-----'+b".to_owned()),
            ("jwks.json", r#"{"kty": "OKP", "x": "11qY"}"#.to_owned()),
            ("format.txt", "OPUSBAK begins a backup".to_owned()),
            ("psk.txt", "/key/swarm/psk/1.0.0/ is the header".to_owned()),
            ("app.zip.sha384", "a0".repeat(48)),
            ("runtime.env.js", "A=1".to_owned()),
            ("texture.env", "\u{86}\0".to_owned()),
        ] {
            assert_eq!(SecretKind::of(path, text.as_bytes()), None, "{path}");
        }
    }
}
