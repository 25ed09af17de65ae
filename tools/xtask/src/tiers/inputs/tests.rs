//! Changes one input at a time in a small workspace, whose registry is a folder.

use tempfile::TempDir;

use super::*;

const WORKSPACE: &str = "[workspace]\nresolver = '3'\nmembers = ['cli']\nexclude = ['vendor']\n";

const CONFIG: &str = "[source.crates-io]\nreplace-with = 'folder'\n\
    [source.folder]\ndirectory = 'vendor'\n";

const RUN: &str = "use opus_lab::{TreeReport, TreeView};\nuse opus_sim::Scenario;\n";

pub(in crate::tiers) struct Workspace {
    folder: TempDir,
    host: HostFacts,
    arguments: Vec<String>,
}

impl Workspace {
    pub(in crate::tiers) fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let host = HostFacts {
            versions: b"rustc 1".to_vec(),
            variables: BTreeMap::new(),
            data: folder.path().join("data"),
        };
        let workspace = Self {
            folder,
            host,
            arguments: vec!["--ci".to_owned()],
        };

        let driver = "opus-sim.path = '../sim'\nopus-lab.path = '../lab'\n";
        workspace.package("cli", DRIVER, driver);
        workspace.package("sim", "opus-sim", "opus-core.path = '../core'\n");
        workspace.package("core", "opus-core", "dice = '1'\n");
        workspace.package("lab", "opus-lab", "opus-node.path = '../node'\n");
        workspace.package("node", "opus-node", "");
        workspace.package("vendor/dice", "dice", "[features]\nloaded = []\n");
        for (file, text) in [
            ("Cargo.toml", WORKSPACE),
            (".cargo/config.toml", CONFIG),
            ("vendor/dice/.cargo-checksum.json", r#"{"files":{}}"#),
            ("cli/src/run.rs", RUN),
            ("sim/src/lib.rs", r#"include_str!("../../table.txt");"#),
            ("table.txt", ""),
            ("testnet/scenarios/one.toml", "matrix = 'delays.txt'\n"),
            ("testnet/scenarios/delays.txt", ""),
        ] {
            workspace.append(file, text);
        }
        workspace
    }

    fn package(&self, dir: &str, name: &str, dependencies: &str) {
        let head = format!("[package]\nname = '{name}'\nversion = '1.0.0'\nedition = '2024'\n");
        let manifest = format!("{head}[dependencies]\n{dependencies}");
        self.append(&format!("{dir}/Cargo.toml"), &manifest);
        self.append(&format!("{dir}/src/lib.rs"), "");
    }

    pub(in crate::tiers) fn root(&self) -> PathBuf {
        self.folder.path().canonicalize().unwrap()
    }

    pub(in crate::tiers) fn append(&self, file: &str, text: &str) {
        let file = self.folder.path().join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(&file, fs::read_to_string(&file).unwrap_or_default() + text).unwrap();
    }

    fn hash(&self) -> Option<String> {
        let inputs = Inputs::read(&self.root(), &self.host).unwrap();
        inputs.hash("one", &self.arguments).unwrap()
    }

    fn is_changed_by(&mut self, change: impl FnOnce(&mut Self)) -> bool {
        let before = self.hash().unwrap();
        change(self);
        self.hash().unwrap() != before
    }

    fn depends_on(&mut self, file: &str) -> bool {
        self.is_changed_by(|workspace| workspace.append(file, "\n"))
    }

    fn set(&mut self, variable: &str) {
        self.host.variables.insert(variable.into(), "1".into());
    }
}

#[test]
#[ignore = "slow"]
fn each_input_file_changes_the_hash() {
    let mut workspace = Workspace::new();
    for file in [
        "testnet/scenarios/one.toml",
        "testnet/scenarios/samples/one.ci.toml",
        "testnet/scenarios/delays.txt",
        "data/graphs/0.alt",
        "Cargo.toml",
        ".cargo/config.toml",
        "cli/src/lib.rs",
        "cli/src/run/sweep.rs",
        "sim/Cargo.toml",
        "sim/build.rs",
        "core/src/lib.rs",
        "core/src/new.rs",
        "table.txt",
    ] {
        assert!(workspace.depends_on(file), "{file}");
    }
}

#[test]
#[ignore = "slow"]
fn compiler_variables_and_arguments_change_the_hash() {
    let mut workspace = Workspace::new();
    assert!(workspace.is_changed_by(|workspace| workspace.host.versions.push(b'1')));
    assert!(workspace.is_changed_by(|workspace| workspace.arguments.clear()));
    for variable in ["OPUS_SEED", "RUSTFLAGS", "CARGO_PROFILE_DEV_OPT_LEVEL"] {
        let is_changed = workspace.is_changed_by(|workspace| workspace.set(variable));
        assert!(is_changed, "{variable}");
    }
}

#[test]
#[ignore = "slow"]
fn version_and_features_of_a_library_change_the_hash() {
    let mut workspace = Workspace::new();
    let feature = "dice = { version = '1', features = ['loaded'] }\n";
    assert!(workspace.is_changed_by(|workspace| workspace.append("node/Cargo.toml", feature)));

    assert!(workspace.is_changed_by(|workspace| {
        let manifest = workspace.folder.path().join("vendor/dice/Cargo.toml");
        let text = fs::read_to_string(&manifest).unwrap();
        fs::write(manifest, text.replace("1.0.0", "1.0.1")).unwrap();
        fs::remove_file(workspace.folder.path().join("Cargo.lock")).unwrap();
    }));
}

#[test]
#[ignore = "slow"]
fn hash_ignores_the_node_the_docs_and_the_clones_path() {
    let mut workspace = Workspace::new();
    for file in [
        "node/src/lib.rs",
        "lab/src/lib.rs",
        "sim/tests/sim.rs",
        "docs/index.md",
        "testnet/scenarios/other.toml",
        "testnet/scenarios/samples/other.ci.toml",
    ] {
        assert!(!workspace.depends_on(file), "{file}");
    }
    for variable in ["HOME", "OPUS_DATA", "CARGO_TARGET_DIR"] {
        workspace.set(variable);
    }
    assert_eq!(workspace.hash(), Workspace::new().hash());
}

#[test]
#[ignore = "slow"]
fn node_is_an_input_once_scenarios_may_run_it() {
    for (file, code) in [
        ("cli/src/run/lab.rs", "use opus_lab::Lab;"),
        ("cli/src/run.rs", "use crate::town;"),
    ] {
        let mut workspace = Workspace::new();
        workspace.append("cli/src/town.rs", "use opus_lab::Lab;");
        assert!(!workspace.depends_on("node/src/lib.rs"));

        workspace.append(file, code);
        assert!(workspace.depends_on("node/src/lib.rs"), "{code}");
    }
}

#[test]
#[ignore = "slow"]
fn scenario_that_bounds_a_measurement_has_no_hash() {
    let workspace = Workspace::new();
    workspace.append("testnet/scenarios/one.toml", "wall_s_max = 600\n");
    assert_eq!(workspace.hash(), None);
}

#[test]
#[ignore = "may download the sources of Wasmtime"]
fn our_scenarios_depend_on_the_protocols_but_not_the_node() {
    let root = workspace::root().unwrap();
    let metadata = workspace::metadata(&root).unwrap();
    let crates = crates(&metadata).unwrap();
    let has = |name: &str| crates.iter().any(|node| *metadata[&node.id].name == name);

    for name in ["opus-sim", "opus-market", "opus-text", "rand", "mockalloc"] {
        assert!(has(name), "{name}");
    }
    for name in ["opus-node", "opus-runtime", "opus-ipc", "libp2p"] {
        assert!(!has(name), "{name}");
    }
}
