//! Checks the golden vectors of opus-ipc, which clients in every language must match.
//!
//! The files are the source. This task runs that crate's tests of them. In write mode, it also
//! derives each vector's `value` from its `hex`.

use std::{io::Write, path::Path, process::Command};

use anyhow::{Context, Result};

/// The tests of the vectors.
const TEST: &str = "vectors::";

/// Makes those tests write the values before they compare them.
const WRITE: &str = "OPUS_VECTORS_WRITE";

/// Writes the values unless `check` is set, and returns whether all vectors pass.
pub(crate) fn run(root: &Path, check: bool, out: &mut impl Write) -> Result<bool> {
    writeln!(
        out,
        "opus-ipc: {} the golden vectors",
        if check { "checking" } else { "writing" }
    )?;
    out.flush()?;
    let mut command = Command::new("cargo");
    command.args([
        "test",
        "--quiet",
        "--package",
        "opus-ipc",
        "--test",
        "ipc",
        TEST,
    ]);
    if check {
        command.env_remove(WRITE);
    } else {
        command.env(WRITE, "1");
    }
    let status = command
        .current_dir(root)
        .status()
        .context("cannot start cargo")?;
    Ok(status.success())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::workspace;

    #[test]
    fn tests_exist_and_support_write_mode() {
        let path = workspace::root()
            .unwrap()
            .join("node/ipc/tests/ipc/vectors.rs");
        let text = fs::read_to_string(path).unwrap();
        assert!(text.contains(WRITE));
    }
}
