//! The programs that may run in this node's slots: the keys `apps.*`.

use std::path::PathBuf;

use data_encoding::{BASE32_NOPAD, HEXLOWER};
use opus_apps::{AppRef, Component, ContentKind, overlay_of};
use opus_core::OverlayId;

/// Maximum approved programs. The list is searched at each start of a component.
const PROGRAMS_MAX: usize = 256;

/// Maximum entries of `apps.only`. The whole list is sent to the cell's agent.
pub(super) const ONLY_MAX: usize = 64;
/// Maximum entries of `hosting_banned`: as many applications as a node knows by default.
pub(super) const BANNED_MAX: usize = 1_024;

/// The deployed applications that a node hosts, or lets call HTTPS servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum HostingScope {
    /// No application.
    #[default]
    None,
    /// Those of `carry_owners`.
    Own,
    /// Those of every owner.
    All,
}

impl HostingScope {
    /// All names, from the least generous to the most.
    pub const NAMES: [&'static str; 3] = ["none", "own", "all"];
}

/// The kinds of programs that may run in slots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunPolicy {
    /// The node's own forwarding only.
    #[default]
    Relay,
    /// Also programs that the operator approved.
    Approved,
    /// Nothing: the node offers slots only for `hosting`.
    Off,
}

impl RunPolicy {
    /// All names.
    pub const NAMES: [&'static str; 3] = ["relay", "approved", "off"];
}

/// The owners whose WebAssembly programs run without individual approval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Trusted {
    /// No owner.
    #[default]
    NoOwner,
    /// The listed owners.
    Owners(Vec<[u8; 32]>),
    /// Every owner; the node relies on the sandbox.
    AnyOwner,
}

impl Trusted {
    /// The value that selects [`Trusted::AnyOwner`].
    const ANY: &'static str = "any";

    /// Whether the programs of `owner` may run.
    pub fn includes(&self, owner: &[u8; 32]) -> bool {
        match self {
            Self::NoOwner => false,
            Self::Owners(owners) => owners.contains(owner),
            Self::AnyOwner => true,
        }
    }

    /// Parses a validated list.
    pub(super) fn of(texts: &[String]) -> Self {
        if texts.iter().any(|text| text == Self::ANY) {
            Self::AnyOwner
        } else if texts.is_empty() {
            Self::NoOwner
        } else {
            Self::Owners(texts.iter().filter_map(|text| public_key(text)).collect())
        }
    }

    /// Errors: `text` is neither an owner's key nor `any`.
    pub(super) fn check(text: &str) -> Result<(), String> {
        if text == Self::ANY || public_key(text).is_some() {
            return Ok(());
        }
        Err(format!(
            "{text:?} is not an owner's key or \"any\"; `opus-node id show` prints the key"
        ))
    }
}

/// The programs that may run, and their ports.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Apps {
    /// The kinds of programs that may run.
    pub run: RunPolicy,
    /// Approved native programs.
    pub approved: Vec<Program>,
    /// Owners whose WebAssembly programs may run.
    pub wasm: Trusted,
    /// If not empty, only these applications get slots here.
    pub only: Vec<OverlayId>,
    /// Path of the WebAssembly host. `None`: next to this executable.
    pub host: Option<PathBuf>,
    /// First and last port of services; 0 is any free port.
    pub ports: (u16, u16),
    /// The value of `hosting`.
    pub hosting: HostingScope,
    /// The value of `hosting_banned`.
    pub banned: Vec<OverlayId>,
    /// Whether the WebAssembly host is missing. The runner sets it.
    pub lacks_host: bool,
}

impl Apps {
    /// A warning for each approved program that may run but does not exist. Blocks.
    pub(super) fn missing_programs(&self) -> impl Iterator<Item = String> {
        let paths = self.approved.iter().map(|program| &program.path);
        paths
            .filter(|path| {
                self.run == RunPolicy::Approved && matches!(path.try_exists(), Ok(false))
            })
            .map(|path| {
                let path = path.display();
                format!("apps.approved: {path} does not exist; install it, or correct the path")
            })
    }

    /// The program of this digest, if the operator approved it for an application of `owner`.
    pub fn native(&self, owner: &[u8; 32], digest: &[u8; 32]) -> Option<&Program> {
        let mut approved = self.approved.iter();
        approved.find(|program| {
            let owners = &program.owners;
            program.digest == *digest && (owners.is_empty() || owners.contains(owner))
        })
    }

    /// Whether the operator lets this node host `app`. `is_own`: its owner is in `carry_owners`.
    pub fn hosts(&self, app: OverlayId, kind: ContentKind, is_own: bool) -> bool {
        (self.hosting == HostingScope::All || (self.hosting == HostingScope::Own && is_own))
            && !self.banned.contains(&app)
            && (self.only.is_empty() || self.only.contains(&app))
            && (kind == ContentKind::Site || !self.lacks_host)
    }

    /// Whether any of these components of an application of `owner` can run here.
    pub fn runs(&self, owner: &[u8; 32], components: &[Component]) -> bool {
        components.iter().any(|component| match component {
            Component::Relay => self.run != RunPolicy::Off,
            Component::Native(digest) => {
                self.run == RunPolicy::Approved && self.native(owner, digest).is_some()
            }
            Component::Wasm(_) => self.wasm.includes(owner),
        })
    }
}

/// Parses a list of `name.owner`.
pub(super) fn overlays(value: &toml::Value) -> Result<Vec<OverlayId>, String> {
    let texts = value.as_array().ok_or("must be a list of strings")?;
    let texts = texts
        .iter()
        .map(|text| text.as_str().ok_or("must be a list of strings"));
    texts.map(|text| overlay(text?)).collect()
}

fn overlay(text: &str) -> Result<OverlayId, String> {
    let app: AppRef = text.parse().map_err(|why| format!("{text:?}: {why}"))?;
    let owner = app.owner.ok_or_else(|| {
        format!("{text:?} names no owner; `app list` prints applications as name.owner")
    })?;
    Ok(overlay_of(&app.name, &owner))
}

/// A program that the operator approved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    /// Absolute path.
    pub path: PathBuf,
    /// BLAKE3 of its bytes.
    pub digest: [u8; 32],
    /// If not empty, the approval covers only applications of these owners.
    pub owners: Vec<[u8; 32]>,
    /// Command-line arguments.
    pub args: Vec<String>,
}

/// Parses a public key in base32, the format of an application's owner.
pub fn public_key(text: &str) -> Option<[u8; 32]> {
    let bytes = BASE32_NOPAD.decode(text.to_ascii_uppercase().as_bytes());
    bytes.ok()?.try_into().ok()
}

/// Parses a digest in the format of `app digest`.
pub fn digest(text: &str) -> Option<[u8; 32]> {
    HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Parses `apps.approved`. Errors: a message with the cause.
pub(super) fn programs(value: &toml::Value) -> Result<Vec<Program>, String> {
    let list = value
        .as_array()
        .ok_or("must be tables with path and digest")?;
    if list.len() > PROGRAMS_MAX {
        return Err(format!("must be at most {PROGRAMS_MAX} programs"));
    }
    list.iter().map(program).collect()
}

fn program(entry: &toml::Value) -> Result<Program, String> {
    const EXPECTED: &str = "must be a table with path and digest";
    const KEYS: [&str; 4] = ["path", "digest", "owners", "args"];
    let table = entry.as_table().ok_or(EXPECTED)?;
    if let Some(other) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
        let other = other.escape_debug();
        return Err(format!("has an unknown key {other}, {EXPECTED}"));
    }
    let text = |key| table.get(key).and_then(toml::Value::as_str).ok_or(EXPECTED);
    let path = PathBuf::from(text("path")?);
    if !path.is_absolute() {
        return Err(format!("path {} must begin with /", path.display()));
    }
    let written = text("digest")?;
    let digest = digest(written).ok_or_else(|| {
        format!("{written:?} is not a digest; `opus-node app digest FILE` prints it")
    })?;
    let owner = |text: String| {
        public_key(&text)
            .ok_or_else(|| format!("{text:?} is not an owner's key; `opus-node id show` prints it"))
    };
    let owners = texts(table, "owners")?.into_iter().map(owner);
    Ok(Program {
        path,
        digest,
        owners: owners.collect::<Result<_, _>>()?,
        args: texts(table, "args")?,
    })
}

/// Reads an optional list of strings.
fn texts(table: &toml::Table, key: &str) -> Result<Vec<String>, String> {
    let Some(value) = table.get(key) else {
        return Ok(Vec::new());
    };
    let wrong = || format!("{key} must be a list of strings");
    let list = value.as_array().ok_or_else(wrong)?;
    let text = |item: &toml::Value| item.as_str().map(str::to_owned).ok_or_else(wrong);
    list.iter().map(text).collect()
}

/// Parses an entry from an environment variable: `/path=digest`. Other text is left unchanged.
pub(super) fn read_program(text: &str) -> toml::Value {
    let Some((path, digest)) = text.rsplit_once('=') else {
        return text.into();
    };
    let pairs = [("path", path), ("digest", digest)];
    let pairs = pairs.map(|(key, text)| (key.to_owned(), text.into()));
    toml::Table::from_iter(pairs).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<Program>, String> {
        let table: toml::Table = text.parse().map_err(|error| format!("{error}"))?;
        programs(&table["approved"])
    }

    #[test]
    fn parses_entries_and_explains_errors() {
        let (digest, owner) = ("0f".repeat(32), "a".repeat(52));
        let valid = format!(
            "[[approved]]\npath = \"/opt/kv\"\ndigest = \"{digest}\"\nowners = [\"{owner}\"]\n\
             args = [\"--quiet\"]"
        );
        let programs = read(&valid).unwrap();
        assert_eq!(programs[0].digest, [15; 32]);
        assert_eq!(programs[0].owners, [[0; 32]]);
        assert_eq!(programs[0].args, ["--quiet"]);
        for (from, to, named) in [
            ("/opt/kv", "kv", "must begin with /"),
            ("0f0f", "0F0F", "not a digest"),
            ("aaaa", "a1aa", "not an owner"),
            ("args", "arms", "unknown key arms"),
            ("[\"--quiet\"]", "\"--quiet\"", "list of strings"),
        ] {
            let error = read(&valid.replacen(from, to, 1)).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn hosts_by_scope_ban_list_and_kind() {
        use ContentKind::{Site, Wasm};
        for (hosting, app, kind, is_own, expected) in [
            (HostingScope::None, 1, Site, true, false),
            (HostingScope::Own, 1, Site, false, false),
            (HostingScope::Own, 1, Site, true, true),
            (HostingScope::All, 1, Site, false, true),
            (HostingScope::All, 1, Wasm, true, false),
            (HostingScope::All, 2, Site, true, false),
            (HostingScope::All, 3, Site, true, false),
        ] {
            let apps = Apps {
                hosting,
                banned: vec![OverlayId(2)],
                only: vec![OverlayId(1), OverlayId(2)],
                lacks_host: true,
                ..Apps::default()
            };
            assert_eq!(apps.hosts(OverlayId(app), kind, is_own), expected);
        }
    }

    #[test]
    fn parses_path_and_digest_from_a_variable() {
        let digest = "ab".repeat(32);
        let entry = read_program(&format!("/opt/a=b={digest}"));
        let program = program(&entry).unwrap();
        assert_eq!(program.path, PathBuf::from("/opt/a=b"));
        assert_eq!(program.digest, [0xab; 32]);
        assert!(programs(&vec![read_program("/opt/kv")].into()).is_err());
    }
}
