//! Builds the Debian package from the payload and the files in `node/package`.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;

use super::{
    NODE, VERSION, notices,
    payload::Payload,
    stage::Stage,
    tools::{gzip, output, read, read_text, text},
};

const CONFIGURATION: &str = "etc/opus/opus.toml";
const DOCS: &str = "usr/share/doc/opus-node";
/// Debian requires an address, and the project has none. `DEBEMAIL` replaces this reserved one.
const NO_ADDRESS: &str = "nobody@example.org";

/// Files of `node/package`, and their places in the package.
pub(super) const COPIED: [(&str, &str); 3] = [
    ("opus.toml", CONFIGURATION),
    ("opus-node.service", "lib/systemd/system/opus-node.service"),
    ("opus-node.sysusers", "usr/lib/sysusers.d/opus-node.conf"),
];

pub(super) fn build(root: &Path, payload: &Payload, dir: &Path) -> Result<PathBuf> {
    let source = root.join("node/package");
    let debian = source.join("debian");
    // Debian sorts `~` before the end of a version, as Cargo does with `-`.
    let version = VERSION.replacen('-', "~", 1);
    let address = std::env::var("DEBEMAIL").unwrap_or_else(|_| NO_ADDRESS.to_owned());
    let mut stage = Stage::new(dir, payload.time)?;
    stage.add_all("usr/bin", &payload.programs)?;
    stage.add_all("usr/share", &payload.help)?;
    for (name, place) in COPIED {
        stage.add(place, read(&source.join(name))?)?;
    }
    stage.add_all(DOCS, &payload.licences)?;
    let (holder, terms) = notices::mit(root)?;
    let terms = terms.replace("\n\n", "\n.\n").replace('\n', "\n ");
    let copyright = read_text(&debian.join("copyright"))?
        .replace("@HOLDER@", &holder)
        .replace("@TERMS@", &terms);
    stage.add(&format!("{DOCS}/copyright"), copyright)?;
    let date = text(Command::new("date").arg(format!("-uRd@{}", payload.time)))?;
    let changelog = read_text(&debian.join("changelog"))?
        .replace("@VERSION@", &version)
        .replace("@ADDRESS@", &address)
        .replace("@DATE@", &date);
    stage.add(&format!("{DOCS}/changelog.gz"), gzip(changelog.as_bytes())?)?;
    let news = read(&root.join("docs/changelog.md"))?;
    stage.add(&format!("{DOCS}/NEWS.gz"), gzip(&news)?)?;
    let depends = if let Some(minor) = payload.glibc_minor {
        // `libc6` brings along `libgcc-s1`, the only other library that the programs need.
        format!("Depends: libc6 (>= 2.{minor})\n")
    } else {
        let overrides = read(&debian.join("static.lintian-overrides"))?;
        stage.add("usr/share/lintian/overrides/opus-node", overrides)?;
        String::new()
    };

    let control = read_text(&debian.join("control"))?
        .replace("@VERSION@", &version)
        .replace("@ARCHITECTURE@", payload.architecture)
        .replace("@ADDRESS@", &address)
        .replace("@SIZE@", &stage.size_kib.to_string())
        .replace("@DEPENDS@\n", &depends);
    stage.files.retain(|file| file != CONFIGURATION);
    stage.add("DEBIAN/md5sums", stage.sums("md5sum")?)?;
    stage.add("DEBIAN/control", control)?;
    stage.add("DEBIAN/conffiles", format!("/{CONFIGURATION}\n"))?;
    for script in ["postinst", "prerm", "postrm"] {
        stage.add(&format!("DEBIAN/{script}"), read(&debian.join(script))?)?;
    }
    let package = dir.join(format!("{NODE}_{version}_{}.deb", payload.architecture));
    let mut dpkg = Command::new("dpkg-deb");
    dpkg.env("SOURCE_DATE_EPOCH", payload.time.to_string());
    // Ubuntu's default is zstd, which Debian 11 cannot unpack.
    dpkg.args(["--root-owner-group", "-Zxz", "--build"]);
    output(dpkg.arg(stage.dir.path()).arg(&package))?;
    Ok(package)
}
