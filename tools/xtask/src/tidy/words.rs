//! Forbids machine-specific paths and markers of unfinished work in committed files.

use super::{Finding, Rule, tree::Tree};

const MACHINE_PATH: Rule = Rule {
    name: "machine-path",
    why: "a machine-specific path is wrong in every other checkout",
    fix: "write the path relative to the project, or make a directory with `tempfile`",
};

const UNFINISHED: Rule = Rule {
    name: "unfinished",
    why: "unfinished work belongs in an issue",
    fix: "do it, or open an issue and describe the limit as it is",
};

/// Roots of machine-specific paths.
const MACHINE_PATHS: [&str; 5] = ["/work/", "/root/", "/tmp/", "/home/", "/Users/"];

const UNFINISHED_WORDS: [&str; 6] = [
    "TODO",
    "FIXME",
    "XXX",
    "todo!",
    "unimplemented!",
    "Room to be furnished",
];

/// Exempt files: this one, and third-party or generated text.
const EXEMPT: [&str; 4] = [
    "tools/xtask/src/tidy/words.rs",
    "LICENSE-MIT",
    "LICENSE-APACHE",
    "Cargo.lock",
];

/// Pairs of a file prefix and a path root that those files may contain.
const ALLOWED_PATHS: [(&str, &str); 2] = [
    // The tests resolve settings to fictional paths and never open them.
    ("node/config/src/config", "/home/"),
    ("node/config/src/config", "/tmp/"),
];

/// Checks all text files.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, text) in tree.files().filter(|(file, _)| !EXEMPT.contains(file)) {
        for (index, line) in text.lines().enumerate() {
            let path = MACHINE_PATHS
                .iter()
                .filter(|path| !is_allowed(file, path))
                .find(|path| stands_alone(line, path));
            if let Some(path) = path {
                let what = format!("`{path}`");
                findings.push(Finding::new(file, index + 1, &MACHINE_PATH, what));
            }
            if let Some(word) = UNFINISHED_WORDS
                .iter()
                .find(|word| stands_alone(line, word))
            {
                let what = format!("`{word}`");
                findings.push(Finding::new(file, index + 1, &UNFINISHED, what));
            }
        }
    }
    findings
}

fn is_allowed(file: &str, path: &str) -> bool {
    ALLOWED_PATHS
        .iter()
        .any(|(prefix, allowed)| *allowed == path && file.starts_with(prefix))
}

/// Returns whether `word` occurs in `line` on its own, and not within a longer word or relative
/// path.
fn stands_alone(line: &str, word: &str) -> bool {
    let is_word = |c: char| c == '_' || c.is_alphanumeric();
    line.match_indices(word).any(|(at, _)| {
        let before = line[..at].chars().next_back();
        let after = line[at + word.len()..].chars().next();
        let joined_before = before.is_some_and(|c| is_word(c) || matches!(c, '~' | '.'));
        let joined_after = word.ends_with(is_word) && after.is_some_and(is_word);
        !joined_before && !joined_after
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken(file: &str, line: &str) -> Vec<&'static str> {
        let text = format!("first\n{line}\n");
        let findings = check(&Tree::of(&[(file, &text)]));
        assert!(findings.iter().all(|finding| finding.line == 2));
        findings
            .into_iter()
            .map(|finding| finding.rule.name)
            .collect()
    }

    #[test]
    fn paths_of_a_machine_are_found_in_code_and_docs() {
        for line in [
            "see /work/a",
            "\"/root/.x\"",
            "`/tmp/a.sock`",
            "cd /home/me",
            "(/Users/me)",
        ] {
            assert_eq!(broken("docs/a.md", line), ["machine-path"], "{line}");
            assert_eq!(broken("node/src/a.rs", line), ["machine-path"], "{line}");
        }
    }

    #[test]
    fn accepts_paths_that_only_contain_a_forbidden_root() {
        for line in [
            "frame/work/a",
            "~/work/",
            "target/tmp/a",
            "./tmp/a",
            "https://a.b/c/home/x",
        ] {
            assert_eq!(broken("docs/a.md", line), [""; 0], "{line}");
        }
    }

    #[test]
    fn an_allowance_is_for_one_directory_and_one_root() {
        let (allowed, home) = ("node/config/src/config/tests.rs", "\"/home/a/.config\"");
        assert_eq!(broken(allowed, home), [""; 0]);
        assert_eq!(broken(allowed, "\"/root/.config\""), ["machine-path"]);
        assert_eq!(broken("node/src/main.rs", home), ["machine-path"]);
    }

    #[test]
    fn notes_of_unfinished_work_are_found() {
        let lines = [
            "// TODO: x",
            "FIXME",
            "# XXX",
            "todo!()",
            "unimplemented!(\"x\")",
        ];
        for line in lines.into_iter().chain(["//! Room to be furnished."]) {
            assert_eq!(broken("node/src/a.rs", line), ["unfinished"], "{line}");
        }
        for line in ["12D3KooWXXXa", "MASTODON_TODOS", "todo list"] {
            assert_eq!(broken("node/src/a.rs", line), [""; 0], "{line}");
        }
    }

    #[test]
    fn licence_texts_are_exempt() {
        assert_eq!(broken("LICENSE-APACHE", "XXX"), [""; 0]);
    }
}
