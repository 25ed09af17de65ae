//! Runs the system's tools and reads files, with errors that name what is missing.

use std::{
    env, fs,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};

/// Fails unless `program` is on the path. `install` is the command that provides it.
pub(super) fn require(program: &str, install: &str) -> Result<()> {
    let path = env::var_os("PATH").unwrap_or_default();
    let found = env::split_paths(&path).any(|dir| dir.join(program).is_file());
    ensure!(found, "{program} is missing; run `{install}`");
    Ok(())
}

/// The program that runs those of `target` here; `None` if they run by themselves.
pub(super) fn emulator(target: &str) -> Result<Option<String>> {
    let processor = target.split('-').next().unwrap_or(target);
    if processor.starts_with(env::consts::ARCH) {
        return Ok(None);
    }
    let emulator = format!("qemu-{processor}");
    require(&emulator, "apt install qemu-user")?;
    Ok(Some(emulator))
}

/// The standard output of a command that must succeed.
pub(super) fn output(command: &mut Command) -> Result<Vec<u8>> {
    let name = command.get_program().display().to_string();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start {name}; is it installed?"))?;
    ensure!(output.status.success(), "{name} failed: {}", output.status);
    Ok(output.stdout)
}

/// Like [`output`], as text without the final line break.
pub(super) fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8(output(command)?)?.trim_end().to_owned())
}

pub(super) fn gzip(content: &[u8]) -> Result<Vec<u8>> {
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, content)?;
    output(Command::new("gzip").arg("-9nc").arg(file.path()))
}

pub(super) fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

pub(super) fn read_text(path: &Path) -> Result<String> {
    Ok(String::from_utf8_lossy(&read(path)?).into_owned())
}

/// The entries of `dir`, sorted.
pub(super) fn names_in(dir: &Path) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        names.push(entry?.file_name().display().to_string());
    }
    names.sort();
    Ok(names)
}
