//! The files that the rules check: all tracked and untracked files that git does not ignore.

use std::{collections::BTreeMap, fs, io, path::Path};

use anyhow::{Context, Result};
use walkdir::{DirEntry, WalkDir};

use crate::workspace;

/// Output directories that are skipped when git is unavailable.
const LEFT_OUT: [&str; 4] = [".git", "target", "out", "run"];

/// Prefix of third-party files, which are kept unchanged.
const VENDORED: &str = "tools/live/assets/hls";

/// The files by path, relative to the root and with `/` as the separator.
///
/// Binary and vendored files have no text, so that docs may link to them and no rule reads them.
#[derive(Debug, Default)]
pub(super) struct Tree {
    files: BTreeMap<String, String>,
}

impl Tree {
    /// Reads the files that git lists, or walks the directory if git is unavailable.
    pub(super) fn read(root: &Path) -> Result<Self> {
        let paths = workspace::files(root).or_else(|_| walked(root))?;
        let mut files = BTreeMap::new();
        for path in paths {
            let bytes = match fs::read(root.join(&path)) {
                Ok(bytes) => bytes,
                // Tracked, but removed in the working tree.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error).with_context(|| format!("cannot read {path}")),
            };
            let text = String::from_utf8(bytes).ok();
            let text = text.filter(|_| !path.starts_with(VENDORED));
            files.insert(path, text.unwrap_or_default());
        }
        Ok(Self { files })
    }

    pub(super) fn len(&self) -> usize {
        self.files.len()
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        self.files.contains_key(path)
    }

    pub(super) fn get(&self, path: &str) -> Option<&str> {
        self.files.get(path).map(String::as_str)
    }

    /// Whether `dir` is a directory with at least one file.
    pub(super) fn has_dir(&self, dir: &str) -> bool {
        let prefix = format!("{}/", dir.trim_end_matches('/'));
        self.files
            .range(prefix.clone()..)
            .next()
            .is_some_and(|(path, _)| path.starts_with(&prefix))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = (&str, &str)> {
        self.files
            .iter()
            .map(|(path, text)| (path.as_str(), text.as_str()))
    }

    /// Files whose name ends with `.extension`.
    pub(super) fn with_extension(&self, extension: &str) -> impl Iterator<Item = (&str, &str)> {
        self.files()
            .filter(move |(path, _)| extension_of(path) == Some(extension))
    }

    /// The Rust files of libraries and programs, without their tests.
    pub(super) fn sources(&self) -> impl Iterator<Item = (&str, &str)> {
        let is_test = |part: &str| matches!(part, "tests" | "tests.rs" | "benches" | "examples");
        self.with_extension("rs")
            .filter(move |(file, _)| !file.split('/').any(is_test))
            .map(|(file, text)| {
                let tests = text.find("#[cfg(test)]\nmod tests {");
                (file, &text[..tests.unwrap_or(text.len())])
            })
    }

    #[cfg(test)]
    pub(super) fn of(files: &[(&str, &str)]) -> Self {
        let own = |&(path, text): &(&str, &str)| (path.to_owned(), text.to_owned());
        Self {
            files: files.iter().map(own).collect(),
        }
    }
}

/// The part after the last dot of a file's name.
pub(super) fn extension_of(path: &str) -> Option<&str> {
    Path::new(path)
        .extension()
        .and_then(|extension| extension.to_str())
}

fn walked(root: &Path) -> Result<Vec<String>> {
    let is_output = |entry: &DirEntry| {
        entry.file_type().is_dir() && LEFT_OUT.iter().any(|name| entry.file_name() == *name)
    };
    let entries = WalkDir::new(root).min_depth(1).into_iter();
    let mut paths = Vec::new();
    for entry in entries.filter_entry(|entry| !is_output(entry)) {
        let entry = entry?;
        if !entry.file_type().is_dir() {
            paths.push(entry.path().strip_prefix(root)?.display().to_string());
        }
    }
    Ok(paths)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_git_the_same_sources_are_found_by_walking() {
        let root = workspace::root().unwrap();
        let walked = walked(&root).unwrap();
        assert!(
            walked
                .iter()
                .any(|path| path == "behaviours/core/src/lib.rs")
        );
        assert!(!walked.iter().any(|path| path.starts_with("target/")));
    }

    #[test]
    fn binary_and_vendored_files_exist_without_text() {
        let root = tempfile::tempdir().unwrap();
        let vendored = format!("{VENDORED}.js");
        fs::create_dir_all(root.path().join(&vendored).parent().unwrap()).unwrap();
        for (path, bytes) in [("a.png", b"\x89"), ("a.md", b"a"), (&vendored, b"a")] {
            fs::write(root.path().join(path), bytes).unwrap();
        }
        let tree = Tree::read(root.path()).unwrap();
        let texts = ["a.png", "a.md", &vendored].map(|path| tree.get(path));
        assert_eq!(texts, [Some(""), Some("a"), Some("")]);
    }

    #[test]
    fn directory_exists_if_it_contains_a_file() {
        let tree = Tree::of(&[("docs/ipc/a.md", ""), ("docs/ipc.md", "")]);
        assert!(tree.has_dir("docs/ipc/"));
        assert!(!tree.has_dir("docs/ip"));
    }
}
