//! Writes the container image as an OCI image layout in a tar file, without a container engine.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use data_encoding::HEXLOWER;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{
    NODE, VERSION,
    payload::Payload,
    stage::Stage,
    tools::{gzip, names_in, read},
};

/// The user and the group of the node, outside the range of a host's accounts.
const USER: u32 = 65_532;
const MEDIA: &str = "application/vnd.oci.image";

pub(super) fn build(payload: &Payload, dir: &Path) -> Result<PathBuf> {
    let mut image = Stage::new(dir, payload.time)?;
    let mut layers = Vec::new();
    let mut unpacked = Vec::new();
    for tar in layer_files(payload, dir)? {
        layers.push(blob(&mut image, "layer.v1.tar+gzip", gzip(&tar)?)?);
        unpacked.push(digest(&tar));
    }
    let config = json!({
        "architecture": payload.architecture,
        "os": "linux",
        "config": {
            "User": format!("{USER}:{USER}"),
            "Env": ["PATH=/usr/bin", "HOME=/data"],
            "Entrypoint": [NODE],
            "Cmd": ["run"],
            "WorkingDir": "/data",
            "Volumes": {"/data": {}},
            "ExposedPorts": {"4801/tcp": {}, "4801/udp": {}, "4802/udp": {}},
        },
        "rootfs": {"type": "layers", "diff_ids": unpacked},
    });
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": format!("{MEDIA}.manifest.v1+json"),
        "config": blob(&mut image, "config.v1+json", config.to_string())?,
        "layers": layers,
    });
    let tag = format!("{NODE}:{VERSION}");
    // Docker's classic image store reads this file instead of the index.
    let docker = json!([{
        "Config": place(&manifest["config"]),
        "Layers": layers.iter().map(place).collect::<Vec<_>>(),
        "RepoTags": [tag],
    }]);
    image.add("manifest.json", docker.to_string())?;
    let mut entry = blob(&mut image, "manifest.v1+json", manifest.to_string())?;
    entry["annotations"] = json!({"org.opencontainers.image.ref.name": tag});
    let index = json!({"schemaVersion": 2, "manifests": [entry]});
    image.add("index.json", index.to_string())?;
    image.add("oci-layout", r#"{"imageLayoutVersion":"1.0.0"}"#)?;
    let path = dir.join(format!("{}.oci.tar", payload.name()));
    fs::write(&path, image.tar(0)?)?;
    Ok(path)
}

/// Mozilla's authorities. The bundle in `/etc/ssl` would add the builder's private ones.
pub(super) fn certificates() -> Result<Vec<u8>> {
    let dir = Path::new("/usr/share/ca-certificates/mozilla");
    let mut bundle = Vec::new();
    for name in names_in(dir).context("no certificates; run `apt install ca-certificates`")? {
        bundle.extend(read(&dir.join(name))?);
    }
    Ok(bundle)
}

/// One tar file with root's files, and one with the directories that the node may write.
fn layer_files(payload: &Payload, dir: &Path) -> Result<[Vec<u8>; 2]> {
    let mut system = Stage::new(dir, payload.time)?;
    system.add_all("usr/bin", &payload.programs)?;
    system.add_all("usr/share/doc/opus-node", &payload.licences)?;
    system.add("etc/ssl/certs/ca-certificates.crt", certificates()?)?;
    system.add("etc/passwd", format!("opus:x:{USER}:{USER}::/data:\n"))?;
    system.add("etc/group", format!("opus:x:{USER}:\n"))?;
    let mut own = Stage::new(dir, payload.time)?;
    own.add("data/.keep", "")?;
    own.add("tmp/.keep", "")?;
    Ok([system.tar(0)?, own.tar(USER)?])
}

/// Stores `content` under its digest, and returns its descriptor.
fn blob(image: &mut Stage, kind: &str, content: impl AsRef<[u8]>) -> Result<Value> {
    let descriptor = json!({
        "mediaType": format!("{MEDIA}.{kind}"),
        "digest": digest(content.as_ref()),
        "size": content.as_ref().len(),
    });
    image.add(&place(&descriptor), content)?;
    Ok(descriptor)
}

fn place(descriptor: &Value) -> String {
    let digest = descriptor["digest"].as_str().expect("`blob` wrote it");
    format!("blobs/{}", digest.replace(':', "/"))
}

fn digest(content: &[u8]) -> String {
    format!("sha256:{}", HEXLOWER.encode(&Sha256::digest(content)))
}
