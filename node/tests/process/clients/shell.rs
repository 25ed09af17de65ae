//! Runs scripts that install and use the clients, as a user would in an empty directory.

use std::{
    env,
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::{process::Command, time::timeout};

use crate::bench::{Bench, PROGRAM, assert_no_panic, chmod, wait_timeout};

/// The root of the repository.
const SRC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Succeeds if the Python client can be installed: the tools exist, and a registry answers.
pub(crate) const HAS_PYTHON: &str = "python3 -c 'import ensurepip, sys; \
    sys.exit(sys.version_info < (3, 9))' && git --version && \
    python3 -m pip download -q --retries 1 --no-deps -d probe cbor2";

/// Like [`HAS_PYTHON`], for the JavaScript client.
pub(crate) const HAS_NODE_JS: &str =
    "node -e 'require(\"node:test\")' && npm view --fetch-retries 1 cbor-x version";

/// Kills what a script has left running.
struct Group(Pid);

impl Drop for Group {
    fn drop(&mut self) {
        // The group is usually empty by now.
        kill_process_group(self.0, Signal::KILL).ok();
    }
}

/// Panics unless `probe` succeeds, which tells a missing tool from a defect.
pub(crate) async fn require(bench: &Bench, probe: &str) {
    if let Err(why) = attempt(bench, probe).await {
        panic!("this test needs a tool or its registry, but `{probe}` fails: {why}");
    }
}

/// Runs a script that must succeed and leave the clients' folders unchanged. Returns its output.
///
/// `SRC` is the repository, and `NODE_PROGRAM` and `opus-node` are the program under test.
pub(crate) async fn run(bench: &Bench, script: &str) -> String {
    let listing = || ["python", "js"].map(|it| files(&Path::new(SRC).join("node/ipc").join(it)));
    let before = listing();
    let output = attempt(bench, script).await;
    let output = output.unwrap_or_else(|why| panic!("{script}\n{why}"));
    assert_no_panic(script, &output);
    assert_eq!(listing(), before, "the script wrote into the checkout");
    output
}

/// Returns the output of the script, as an error if it fails or hangs.
async fn attempt(bench: &Bench, script: &str) -> Result<String, String> {
    let log = File::create(bench.path("script.log")).unwrap();
    let path = env::var("PATH").unwrap_or_default();
    // The environment stays, because package managers find their registries through it.
    let mut bash = Command::new("bash");
    bash.args(["-ec", script])
        .current_dir(bench.path(""))
        .env("SRC", SRC)
        .env("NODE_PROGRAM", PROGRAM)
        .env("PATH", format!("{}:{path}", wrapper(bench).display()))
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .env("no_proxy", no_proxy())
        .stdin(Stdio::null())
        .stdout(log.try_clone().unwrap())
        .stderr(log)
        .process_group(0);
    let mut child = bash.spawn().unwrap();
    let pid = i32::try_from(child.id().unwrap()).unwrap();
    let _group = Group(Pid::from_raw(pid).unwrap());
    let status = timeout(wait_timeout() * 6, child.wait()).await;
    let output = String::from_utf8_lossy(&fs::read(bench.path("script.log")).unwrap()).into_owned();
    match status {
        Ok(Ok(status)) if status.success() => Ok(output),
        failure => Err(format!("{failure:?}\n{output}")),
    }
}

/// The hosts that are reached without a proxy, with loopback among them.
fn no_proxy() -> String {
    let hosts = env::var("no_proxy").or_else(|_| env::var("NO_PROXY"));
    format!("localhost,127.0.0.1,{}", hosts.unwrap_or_default())
}

/// Returns a directory with an `opus-node` that does not see the user's settings.
fn wrapper(bench: &Bench) -> PathBuf {
    let (home, program) = (bench.path(""), PROGRAM);
    let script = format!(
        "#!/bin/sh\nexec env -i HOME='{}' '{program}' \"$@\"\n",
        home.display()
    );
    let path = bench.path("bin/opus-node");
    fs::create_dir_all(bench.path("bin")).unwrap();
    fs::write(&path, script).unwrap();
    chmod(&path, 0o755);
    bench.path("bin")
}

/// All paths below `dir`, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut all: Vec<_> = paths
        .flat_map(|it| [files(&it), vec![it]].concat())
        .collect();
    all.sort();
    all
}
