//! Layers of settings: each source sets some keys, the stronger source wins, and each value keeps
//! its origin.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use super::{
    BaseDirectories, ConfigError, Origin, Profile,
    document::{Document, Setting},
    filter,
    keys::{self, KEYS, Key, OTHER_VARIABLES, TypedKey, nearest},
    kind::{ValueKind, fold},
    paths,
};

/// The log filter of Rust programs. Every other source overrides it.
const RUST_LOG: &str = "RUST_LOG";

/// Values by their keys.
pub type Values = BTreeMap<Key, toml::Value>;

/// All sources of settings.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// Base directories of the default paths.
    pub directories: BaseDirectories,
    /// Files that may be absent, the weaker first.
    pub files: Vec<PathBuf>,
    /// The file of `--config`, which must exist.
    pub file: Option<PathBuf>,
    /// Environment variables; only `OPUS_*` and `RUST_LOG` are used.
    pub variables: BTreeMap<String, String>,
    /// Values from the command line.
    pub flags: Values,
    /// Whether a warning is an error.
    pub strict: bool,
    /// The directory of `owner.toml`, if not the data directory that the other sources name.
    pub owner_dir: Option<PathBuf>,
}

/// The merged values.
#[derive(Clone, Debug)]
pub struct MergedConfig {
    /// The value in force and its origin, by key; unset keys are absent.
    pub values: BTreeMap<Key, (toml::Value, Origin)>,
    /// One sentence each.
    pub warnings: Vec<String>,
    /// The settings that `values` was merged from.
    pub layers: Layers,
}

/// The valid settings of all sources, without built-in values.
#[derive(Clone, Debug, Default)]
pub struct Layers {
    /// From the configuration files.
    files: Layer,
    /// From `owner.toml`; overrides `files`.
    pub(super) owner: Layer,
    /// From variables and flags; overrides `owner`.
    process: Layer,
    /// The keys in files that have no effect.
    pub(super) unknown: Vec<UnknownKey>,
}

/// An unknown key, which causes only a warning at the start.
#[derive(Clone, Debug)]
pub(super) struct UnknownKey {
    /// With control characters escaped.
    key: String,
    file: PathBuf,
    line: usize,
    /// The likely intention, worded to follow the key.
    hint: String,
}

pub(super) type Layer = BTreeMap<Key, LayerValue>;

/// A value in its normal form.
#[derive(Clone, Debug)]
pub(super) struct LayerValue {
    pub(super) value: toml::Value,
    pub(super) origin: Origin,
    /// The line, if the origin is a file.
    pub(super) line: Option<usize>,
}

/// Reads sources. It skips invalid settings, so that clients can still find a running node.
#[derive(Debug, Default)]
pub(super) struct SourceReader {
    home: Option<PathBuf>,
    pub(super) warnings: Vec<String>,
    pub(super) errors: Vec<ConfigError>,
    pub(super) unknown: Vec<UnknownKey>,
}

impl Sources {
    /// The sources of this process, with `file` and `flags` of its command line.
    pub fn of_process(file: Option<PathBuf>, flags: Values, strict: bool) -> Self {
        let directories = BaseDirectories::of_process();
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let is_used = name.to_uppercase().starts_with("OPUS_") || name == RUST_LOG;
            is_used.then(|| (name, value.to_string_lossy().into_owned()))
        });
        // A component was started by a node, whose files are not its own.
        let is_component = std::env::var_os("OPUS_LEASE").is_some();
        let files = if is_component {
            Vec::new()
        } else {
            directories.config_files()
        };
        let named = std::env::var_os("OPUS_CONFIG").filter(|path| !path.is_empty());
        Self {
            files,
            directories,
            file: file.or(named.map(PathBuf::from)),
            variables: variables.collect(),
            flags,
            strict,
            owner_dir: None,
        }
    }

    /// Whether `--config` names a pipe, which can be read only once.
    pub fn has_pipe(&self) -> bool {
        let metadata = self.file.as_ref().and_then(|path| path.metadata().ok());
        metadata.is_some_and(|it| opus_keys::sys::is_pipe(&it))
    }

    /// The sources that can be read any number of times.
    #[must_use]
    pub fn without_pipe(mut self) -> Self {
        if self.has_pipe() {
            self.file = None;
        }
        self
    }
}

impl MergedConfig {
    /// Sets a value that follows from others.
    pub(super) fn set(&mut self, key: &Key, value: impl Into<toml::Value>, why: &'static str) {
        self.values.insert(*key, (value.into(), Origin::Rule(why)));
    }

    /// The value of a key, if it is set and is not the limit `none`.
    pub fn get<T>(&self, key: &TypedKey<T>) -> Option<T> {
        (key.convert)(self.value(key)?)
    }

    /// The value of a key that has a default in every profile.
    pub fn of<T>(&self, key: &TypedKey<T>) -> T {
        self.get(key).expect("the key has a default")
    }

    /// The normal form of a key's value, if it is set.
    pub fn value(&self, key: &Key) -> Option<&toml::Value> {
        self.values.get(key).map(|(value, _)| value)
    }

    /// The origin of a key's value, if it is set.
    pub fn origin(&self, key: &Key) -> Option<&Origin> {
        self.values.get(key).map(|(_, origin)| origin)
    }

    /// Whether the value in force comes from the profile.
    pub(crate) fn is_from_profile(&self, key: &Key) -> bool {
        matches!(self.origin(key), Some(Origin::Profile(_)))
    }

    /// The keys that are set, in the order of [`KEYS`].
    pub fn settings(&self) -> Vec<opus_ipc::message::Setting> {
        let setting = |key: &Key| {
            let (value, origin) = self.values.get(key)?;
            Some(opus_ipc::message::Setting {
                key: key.name.to_owned(),
                value: serde_json::to_value(value).ok()?,
                origin: origin.to_string(),
            })
        };
        KEYS.iter().filter_map(setting).collect()
    }

    /// An error about the value in force.
    pub(crate) fn invalid(&self, key: &Key, problem: String) -> ConfigError {
        ConfigError::Value {
            key: key.to_string(),
            origin: self.origin(key).cloned().unwrap_or(Origin::Default),
            line: self.layers.entry(key).and_then(|entry| entry.line),
            problem,
        }
    }
}

impl Layers {
    /// The value that the strongest source gives a key, if any source sets it.
    pub fn value(&self, key: &Key) -> Option<&toml::Value> {
        self.entry(key).map(|entry| &entry.value)
    }

    /// These layers, with the settings of `newer` for the live keys.
    pub(crate) fn updated(&self, newer: &Self) -> Self {
        let mix = |old: &Layer, new: &Layer| {
            let kept = old.iter().filter(|(key, _)| !key.is_live);
            let taken = new.iter().filter(|(key, _)| key.is_live);
            kept.chain(taken)
                .map(|(key, it)| (*key, it.clone()))
                .collect()
        };
        Self {
            files: mix(&self.files, &newer.files),
            owner: mix(&self.owner, &newer.owner),
            process: mix(&self.process, &newer.process),
            unknown: newer.unknown.clone(),
        }
    }

    /// Errors: the first unknown key that `before` does not have.
    pub(crate) fn refuse_newly_unknown(&self, before: &Self) -> Result<(), ConfigError> {
        let is_new = |new: &&UnknownKey| before.unknown.iter().all(|old| old.key != new.key);
        let Some(first) = self.unknown.iter().find(is_new) else {
            return Ok(());
        };

        Err(ConfigError::Value {
            key: first.key.clone(),
            origin: Origin::File(first.file.clone()),
            line: Some(first.line),
            problem: format!("unknown key{}", first.hint),
        })
    }

    /// Merges the layers over the built-in values.
    pub(super) fn merge(self) -> MergedConfig {
        let profile = self.value(&keys::PROFILE).and_then(keys::PROFILE.convert);
        let profile = profile.unwrap_or(Profile::Home);
        let in_force = |key: &Key| {
            let set = self
                .entry(key)
                .map(|it| (it.value.clone(), it.origin.clone()));
            let of_profile = || Some((key.built_in(Some(profile))?, Origin::Profile(profile)));
            let default = || Some((key.built_in(None)?, Origin::Default));
            Some((*key, set.or_else(of_profile).or_else(default)?))
        };
        MergedConfig {
            values: KEYS.iter().filter_map(in_force).collect(),
            warnings: Vec::new(),
            layers: self,
        }
    }

    fn entry(&self, key: &Key) -> Option<&LayerValue> {
        let strongest_first = [&self.process, &self.owner, &self.files];
        strongest_first.into_iter().find_map(|it| it.get(key))
    }
}

impl SourceReader {
    /// Reads all sources but `owner.toml`, whose location depends on them.
    pub(super) fn read(sources: &Sources) -> (Self, Layers) {
        let mut reader = Self {
            home: sources.directories.home.clone(),
            ..Self::default()
        };
        let mut layers = Layers::default();
        layers.files.extend(reader.rust_log(&sources.variables));
        for path in &sources.files {
            layers.files.extend(reader.file(path, false));
        }
        if let Some(path) = &sources.file {
            let expanded = paths::resolve(&path.to_string_lossy(), reader.home.as_deref());
            let path = expanded.map_or_else(|_| path.clone(), PathBuf::from);
            layers.files.extend(reader.file(&path, true));
        }
        for (name, text) in &sources.variables {
            if let Some(key) = reader.key_of_variable(name) {
                let origin = Origin::Variable(name.clone());
                reader.put(&mut layers.process, key, &key.read(text), origin, None);
            }
        }
        for (key, value) in &sources.flags {
            reader.put(&mut layers.process, key, value, Origin::Flag, None);
        }
        (reader, layers)
    }

    /// Reads one configuration file. A missing file is an error only if `is_required`.
    pub(super) fn file(&mut self, path: &Path, is_required: bool) -> Layer {
        let mut layer = Layer::new();
        let document = match Document::read(path) {
            Ok(document) => document,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !is_required => return layer,
            Err(error) => {
                let path = path.to_owned();
                self.errors.push(ConfigError::Read { path, error });
                return layer;
            }
        };
        self.errors.extend(document.error);
        for setting in &document.settings {
            if let Some(key) = keys::find(&setting.name) {
                let origin = Origin::File(path.to_owned());
                self.put(&mut layer, &key, &setting.value, origin, Some(setting));
            } else {
                self.note_unknown(path, setting);
            }
        }
        layer
    }

    fn note_unknown(&mut self, path: &Path, setting: &Setting) {
        let (key, line) = (setting.name.escape_debug().to_string(), setting.line);
        let (file, hint) = (path.display(), key_hint(&fold(&setting.name)));
        self.warnings
            .push(format!("{file}, line {line}: unknown key {key}{hint}"));
        self.unknown.push(UnknownKey {
            key,
            file: path.to_owned(),
            line,
            hint,
        });
    }

    fn key_of_variable(&mut self, name: &str) -> Option<&'static Key> {
        let upper = name.to_uppercase();
        let key = KEYS.iter().find(|key| key.variable() == upper);
        if name == upper && key.is_some() {
            return key;
        }
        if key.is_some() || (name.starts_with("OPUS_") && !OTHER_VARIABLES.contains(&name)) {
            let names: Vec<String> = KEYS.iter().map(Key::variable).collect();
            let hint = hint(nearest(&upper, names.iter().map(String::as_str)));
            let name = name.escape_debug();
            self.warnings.push(format!("unknown variable {name}{hint}"));
        }
        None
    }

    /// Other programs share `RUST_LOG`. It neither stops the node nor hides its usual lines.
    fn rust_log(&mut self, variables: &BTreeMap<String, String>) -> Option<(Key, LayerValue)> {
        let text = variables.get(RUST_LOG).filter(|text| !text.is_empty())?;
        match filter::normalize(text) {
            Ok(filter) => {
                let entry = LayerValue {
                    value: filter::with_default_level(&filter, "info").into(),
                    origin: Origin::Variable(RUST_LOG.to_owned()),
                    line: None,
                };
                Some((keys::LOG_FILTER.key, entry))
            }
            Err(problem) => {
                self.warnings
                    .push(format!("ignoring {RUST_LOG}: {problem}"));
                None
            }
        }
    }

    /// Adds a valid value to `layer`. `setting` is its place in a file.
    fn put(
        &mut self,
        layer: &mut Layer,
        key: &Key,
        value: &toml::Value,
        origin: Origin,
        setting: Option<&Setting>,
    ) {
        if is_unset(key, value) {
            return;
        }
        let first_line = layer.get(key).and_then(|first| first.line);
        let accepted = match first_line {
            Some(line) => Err(format!("line {line} sets this key too; remove one of them")),
            None => self.accept(key, value),
        };

        match accepted {
            Ok(value) => {
                let entry = LayerValue {
                    value,
                    origin,
                    line: setting.map(|setting| setting.line),
                };
                layer.insert(*key, entry);
            }
            Err(problem) => self.errors.push(ConfigError::Value {
                key: key.to_string(),
                origin,
                line: setting.map(|setting| faulty_line(key, setting)),
                problem,
            }),
        }
    }

    fn accept(&self, key: &Key, value: &toml::Value) -> Result<toml::Value, String> {
        let value = key.accept(value)?;
        let (ValueKind::Path, Some(text)) = (key.kind, value.as_str()) else {
            return Ok(value);
        };
        let path = text.strip_prefix("unix:").unwrap_or(text);
        paths::resolve(path, self.home.as_deref()).map(Into::into)
    }
}

/// Scripts and templates pass an empty log filter when they have none.
fn is_unset(key: &Key, value: &toml::Value) -> bool {
    key.kind == ValueKind::Filter && value.as_str().is_some_and(|text| text.trim().is_empty())
}

/// The line of the first invalid item of a list, or else the line of the key.
fn faulty_line(key: &Key, setting: &Setting) -> usize {
    let items = setting.value.as_array().into_iter().flatten();
    let mut items = items.zip(&setting.item_lines);
    let faulty = items.find(|(item, _)| key.accept(&vec![(*item).clone()].into()).is_err());
    faulty.map_or(setting.line, |(_, line)| *line)
}

fn key_hint(name: &str) -> String {
    // A line appended to a file belongs to the last table of that file.
    let without_table = name.split_once('.').and_then(|(_, rest)| keys::find(rest));
    if let Some(key) = without_table {
        return format!(
            "; to set {}, move the line above the first [table]",
            key.name
        );
    }
    let names = || KEYS.iter().map(|key| key.name);
    let last = |name: &str| name.rsplit('.').next().map(str::to_owned);
    let in_other_table = names().find(|known| last(known) == last(name));
    hint(in_other_table.or_else(|| nearest(name, names())))
}

fn hint(nearest: Option<&str>) -> String {
    nearest.map_or_else(String::new, |name| format!("; did you mean {name}?"))
}
