//! Collects the licences of everything that is linked into the programs or embedded in them.
//!
//! `cargo-about` would not do: it ignores the `NOTICE` files that Apache-2.0 obliges us to pass on,
//! and gives a crate without a licence text the standard terms, which name no holder.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{MetadataCommand, Package};
use walkdir::WalkDir;

use super::{
    stage::Files,
    toolchain,
    tools::{read, read_text, text},
};

const HEAD: &str = "\
The programs of Opus contain the works below. The source of each crate is available, unchanged,
from Rust's package registry under its name and version. They also contain Rust's standard library
(MIT OR Apache-2.0). The image adds Mozilla's CA certificates (MPL-2.0).";

/// Beginnings of the names of licence files, in lower case.
const NAMES: [&str; 5] = ["licen", "unlicense", "copying", "copyright", "notice"];

/// What Zig links into a static program, and the place of the licence in its installation.
const FROM_ZIG: [(&str, &str); 3] = [
    ("musl", "lib/libc/musl/COPYRIGHT"),
    ("LLVM's libunwind", "lib/libunwind/LICENSE.TXT"),
    ("Zig's C library and compiler runtime", "LICENSE"),
];

/// Our licences and the notices of other works, for a build for `target`.
pub(super) fn collect(root: &Path, target: &str) -> Result<Files> {
    // Works by the text of their licence, since many share one.
    let mut works: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let packages = linked_crates(root, target)?;
    for package in &packages {
        let licence = package.license.as_deref().unwrap_or("see below");
        let title = format!("{} {} ({licence})", package.name, package.version);
        // The file may be in another crate of the same repository.
        let mut siblings = packages.iter().filter(|other| {
            other.repository.is_some()
                && other.repository == package.repository
                && other.license == package.license
        });
        let notices = of_crate(root, package).or_else(|error| {
            siblings
                .find_map(|other| of_crate(root, other).ok())
                .ok_or(error)
        });
        for notice in notices.with_context(|| title.clone())? {
            works.entry(notice).or_default().insert(title.clone());
        }
    }
    let mut bundled = vec![("hls.js", root.join("tools/live/assets/hls.LICENSE"))];
    let is_static = target.ends_with("musl");
    if is_static {
        let zig = toolchain::zig_dir()?;
        bundled.extend(FROM_ZIG.map(|(title, place)| (title, zig.join(place))));
    }
    for (title, path) in bundled {
        let notice = read_text(&path)?;
        works.entry(notice).or_default().insert(title.to_owned());
    }
    let mut lines = vec![HEAD.to_owned()];
    for (notice, titles) in works {
        lines.push(format!("\n{}", "=".repeat(80)));
        lines.extend(titles);
        lines.extend(["-".repeat(80), notice]);
    }
    let mut files = Files::from([("NOTICES".to_owned(), lines.join("\n").into())]);
    for name in ["LICENSE-APACHE", "LICENSE-MIT"] {
        files.insert(name.to_owned(), read(&root.join(name))?);
    }
    // A distribution's Rust may lack this file, and can still build a package for local use.
    let of_rust = toolchain::sysroot()?.join("share/doc/rust/COPYRIGHT-library.html");
    if is_static || of_rust.exists() {
        files.insert("NOTICES-rust.html".to_owned(), read(&of_rust)?);
    }
    Ok(files)
}

/// The holder and the terms in our `LICENSE-MIT`.
pub(super) fn mit(root: &Path) -> Result<(String, String)> {
    let mit = read_text(&root.join("LICENSE-MIT"))?;
    let rest = mit.split("Copyright (c) ").nth(1).unwrap_or_default();
    let (holder, terms) = rest.split_once("\n\n").context("LICENSE-MIT: no holder")?;
    Ok((holder.to_owned(), terms.trim_end().to_owned()))
}

/// Uses `cargo tree`, because `cargo metadata` adds the features of tests and of other programs.
fn linked_crates(root: &Path, target: &str) -> Result<Vec<Package>> {
    let mut tree = toolchain::cargo(root, "tree");
    tree.args(["--edges=normal,no-proc-macro", "--prefix=none"]);
    let tree = text(tree.args(["--target", target]))?;
    let linked: BTreeSet<&str> = tree.lines().collect();
    let mut metadata = MetadataCommand::new();
    metadata.other_options([format!("--filter-platform={target}")]);
    let mut packages = metadata.current_dir(root).exec()?.packages;
    // Our own crates never match, since their lines end with a path.
    packages.retain(|it| linked.contains(format!("{} v{}", it.name, it.version).as_str()));
    Ok(packages)
}

/// The crate's licence files, including those of code that it bundles. For a crate without any,
/// its authors, the copyright lines of its sources, and the standard terms.
fn of_crate(root: &Path, package: &Package) -> Result<Vec<String>> {
    let mut notices = Vec::new();
    let mut sources = Vec::new();
    for entry in WalkDir::new(package.manifest_path.with_file_name("")) {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_lowercase();
        if matches!(name.rsplit_once('.'), Some((_, "rs" | "yml"))) {
            sources.push(entry.into_path());
        } else if entry.file_type().is_file() && NAMES.iter().any(|it| name.starts_with(it)) {
            notices.push(read_text(entry.path())?);
        }
    }
    if !notices.is_empty() {
        return Ok(notices);
    }
    let authors = package.authors.iter();
    let mut holders: BTreeSet<_> = authors.map(|it| format!("Author: {it}\n")).collect();
    for source in sources {
        let source = read_text(&source)?;
        let lines = source.lines().filter(|it| it.starts_with("// Copyright"));
        holders.extend(lines.map(|line| format!("{}\n", &line[3..])));
    }
    let licence = package.license.as_deref().unwrap_or_default();
    let is_apache = licence.contains("Apache-2.0") && !licence.contains("AND");
    ensure!(
        is_apache || licence == "MIT",
        "the crate has no licence file; add its terms to {}",
        file!()
    );
    let terms = if is_apache {
        "The terms are in LICENSE-APACHE.".to_owned()
    } else {
        mit(root)?.1
    };
    Ok(vec![format!("{}\n{terms}\n", String::from_iter(holders))])
}
