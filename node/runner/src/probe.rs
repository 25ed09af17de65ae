//! Tries the sandbox in a child process.

use std::{io, process::Stdio};

use tokio::process::Command;

use super::launch::OWN_NAME;

/// Describes each part of the sandbox that this system lacks. Errors: it cannot be entered.
pub(super) async fn sandbox_gaps() -> io::Result<Vec<String>> {
    let mut command = Command::new(crate::sys::OWN_PROGRAM);
    command.arg0(OWN_NAME);
    command.args(["component", "--probe"]).env_clear();
    command.stdin(Stdio::null()).kill_on_drop(true);

    let cause = match command.output().await {
        Ok(output) if output.status.success() => {
            let text = String::from_utf8_lossy(&output.stdout);
            return Ok(text.lines().map(str::to_owned).collect());
        }
        Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        Err(error) => error.to_string(),
    };
    Err(io::Error::other(format!(
        "the sandbox does not start: {cause}"
    )))
}
