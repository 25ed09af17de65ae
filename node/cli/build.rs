//! Passes the text of `--version` to the crate: the version and, in a release build, the commit.
//!
//! Cargo recompiles the whole package whenever this script runs. Development builds therefore
//! ignore git, so that a new commit costs them nothing.

use std::{env, path::Path, process::Command};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");

    let version = env!("CARGO_PKG_VERSION");
    if is_release_build()
        && is_own_repository()
        && let Some(commit) = git(&["rev-parse", "--short=8", "HEAD"])
    {
        watch_head();
        println!("cargo::rustc-env=VERSION_TEXT={version} ({commit})");
    } else {
        println!("cargo::rustc-env=VERSION_TEXT={version}");
    }
}

/// Excludes the profile `demo`, which inherits from `release` but is not optimised.
fn is_release_build() -> bool {
    env::var("PROFILE").is_ok_and(|profile| profile == "release")
        && env::var("OPT_LEVEL").is_ok_and(|level| level != "0")
}

/// Excludes a source archive that was unpacked inside another repository.
fn is_own_repository() -> bool {
    git(&["rev-parse", "--show-prefix"]).is_some_and(|prefix| prefix == "node/cli/")
}

/// Makes cargo run this script again after a commit or a checkout.
fn watch_head() {
    // A packed branch has no file until its next commit, so this watches the whole directory.
    for name in ["HEAD", "refs/heads", "reftable"] {
        // Cargo treats a missing file as changed in every build.
        if let Some(path) = git(&["rev-parse", "--git-path", name])
            && Path::new(&path).exists()
        {
            println!("cargo::rerun-if-changed={path}");
        }
    }
}

/// The output of git in the package's directory; `None` if git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }

    let text = String::from_utf8(output.stdout).ok()?;
    Some(text.trim_end().to_owned())
}
