//! Builds the Debian package of the node and its programs from the files in `node/package`.

use std::{
    fs::{self, Permissions},
    io::Write,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};
use cargo_metadata::MetadataCommand;

const PACKAGE: &str = "opus-node";
/// Further programs, in the same directory as the node. Only the second is optional.
const HOST: &str = "opus-apphost";
const LIVE: &str = "opus-live";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const CONFIGURATION: &str = "etc/opus/opus.toml";

/// Files of `node/package`, and their places in the package.
const COPIED: [(&str, &str); 3] = [
    ("opus.toml", CONFIGURATION),
    ("opus-node.service", "lib/systemd/system/opus-node.service"),
    ("opus-node.sysusers", "usr/lib/sysusers.d/opus-node.conf"),
];

/// Shells, and the places of their completions.
const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "usr/share/bash-completion/completions/opus-node"),
    ("fish", "usr/share/fish/vendor_completions.d/opus-node.fish"),
    ("zsh", "usr/share/zsh/vendor-completions/_opus-node"),
];

/// The tree of files that becomes the package.
struct Stage {
    dir: PathBuf,
    /// Installed files, relative to `dir`.
    files: Vec<String>,
    size_kib: usize,
}

/// Packages `binary`, or else a new release build, and prints the path of the package.
pub(crate) fn run(root: &Path, binary: Option<PathBuf>, out: &mut impl Write) -> Result<bool> {
    let metadata = MetadataCommand::new().current_dir(root).no_deps().exec();
    let target = metadata.context("cargo metadata")?.target_directory;
    let target = target.as_std_path();
    let binary = if let Some(binary) = binary {
        std::path::absolute(binary)?
    } else {
        let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        cargo.args(["build", "--release", "--locked"]);
        cargo.args(["--package", PACKAGE, "--package", HOST, "--package", LIVE]);
        output(cargo.current_dir(root))?;
        target.join("release").join(PACKAGE)
    };
    let package = build(root, &binary, &target.join("deb"))?;
    writeln!(out, "{}", package.display())?;
    Ok(true)
}

fn build(root: &Path, binary: &Path, dir: &Path) -> Result<PathBuf> {
    let source = root.join("node/package");
    let mut programs = read(binary)?;
    let architecture = architecture(&programs).with_context(|| binary.display().to_string())?;
    let mut stage = Stage::new(dir.join("stage"))?;
    stage.install("usr/bin/opus-node", &programs, 0o755)?;
    for name in [HOST, LIVE] {
        let path = binary.with_file_name(name);
        if name == HOST || path.exists() {
            let program = read(&path)?;
            stage.install(&format!("usr/bin/{name}"), &program, 0o755)?;
            programs.extend(program);
        }
    }
    for (name, place) in COPIED {
        stage.install(place, &read(&source.join(name))?, 0o644)?;
    }
    for (shell, place) in COMPLETIONS {
        let script = output(Command::new(binary).args(["completions", shell]))?;
        stage.install(place, &script, 0o644)?;
    }
    let docs = "usr/share/doc/opus-node";
    stage.install(&format!("{docs}/copyright"), &copyright(root)?, 0o644)?;
    let changelog = root.join("docs/changelog.md");
    let changelog = output(Command::new("gzip").arg("-9nc").arg(changelog))?;
    stage.install(&format!("{docs}/changelog.gz"), &changelog, 0o644)?;

    // Debian sorts `~` before the end of a version, as Cargo does with `-`.
    let version = VERSION.replacen('-', "~", 1);
    let control = String::from_utf8(read(&source.join("debian/control"))?)?
        .replace("@VERSION@", &version)
        .replace("@ARCHITECTURE@", architecture)
        .replace("@SIZE@", &stage.size_kib.to_string())
        .replace("@DEPENDS@", &libc(&programs));
    stage.write("DEBIAN/control", control.as_bytes(), 0o644)?;
    let conffiles = format!("/{CONFIGURATION}\n");
    stage.write("DEBIAN/conffiles", conffiles.as_bytes(), 0o644)?;
    let summed = stage.files.iter().filter(|file| *file != CONFIGURATION);
    let sums = output(Command::new("md5sum").args(summed).current_dir(&stage.dir))?;
    stage.write("DEBIAN/md5sums", &sums, 0o644)?;
    for script in ["postinst", "prerm", "postrm"] {
        let content = read(&source.join("debian").join(script))?;
        stage.write(&format!("DEBIAN/{script}"), &content, 0o755)?;
    }
    let package = dir.join(format!("{PACKAGE}_{version}_{architecture}.deb"));
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.args(["--root-owner-group", "--build"]);
    output(dpkg.arg(&stage.dir).arg(&package))?;
    fs::remove_dir_all(&stage.dir)?;
    Ok(package)
}

impl Stage {
    fn new(dir: PathBuf) -> Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(&dir).with_context(|| format!("cannot clear {}", dir.display()))?;
        }
        Ok(Self {
            dir,
            files: Vec::new(),
            size_kib: 0,
        })
    }

    fn install(&mut self, place: &str, content: &[u8], mode: u32) -> Result<()> {
        self.files.push(place.to_owned());
        self.size_kib += content.len().div_ceil(1 << 10);
        self.write(place, content, mode)
    }

    /// Sets all modes explicitly, so that the builder's umask does not reach the package.
    fn write(&self, place: &str, content: &[u8], mode: u32) -> Result<()> {
        let path = self.dir.join(place);
        let parents = || path.ancestors().skip(1);
        let write = || {
            parents().take(1).try_for_each(fs::create_dir_all)?;
            for dir in parents().take_while(|dir| dir.starts_with(&self.dir)) {
                fs::set_permissions(dir, Permissions::from_mode(0o755))?;
            }
            fs::write(&path, content)?;
            fs::set_permissions(&path, Permissions::from_mode(mode))
        };
        write().with_context(|| format!("cannot write {}", path.display()))
    }
}

/// Debian's name for the architecture of a 64-bit, little-endian ELF file.
fn architecture(program: &[u8]) -> Result<&'static str> {
    let is_elf = program.starts_with(b"\x7fELF\x02\x01");
    ensure!(is_elf, "not a 64-bit Linux program");
    match program.get(18..20) {
        Some([62, 0]) => Ok("amd64"),
        Some([183, 0]) => Ok("arm64"),
        Some([243, 0]) => Ok("riscv64"),
        machine => bail!("unknown ELF machine {machine:?}; amd64, arm64 and riscv64 are supported"),
    }
}

/// The dependency on the C library: the highest symbol version that the programs name.
/// `libc6` brings along `libgcc-s1`, the only other library that they need.
fn libc(program: &[u8]) -> String {
    let minor = |name: &[u8]| {
        let version = std::str::from_utf8(name.strip_prefix(b"GLIBC_2.")?).ok()?;
        version.split('.').next()?.parse::<u32>().ok()
    };
    match program.split(|byte| *byte == 0).filter_map(minor).max() {
        Some(minor) => format!("libc6 (>= 2.{minor})"),
        None => "libc6".to_owned(),
    }
}

/// The file `copyright` in Debian's machine-readable format.
fn copyright(root: &Path) -> Result<Vec<u8>> {
    let mit = String::from_utf8(read(&root.join("LICENSE-MIT"))?)?;
    let (_, rest) = mit
        .split_once("Copyright (c) ")
        .context("LICENSE-MIT names no holder")?;
    let (holder, terms) = rest
        .split_once("\n\n")
        .context("LICENSE-MIT has no terms")?;
    let terms = terms
        .trim_end()
        .replace("\n\n", "\n.\n")
        .replace('\n', "\n ");
    let text = format!(
        "Format: https://www.debian.org/doc/packaging-manuals/copyright-format/1.0/\n\
         Upstream-Name: Opus\n\
         Comment: The programs are linked with the Rust crates that Cargo.lock lists, which are\n \
         under their own licenses. opus-live embeds hls.js, which is under Apache-2.0.\n\n\
         Files: *\nCopyright: {holder}\nLicense: Expat or Apache-2.0\n\n\
         License: Expat\n {terms}\n\n\
         License: Apache-2.0\n The complete text is in /usr/share/common-licenses/Apache-2.0.\n"
    );
    Ok(text.into_bytes())
}

fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// The standard output of a command that must succeed.
fn output(command: &mut Command) -> Result<Vec<u8>> {
    let name = command.get_program().display().to_string();
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start {name}; is it installed?"))?;
    ensure!(output.status.success(), "{name} failed: {}", output.status);
    Ok(output.stdout)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depends_on_the_highest_symbol_version() {
        let names = b"\0GLIBC_2.2.5\0GLIBC_2.34\0GLIBC_2.9\0GLIBC_2.x\0";
        assert_eq!(libc(names), "libc6 (>= 2.34)");
        assert!(architecture(b"#!/bin/sh\n").is_err());
    }

    #[test]
    fn package_has_all_files_and_belongs_to_root() {
        if Command::new("dpkg-deb").arg("--version").output().is_err() {
            println!("SKIP: dpkg-deb is not installed");
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let root = crate::workspace::root().unwrap();
        // Its completions are its arguments.
        let binary = dir.path().join(PACKAGE);
        for link in [&binary, &dir.path().join(HOST), &dir.path().join(LIVE)] {
            std::os::unix::fs::symlink("/bin/echo", link).unwrap();
        }
        let package = build(&root, &binary, dir.path()).unwrap();
        let show = |what| {
            let shown = output(Command::new("dpkg-deb").arg(what).arg(&package)).unwrap();
            String::from_utf8(shown).unwrap()
        };
        let (fields, contents) = (show("--field"), show("--contents"));
        assert!(
            fields.contains("\nDepends: libc6 (>= 2.") && !fields.contains('@'),
            "{fields}"
        );
        assert!(contents.lines().all(|line| line.contains(" root/root ")));
        let mode = |place: &str| {
            let line = contents.lines().find(|line| line.ends_with(place));
            line.map(|line| &line[..10])
        };
        for program in [PACKAGE, HOST, LIVE].map(|name| format!("./usr/bin/{name}")) {
            assert_eq!(mode(&program), Some("-rwxr-xr-x"), "{program}");
        }
        for (_, place) in COPIED.iter().chain(&COMPLETIONS) {
            assert_eq!(mode(place), Some("-rw-r--r--"), "{place}");
        }
    }
}
