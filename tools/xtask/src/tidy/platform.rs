//! Keeps code that depends on the operating system in modules named `sys`.

use super::{Finding, Rule, lex, tree::Tree};

const PLATFORM: Rule = Rule {
    name: "platform",
    why: "a port to another system must find all that depends on this one",
    fix: "move it into a function of the crate's `sys` module",
};

/// The sandbox, and the tools that test, measure and package on Linux.
const EXEMPT: [&str; 4] = [
    "node/runner/src/confine",
    "testnet/",
    "tools/bench/",
    "tools/xtask/",
];

const PATHS: [&str; 5] = ["std::os", "rustix", "libc", "nix", "sd_notify"];
const FILES: [&str; 3] = ["\"/proc/", "\"/proc\"", "\"/sys/"];
const CONDITIONS: [&str; 5] = [
    "unix",
    "windows",
    "target_os",
    "target_env",
    "target_family",
];

/// Checks the sources of the programs and their libraries.
pub(super) fn check(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (file, text) in tree.sources() {
        let is_sys = file.ends_with("/sys.rs") || file.contains("/sys/");
        if is_sys || EXEMPT.iter().any(|prefix| file.starts_with(prefix)) {
            continue;
        }
        for path in lex::paths(text) {
            let found = PATHS.iter().find(|prefix| path.begins_with(prefix));
            findings.extend(found.map(|it| Finding::new(file, path.line, &PLATFORM, *it)));
        }
        for (index, line) in text.lines().enumerate() {
            let found = platform_word(line);
            findings.extend(found.map(|it| Finding::new(file, index + 1, &PLATFORM, it)));
        }
    }
    findings
}

fn platform_word(line: &str) -> Option<&str> {
    let code = line.split("//").next()?;
    // A long condition continues on lines without `cfg`.
    let is_condition = code.contains("cfg") || code.contains("target_");
    let mut words = code.split(|c: char| c != '_' && !c.is_alphanumeric());
    let condition = words.find(|word| is_condition && CONDITIONS.contains(word));
    condition.or_else(|| FILES.into_iter().find(|file| code.contains(file)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn platform_code_is_allowed_only_in_sys() {
        for code in [
            "use std::{io, os::fd::AsFd};",
            "fn f() { rustix::fs::sync(); }",
            "#[cfg(not(unix))] fn f() {}",
            "const A: bool = cfg!(target_os = \"linux\");",
            "const A: &str = \"/proc/self\";",
        ] {
            let count = |file, text: &str| check(&Tree::of(&[(file, text)])).len();
            assert_eq!(count("node/src/system.rs", code), 1, "{code}");
            assert_eq!(count("node/src/a.rs", &format!("// {code}")), 0, "{code}");
            assert_eq!(count("node/src/sys/a.rs", code), 0, "{code}");
        }
    }
}
