//! Limits that keep each part of a protocol readable on its own.
//!
//! The checks read declarations line by line, which works because rustfmt fixes their layout.

use std::collections::{BTreeMap, BTreeSet};

use super::{Finding, Rule, tree::Tree};

const FIELDS_MAX: usize = 15;
/// Files with `impl` blocks for one type.
const IMPL_FILES_MAX: usize = 5;
/// Types with the same name, in the whole workspace.
const NAMESAKES_MAX: usize = 4;

/// Names that every module may use once, since the module's name completes them.
const FREE_NAMES: [&str; 10] = [
    "Args",
    "Behaviour",
    "Command",
    "Config",
    "Error",
    "Event",
    "Handler",
    "Message",
    "Refusal",
    "Timer",
];

const FIELDS: Rule = Rule {
    name: "fields",
    why: "a reader cannot tell which code maintains which field of a large struct",
    fix: "move fields that change together into a part with its own methods",
};

const IMPL_FILES: Rule = Rule {
    name: "impl-files",
    why: "the invariants of a type are hard to check if many files can change it",
    fix: "move the methods to the part that owns their fields",
};

const NAMESAKES: Rule = Rule {
    name: "type-name",
    why: "a type's name should tell its concept without its path",
    fix: "put the concept in front, as in `UsageRow`",
};

/// Checks the sizes of the protocols' types, and the names of all types.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut declared: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let mut implemented: BTreeMap<(&str, &str), BTreeSet<&str>> = BTreeMap::new();
    for (file, text) in tree.sources() {
        for name in text.lines().filter_map(declared_type) {
            declared.entry(name).or_default().push(file);
        }
        if let Some(dir) = source_dir(file).filter(|dir| dir.starts_with("behaviours/")) {
            findings.extend(check_fields(file, text));
            for name in text.lines().filter_map(implemented_type) {
                implemented.entry((dir, name)).or_default().insert(file);
            }
        }
    }
    for ((dir, name), files) in implemented {
        if files.len() > IMPL_FILES_MAX {
            let what = format!("`{name}` is implemented in {} files", files.len());
            findings.push(Finding::new(dir, 0, &IMPL_FILES, what));
        }
    }
    for (name, files) in declared {
        if files.len() > NAMESAKES_MAX && !FREE_NAMES.contains(&name) {
            let what = format!("`{name}` is also declared in {}", files[1..].join(", "));
            findings.push(Finding::new(files[0], 0, &NAMESAKES, what));
        }
    }
    findings
}

/// The source directory of the crate that contains `file`.
pub(super) fn source_dir(file: &str) -> Option<&str> {
    let end = file.find("/src/")? + "/src".len();
    Some(&file[..end])
}

/// Structs that serde reads are exempt, because a file or wire format dictates their fields.
fn check_fields(file: &str, text: &str) -> Vec<Finding> {
    let lines: Vec<&str> = text.lines().collect();
    let mut findings = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        let is_struct = line.contains("struct ") && line.ends_with('{');
        let Some(name) = declared_type(line).filter(|_| is_struct) else {
            continue;
        };
        let mut attributes = lines[..index].iter().rev().take_while(|it| !it.is_empty());
        if attributes.any(|it| it.starts_with("#[derive") && it.contains("Deserialize")) {
            continue;
        }
        let body = lines[index + 1..].iter().take_while(|it| **it != "}");
        let fields = body.filter(|it| is_field(it)).count();
        if fields > FIELDS_MAX {
            let what = format!("`{name}` has {fields} fields");
            findings.push(Finding::new(file, index + 1, &FIELDS, what));
        }
    }
    findings
}

fn is_field(line: &str) -> bool {
    let rest = line.strip_prefix("    ").unwrap_or_default();
    rest.starts_with(char::is_alphabetic) && rest.contains(':')
}

/// The name of the struct, enum or trait that `line` declares at the top level of its file.
fn declared_type(line: &str) -> Option<&str> {
    let line = if line.starts_with("pub") {
        line.split_once(' ')?.1
    } else {
        line
    };
    let (keyword, rest) = line.split_once(' ')?;
    matches!(keyword, "struct" | "enum" | "trait").then(|| leading_name(rest))
}

/// The type whose `impl` block starts at `line`.
fn implemented_type(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl")?;
    let target = match header.rsplit_once(" for ") {
        Some((_, target)) => target,
        None if header.starts_with('<') => header.split_once("> ")?.1,
        None => header.strip_prefix(' ')?,
    };
    Some(leading_name(target))
}

fn leading_name(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric());
    &text[..end.unwrap_or(text.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rules that `copies` files with the same text in `dir` break.
    fn broken(dir: &str, copies: usize, text: &str) -> Vec<&'static str> {
        let paths: Vec<_> = (0..copies).map(|it| format!("{dir}/f{it}.rs")).collect();
        let files: Vec<_> = paths.iter().map(|path| (path.as_str(), text)).collect();
        let findings = check(&Tree::of(&files));
        findings.iter().map(|finding| finding.rule.name).collect()
    }

    #[test]
    fn rejects_a_sixteenth_field_outside_formats() {
        let field = "    /// Unit: bytes.\n    pub(crate) size: u8,\n";
        let text = |fields| format!("pub struct Big {{\n{}}}\n", field.repeat(fields));
        assert!(broken("behaviours/a/src", 1, &text(15)).is_empty());
        assert_eq!(broken("behaviours/a/src", 1, &text(16)), ["fields"]);
        let format = format!("#[derive(Deserialize)]\n{}", text(16));
        assert!(broken("behaviours/a/src", 1, &format).is_empty());
    }

    #[test]
    fn rejects_impl_blocks_in_a_sixth_file() {
        for text in ["impl Big {", "impl<T> Big<T> {", "impl From<u8> for Big {"] {
            assert!(broken("behaviours/a/src", 5, text).is_empty());
            assert_eq!(broken("behaviours/a/src", 6, text), ["impl-files"]);
            assert!(broken("behaviours/a/src/tests", 6, text).is_empty());
        }
    }

    #[test]
    fn rejects_a_fifth_type_of_one_name() {
        assert!(broken("node/src", 4, "pub(crate) enum Link {}").is_empty());
        assert_eq!(broken("node/src", 5, "struct Link;"), ["type-name"]);
        assert!(broken("node/src", 5, "struct Config;").is_empty());
    }
}
