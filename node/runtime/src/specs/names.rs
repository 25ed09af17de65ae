//! The file `names`: the pinned short names, and the versions of evicted applications.

use opus_apps::AppRef;
use opus_config::state::{FileKind, Loaded, StateDir};
use opus_core::{Limits, OverlayId, codec};
use opus_site::LocalDirectory;
use serde::{Deserialize, Serialize};

use super::StorageProblem;

/// The payload is [`Stored`] in CBOR. Full tables take about 170 KiB.
const KIND: FileKind = FileKind {
    name: "names",
    tag: *b"NAME",
    version: 1,
    bytes_max: 256 << 10,
};

#[derive(Debug, Deserialize, Serialize)]
struct Stored {
    /// Full names.
    pins: Vec<String>,
    /// Overlay and version.
    evicted: Vec<(u64, u64)>,
}

/// The open file.
#[derive(Debug)]
pub(super) struct NameFile {
    dir: StateDir,
    /// The site manager's revision of the stored content.
    revision: u64,
}

impl NameFile {
    /// Reads the file. Also returns a warning if it was corrupt.
    ///
    /// Errors: the file is unreadable, or a newer release wrote it. It is unchanged.
    pub(super) fn open(
        dir: &StateDir,
    ) -> Result<(Self, LocalDirectory, Option<String>), StorageProblem> {
        let problem = |why: String| StorageProblem {
            cause: format!("pinned names are not stored: {why}"),
            fix: "move the file names out of the data directory, and restart the node",
        };
        let loaded = dir
            .load(&KIND)
            .map_err(|error| problem(error.to_string()))?;
        let (payload, warning) = match loaded {
            Loaded::Absent => (None, None),
            Loaded::Good(payload) => (Some(payload), None),
            Loaded::Recovered {
                payload,
                defect,
                aside,
            } => {
                let warning = format!(
                    "the file of pinned names is corrupt ({defect}), and moved to {}; check them \
                     with opus-node name",
                    aside.display()
                );
                (payload, Some(warning))
            }
            Loaded::Newer(version) => {
                return Err(problem(format!(
                    "their file has the newer version {version}"
                )));
            }
        };
        let local = payload.map_or_else(|| Some(LocalDirectory::default()), |it| decode(&it));
        let local = local.ok_or_else(|| problem("their file does not decode".to_owned()))?;
        let (dir, revision) = (dir.clone(), 0);
        Ok((Self { dir, revision }, local, warning))
    }

    pub(super) const fn revision(&self) -> u64 {
        self.revision
    }

    /// Replaces the content. Errors: the disk fails, and the old content stays in force.
    pub(super) fn write(
        &mut self,
        revision: u64,
        local: &LocalDirectory,
    ) -> Result<(), StorageProblem> {
        let stored = Stored {
            pins: local.pins.iter().map(AppRef::to_string).collect(),
            evicted: local.evicted.iter().map(|&(id, it)| (id.0, it)).collect(),
        };
        let payload = codec::encode(&stored);
        let saved = self.dir.save(&KIND, &payload);
        saved.map_err(|error| StorageProblem {
            cause: format!("pinned names are not stored: {error}"),
            fix: "free some disk space, or: opus-node limit --disk SIZE",
        })?;
        self.revision = revision;
        Ok(())
    }
}

fn decode(payload: &[u8]) -> Option<LocalDirectory> {
    let limits = Limits {
        bytes: KIND.bytes_max,
        depth: 4,
        items: 16_384,
        text_keys: true,
    };
    let Stored { pins, evicted } = codec::decode(payload, limits).ok()?;
    let pins = pins.iter().map(|pin| pin.parse().ok());
    let evicted = evicted.into_iter();
    Some(LocalDirectory {
        pins: pins.collect::<Option<_>>()?,
        evicted: evicted.map(|(id, it)| (OverlayId(id), it)).collect(),
    })
}
