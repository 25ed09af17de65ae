//! What a test needs from the machine: programs and namespaces. Without them it prints SKIP.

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
    /// if that fails, and returns false. Where the system forbids them, the test is skipped.
    pub async fn enter(self) -> bool {
        if is_isolated() {
            return true;
        }
        match self.repeat_test().await {
            Ok(()) => {}
            Err(why) if self == Self::MOUNTS_OF_ROOT => eprintln!("SKIP: not root: {why}"),
            Err(why) => skip("OPUS_REQUIRE_NETNS", &format!("no namespaces here: {why}")),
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

/// Whether all `programs` are on the path. Otherwise calls [`skip`] with `variable`.
pub fn has_programs(variable: &str, programs: &[&str]) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    let exists = |name: &str| env::split_paths(&path).any(|dir| dir.join(name).is_file());
    let missing = programs.iter().find(|name| !exists(name));
    if let Some(name) = missing {
        skip(variable, &format!("{name} is not installed"));
    }
    missing.is_none()
}

/// Reports a skipped test. Panics if the environment has `variable`.
pub fn skip(variable: &str, reason: &str) {
    assert!(
        env::var_os(variable).is_none(),
        "{variable} is set, but {reason}"
    );
    eprintln!("SKIP: {reason}");
}
