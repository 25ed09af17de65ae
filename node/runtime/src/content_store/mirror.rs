//! The part of a copy that the node's gateway needs.

use std::{fs, io, time::Duration};

use opus_content::PieceDir;
use opus_core::Time;
use opus_fetch::Digest;

use crate::hosting::MirrorRecord;

/// The [`MirrorRecord`], in JSON. Without it, the gateway asks the holders again.
const FILE: &str = "mirror";
const FILE_BYTES_MAX: usize = 8 << 20;
/// Time after a start in which a gateway must claim its mirror.
const CLAIM_TIME: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct MirroredReleases {
    pub(super) kept: [Option<Digest>; 3],
    /// Whether the directory holds no other release.
    pub(super) is_swept: bool,
    pub(super) unclaimed_until: Option<Time>,
}

impl MirroredReleases {
    pub(super) fn of_last_run(now: Time, dir: &PieceDir) -> Option<Self> {
        Some(Self {
            kept: read_record(dir)?.choice.kept(),
            is_swept: false,
            unclaimed_until: Some(now + CLAIM_TIME),
        })
    }

    pub(super) fn record(&mut self, dir: &PieceDir, record: &MirrorRecord) -> io::Result<()> {
        let choice = record.choice;
        self.kept = choice.kept();
        self.is_swept = false;
        let Some(served) = choice
            .served
            .filter(|&served| choice.wanted == Some(served))
        else {
            return Ok(());
        };

        if choice.is_whole {
            dir.sync(served)?;
        }
        opus_keys::replace_file(&dir.path().join(FILE), &serde_json::to_vec(record)?, 0o600)
    }
}

pub(super) fn read_record(dir: &PieceDir) -> Option<MirrorRecord> {
    serde_json::from_slice(&opus_text::file::read(&dir.path().join(FILE), FILE_BYTES_MAX).ok()?)
        .ok()
}

pub(super) fn delete_record(dir: &PieceDir) {
    drop(fs::remove_file(dir.path().join(FILE)));
}
