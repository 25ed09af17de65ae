//! Everything in `interface/documented.txt` still exists, so programs that follow the docs work.

use std::{collections::BTreeSet, fs, path::Path};

use serde_json::Value;

use super::bench::{Bench, PROGRAM, assert_has, output_of, require_built};

mod outputs;

const LIST: &str = include_str!("interface/documented.txt");
const VECTORS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/ipc/vectors");

/// The first words of the list's lines. Each has a test.
const KINDS: [&str; 8] = [
    "opus-node",
    "opus-live",
    "setting",
    "default",
    "variable",
    "spec",
    "method",
    "output",
];

/// A line of the list: `KIND SUBJECT: ITEM, ITEM`.
#[derive(Debug)]
struct Entry {
    kind: &'static str,
    subject: &'static str,
    items: Vec<&'static str>,
}

impl Entry {
    fn parse(line: &'static str) -> Self {
        let (head, items) = line.split_once(": ").unwrap_or((line, ""));
        let (kind, subject) = head.split_once(' ').unwrap_or((head, ""));
        assert!(KINDS.contains(&kind), "{line}");

        let items = items.split(", ").filter(|item| !item.is_empty()).collect();
        Self {
            kind,
            subject,
            items,
        }
    }

    /// A line for each item that is not `present`.
    fn missing(&self, present: impl Fn(&str) -> bool) -> Vec<String> {
        let missing = self.items.iter().filter(|item| !present(item));
        missing
            .map(|item| format!("{} {}: {item}", self.kind, self.subject))
            .collect()
    }
}

#[tokio::test]
async fn documented_commands_and_flags_exist() {
    assert_has_commands("opus-node").await;
}

#[tokio::test]
#[ignore = "needs opus-live"]
async fn documented_commands_and_flags_of_opus_live_exist() {
    require_built("opus-live");
    assert_has_commands("opus-live").await;
}

#[tokio::test]
async fn help_and_version_keep_their_layout() {
    let bench = Bench::new();
    let version = bench.text("--version").await;
    assert_eq!(
        version.split_whitespace().nth(1),
        Some(env!("CARGO_PKG_VERSION"))
    );

    let help = bench.text("--help").await;
    let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let listed: BTreeSet<_> = section
        .take_while(|line| !line.is_empty())
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .collect();
    for entry in entries("opus-node") {
        let command = entry.subject.split(' ').next().unwrap();
        assert!(
            command.is_empty() || listed.contains(command),
            "{command}: {help}"
        );
    }
}

#[tokio::test]
async fn documented_settings_and_their_values_are_accepted() {
    let bench = Bench::new();
    let described = bench.text("env").await;

    for Entry { subject, items, .. } in entries("setting") {
        let variable = format!("OPUS_{}", subject.replace('.', "_").to_uppercase());
        assert!(words(&described).contains(&*variable), "{variable}");

        for value in items {
            // The docs require a second setting beside these.
            let required = match subject {
                "apps.wasm" => "apps.run = 'approved'",
                "metrics_allow" => "metrics = '0.0.0.0:4880'",
                _ => "",
            };
            bench.replace("opus.toml", &format!("{subject} = {value}\n{required}"));
            bench.text("config check --strict --config opus.toml").await;
        }
    }
}

#[tokio::test]
async fn profiles_have_their_documented_defaults() {
    let bench = Bench::new();
    for entry in entries("default") {
        let shown = bench
            .text(&format!("config show --profile {}", entry.subject))
            .await;
        assert_none(&entry.missing(|item| shown.lines().any(|line| line == item)));
    }
}

#[tokio::test]
async fn documented_variables_change_their_settings() {
    let bench = Bench::new();
    for Entry { subject, items, .. } in entries("variable") {
        let (name, value) = subject.split_once('=').unwrap();
        let mut command = bench.command("config show");
        command.env(
            name,
            value.replace("~/", &bench.path("").display().to_string()),
        );
        assert_has(&output_of(command).await, items[0]);
    }
}

#[tokio::test]
async fn documented_keys_of_specs_are_signed() {
    let bench = Bench::new();
    for Entry { subject, items, .. } in entries("spec") {
        let keys = items.join("\n");
        let spec = format!("name = 'app'\nkind = '{subject}'\nversion = 1\n{keys}");
        bench.sign("app", &spec).await;
    }
}

/// The tests of `opus-ipc` check that its types reproduce each byte of these vectors.
#[test]
fn documented_methods_have_their_fields_in_the_vectors() {
    let mut missing = Vec::new();
    for entry in entries("method") {
        let file = format!("{VECTORS}/{}.json", entry.subject);
        let text = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{file}: {error}"));
        let vectors: Vec<Value> = serde_json::from_str(&text).unwrap();

        let mut paths = BTreeSet::new();
        for vector in &vectors {
            add_paths(&mut paths, "", &vector["value"]);
        }
        let has = |item: &str| {
            let suffix = format!(".{item}");
            paths
                .iter()
                .any(|path| path == item || path.ends_with(&suffix))
        };
        missing.extend(entry.missing(has));
    }
    assert_none(&missing);
}

fn entries(kind: &str) -> Vec<Entry> {
    let lines = LIST
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let entries: Vec<_> = lines
        .map(Entry::parse)
        .filter(|entry| entry.kind == kind)
        .collect();
    assert!(!entries.is_empty(), "the list has no {kind}");
    entries
}

async fn assert_has_commands(name: &str) {
    let bench = Bench::new();
    let program = Path::new(PROGRAM).with_file_name(name);

    let mut missing = Vec::new();
    for entry in entries(name) {
        let line = format!("{} --help", entry.subject);
        let help = output_of(bench.command_of(&program, &line)).await;
        // A command with arguments would take an unknown subcommand for one of them.
        assert_has(&help, format!("Usage: {name} {}", entry.subject).trim_end());

        let flags: BTreeSet<_> = help
            .lines()
            .flat_map(|line| {
                line.split_whitespace()
                    .take_while(|word| word.starts_with('-'))
            })
            .collect();
        missing.extend(entry.missing(|flag| flags.contains(flag)));
    }
    assert_none(&missing);
}

fn words(text: &str) -> BTreeSet<&str> {
    text.split_whitespace().collect()
}

/// Adds the path of each field, such as `traffic.sent`. The items of a list share its path.
fn add_paths(paths: &mut BTreeSet<String>, prefix: &str, value: &Value) {
    for (key, field) in value.as_object().into_iter().flatten() {
        paths.insert(format!("{prefix}{key}"));
        add_paths(paths, &format!("{prefix}{key}."), field);
    }
    for item in value.as_array().into_iter().flatten() {
        add_paths(paths, prefix, item);
    }
}

#[track_caller]
fn assert_none(missing: &[String]) {
    assert!(
        missing.is_empty(),
        "only the docs have:\n{}",
        missing.join("\n")
    );
}
