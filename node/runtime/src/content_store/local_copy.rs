//! This node's copy of one application: its files, its room and the release that it can serve.

use std::{collections::BTreeSet, fs, io, path::PathBuf, time::Duration};

use bytes::Bytes;
use opus_apps::{ContentKind, Precedence, Release};
use opus_content::PieceDir;
use opus_core::Time;
use opus_fetch::{Digest, HolderDuty, HolderState, ReleaseChoice, manifest::Piece};
use opus_ipc::message::ContentReport;

use super::{
    durable::DurableReleases,
    upload::{PendingUpload, UPLOAD_TIME},
};
use crate::{
    hosting::{Held, RunState},
    page::words::Unit,
    runtime::content::HostedApp,
};

/// A copy that is no longer needed stays this long, since demand may return.
const CACHE_TIME: Duration = Duration::from_secs(300);
/// A copy that the node must not hold stays this long, while its replica stops.
const STOP_TIME: Duration = Duration::from_secs(1);
/// A complete copy waits this long for a spec that the disk has lost.
const ORPHAN_TIME: Duration = Duration::from_secs(7 * 86_400);
/// Delay before the next attempt after a problem with the disk or the manifest.
const RETRY_TIME: Duration = Duration::from_secs(15);
/// The period of a replica's rates. It counts as stopped after this time without a report.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
/// Room for machine code, as a multiple of the component's size.
const COMPILED_FACTOR: u64 = 3;

/// An empty file that marks a copy as uploaded by a local user.
const UPLOADED_FILE: &str = "uploaded";

pub(super) struct LocalCopy {
    dir: PieceDir,
    pub(super) is_uploaded: bool,
    pub(super) used_bytes: u64,
    /// Room for the rest of the current release.
    pub(super) promised_bytes: u64,
    /// The version of the spec at the last poll.
    version: Precedence,
    /// What the machine's inventory lists.
    listed: Option<ListedPart>,
    choice: ReleaseChoice<Release>,
    durable: DurableReleases,
    /// The releases that the last sweep has kept, and the one that was in service.
    swept: Option<Vec<Option<Digest>>>,
    problem: Option<(Time, String)>,
    kept_until: Time,
    upload: PendingUpload,
    watched_until: Time,
    /// The replica's totals at the start of the last period and of the current one.
    samples: [(Time, ContentReport); 2],
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ListedPart {
    Manifest,
    Files,
}

impl LocalCopy {
    pub(super) fn open(now: Time, path: PathBuf) -> Self {
        let dir = PieceDir::new(path);
        let durable = DurableReleases::open(&dir);
        let kept_until = now + durable.complete().map_or(UPLOAD_TIME, |_| ORPHAN_TIME);
        Self {
            is_uploaded: dir.path().join(UPLOADED_FILE).exists(),
            used_bytes: dir.measure(),
            durable,
            dir,
            promised_bytes: 0,
            version: Precedence::default(),
            listed: None,
            choice: ReleaseChoice::NONE,
            swept: None,
            problem: None,
            kept_until,
            upload: PendingUpload::default(),
            watched_until: now,
            samples: Default::default(),
        }
    }

    /// Stores pieces from the owner. Errors: they exceed `room`, or the disk fails.
    pub(super) fn put(&mut self, now: Time, pieces: &[Bytes], room: u64) -> io::Result<()> {
        let limit = self.used_bytes.saturating_add(room);
        // After an error, the next poll deletes the upload.
        let mut upload = std::mem::take(&mut self.upload);
        self.swept = None;
        let digests: Vec<_> = pieces.iter().map(|piece| Digest::of(piece)).collect();
        for (piece, digest) in pieces.iter().zip(&digests) {
            if self.read(digest).is_none() {
                if self.used_bytes + PieceDir::room_for(piece.len() as u64) > limit {
                    self.kept_until = now;
                    let cause = "limits.disk is reached, or the disk is full";
                    return Err(io::Error::new(io::ErrorKind::QuotaExceeded, cause));
                }
                self.write(piece)?;
            }
        }
        fs::create_dir_all(self.dir.path())?;
        fs::write(self.dir.path().join(UPLOADED_FILE), [])?;
        self.is_uploaded = true;
        self.used_bytes = self.used_bytes.max(1);
        upload.add(now, digests);
        self.upload = upload;
        Ok(())
    }

    /// Stores a piece from a peer, and returns whether that has succeeded.
    pub(super) fn receive(&mut self, now: Time, piece: &[u8]) -> bool {
        if self.listed.is_some()
            && let Err(error) = self.write(piece)
        {
            self.fail(now, format!("cannot write to its disk: {error}"));
        }
        self.listed.is_some() && self.problem.is_none()
    }

    /// Reads a piece. Deletes a damaged one.
    pub(super) fn read(&mut self, digest: &Digest) -> Option<Bytes> {
        let read = self.dir.read(digest);
        if let Err(error) = &read
            && error.kind() == io::ErrorKind::InvalidData
        {
            tracing::warn!(%error, dir = %self.dir.path().display(), "deleting damaged content");
            drop(fs::remove_file(self.dir.path_of(digest)));
            self.swept = None;
        }
        read.ok()
    }

    pub(super) fn watch(&mut self, now: Time) {
        self.watched_until = now + SAMPLE_TIME;
    }

    pub(super) fn evict(&mut self, now: Time) {
        self.delete();
        self.fail(now, "its limits.disk is exceeded".to_owned());
    }

    /// Deletes the files if their time is over. Returns whether any are left.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        if self.used_bytes > 0 && now >= self.kept_until.max(self.upload.until) {
            self.delete();
        }
        self.used_bytes > 0
    }

    /// Advances the copy, and completes the terms of `app`. Returns the machine's new inventory.
    pub(super) fn poll(
        &mut self,
        now: Time,
        app: &mut HostedApp,
        run: &RunState,
        room: &mut u64,
    ) -> Option<Vec<(Piece, bool)>> {
        let is_new = std::mem::replace(&mut self.version, app.version) != app.version;
        let is_needed = app.duty.is_some_and(|it| it < HolderDuty::Spare);
        if is_new
            && now < self.upload.until
            && (self.listed.is_some() || app.terms.duty == HolderDuty::Origin)
        {
            self.claim_upload(now, app);
        }
        self.renew(now, app, is_needed);
        if !is_needed {
            self.choice.pause();
        }
        let current = app.content.current;
        if is_new {
            self.choose_listed(app);
        }
        self.choice
            .on_result(now, current, run.result(app.terms.manifest));
        self.problem.take_if(|it| is_new || it.0 <= now);
        let mut inventory = None;
        if is_new || !is_needed || self.problem.is_some() {
            inventory = self.listed.take().map(|_| Vec::new());
            *room = room.saturating_add(std::mem::take(&mut self.promised_bytes));
        }
        let is_due = match self.listed {
            Some(ListedPart::Manifest) if app.is_complete => true,
            // The owner may have uploaded what was missing.
            Some(_) => !app.is_complete && now < self.upload.until,
            None => is_needed && self.problem.is_none(),
        };
        if is_due {
            match self.list(now, app, run, room) {
                Ok(pieces) => inventory = Some(pieces),
                Err(problem) => self.fail(now, problem),
            }
        }
        let is_complete = inventory
            .as_ref()
            .map_or(app.is_complete, |all| all.iter().all(|it| it.1));
        if is_complete && self.listed == Some(ListedPart::Files) && self.problem.is_none() {
            self.secure(now, app, run);
        }
        let is_listed = self.listed == Some(ListedPart::Files) && self.problem.is_none();
        if is_listed {
            self.sweep(now, app, run);
            self.choice.offer(current, is_complete, app.is_urgent);
            // A runner that has prepared an earlier release keeps it by itself.
            if run.serving.is_none() && run.failure.is_some() {
                self.fall_back(app);
            }
        }
        app.terms.has_content = self.used_bytes > 0;
        app.terms.is_watched = now < self.watched_until;
        app.terms.state = self.state(now, app, run, is_listed && is_complete);
        if self.used_bytes == 0 && !is_needed && current.bytes > *room {
            app.terms.state.problem = Some(lacks_room(current.bytes, *room));
        }
        inventory
    }

    /// The entry for the runner.
    pub(super) fn held(&self, app: &HostedApp) -> Option<Held> {
        let release = self.choice.chosen().filter(|_| app.must_attach)?;
        Some(Held {
            app: app.name.clone(),
            dir: self.dir.clone(),
            kind: release.kind,
            manifest: Digest(release.manifest),
            permit: app.permit.clone(),
        })
    }

    /// Sets the time for which the files stay.
    fn renew(&mut self, now: Time, app: &HostedApp, is_needed: bool) {
        // An update from another node may fail, and this may be the only copy to return to.
        let mut listed = app.content.fallbacks();
        let is_fallback = self.is_uploaded
            && app.may_keep_upload
            && listed.any(|release| Some(Digest(release.manifest)) == self.durable.complete());

        // The machine learns of a new origin only with this poll.
        self.kept_until = if is_needed || is_fallback || app.terms.duty == HolderDuty::Origin {
            now + CACHE_TIME
        } else {
            self.kept_until
                .min(now + app.duty.map_or(STOP_TIME, |_| CACHE_TIME))
        };
    }

    fn claim_upload(&mut self, now: Time, app: &HostedApp) {
        let listed = self
            .dir
            .inventory(app.terms.manifest)
            .into_iter()
            .flat_map(|stored| stored.pieces);
        self.upload
            .claim(now, listed.map(|(piece, _)| piece.digest));
    }

    /// Puts the whole current release on disk, before it counts as a copy.
    fn secure(&mut self, now: Time, app: &HostedApp, run: &RunState) {
        let current = app.content.current;
        let works = current.kind == ContentKind::Site || run.serving == Some(app.terms.manifest);
        if let Err(error) = self.durable.secure(&self.dir, current, works) {
            self.fail(now, format!("cannot write to its disk: {error}"));
        }
    }

    fn fall_back(&mut self, app: &HostedApp) {
        self.choice
            .fall_back(|| self.durable.fallback(&self.dir, &app.content));
    }

    /// Leaves a release that the spec does not list, such as the loser of simultaneous updates.
    fn choose_listed(&mut self, app: &HostedApp) {
        let mut listed = app.content.fallbacks().chain([app.content.current]);
        if self
            .choice
            .chosen()
            .is_some_and(|chosen| listed.all(|release| release != chosen))
            && let Some(release) = self.durable.fallback(&self.dir, &app.content)
        {
            self.choice.replace(release);
        }
    }

    /// Lists the pieces of the current release, and sets room aside for the missing ones.
    fn list(
        &mut self,
        now: Time,
        app: &HostedApp,
        run: &RunState,
        room: &mut u64,
    ) -> Result<Vec<(Piece, bool)>, String> {
        let release = app.content.current;
        let inventory = self.dir.inventory(app.terms.manifest);
        let inventory = inventory.map_err(|error| format!("the manifest is invalid: {error}"))?;
        let mut needed = inventory.missing_bytes();
        // The node may have restarted in the middle of an update.
        if needed > 0 {
            self.fall_back(app);
        }
        let limit = room.saturating_add(self.used_bytes + std::mem::take(&mut self.promised_bytes));
        if let Some(manifest) = &inventory.manifest {
            if manifest.files().iter().map(|it| it.bytes).sum::<u64>() != release.bytes {
                return Err("the manifest does not match the spec".to_owned());
            }
            self.sweep(now, app, run);
            if release.kind == ContentKind::Wasm
                && app.must_attach
                && !self.dir.compiled(manifest).exists()
            {
                needed += COMPILED_FACTOR * release.bytes;
            }
        }
        let missing = inventory
            .pieces
            .iter()
            .filter(|(_, is_stored)| !is_stored)
            .count();
        if missing > 0 {
            self.dir
                .check_inodes(missing)
                .map_err(|error| error.to_string())?;
        }

        let free = limit.saturating_sub(self.used_bytes);
        *room = free
            .checked_sub(needed)
            .ok_or_else(|| lacks_room(needed, free))?;
        self.promised_bytes = needed;
        self.listed = Some(
            inventory
                .manifest
                .map_or(ListedPart::Manifest, |_| ListedPart::Files),
        );
        Ok(inventory.pieces)
    }

    /// Deletes old releases. Measures again when one enters service, which may add machine code.
    fn sweep(&mut self, now: Time, app: &HostedApp, run: &RunState) {
        let previous = app.content.previous.map(|it| Digest(it.manifest));
        let chosen = self.choice.chosen().map(|release| Digest(release.manifest));
        let kept = vec![
            Some(app.terms.manifest),
            previous,
            run.serving,
            chosen,
            self.durable.before(app.content.current),
        ];
        if now >= self.upload.until && self.swept.as_ref() != Some(&kept) {
            self.swept = Some(kept.clone());
            self.dir
                .keep_only(kept.into_iter().flatten().collect::<BTreeSet<_>>());
            self.used_bytes = self.dir.measure();
        }
    }

    fn state(&mut self, now: Time, app: &HostedApp, run: &RunState, is_whole: bool) -> HolderState {
        if now - self.samples[1].0 >= SAMPLE_TIME {
            self.samples[0] = std::mem::replace(&mut self.samples[1], (now, run.totals.clone()));
        }
        let has_result =
            run.result(app.terms.manifest).is_some() || self.choice.rejection().is_some();
        if is_whole && (has_result || !app.must_attach) {
            self.promised_bytes = 0;
        }
        let [(begin, old), (end, new)] = &self.samples;
        let requests = new.requests.saturating_sub(old.requests);
        let report = run.report.as_ref().filter(|it| now - it.0 < SAMPLE_TIME);
        let problem = self
            .problem
            .as_ref()
            .map(|it| &it.1)
            .or(self.choice.rejection());
        HolderState {
            is_whole,
            // A running replica switches a moment after the runner.
            serving: report.map_or(run.serving, |it| it.1.manifest.parse().ok()),
            problem: problem.cloned(),
            is_running: report.is_some(),
            rate: requests.saturating_mul(60_000_000)
                / (end.as_micros() - begin.as_micros()).max(1),
            latency_us: new.latency_us.saturating_sub(old.latency_us) / requests.max(1),
            requests: new.requests,
            errors: new.errors,
            lines: 0,
        }
    }

    fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        self.dir.write(piece)?;
        self.durable.on_write();
        let bytes = PieceDir::room_for(piece.len() as u64);
        self.used_bytes += bytes;
        self.promised_bytes = self.promised_bytes.saturating_sub(bytes);
        Ok(())
    }

    fn fail(&mut self, now: Time, problem: String) {
        self.problem = Some((now + RETRY_TIME, problem));
    }

    fn delete(&mut self) {
        if let Err(error) = fs::remove_dir_all(self.dir.path()) {
            tracing::debug!(%error, "failed to delete hosted content");
        }
        self.used_bytes = self.dir.measure();
        self.choice.pause();
        self.is_uploaded = false;
        self.durable = DurableReleases::default();
    }
}

fn lacks_room(needed: u64, room: u64) -> String {
    let [needed, room] = [needed, room].map(|it| Unit::Bytes.about(it));
    format!(
        "it needs at least {needed} more, but has room for {room}: its disk is nearly full, or \
         limits.disk is reached"
    )
}
