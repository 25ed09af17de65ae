//! What a test needs from the machine: programs and namespaces. Without them it fails.
//!
//! Such a test has `#[ignore = "needs ..."]`, which puts it into the system tier.

use std::{env, process::Stdio, thread};

use tokio::{process::Command, time::timeout};

use crate::{errors, printed, wait_timeout};

/// Set for a test that runs in namespaces of its own.
const INSIDE: &str = "TEST_IS_ISOLATED";

/// The namespaces of a test, as options of `unshare`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Namespaces(&'static str);

impl Namespaces {
    /// Its own mounts.
    pub const MOUNTS: Self = Self("--map-root-user --mount");
    /// The same for a test that changes its user, which only the real root may do.
    pub const MOUNTS_OF_ROOT: Self = Self("--mount");
    /// Only loopback, on which all ports are free.
    pub const NETWORK: Self = Self("--map-root-user --net");
    /// Only loopback, and every process ends with the test. `/proc` shows other process ids.
    pub const NETWORK_AND_PROCESSES: Self = Self("--map-root-user --net --pid --fork --kill-child");
    /// All of these, with a matching `/proc`.
    pub const ALL: Self =
        Self("--map-root-user --net --mount --pid --fork --kill-child --mount-proc");

    /// Returns true inside the namespaces. Outside, it runs the calling test again inside, panics
    /// if that fails, and returns false. It also panics where the system forbids them.
    pub async fn enter(self) -> bool {
        if is_isolated() {
            return true;
        }

        if let Err(why) = self.repeat_test().await {
            panic!(
                "this test needs namespaces, but `unshare {}` fails: {why}",
                self.0
            );
        }
        false
    }

    /// Runs the calling test inside, and panics if it fails. Errors: the system forbids this.
    pub async fn repeat_test(self) -> Result<(), String> {
        let test = thread::current().name().unwrap_or_default().to_owned();
        match self.command().arg("true").output().await {
            Ok(probe) if probe.status.success() => {}
            refusal => return Err(format!("{refusal:?}")),
        }
        let mut again = self.command();
        again.arg(env::current_exe().map_err(|error| error.to_string())?);
        again.args(["--exact", &test, "--nocapture", "--include-ignored"]);
        let output = timeout(wait_timeout() * 10, again.output()).await;
        let Ok(Ok(output)) = output else {
            panic!("{test} did not end: {output:?}");
        };
        let (printed, errors) = (printed(&output), errors(&output));
        assert!(printed.contains("ok. 1 passed"), "{errors}{printed}");
        eprint!("{errors}");
        Ok(())
    }

    /// A command that runs its further arguments in new namespaces.
    pub fn command(self) -> Command {
        let mut command = Command::new("unshare");
        command.args(self.0.split(' '));
        if self.0.contains("--net") {
            command.args(["sh", "-c", r#"ip link set lo up && "$@""#, "sh"]);
        }
        command
            .env(INSIDE, "1")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        command
    }
}

/// Whether the test runs in namespaces of its own.
pub fn is_isolated() -> bool {
    env::var_os(INSIDE).is_some()
}

/// Whether a program is on the path. An absolute `name` only needs to exist.
pub fn is_installed(name: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join(name).is_file())
}

/// Panics unless all `programs` are installed.
pub fn require_programs(programs: &[&str]) {
    for name in programs {
        assert!(is_installed(name), "this test needs {name}; install it");
    }
}
