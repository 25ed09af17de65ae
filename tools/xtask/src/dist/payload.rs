//! The files that all artefacts share: programs, completions, manual pages and licences.

use std::{env, path::Path, process::Command, time::UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};

use super::{
    LIVE, NODE, PROGRAMS, VERSION, notices,
    stage::Files,
    tools::{emulator, gzip, read, text},
};

/// Shells, and the places of their completions below `share`.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "bash-completion/completions/opus-node"),
    ("fish", "fish/vendor_completions.d/opus-node.fish"),
    ("zsh", "zsh/vendor-completions/_opus-node"),
];

pub(super) struct Payload {
    /// Rust's name for the processor.
    pub(super) processor: &'static str,
    /// Its name in Debian and in images.
    pub(super) architecture: &'static str,
    /// The oldest glibc 2.x that runs the programs; `None` if they are static.
    pub(super) glibc_minor: Option<u32>,
    /// The time of all files, in seconds since 1970.
    pub(super) time: u64,
    pub(super) programs: Files,
    /// Completions and manual pages, relative to `share`.
    pub(super) help: Files,
    pub(super) licences: Files,
}

impl Payload {
    /// Reads `node` and the programs next to it, of which `opus-live` may be absent.
    pub(super) fn load(root: &Path, node: &Path) -> Result<Self> {
        let node = std::path::absolute(node)?;
        let names = processor_names(&read(&node)?);
        let (processor, architecture) = names.with_context(|| node.display().to_string())?;
        let mut programs = Files::new();
        let mut help = Files::new();
        for name in PROGRAMS {
            let path = match name {
                NODE => node.clone(),
                _ => node.with_file_name(name),
            };
            if name != LIVE || path.exists() {
                programs.insert(name.to_owned(), read(&path)?);
                let page = manual(name, &run(&path, processor, &["--help"])?);
                help.insert(format!("man/man1/{name}.1.gz"), gzip(page.as_bytes())?);
            }
        }
        for (shell, place) in COMPLETIONS {
            let script = run(&node, processor, &["completions", shell])?;
            help.insert(place.to_owned(), script.into());
        }
        let glibc_minor = programs.values().filter_map(|it| glibc_minor(it)).max();
        let library = if glibc_minor.is_some() { "gnu" } else { "musl" };
        Ok(Self {
            processor,
            architecture,
            glibc_minor,
            time: source_time(root)?,
            programs,
            help,
            licences: notices::collect(root, &format!("{processor}-unknown-linux-{library}"))?,
        })
    }

    /// The name of the archive and the image, without an extension.
    pub(super) fn name(&self) -> String {
        format!("opus-{VERSION}-{}-linux", self.processor)
    }
}

/// Rust's and Debian's name for the processor of a 64-bit, little-endian ELF file.
fn processor_names(program: &[u8]) -> Result<(&'static str, &'static str)> {
    let is_elf = program.starts_with(b"\x7fELF\x02\x01");
    ensure!(is_elf, "not a 64-bit Linux program");
    match program.get(18..20) {
        Some([62, 0]) => Ok(("x86_64", "amd64")),
        Some([183, 0]) => Ok(("aarch64", "arm64")),
        Some([243, 0]) => Ok(("riscv64gc", "riscv64")),
        machine => bail!("unknown ELF machine {machine:?}; amd64, arm64 and riscv64 are supported"),
    }
}

/// The program's output, in an empty environment because `--help` quotes variables.
fn run(program: &Path, processor: &str, args: &[&str]) -> Result<String> {
    let mut command = Command::new("env");
    command.env_clear();
    command.env("PATH", env::var_os("PATH").unwrap_or_default());
    let printed = text(command.args(emulator(processor)?).arg(program).args(args));
    Ok(printed.with_context(|| format!("cannot run {}", program.display()))? + "\n")
}

/// The output of `--help` as a manual page.
fn manual(name: &str, help: &str) -> String {
    let help = help.replace('\\', "\\e").replace('-', "\\-");
    let (summary, rest) = help.split_once('\n').unwrap_or((&help, ""));
    // A line that began with a full stop would be a request to the formatter.
    let rest = rest.trim().replace('\n', "\n\\&");
    format!(
        ".TH {name} 1 \"\" \"Opus {VERSION}\"\n.SH NAME\n{name} \\- {summary}\n\
         .SH DESCRIPTION\n.nf\n{rest}\n.fi\n"
    )
}

/// The highest symbol version that a program names.
fn glibc_minor(program: &[u8]) -> Option<u32> {
    let minor = |name: &[u8]| {
        let version = std::str::from_utf8(name.strip_prefix(b"GLIBC_2.")?).ok()?;
        version.split('.').next()?.parse().ok()
    };
    program.split(|byte| *byte == 0).filter_map(minor).max()
}

/// The time of the last commit or, in sources without git, of the changelog.
fn source_time(root: &Path) -> Result<u64> {
    let mut git = Command::new("git");
    if let Ok(time) = text(git.args(["log", "-1", "--format=%ct"]).current_dir(root)) {
        return Ok(time.parse()?);
    }
    let changed = root.join("docs/changelog.md").metadata()?.modified()?;
    Ok(changed.duration_since(UNIX_EPOCH)?.as_secs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_on_the_highest_symbol_version() {
        let names = b"\0GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0GLIBC_2.x\0";
        assert_eq!(glibc_minor(names), Some(34));
        assert!(processor_names(b"#!/bin/sh\n").is_err());
    }
}
