//! The releases of a copy that survive a power cut and a restart.

use std::{fs, io};

use opus_apps::{Content, Release};
use opus_content::PieceDir;
use opus_fetch::Digest;

/// The last release that was whole and could be served, in JSON.
const FILE: &str = "complete";
const FILE_BYTES_MAX: usize = 1 << 10;

#[derive(Default)]
pub(super) struct DurableReleases {
    /// The release that was synced after the last write.
    synced: Option<Digest>,
    /// The content of [`FILE`].
    complete: Option<Release>,
    /// Its predecessor in this run.
    replaced: Option<Release>,
}

impl DurableReleases {
    pub(super) fn open(dir: &PieceDir) -> Self {
        opus_keys::remove_unfinished(dir.path());

        let stored = opus_text::file::read(&dir.path().join(FILE), FILE_BYTES_MAX);
        Self {
            synced: None,
            replaced: None,
            complete: stored
                .ok()
                .and_then(|bytes| serde_json::from_slice(&bytes).ok()),
        }
    }

    pub(super) fn forget(&mut self, dir: &PieceDir) {
        drop(fs::remove_file(dir.path().join(FILE)));
        *self = Self::default();
    }

    pub(super) fn complete(&self) -> Option<Digest> {
        self.complete.map(|release| Digest(release.manifest))
    }

    /// The last complete release before `current`. It serves, or has downloads in progress.
    pub(super) fn before(&self, current: Release) -> Option<Digest> {
        let release = self
            .complete
            .filter(|last| *last != current)
            .or(self.replaced)?;
        Some(Digest(release.manifest))
    }

    pub(super) const fn on_write(&mut self) {
        self.synced = None;
    }

    /// Syncs a whole release. One that `works` also becomes the release to fall back to.
    pub(super) fn secure(
        &mut self,
        dir: &PieceDir,
        release: Release,
        works: bool,
    ) -> io::Result<()> {
        let manifest = Digest(release.manifest);
        if self.synced != Some(manifest) {
            dir.sync(manifest)?;
            self.synced = Some(manifest);
        }

        if works && self.complete != Some(release) {
            let json = serde_json::to_vec(&release)?;
            opus_keys::replace_file(&dir.path().join(FILE), &json, 0o600)?;
            self.replaced = self.complete.replace(release);
        }
        Ok(())
    }

    /// The whole release to serve in place of the current one. Gateways accept only those that
    /// the spec lists.
    pub(super) fn fallback(&self, dir: &PieceDir, content: &Content) -> Option<Release> {
        let last = self.complete.filter(|last| *last != content.current);
        let listed = content.fallbacks().find(|listed| Some(*listed) == last);
        listed
            .into_iter()
            .chain(content.fallbacks())
            .chain(last)
            .find(|release| {
                let stored = dir.inventory(Digest(release.manifest));
                stored.is_ok_and(|stored| stored.missing_bytes() == 0)
            })
    }
}
