//! Compiles the programs for other targets. Zig supplies their C compiler and C library.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};

use super::{
    PROGRAMS,
    tools::{output, require, text},
};

const INSTALL_ZIG: &str = "pip install -r tools/xtask/dist/requirements.txt";

/// Runs `cargo check` on the programs for macOS. Linking them would need Apple's SDK.
pub(crate) fn check_macos(root: &Path) -> Result<bool> {
    output(cross(root, "check", "aarch64-apple-darwin")?.arg("--keep-going"))?;
    Ok(true)
}

/// The command that builds static programs. Errors: a tool or the target is missing.
pub(super) fn static_build(root: &Path, target: &str) -> Result<Command> {
    let mut build = cross(root, "zigbuild", target)?;
    build.args(["--release", "--keep-going"]);
    // The start files and the C library are Zig's, whether or not rustup has brought its own.
    // Zig ignores `-static-pie`, so without `-pie` the programs would load at a fixed address.
    build.env("RUSTFLAGS", "-Clink-self-contained=no -Clink-arg=-pie");
    // By default mimalloc maps 1 GiB as writable, which exceeds a component's `RLIMIT_DATA`.
    build.env("MIMALLOC_DEFINES", "MI_DEFAULT_ARENA_EAGER_COMMIT=0");
    Ok(build)
}

/// A subcommand of Cargo, applied to the programs.
pub(super) fn cargo(root: &Path, subcommand: &str) -> Command {
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    for_programs(Command::new(cargo), root, subcommand)
}

pub(super) fn sysroot() -> Result<PathBuf> {
    Ok(text(Command::new("rustc").args(["--print", "sysroot"]))?.into())
}

/// The installation of Zig that `cargo-zigbuild` prefers.
pub(super) fn zig_dir() -> Result<PathBuf> {
    let script = "import ziglang; print(ziglang.__path__[0])";
    let dir = text(Command::new("python3").args(["-c", script]));
    let dir = dir.with_context(|| format!("Zig is missing; run `{INSTALL_ZIG}`"))?;
    Ok(dir.into())
}

fn cross(root: &Path, subcommand: &str, target: &str) -> Result<Command> {
    require("cargo-zigbuild", INSTALL_ZIG)?;
    zig_dir()?;
    let mut command = for_programs(Command::new("cargo-zigbuild"), root, subcommand);
    command.args(["--target", target]);
    let installed = sysroot()?.join("lib/rustlib");
    if !installed.join(target).exists() {
        ensure!(
            installed.join("src/rust/library").exists(),
            "Rust's library for {target} is missing; run `rustup target add {target}`, or \
             install the component rust-src"
        );
        command.arg("-Zbuild-std").env("RUSTC_BOOTSTRAP", "1");
    }
    Ok(command)
}

fn for_programs(mut cargo: Command, root: &Path, subcommand: &str) -> Command {
    // `cargo run` sets these for this program. ring watches them, and would be built again.
    for (name, _) in env::vars_os() {
        let name = name.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name == "CARGO_MANIFEST_DIR" || name == "OUT_DIR" {
            cargo.env_remove(&*name);
        }
    }
    cargo.current_dir(root).args([subcommand, "--locked"]);
    cargo.args(PROGRAMS.map(|name| format!("--package={name}")));
    cargo
}
