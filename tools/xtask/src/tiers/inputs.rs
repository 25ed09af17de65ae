//! Hashes everything that the result of a job depends on.
//!
//! `opus-testnet` also links the node, which no scenario runs. The inputs of a scenario are
//! thus the program's own sources, its libraries, and those of our crates that its module `run`
//! names, each with all its dependencies. Any other job may read any file of the checkout.
//!
//! The hash covers neither installed tools, nor a configuration of cargo outside the workspace.

use std::{
    collections::{BTreeMap, BTreeSet},
    env,
    ffi::OsString,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::{DependencyKind, Metadata, Node, NodeDep};
use data_encoding::HEXLOWER;
use sha2::{Digest, Sha256};
use walkdir::WalkDir;

use super::job::QueuedJob;
use crate::workspace;

/// The crate and the program that run a scenario.
pub(super) const DRIVER: &str = "opus-testnet";

pub(super) const SCENARIOS: &str = "testnet/scenarios";

/// Uses of the lab in the module `run` that only draw the pictures of `--out`. Any other use makes
/// the lab, and thus the node, an input.
const PICTURES: [&str; 2] = ["opus_lab::{TreeReport, TreeView}", "opus_report::"];

/// Figures that depend on the machine, and not only on the seed.
const MEASURED: [&str; 3] = ["wall_s", "cpu_s", "peak_rss_bytes"];

/// Folders of a crate that are no part of its library or program.
const NOT_LINKED: [&str; 4] = ["tests", "benches", "examples", "golden"];

/// Prefixes of the variables that the compiler or a scenario may read.
const VARIABLES: [&str; 6] = [
    "OPUS_",
    "RUST",
    "CARGO_BUILD_",
    "CARGO_ENCODED_",
    "CARGO_PROFILE_",
    "CARGO_TARGET_",
];

/// The paths of the data and of the build change nothing, and nor does an option of `.ci/run`.
const IRRELEVANT_VARIABLES: [&str; 3] = ["OPUS_DATA", "CARGO_TARGET_DIR", "OPUS_CI_DIRTY"];

/// The inputs outside the workspace.
#[derive(Debug)]
pub(super) struct HostFacts {
    /// Versions of the compiler and of the C library, whose mathematics the simulator may call.
    versions: Vec<u8>,
    variables: BTreeMap<OsString, OsString>,
    data: PathBuf,
}

/// The inputs that several jobs share.
#[derive(Debug)]
pub(super) struct Inputs {
    /// The inputs of all scenarios.
    shared: Hasher,
    /// The same and all other files. Only a run of the long tier has this.
    checkout: Option<Hasher>,
}

/// Hashes named values, so that no two lists of them have the same bytes.
#[derive(Debug, Clone)]
struct Hasher {
    /// Names of files are relative to this, so that each clone has the same hash.
    root: PathBuf,
    state: Sha256,
}

impl HostFacts {
    pub(super) fn current(root: &Path) -> Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", "getconf GNU_LIBC_VERSION; ${RUSTC:-rustc} -vV"]);
        let output = shell.current_dir(root).output()?;
        ensure!(output.status.success(), "cannot run rustc: {output:?}");

        let data = env::var_os("OPUS_DATA").map(std::path::absolute);
        Ok(Self {
            versions: output.stdout,
            variables: env::vars_os().collect(),
            data: data.unwrap_or_else(|| Ok(root.join("../shared/data")))?,
        })
    }
}

impl Inputs {
    /// Reads the shared inputs. Errors: a file is unreadable, or the driver has no module `run`.
    pub(super) fn read(root: &Path, host: &HostFacts) -> Result<Self> {
        let mut hasher = Hasher {
            root: root.to_owned(),
            state: Sha256::new(),
        };
        hasher.value("versions", &host.versions);
        for (name, value) in &host.variables {
            let name = name.to_string_lossy();
            let is_read = VARIABLES.iter().any(|prefix| name.starts_with(prefix));
            if is_read && !IRRELEVANT_VARIABLES.contains(&&*name) {
                hasher.value(&name, value.as_encoded_bytes());
            }
        }
        for file in files_below(&host.data)? {
            let name = file.strip_prefix(&host.data)?.to_string_lossy();
            hasher.value(&name, &read(&file)?);
        }

        // These hold the profiles, and the compiler's flags.
        hasher.file(&root.join("Cargo.toml"))?;
        for file in files_below(&root.join(".cargo"))? {
            hasher.file(&file)?;
        }

        let metadata = workspace::metadata(root)?;
        for node in crates(&metadata)? {
            hasher.package(&metadata, node)?;
        }
        Ok(Self {
            shared: hasher,
            checkout: None,
        })
    }

    /// Gives every job a hash, which holds for one run. The folder `marks` is no input.
    pub(super) fn for_run(mut self, first_seed: u64, marks: &Path) -> Result<Self> {
        self.shared.value("run", &first_seed.to_le_bytes());

        let mut checkout = self.shared.clone();
        let mut names = workspace::files(&checkout.root)?;
        names.sort();
        for name in names {
            let file = checkout.root.join(name);
            if file.is_file() && !file.starts_with(marks) {
                checkout.file(&file)?;
            }
        }
        self.checkout = Some(checkout);
        Ok(self)
    }

    /// The hash of a job in hex, or `None` if it must always run.
    pub(super) fn hash_job(&self, job: &QueuedJob) -> Result<Option<String>> {
        if let Some(name) = &job.scenario {
            let arguments = job.line[1..].iter();
            let arguments: Vec<_> = arguments.map(|word| word.display().to_string()).collect();
            if let Some(hash) = self.hash(name, &arguments)? {
                return Ok(Some(hash));
            }
        }

        Ok(self.checkout.clone().map(|mut hasher| {
            hasher.value("job", job.name.as_bytes());
            hasher.finish()
        }))
    }

    /// The hash of a scenario's run in hex, or `None` if equal inputs may give another result.
    fn hash(&self, name: &str, arguments: &[String]) -> Result<Option<String>> {
        let mut hasher = self.shared.clone();
        let folder = hasher.root.join(SCENARIOS);
        let scenario = folder.join(format!("{name}.toml"));
        let text = String::from_utf8(read(&scenario)?)?;
        if is_measured(&text) {
            return Ok(None);
        }

        for argument in arguments {
            hasher.value("argument", argument.as_bytes());
        }
        hasher.source(&scenario, &folder)?;
        let is_ci = arguments.iter().any(|argument| argument == "--ci");
        let size = if is_ci { ".ci" } else { "" };
        let sample = folder.join(format!("samples/{name}{size}.toml"));
        if sample.exists() {
            hasher.file(&sample)?;
        }
        Ok(Some(hasher.finish()))
    }
}

impl Hasher {
    fn package(&mut self, metadata: &Metadata, node: &Node) -> Result<()> {
        let package = &metadata[&node.id];
        let features: Vec<&str> = node.features.iter().map(|name| name.as_str()).collect();
        self.value(&package.name, features.join(" ").as_bytes());
        for dependency in node.deps.iter().filter(|edge| is_linked(edge)) {
            // The graph may hold two versions of a library, and this crate links one of them.
            let version = metadata[&dependency.pkg].version.to_string();
            if metadata[&dependency.pkg].source.is_some() {
                self.value(&dependency.name, version.as_bytes());
            }
        }

        if package.source.is_some() {
            // The id has the version or the commit, whose content never changes.
            self.value("library", node.id.repr.as_bytes());
            return Ok(());
        }

        let folder = crate_folder(metadata, node);
        for file in files_below(&folder)? {
            let relative = file.strip_prefix(&folder)?;
            if !NOT_LINKED.iter().any(|name| relative.starts_with(name)) {
                self.source(&file, &folder)?;
            }
        }
        Ok(())
    }

    /// Adds a file, and each file whose path it quotes, as `include_str!` and a topology do.
    fn source(&mut self, file: &Path, base: &Path) -> Result<()> {
        self.file(file)?;

        let bytes = read(file)?;
        let folder = file.parent().expect("a file lies in a folder");
        for text in String::from_utf8_lossy(&bytes).split(['"', '\'']) {
            // The second form follows `CARGO_MANIFEST_DIR` in a `concat!`.
            for quoted in [folder.join(text), base.join(text.trim_start_matches('/'))] {
                if text.contains('.') && quoted.is_file() {
                    self.file(&quoted)?;
                }
            }
        }
        Ok(())
    }

    fn file(&mut self, file: &Path) -> Result<()> {
        let name = file.strip_prefix(&self.root).unwrap_or(file);
        self.value(&name.to_string_lossy(), &read(file)?);
        Ok(())
    }

    fn value(&mut self, name: &str, value: &[u8]) {
        for bytes in [name.as_bytes(), value] {
            self.state.update(bytes.len().to_le_bytes());
            self.state.update(bytes);
        }
    }

    fn finish(self) -> String {
        HEXLOWER.encode(&self.state.finalize())
    }
}

/// Whether the text of a scenario bounds time or memory.
pub(super) fn is_measured(scenario: &str) -> bool {
    MEASURED.iter().any(|figure| scenario.contains(figure))
}

/// The driver and the crates that it may call in a scenario, by name and version.
fn crates(metadata: &Metadata) -> Result<Vec<&Node>> {
    let resolve = metadata.resolve.as_ref().context("no dependency graph")?;
    let mut nodes = resolve.nodes.iter();
    let driver = nodes.find(|node| *metadata[&node.id].name == DRIVER);
    let driver = driver.with_context(|| format!("the workspace has no {DRIVER}"))?;

    let code = running_code(&crate_folder(metadata, driver).join("src"))?;
    let is_called =
        |edge: &&NodeDep| metadata[&edge.pkg].source.is_some() || code.contains(&edge.name);
    let mut open: Vec<&NodeDep> = driver.deps.iter().filter(is_called).collect();
    let mut reached = BTreeSet::from([&driver.id]);
    while let Some(edge) = open.pop() {
        if is_linked(edge) && reached.insert(&edge.pkg) {
            open.extend(&resolve[&edge.pkg].deps);
        }
    }

    // The id of a local crate has the path of the clone, so its order may differ.
    let mut nodes: Vec<&Node> = reached.into_iter().map(|id| &resolve[id]).collect();
    nodes.sort_by_key(|node| (&metadata[&node.id].name, &metadata[&node.id].version));
    Ok(nodes)
}

/// The text of the driver's module `run`, or of all its modules if `run` uses another.
fn running_code(src: &Path) -> Result<String> {
    let text = |files: Vec<PathBuf>| -> Result<String> {
        let files: Result<Vec<_>> = files.iter().map(|file| read(file)).collect();
        Ok(String::from_utf8_lossy(&files?.concat()).into_owned())
    };

    let mut code = text([vec![src.join("run.rs")], files_below(&src.join("run"))?].concat())?;
    if code.contains("crate::") {
        code = text(files_below(src)?)?;
    }
    Ok(PICTURES
        .iter()
        .fold(code, |code, import| code.replace(import, "")))
}

fn is_linked(edge: &NodeDep) -> bool {
    let mut kinds = edge.dep_kinds.iter();
    kinds.any(|info| info.kind != DependencyKind::Development)
}

fn crate_folder(metadata: &Metadata, node: &Node) -> PathBuf {
    metadata[&node.id].manifest_path.with_file_name("").into()
}

/// The files below `folder` in a fixed order; none if it does not exist.
fn files_below(folder: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    if folder.exists() {
        for entry in WalkDir::new(folder).follow_links(true).sort_by_file_name() {
            let entry = entry?;
            if entry.file_type().is_file() {
                files.push(entry.into_path());
            }
        }
    }
    Ok(files)
}

fn read(file: &Path) -> Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("cannot read {}", file.display()))
}

#[cfg(test)]
pub(super) mod tests;
