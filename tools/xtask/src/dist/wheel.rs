//! Builds a wheel without Python code, from which `pip` puts the programs on the path.

use std::{
    fmt::Write,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::Result;
use data_encoding::BASE64URL_NOPAD;
use sha2::{Digest, Sha256};

use super::{
    VERSION,
    payload::Payload,
    stage::Stage,
    tools::{output, read},
};

pub(super) fn build(payload: &Payload, dir: &Path) -> Result<PathBuf> {
    // Python reads `1.0.0rc.1` as Cargo reads `1.0.0-rc.1`, and a hyphen would split the name.
    let version = VERSION.replace('-', "");
    let name = format!("opus_node-{version}");
    let info = format!("{name}.dist-info");
    // Static programs run with either C library.
    let glibc = format!("manylinux_2_17_{}", payload.processor);
    let musl = format!("musllinux_1_1_{}", payload.processor);
    let mut stage = Stage::new(dir, payload.time)?;
    stage.add_all(&format!("{name}.data/scripts"), &payload.programs)?;
    stage.add_all(&format!("{info}/licenses"), &payload.licences)?;
    let metadata = format!(
        "Metadata-Version: 2.1\nName: opus-node\nVersion: {version}\n\
         Summary: Node of the Opus overlay utility\nLicense: {}\n",
        env!("CARGO_PKG_LICENSE")
    );
    stage.add(&format!("{info}/METADATA"), metadata)?;
    let wheel = format!(
        "Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\n\
         Tag: py3-none-{glibc}\nTag: py3-none-{musl}\n"
    );
    stage.add(&format!("{info}/WHEEL"), wheel)?;
    let mut record = format!("{info}/RECORD,,\n");
    for file in &stage.files {
        let content = read(&stage.dir.path().join(file))?;
        let digest = BASE64URL_NOPAD.encode(&Sha256::digest(&content));
        writeln!(record, "{file},sha256={digest},{}", content.len())?;
    }
    stage.add(&format!("{info}/RECORD"), record)?;
    let mut zip = Command::new("zip");
    zip.env("TZ", "UTC").current_dir(&stage.dir);
    output(zip.args(["-qX", "wheel.zip"]).args(&stage.files))?;
    let path = dir.join(format!("{name}-py3-none-{glibc}.{musl}.whl"));
    fs::rename(stage.dir.path().join("wheel.zip"), &path)?;
    Ok(path)
}
