//! Runs steps in sequence, continues after failures, and prints a summary.

use std::{env, io::Write, path::Path, process::Command};

use anyhow::{Context, Result};

/// The steps run so far, each with its name and whether it passed.
#[derive(Debug, Default)]
pub(crate) struct Steps(Vec<(String, bool)>);

impl Steps {
    /// Runs cargo with `arguments` in `root` and records the result.
    pub(crate) fn run(
        &mut self,
        root: &Path,
        out: &mut impl Write,
        name: &str,
        arguments: &[&str],
    ) -> Result<()> {
        writeln!(out, "== {name}: cargo {}", arguments.join(" "))?;
        out.flush()?;
        let status = cargo(root)
            .args(arguments)
            .status()
            .context("cannot start cargo")?;
        self.note(name, status.success());
        Ok(())
    }

    pub(crate) fn note(&mut self, name: &str, ok: bool) {
        self.0.push((name.to_owned(), ok));
    }

    /// Prints the table. Returns whether every step passed.
    pub(crate) fn summary(&self, out: &mut impl Write) -> Result<bool> {
        writeln!(out, "== summary")?;
        for (name, ok) in &self.0 {
            writeln!(out, "{}  {name}", if *ok { "ok    " } else { "FAILED" })?;
        }
        Ok(self.0.iter().all(|(_, ok)| *ok))
    }
}

/// Cargo in `root`.
pub(crate) fn cargo(root: &Path) -> Command {
    let mut cargo = command("cargo");
    cargo.current_dir(root);
    cargo
}

/// A command without the variables by which `cargo run` describes this crate. Some build scripts
/// watch them, so their crates would compile again.
pub(crate) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            command.env_remove(&*name);
        }
    }
    command.env_remove("OUT_DIR").env_remove("TARGET");
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_fails_summary_without_stopping_others() {
        let mut steps = Steps::default();
        let mut out = Vec::new();
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        steps
            .run(root, &mut out, "bad", &["no-such-command"])
            .unwrap();
        steps.run(root, &mut out, "good", &["--version"]).unwrap();
        assert!(!steps.summary(&mut out).unwrap());
        let text = String::from_utf8(out).unwrap();
        assert!(
            text.ends_with("== summary\nFAILED  bad\nok      good\n"),
            "{text}"
        );
    }

    #[test]
    fn summary_passes_when_all_steps_pass() {
        let mut steps = Steps::default();
        steps.note("one", true);
        assert!(steps.summary(&mut Vec::new()).unwrap());
    }
}
