//! Builds the release artefacts of docs/operating/install.md from one build of the programs per
//! target.
//!
//! `toolchain` compiles, `payload` collects the files that all artefacts share, and each format
//! arranges them in a `Stage`. Equal programs and an equal commit give equal artefacts.

use std::{
    fs,
    io::Write,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use cargo_metadata::MetadataCommand;
use clap::Args;

pub(crate) use self::toolchain::check_macos;
use self::{
    payload::Payload,
    stage::Stage,
    tools::{output, require},
};

mod deb;
mod image;
mod notices;
mod payload;
mod stage;
#[cfg(test)]
mod tests;
mod toolchain;
mod tools;
mod wheel;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const NODE: &str = "opus-node";
const LIVE: &str = "opus-live";
/// Each program has the name of its crate.
const PROGRAMS: [&str; 3] = [NODE, "opus-apphost", LIVE];
const TARGETS: [&str; 2] = ["x86_64-unknown-linux-musl", "aarch64-unknown-linux-musl"];

/// Options of `dist`.
#[derive(Args, Debug)]
pub(crate) struct DistArgs {
    /// Build only for this target
    #[arg(long, value_parser = TARGETS, default_values = TARGETS)]
    target: Vec<String>,
    /// Package the static programs in this directory instead of building them
    #[arg(long, value_name = "DIR", conflicts_with = "target")]
    programs: Option<PathBuf>,
}

/// Builds all artefacts in `target/dist`, and prints their paths.
pub(crate) fn run(root: &Path, args: &DistArgs, out: &mut impl Write) -> Result<bool> {
    // A missing tool must show before the build, which takes many minutes.
    require("dpkg-deb", "apt install dpkg")?;
    require("zip", "apt install zip")?;
    image::certificates()?;
    let target_dir = target_dir(root)?;
    let dir = target_dir.join("dist");
    if let Some(programs) = &args.programs {
        return package(root, programs, &dir, out).map(|()| true);
    }
    let mut builds = Vec::new();
    for target in &args.target {
        tools::emulator(target)?;
        builds.push((target, toolchain::static_build(root, target)?));
    }
    for (target, mut build) in builds {
        output(&mut build)?;
        package(root, &target_dir.join(target).join("release"), &dir, out)?;
    }
    Ok(true)
}

/// Packages `node`, or else a new release build for this machine, and prints the package's path.
pub(crate) fn run_deb(root: &Path, node: Option<PathBuf>, out: &mut impl Write) -> Result<bool> {
    require("dpkg-deb", "apt install dpkg")?;
    let target_dir = target_dir(root)?;
    if node.is_none() {
        output(toolchain::cargo(root, "build").arg("--release"))?;
    }
    let node = node.unwrap_or_else(|| target_dir.join("release").join(NODE));
    let package = deb::build(root, &Payload::load(root, &node)?, &target_dir.join("deb"))?;
    writeln!(out, "{}", package.display())?;
    Ok(true)
}

/// Installs and runs the artefacts in `target/dist`.
pub(crate) fn check(root: &Path) -> Result<bool> {
    let mut script = Command::new(root.join("tools/xtask/dist/check"));
    let status = script.arg(target_dir(root)?).arg(VERSION).status();
    Ok(status.context("cannot start the check")?.success())
}

fn target_dir(root: &Path) -> Result<PathBuf> {
    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec();
    Ok(metadata.context("cargo metadata")?.target_directory.into())
}

fn package(root: &Path, programs: &Path, dir: &Path, out: &mut impl Write) -> Result<()> {
    let payload = Payload::load(root, &programs.join(NODE))?;
    ensure!(
        payload.glibc_minor.is_none() && payload.programs.len() == PROGRAMS.len(),
        "{} must hold static builds of {PROGRAMS:?}; `cargo xtask deb` packages other builds",
        programs.display()
    );
    for artefact in [
        archive(&payload, dir)?,
        deb::build(root, &payload, dir)?,
        image::build(&payload, dir)?,
        wheel::build(&payload, dir)?,
    ] {
        writeln!(out, "{}", artefact.display())?;
    }
    // Includes the artefacts of earlier runs, since each target can be built on its own.
    let mut names = tools::names_in(dir)?;
    names.retain(|name| name.starts_with("opus"));
    let sums = output(Command::new("sha256sum").args(names).current_dir(dir))?;
    Ok(fs::write(dir.join("SHA256SUMS"), sums)?)
}

/// The archive has the layout of a prefix such as `/usr/local`.
fn archive(payload: &Payload, dir: &Path) -> Result<PathBuf> {
    let name = payload.name();
    let mut stage = Stage::new(dir, payload.time)?;
    stage.add_all(&format!("{name}/bin"), &payload.programs)?;
    stage.add_all(&format!("{name}/share"), &payload.help)?;
    stage.add_all(&format!("{name}/share/doc/{NODE}"), &payload.licences)?;
    let sums = stage.sums("sha256sum")?.replace(&format!("{name}/"), "");
    stage.add(&format!("{name}/SHA256SUMS"), sums)?;
    let path = dir.join(format!("{name}.tar.gz"));
    fs::write(&path, tools::gzip(&stage.tar(0)?)?)?;
    Ok(path)
}
