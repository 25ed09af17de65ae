//! One configuration file: its settings, each with its line.

use std::{io, path::Path};

use opus_apps::pasted;
use serde::Deserialize;
use toml::{
    Spanned,
    de::{DeTable, DeValue, ValueDeserializer},
};

use super::ConfigError;

/// Characters of a faulty line that an error quotes.
const QUOTE_CHARS_MAX: usize = 100;

/// A setting as a file has it; not checked yet.
#[derive(Debug)]
pub(super) struct Setting {
    /// The key, with dots between tables.
    pub(super) name: String,
    /// The value.
    pub(super) value: toml::Value,
    /// Line of the key, from 1.
    pub(super) line: usize,
    /// Line of each item, if the value is a list.
    pub(super) item_lines: Vec<usize>,
}

/// The readable settings of a file in the order of their lines, and its first syntax error.
#[derive(Debug, Default)]
pub(super) struct Document {
    /// The settings.
    pub(super) settings: Vec<Setting>,
    /// If present, `settings` may be incomplete.
    pub(super) error: Option<ConfigError>,
}

impl Document {
    /// Reads the file at `path`. Errors: it cannot be read, or it is larger than 4 MiB.
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        Ok(Self::parse(path, &opus_text::file::read_document(path)?))
    }

    /// Parses `source`; errors name `path`.
    pub(super) fn parse(path: &Path, source: &str) -> Self {
        let (table, mut errors) = DeTable::parse_recoverable(source);
        let lines = Lines(source.match_indices('\n').map(|(at, _)| at).collect());
        let mut settings = Vec::new();
        flatten("", table.into_inner(), &lines, &mut settings, &mut errors);
        settings.sort_by_key(|setting| setting.line);
        let start = |error: &toml::de::Error| error.span().map_or(0, |span| span.start);
        let first = errors.iter().min_by_key(|error| start(error));
        let error = first.map(|error| {
            let line = lines.of(start(error));
            let written = source
                .lines()
                .nth(line - 1)
                .unwrap_or_default()
                .trim_ascii();
            ConfigError::Toml {
                path: path.to_owned(),
                line,
                problem: explain(error.message(), written),
            }
        });
        Self { settings, error }
    }
}

/// Offsets of the line ends of a text.
struct Lines(Vec<usize>);

impl Lines {
    fn of(&self, offset: usize) -> usize {
        self.0.partition_point(|&end| end < offset) + 1
    }
}

/// Collects the leaves of nested tables. The parser limits the depth.
fn flatten(
    prefix: &str,
    table: DeTable<'_>,
    lines: &Lines,
    settings: &mut Vec<Setting>,
    errors: &mut Vec<toml::de::Error>,
) {
    for (key, value) in table {
        let name = format!("{prefix}{}", key.get_ref());
        let span = value.span();
        let value = value.into_inner();
        if let DeValue::Table(inner) = value {
            flatten(&format!("{name}."), inner, lines, settings, errors);
            continue;
        }
        let items = value.as_array().into_iter().flat_map(|list| list.iter());
        let item_lines = items.map(|item| lines.of(item.span().start)).collect();
        match toml::Value::deserialize(ValueDeserializer::from(Spanned::new(span, value))) {
            Ok(value) => settings.push(Setting {
                name,
                value,
                line: lines.of(key.span().start),
                item_lines,
            }),
            Err(error) => errors.push(error),
        }
    }
}

/// The parser's message, the line, and the remedy for the usual mistakes.
fn explain(message: &str, line: &str) -> String {
    let shown = line.chars().take(QUOTE_CHARS_MAX);
    let shown: String = shown.filter(|letter| !letter.is_control()).collect();

    let setting = line.split('#').next().unwrap_or_default();
    let is_bare = setting
        .split_once('=')
        .is_some_and(|(_, value)| is_bare_text(value.trim()));
    // The parser takes `nothing` for a mistyped `nan`, and `trace` for `true`.
    let message = if is_bare && message.starts_with("invalid ") {
        "the value is neither a number nor quoted text"
    } else {
        message
    };
    let message = message.trim().replace('\n', "; ");

    let remedy = pasted::remedy(setting);
    match remedy.as_deref().or_else(|| mistake(setting, is_bare)) {
        Some(remedy) => format!("{message} in `{shown}`; {remedy}"),
        None => format!("{message} in `{shown}`"),
    }
}

/// The remedy for a line without its comment. `is_bare`: its value is text without quotes.
fn mistake(setting: &str, is_bare: bool) -> Option<&'static str> {
    let value = setting
        .split_once('=')
        .map(|(_, value)| value.trim().to_lowercase());
    match value.as_deref() {
        _ if setting.starts_with("```") => Some("remove this line of Markdown"),
        _ if setting.starts_with([';', '/']) => Some("comments begin with #"),
        _ if setting.contains('\\') => Some(
            "a backslash begins an escape, so write a Windows path with / as this machine names \
             it, and put other text in single quotes",
        ),
        None if !setting.is_empty() && !setting.starts_with(['[', ']', '"', '\'']) => {
            Some("a setting has the form key = value")
        }
        Some("true" | "false") if is_bare => Some("write true and false in lower case"),
        Some(_) if is_bare => Some("put text in quotes, and use a point for decimals"),
        None | Some(_) => None,
    }
}

fn is_bare_text(value: &str) -> bool {
    !value.is_empty() && !value.starts_with(['"', '\'', '[', '{']) && DeValue::parse(value).is_err()
}
