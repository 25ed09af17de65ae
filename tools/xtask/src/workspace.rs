//! The workspace's root, members and dependency graph, from `cargo metadata`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Dependency, DependencyKind, Metadata, MetadataCommand};

/// A workspace member and its dependencies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) name: String,
    /// Directory, relative to the root, with `/` between parts.
    pub(crate) dir: String,
    /// Whether it has a library target.
    pub(crate) lib: bool,
    /// Direct dependencies that end up in the product (normal and build).
    pub(crate) normal: BTreeSet<String>,
    /// Direct dependencies of tests, examples and benches only.
    pub(crate) dev: BTreeSet<String>,
    /// All transitive normal dependencies.
    pub(crate) reached: BTreeSet<String>,
}

/// The root of the workspace: two levels above this crate's manifest.
pub(crate) fn root() -> Result<PathBuf> {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    let root = here
        .ancestors()
        .nth(2)
        .context("xtask lies in tools/xtask")?;
    Ok(root.to_path_buf())
}

/// The output of a git command that must succeed.
pub(crate) fn git(root: &Path, arguments: &[&str]) -> Result<String> {
    let mut git = Command::new("git");
    let output = git.args(arguments).current_dir(root).output();
    let output = output.context("cannot run git")?;
    let (line, errors) = (arguments.join(" "), String::from_utf8_lossy(&output.stderr));
    ensure!(output.status.success(), "git {line}: {}", errors.trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// The files that git tracks or would add, relative to `root`. Some may have been deleted.
pub(crate) fn files(root: &Path) -> Result<Vec<String>> {
    let arguments = [
        "ls-files",
        "-z",
        "--cached",
        "--others",
        "--exclude-standard",
    ];
    let names = git(root, &arguments)?;
    Ok(names.split_terminator('\0').map(str::to_owned).collect())
}

/// The members by name, with the dependencies of this host's platform.
///
/// Errors: cargo is missing, or the manifests do not resolve.
pub(crate) fn members(root: &Path) -> Result<BTreeMap<String, Member>> {
    Ok(read(&metadata(root)?))
}

/// The packages and their dependency graph, for this host's platform.
pub(crate) fn metadata(root: &Path) -> Result<Metadata> {
    MetadataCommand::new()
        .current_dir(root)
        .other_options(["--filter-platform".to_owned(), env!("TARGET").to_owned()])
        .exec()
        .context("cargo metadata")
}

/// The names of the members whose tests link the crate `name`.
pub(crate) fn linking_in_tests(metadata: &Metadata, name: &str) -> BTreeSet<String> {
    let edges = edges(metadata);
    let links =
        |direct: &Dependency| direct.name == name || reach(&edges, &direct.name).contains(name);

    let mut members = metadata.workspace_packages();
    members.retain(|member| member.dependencies.iter().any(links));
    members
        .iter()
        .map(|member| member.name.to_string())
        .collect()
}

fn read(metadata: &Metadata) -> BTreeMap<String, Member> {
    let edges = edges(metadata);
    let mut members = BTreeMap::new();
    for package in metadata.workspace_packages() {
        let name = package.name.to_string();
        let dir = package
            .manifest_path
            .parent()
            .unwrap_or(&metadata.workspace_root);
        let dir = dir.strip_prefix(&metadata.workspace_root).unwrap_or(dir);
        let mut member = Member {
            reached: reach(&edges, &name),
            dir: dir.as_str().replace('\\', "/"),
            lib: package.targets.iter().any(cargo_metadata::Target::is_lib),
            name: name.clone(),
            ..Member::default()
        };
        for dependency in &package.dependencies {
            let set = if dependency.kind == DependencyKind::Development {
                &mut member.dev
            } else {
                &mut member.normal
            };
            set.insert(dependency.name.clone());
        }
        members.insert(name, member);
    }
    members
}

/// Maps each crate to its normal dependencies. Versions are merged, because the rules only use
/// names.
fn edges(metadata: &Metadata) -> BTreeMap<String, BTreeSet<String>> {
    let mut edges: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let Some(resolve) = &metadata.resolve else {
        return edges;
    };
    for node in &resolve.nodes {
        let to = edges
            .entry(metadata[&node.id].name.to_string())
            .or_default();
        for dependency in &node.deps {
            let linked = |kind: DependencyKind| kind == DependencyKind::Normal;
            if dependency.dep_kinds.iter().any(|of| linked(of.kind)) {
                to.insert(metadata[&dependency.pkg].name.to_string());
            }
        }
    }
    edges
}

fn reach(edges: &BTreeMap<String, BTreeSet<String>>, from: &str) -> BTreeSet<String> {
    let mut reached = BTreeSet::new();
    let mut open = vec![from.to_owned()];
    while let Some(name) = open.pop() {
        for next in edges.get(&name).into_iter().flatten() {
            if reached.insert(next.clone()) {
                open.push(next.clone());
            }
        }
    }
    reached
}

/// Returns `changed` and all members that depend on them, including through dev-dependencies.
pub(crate) fn with_dependants(
    members: &BTreeMap<String, Member>,
    changed: &BTreeSet<String>,
) -> BTreeSet<String> {
    let mut all = changed.clone();
    loop {
        let more: Vec<String> = members
            .values()
            .filter(|member| !all.contains(&member.name))
            .filter(|member| {
                member
                    .normal
                    .iter()
                    .chain(&member.dev)
                    .any(|on| all.contains(on))
            })
            .map(|member| member.name.clone())
            .collect();
        if more.is_empty() {
            return all;
        }
        all.extend(more);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(name: &str, normal: &[&str], dev: &[&str]) -> (String, Member) {
        let set = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let member = Member {
            name: name.to_owned(),
            normal: set(normal),
            dev: set(dev),
            ..Member::default()
        };
        (name.to_owned(), member)
    }

    #[test]
    fn dependants_are_followed_through_products_and_tests() {
        let members = BTreeMap::from([
            member("core", &[], &[]),
            member("site", &["core"], &[]),
            member("sim", &["site"], &[]),
            member("model", &[], &[]),
            member("tool", &[], &["model"]),
        ]);
        let changed = BTreeSet::from(["site".to_owned()]);
        let all = with_dependants(&members, &changed);
        assert_eq!(all, BTreeSet::from(["sim".to_owned(), "site".to_owned()]));
        let changed = BTreeSet::from(["model".to_owned()]);
        assert!(with_dependants(&members, &changed).contains("tool"));
    }

    #[test]
    fn reach_is_transitive() {
        let to = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let edges = BTreeMap::from([
            ("a".to_owned(), to(&["b"])),
            ("b".to_owned(), to(&["c", "a"])),
            ("d".to_owned(), to(&["e"])),
        ]);
        assert_eq!(reach(&edges, "a"), to(&["a", "b", "c"]));
    }

    #[test]
    #[ignore = "may download the sources of Wasmtime"]
    fn this_workspace_has_the_core_and_knows_its_directory() {
        let members = members(&root().unwrap()).unwrap();
        assert_eq!(members["opus-core"].dir, "behaviours/core");
        assert!(members["opus-core"].lib && !members["xtask"].lib);
        assert!(members["opus-node"].reached.contains("libp2p"));
    }

    #[test]
    #[ignore = "may download the sources of Wasmtime"]
    fn only_tests_in_real_time_link_tokio() {
        let linking = linking_in_tests(&metadata(&root().unwrap()).unwrap(), "tokio");
        assert!(linking.contains("opus-node") && linking.contains("opus-live"));
        assert!(!linking.contains("opus-sim") && !linking.contains("opus-dicast"));
    }
}
