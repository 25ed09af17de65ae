//! Checks or regenerates the golden vectors of opus-ipc, which clients in every language must
//! match.
//!
//! A test in that crate generates the vectors and compares them with the committed files. This task
//! runs that test, optionally in write mode.

use std::{io::Write, path::Path, process::Command};

use anyhow::{Context, Result};

/// The test that generates the vectors.
const TEST: &str = "committed_vectors_match_generated_ones";

/// Makes that test write the vectors before it compares them.
const WRITE: &str = "OPUS_VECTORS_WRITE";

/// Regenerates the vectors, or only compares them if `check` is set. Returns whether that
/// succeeded.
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
    fn generating_test_exists_and_supports_write_mode() {
        let path = workspace::root()
            .unwrap()
            .join("node/ipc/tests/ipc/vectors.rs");
        let text = fs::read_to_string(path).unwrap();
        assert!(text.contains(&format!("fn {TEST}()")));
        assert!(text.contains(WRITE));
    }
}
