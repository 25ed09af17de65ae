//! What may run in the slots of this node: keys `apps.*`.

use std::path::PathBuf;

use data_encoding::HEXLOWER;
use opus_apps::{AppRef, Component, overlay_of};
use opus_core::OverlayId;

use super::keys::public_key;

/// Most programs that an operator approves; each entry is read at each start of a component.
const PROGRAMS_MAX: usize = 256;

/// Most applications for which a node keeps its slots: the agent of its cell hears of them all.
const ONLY_MAX: usize = 64;

/// What runs for applications.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Run {
    /// The node's own forwarding only.
    #[default]
    Relay,
    /// Also programs that the operator approved.
    Approved,
    /// Nothing: the node offers no slots.
    Off,
}

impl Run {
    /// All names.
    pub const NAMES: [&'static str; 3] = ["relay", "approved", "off"];

    /// What the word means; checked before.
    pub(super) fn parse(word: &str) -> Self {
        match word {
            "approved" => Self::Approved,
            "off" => Self::Off,
            _ => Self::Relay,
        }
    }
}

/// Whose WebAssembly programs run without being approved one by one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Trusted {
    /// Nobody's.
    #[default]
    Nobody,
    /// Those of these owners.
    Owners(Vec<[u8; 32]>),
    /// Everybody's: the sandbox must do.
    Anybody,
}

impl Trusted {
    /// The word for [`Trusted::Anybody`].
    const ANY: &'static str = "any";

    /// Whether an owner's programs run.
    pub fn includes(&self, owner: &[u8; 32]) -> bool {
        match self {
            Self::Nobody => false,
            Self::Owners(owners) => owners.contains(owner),
            Self::Anybody => true,
        }
    }

    /// What the texts mean; checked before.
    pub(super) fn of(texts: &[String]) -> Self {
        if texts.iter().any(|text| text == Self::ANY) {
            Self::Anybody
        } else if texts.is_empty() {
            Self::Nobody
        } else {
            Self::Owners(texts.iter().filter_map(|text| public_key(text)).collect())
        }
    }

    /// Errors: a text that is neither an owner nor the word for all.
    pub(super) fn check(text: &str) -> Result<(), String> {
        if text == Self::ANY || public_key(text).is_some() {
            return Ok(());
        }
        Err(format!(
            "{text:?} is no owner, and not \"any\": opus-node id show"
        ))
    }
}

/// What runs for applications, and where it listens.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Apps {
    /// Whether programs run.
    pub run: Run,
    /// Which.
    pub approved: Vec<Program>,
    /// Whose WebAssembly runs besides.
    pub wasm: Trusted,
    /// Applications that alone have slots here; all unless some are named.
    pub only: Vec<OverlayId>,
    /// The program that runs it, if it is not beside this one.
    pub host: Option<PathBuf>,
    /// First and last port of services; 0: any free one.
    pub ports: (u16, u16),
}

impl Apps {
    /// A warning for each approved program that may run but does not exist. Blocks.
    pub(super) fn missing_programs(&self) -> impl Iterator<Item = String> {
        let paths = self.approved.iter().map(|program| &program.path);
        paths
            .filter(|path| self.run == Run::Approved && matches!(path.try_exists(), Ok(false)))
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

    /// Whether one of these components of an application of `owner` runs here.
    pub fn runs(&self, owner: &[u8; 32], components: &[Component]) -> bool {
        components.iter().any(|component| match component {
            Component::Relay => true,
            Component::Native(digest) => {
                self.run == Run::Approved && self.native(owner, digest).is_some()
            }
            Component::Wasm(_) => self.wasm.includes(owner),
        })
    }
}

/// Reads a list of applications with their owners.
pub(super) fn only(value: &toml::Value) -> Result<Vec<OverlayId>, String> {
    let texts = value.as_array().ok_or("must be a list of texts")?;
    if texts.len() > ONLY_MAX {
        return Err(format!("names more than {ONLY_MAX} applications"));
    }
    let texts = texts
        .iter()
        .map(|text| text.as_str().ok_or("must be a list of texts"));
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
    /// Where it is; absolute.
    pub path: PathBuf,
    /// BLAKE3 of its bytes.
    pub digest: [u8; 32],
    /// Only for applications of these owners, if any are named.
    pub owners: Vec<[u8; 32]>,
    /// What it is started with.
    pub args: Vec<String>,
}

/// Reads a digest as the verb `app digest` prints it.
pub fn digest(text: &str) -> Option<[u8; 32]> {
    HEXLOWER.decode(text.as_bytes()).ok()?.try_into().ok()
}

/// Reads `apps.approved` as a whole. Errors: a sentence that says what is wrong.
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
    const WANTED: &str = "must be a table with path and digest";
    const KEYS: [&str; 4] = ["path", "digest", "owners", "args"];
    let table = entry.as_table().ok_or(WANTED)?;
    if let Some(other) = table.keys().find(|key| !KEYS.contains(&key.as_str())) {
        let other = other.escape_debug();
        return Err(format!("has an unknown key {other}, {WANTED}"));
    }
    let text = |key| table.get(key).and_then(toml::Value::as_str).ok_or(WANTED);
    let path = PathBuf::from(text("path")?);
    if !path.is_absolute() {
        return Err(format!("path {} must begin with /", path.display()));
    }
    let said = text("digest")?;
    let digest = digest(said)
        .ok_or_else(|| format!("{said:?} is no digest: opus-node app digest FILE prints it"))?;
    let owner = |text: String| {
        public_key(&text).ok_or_else(|| format!("{text:?} is no owner: opus-node id show"))
    };
    let owners = texts(table, "owners")?.into_iter().map(owner);
    Ok(Program {
        path,
        digest,
        owners: owners.collect::<Result<_, _>>()?,
        args: texts(table, "args")?,
    })
}

/// A list of texts that may be left out.
fn texts(table: &toml::Table, key: &str) -> Result<Vec<String>, String> {
    let Some(value) = table.get(key) else {
        return Ok(Vec::new());
    };
    let wrong = || format!("{key} must be a list of texts");
    let list = value.as_array().ok_or_else(wrong)?;
    let text = |item: &toml::Value| item.as_str().map(str::to_owned).ok_or_else(wrong);
    list.iter().map(text).collect()
}

/// An entry as a variable has it: `/path=digest`; any other text is left as it is.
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
    fn an_entry_is_read_and_what_is_wrong_is_named() {
        let (digest, owner) = ("0f".repeat(32), "a".repeat(52));
        let lawful = format!(
            "[[approved]]\npath = \"/opt/kv\"\ndigest = \"{digest}\"\nowners = [\"{owner}\"]\n\
             args = [\"--quiet\"]"
        );
        let programs = read(&lawful).unwrap();
        assert_eq!(programs[0].digest, [15; 32]);
        assert_eq!(programs[0].owners, [[0; 32]]);
        assert_eq!(programs[0].args, ["--quiet"]);
        for (from, to, named) in [
            ("/opt/kv", "kv", "must begin with /"),
            ("0f0f", "0F0F", "no digest"),
            ("aaaa", "a1aa", "no owner"),
            ("args", "arms", "unknown key arms"),
            ("[\"--quiet\"]", "\"--quiet\"", "list of texts"),
        ] {
            let error = read(&lawful.replacen(from, to, 1)).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn a_variable_names_path_and_digest() {
        let digest = "ab".repeat(32);
        let entry = read_program(&format!("/opt/a=b={digest}"));
        let program = program(&entry).unwrap();
        assert_eq!(program.path, PathBuf::from("/opt/a=b"));
        assert_eq!(program.digest, [0xab; 32]);
        assert!(programs(&vec![read_program("/opt/kv")].into()).is_err());
    }
}
