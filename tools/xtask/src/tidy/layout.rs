//! Layout rules: module docs, file and line lengths, lints, empty files and undocumented scenarios.

use std::collections::BTreeMap;

use super::{
    Finding, Rule, lex,
    tree::{Tree, extension_of},
};
use crate::workspace::Member;

/// Files above this length are hard to read in one go.
const LINES_WARN: usize = 400;
/// Files above this length usually cover two subjects.
const LINES_MAX: usize = 600;
/// Two files side by side on a screen.
const COLUMNS_MAX: usize = 100;

const MODULE_DOC: Rule = Rule {
    name: "module-doc",
    why: "the first paragraph of a file tells readers what it contains",
    fix: "begin the file with `//!` and a sentence in the paper's words",
};

const FILE_LENGTH: Rule = Rule {
    name: "file-length",
    why: "a file is 150 to 400 lines: one subject, read in one go",
    fix: "split it by what changes together; move tests over 100 lines to tests.rs",
};

const LINE_LENGTH: Rule = Rule {
    name: "line-length",
    why: "the limit is 100 columns, and rustfmt does not wrap long literals",
    fix: "break the line; a string continues after `\\` at its end",
};

const SYNTAX: Rule = Rule {
    name: "syntax",
    why: "the other rules find no paths in a file that cannot be split into tokens",
    fix: "close the string, comment or bracket",
};

const EMPTY: Rule = Rule {
    name: "empty-room",
    why: "an empty file or crate misleads readers",
    fix: "add content or remove it",
};

const LINTS: Rule = Rule {
    name: "lints",
    why: "every crate obeys the lints of the root manifest",
    fix: "add `[lints]` with `workspace = true` to its Cargo.toml",
};

const SCENARIO: Rule = Rule {
    name: "scenario-named",
    why: "every scenario checks a claim that the docs state",
    fix: "list the scenario with its claim in docs/internals/paper-map.md or \
          docs/internals/testing.md",
};

/// Checks every file by itself, and the scenarios against the docs.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, text) in tree.files() {
        if extension_of(file) == Some("rs") {
            findings.extend(check_rust(file, text));
        }
        if has_columns(file) {
            findings.extend(check_columns(file, text));
        }
        let is_scenario = file.starts_with("testnet/scenarios/") && !file.contains("/samples/");
        if is_scenario && extension_of(file) == Some("toml") {
            findings.extend(check_scenario(file, tree));
        }
    }
    findings
}

fn check_rust(file: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !text.starts_with("//!") {
        let what = "the file does not begin with `//!`";
        findings.push(Finding::new(file, 1, &MODULE_DOC, what));
    }
    match lex::has_code(text) {
        Ok(true) => {}
        Ok(false) => findings.push(Finding::new(file, 0, &EMPTY, "the file holds no code")),
        Err(line) => findings.push(Finding::new(file, line, &SYNTAX, "the file is not Rust")),
    }
    let lines = text.lines().count();
    if lines > LINES_WARN {
        let limit = if lines > LINES_MAX {
            LINES_MAX
        } else {
            LINES_WARN
        };
        let what = format!("{lines} lines, more than {limit}");
        let mut finding = Finding::new(file, lines, &FILE_LENGTH, what);
        finding.warning = lines <= LINES_MAX;
        findings.push(finding);
    }
    findings
}

/// Returns whether the column limit applies. Prose, TOML inline tables and CDDL rules are exempt.
fn has_columns(file: &str) -> bool {
    match extension_of(file) {
        Some("rs" | "py" | "sh") => true,
        _ => file == ".ci/run",
    }
}

fn check_columns(file: &str, text: &str) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let columns = line.chars().count();
        // URLs cannot be wrapped.
        if columns > COLUMNS_MAX && !line.contains("https://") {
            let what = format!("{columns} columns, more than {COLUMNS_MAX}");
            findings.push(Finding::new(file, index + 1, &LINE_LENGTH, what));
        }
    }
    findings
}

fn check_scenario(file: &str, tree: &Tree) -> Option<Finding> {
    let name = file.rsplit('/').next().unwrap_or(file);
    let name = name.strip_suffix(".toml").unwrap_or(name);
    let named = tree
        .with_extension("md")
        .filter(|(page, _)| page.starts_with("docs/"))
        .any(|(_, text)| text.contains(&format!("`{name}`")));
    (!named).then(|| Finding::new(file, 0, &SCENARIO, "no page of docs/ names it"))
}

/// Checks the manifest and the content of each member.
pub(super) fn check_manifests(tree: &Tree, members: &BTreeMap<String, Member>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for member in members.values() {
        let manifest = format!("{}/Cargo.toml", member.dir);
        if !tree.get(&manifest).is_some_and(has_workspace_lints) {
            let what = "no `[lints] workspace = true`";
            findings.push(Finding::new(&manifest, 0, &LINTS, what));
        }
        let sources = format!("{}/src/", member.dir);
        let content = tree
            .with_extension("rs")
            .any(|(file, text)| file.starts_with(&sources) && lex::has_code(text) != Ok(false));
        if !content {
            let what = format!("{} has no content", member.name);
            findings.push(Finding::new(&manifest, 0, &EMPTY, what));
        }
    }
    findings
}

fn has_workspace_lints(manifest: &str) -> bool {
    let table: Option<toml::Table> = manifest.parse().ok();
    let lints = table
        .as_ref()
        .and_then(|table| table.get("lints")?.get("workspace"));
    lints.and_then(toml::Value::as_bool) == Some(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken(files: &[(&str, &str)]) -> Vec<(&'static str, usize, bool)> {
        let findings = check(&Tree::of(files));
        findings
            .iter()
            .map(|found| (found.rule.name, found.line, found.warning))
            .collect()
    }

    #[test]
    fn a_file_begins_with_its_module_doc() {
        assert_eq!(
            broken(&[("node/src/a.rs", "use a::B;\n")]),
            [("module-doc", 1, false)]
        );
        assert_eq!(broken(&[("node/src/a.rs", "//! A.\nuse a::B;\n")]), []);
    }

    #[test]
    fn file_length_warns_and_then_fails() {
        let lines = |n: usize| format!("//! A.\n{}", "mod a;\n".repeat(n - 1));
        assert_eq!(broken(&[("a.rs", &lines(400))]), []);
        assert_eq!(
            broken(&[("a.rs", &lines(401))]),
            [("file-length", 401, true)]
        );
        assert_eq!(
            broken(&[("a.rs", &lines(601))]),
            [("file-length", 601, false)]
        );
    }

    #[test]
    fn a_line_ends_at_one_hundred_columns() {
        let line = |n: usize| format!("//! A.\n// {}\nmod a;\n", "é".repeat(n - 3));
        assert_eq!(broken(&[("a.rs", &line(100))]), []);
        assert_eq!(broken(&[("a.rs", &line(101))]), [("line-length", 2, false)]);
        let address = format!("# https://example.org/{}\n", "a".repeat(100));
        assert_eq!(broken(&[("a.py", &address)]), []);
        assert_eq!(broken(&[("docs/a.md", &line(200))]), []);
    }

    #[test]
    fn file_with_only_comments_counts_as_empty() {
        assert_eq!(
            broken(&[("a.rs", "//! Later.\n\n// Soon.\n")]),
            [("empty-room", 0, false)]
        );
    }

    #[test]
    fn a_scenario_is_named_in_the_docs() {
        let scenario = ("testnet/scenarios/flash.toml", "");
        assert_eq!(
            broken(&[scenario, ("README.md", "flash")]),
            [("scenario-named", 0, false)]
        );
        assert_eq!(broken(&[scenario, ("docs/a.md", "see `flash`")]), []);
        let word = ("docs/a.md", "in a flash");
        assert_eq!(broken(&[scenario, word]), [("scenario-named", 0, false)]);
    }

    fn broken_manifest(files: &[(&str, &str)]) -> Vec<&'static str> {
        let member = Member {
            name: "a".to_owned(),
            dir: "x/a".to_owned(),
            ..Member::default()
        };
        let members = BTreeMap::from([("a".to_owned(), member)]);
        let findings = check_manifests(&Tree::of(files), &members);
        findings
            .into_iter()
            .map(|finding| finding.rule.name)
            .collect()
    }

    #[test]
    fn a_member_takes_the_lints_of_the_workspace() {
        let lib = ("x/a/src/lib.rs", "//! A.\nmod b;\n");
        let with = (
            "x/a/Cargo.toml",
            "[package]\nname = 'a'\n[lints]\nworkspace = true\n",
        );
        assert_eq!(broken_manifest(&[lib, with]), [""; 0]);
        let without = (
            "x/a/Cargo.toml",
            "[dependencies]\nb.workspace = true\n[lints]\n",
        );
        assert_eq!(broken_manifest(&[lib, without]), ["lints"]);
    }

    #[test]
    fn a_member_has_content() {
        let manifest = ("x/a/Cargo.toml", "[lints]\nworkspace = true\n");
        let lib = ("x/a/src/lib.rs", "//! A crate to come.\n");
        assert_eq!(broken_manifest(&[manifest, lib]), ["empty-room"]);
    }
}
