//! This node's copy of one application: its files, its room and the release that it can serve.
//!
//! [`CopyProgress`], [`CopyRoom`] and [`ReleaseChoice`] decide. This file works on the disk.

use std::{collections::BTreeSet, fs, io, time::Duration};

use bytes::Bytes;
use opus_apps::{ContentKind, Precedence, Release};
use opus_content::PieceDir;
use opus_core::Time;
use opus_fetch::{
    CopyFacts, CopyProgress, CopyRoom, Digest, DiskCommand, HolderDuty, HolderState, ReleaseChoice,
    RoomShortage, manifest::Piece,
};

use super::{
    durable::DurableReleases,
    load::{LoadSamples, SAMPLE_TIME},
    mirror::{self, MirroredReleases},
    upload::{PendingUpload, UPLOAD_TIME},
};
use crate::{
    hosting::{Held, MirrorJob, RunState},
    runtime::content::HostedApp,
};

/// A complete copy waits this long for a spec that the disk has lost.
const ORPHAN_TIME: Duration = Duration::from_secs(7 * 86_400);

/// An empty file that marks a copy as uploaded by a local user.
const UPLOADED_FILE: &str = "uploaded";

pub(super) struct LocalCopy {
    dir: PieceDir,
    pub(super) is_uploaded: bool,
    pub(super) room: CopyRoom,
    /// The version of the spec at the last poll.
    version: Precedence,
    progress: CopyProgress,
    choice: ReleaseChoice<Release>,
    durable: DurableReleases,
    /// The releases that the last sweep has kept, and the one that was in service.
    swept: Option<Vec<Option<Digest>>>,
    kept_until: Time,
    upload: PendingUpload,
    watched_until: Time,
    load: LoadSamples,
    mirror: Option<MirroredReleases>,
}

impl LocalCopy {
    pub(super) fn open(now: Time, dir: PieceDir) -> Self {
        let durable = DurableReleases::open(&dir);
        let kept_until = now + durable.complete().map_or(UPLOAD_TIME, |_| ORPHAN_TIME);
        Self {
            is_uploaded: dir.path().join(UPLOADED_FILE).exists(),
            room: CopyRoom::new(dir.measure()),
            mirror: MirroredReleases::of_last_run(now, &dir),
            durable,
            dir,
            version: Precedence::default(),
            progress: CopyProgress::default(),
            choice: ReleaseChoice::NONE,
            swept: None,
            kept_until,
            upload: PendingUpload::default(),
            watched_until: now,
            load: LoadSamples::default(),
        }
    }

    /// Stores pieces from the owner. Errors: they exceed `room`, or the disk fails.
    pub(super) fn put(&mut self, now: Time, pieces: &[Bytes], room: u64) -> io::Result<()> {
        let limit = self.room.limit(room);
        // After an error, the next poll deletes the upload.
        let mut upload = std::mem::take(&mut self.upload);
        self.swept = None;

        let digests: Vec<_> = pieces.iter().map(|piece| Digest::of(piece)).collect();
        for (piece, digest) in pieces.iter().zip(&digests) {
            if self.read(digest).is_none() {
                if !self
                    .room
                    .fits(PieceDir::room_for(piece.len() as u64), limit)
                {
                    self.kept_until = now;
                    return Err(no_room());
                }
                self.write(piece)?;
            }
        }

        fs::create_dir_all(self.dir.path())?;
        fs::write(self.dir.path().join(UPLOADED_FILE), [])?;
        self.is_uploaded = true;
        self.room.on_uploaded();
        upload.add(now, digests);
        self.upload = upload;
        Ok(())
    }

    /// Stores a piece from a peer, and returns whether that has succeeded.
    pub(super) fn receive(&mut self, now: Time, piece: &[u8]) -> bool {
        if !self.progress.is_listed() {
            return false;
        }

        if let Err(error) = self.write(piece) {
            self.progress
                .fail(now, format!("cannot write to its disk: {error}"));
        }
        self.progress.problem().is_none()
    }

    pub(super) fn on_mirror_job(&mut self, job: MirrorJob, room: u64) {
        match job {
            MirrorJob::Open(reply) => {
                // Its first record names the releases to keep.
                let mirror = self.mirror.get_or_insert_default();
                mirror.unclaimed_until = None;
                mirror.is_swept = true;
                drop(reply.send((
                    self.dir.clone(),
                    mirror::read_record(&self.dir).unwrap_or_default(),
                )));
            }
            MirrorJob::Record(record, reply) => {
                if let Some(mirror) = &mut self.mirror {
                    drop(reply.send(mirror.record(&self.dir, &record)));
                }
            }
            MirrorJob::Write(piece, reply) => {
                let fits = PieceDir::room_for(piece.len() as u64)
                    <= room.saturating_add(self.room.promised_bytes());
                if self.mirror.is_some() {
                    drop(reply.send(if fits {
                        self.write(&piece)
                    } else {
                        Err(no_room())
                    }));
                }
            }
            MirrorJob::Close(reply) => {
                self.close_mirror();
                reply.send(()).unwrap_or_default();
            }
        }
    }

    pub(super) fn has_outdated_mirror(&self, app: &HostedApp) -> bool {
        self.mirror.is_some() && self.version != app.version
    }

    fn close_mirror(&mut self) {
        self.mirror = None;
        mirror::delete_record(&self.dir);
        if !self.progress.is_listed() && !self.is_held() {
            self.kept_until = Time::ZERO;
        }
    }

    /// Whether the files are more than a mirror.
    fn is_held(&self) -> bool {
        self.is_uploaded || self.durable.complete().is_some()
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
        self.progress
            .fail(now, "its limits.disk is exceeded".to_owned());
    }

    /// Deletes the files if their time is over. Returns whether any are left.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        if self
            .mirror
            .as_ref()
            .and_then(|mirror| mirror.unclaimed_until)
            .is_some_and(|until| until <= now)
        {
            self.close_mirror();
        }

        let is_over = self.room.used_bytes() > 0 && now >= self.kept_until.max(self.upload.until);
        let is_held = self.is_held();
        match &mut self.mirror {
            None if is_over => self.delete(),
            Some(mirror) if is_over && (is_held || !mirror.is_swept) => {
                mirror.is_swept = true;
                self.dir.keep_only(mirror.kept.into_iter().flatten());
                self.stop_holding();
            }
            None | Some(_) => {}
        }
        self.room.used_bytes() > 0 || self.mirror.is_some()
    }

    /// Advances the copy, and completes the terms of `app`. Returns the machine's new inventory.
    pub(super) fn poll(
        &mut self,
        now: Time,
        app: &mut HostedApp,
        run: &RunState,
        room: &mut u64,
    ) -> Option<Vec<(Piece, bool)>> {
        let mut facts = CopyFacts {
            now,
            is_new_spec: self.version != app.version,
            duty: app.role.duty(),
            is_origin: app.terms.duty == HolderDuty::Origin,
            upload_until: self.upload.until,
        };
        self.version = app.version;
        self.kept_until = facts.expiry(self.kept_until, self.is_fallback(app));
        self.review_choice(&facts, app, run);

        let mut inventory = None;
        self.progress.begin_poll(&facts, app.role.is_complete());
        while let Some(command) = self.progress.poll_command(&facts) {
            match command {
                DiskCommand::ClaimUpload => {
                    self.claim_upload(now, app);
                    facts.upload_until = self.upload.until;
                }
                DiskCommand::Withdraw => {
                    inventory = Some(Vec::new());
                    *room = self.room.withdraw(*room);
                }
                DiskCommand::List => match self.list(now, app, run, room) {
                    Ok(pieces) => inventory = Some(pieces),
                    Err(problem) => self.progress.fail(now, problem),
                },
                DiskCommand::Secure => self.secure(now, app, run),
                DiskCommand::Offer => self.offer(now, app, run),
            }
        }
        self.settle_promise(app, run);

        app.terms.has_content =
            self.room.used_bytes() > 0 && (self.mirror.is_none() || self.is_held());
        app.terms.is_watched = now < self.watched_until;
        app.terms.state = self.state(now, run);
        let current = app.content.current;
        if !facts.is_needed()
            && let Some(shortage) = self.room.shortage_of_spare(current.bytes, *room)
        {
            app.terms.state.problem = Some(lacks_room(shortage));
        }
        inventory
    }

    /// The entry for the runner.
    pub(super) fn held(&self, app: &HostedApp) -> Option<Held> {
        let release = self.choice.chosen().filter(|_| app.role.must_attach())?;
        let before = self.durable.before(release);
        let earlier = app.content.fallbacks().filter(|&listed| {
            listed != release
                && (Some(listed) == app.content.previous || Some(Digest(listed.manifest)) == before)
        });
        Some(Held {
            earlier: earlier.map(|listed| Digest(listed.manifest)).collect(),
            app: app.name.clone(),
            dir: self.dir.clone(),
            kind: release.kind,
            manifest: Digest(release.manifest),
            permit: app.permit.clone(),
        })
    }

    /// Whether this may be the only copy to return to, if an update from another node fails.
    fn is_fallback(&self, app: &HostedApp) -> bool {
        let mut listed = app.content.fallbacks();
        self.is_uploaded
            && app.role.may_keep_upload()
            && listed.any(|release| Some(Digest(release.manifest)) == self.durable.complete())
    }

    /// Applies the duty, the spec and the runner's result to the choice of a release.
    fn review_choice(&mut self, facts: &CopyFacts, app: &HostedApp, run: &RunState) {
        if !facts.is_needed() {
            self.choice.pause();
        }
        if facts.is_new_spec {
            self.choose_listed(app);
        }

        let result = run.result(app.terms.manifest);
        self.choice
            .on_result(facts.now, app.content.current, result);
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
            self.progress
                .fail(now, format!("cannot write to its disk: {error}"));
        }
    }

    fn offer(&mut self, now: Time, app: &HostedApp, run: &RunState) {
        self.sweep(now, app, run);
        self.choice.offer(
            app.content.current,
            self.progress.is_whole(),
            app.role.is_urgent(app.terms.is_site),
        );

        // A runner that has prepared an earlier release keeps it by itself.
        if run.serving.is_none() && run.failure.is_some() {
            self.fall_back(app);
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

        let limit = self.room.begin_listing(*room);
        if let Some(manifest) = &inventory.manifest {
            if manifest.files().iter().map(|it| it.bytes).sum::<u64>() != release.bytes {
                return Err("the manifest does not match the spec".to_owned());
            }
            self.sweep(now, app, run);
            if release.kind == ContentKind::Wasm
                && app.role.must_attach()
                && !self.dir.compiled(manifest).exists()
            {
                needed += CopyRoom::for_machine_code(release.bytes);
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

        *room = self.room.promise(needed, limit).map_err(lacks_room)?;
        self.progress
            .on_listed(&inventory.pieces, inventory.manifest.is_some());
        Ok(inventory.pieces)
    }

    /// Deletes old releases. Measures again when one enters service, which may add machine code.
    fn sweep(&mut self, now: Time, app: &HostedApp, run: &RunState) {
        let previous = app.content.previous.map(|it| Digest(it.manifest));
        let chosen = self.choice.chosen().map(|release| Digest(release.manifest));
        let mut kept = vec![
            Some(app.terms.manifest),
            previous,
            run.serving,
            chosen,
            self.durable.before(app.content.current),
        ];
        kept.extend(self.mirror.iter().flat_map(|mirror| mirror.kept));
        if now >= self.upload.until && self.swept.as_ref() != Some(&kept) {
            self.swept = Some(kept.clone());
            self.dir
                .keep_only(kept.into_iter().flatten().collect::<BTreeSet<_>>());
            self.room.on_measured(self.dir.measure());
        }
    }

    fn settle_promise(&mut self, app: &HostedApp, run: &RunState) {
        let has_result =
            run.result(app.terms.manifest).is_some() || self.choice.rejection().is_some();
        let awaits_runner = app.role.must_attach() && !has_result;
        self.room.settle(self.progress.is_whole(), awaits_runner);
    }

    fn state(&mut self, now: Time, run: &RunState) -> HolderState {
        self.load.sample(now, &run.totals);

        let report = run
            .report
            .as_ref()
            .filter(|(at, _)| now - *at < SAMPLE_TIME);
        HolderState {
            is_whole: self.progress.is_whole(),
            // A running replica switches a moment after the runner.
            serving: report.map_or(run.serving, |(_, report)| report.manifest.parse().ok()),
            problem: self.progress.problem().or(self.choice.rejection()).cloned(),
            is_running: report.is_some(),
            ..self.load.figures()
        }
    }

    fn write(&mut self, piece: &[u8]) -> io::Result<()> {
        // The mirror and the holder may both have fetched it.
        let is_counted = self.mirror.is_some() && self.dir.path_of(&Digest::of(piece)).exists();
        self.dir.write(piece)?;
        self.durable.on_write();
        if !is_counted {
            self.room.on_written(PieceDir::room_for(piece.len() as u64));
        }
        Ok(())
    }

    fn delete(&mut self) {
        if let Err(error) = fs::remove_dir_all(self.dir.path()) {
            tracing::debug!(%error, "failed to delete hosted content");
        }
        self.stop_holding();
    }

    fn stop_holding(&mut self) {
        drop(fs::remove_file(self.dir.path().join(UPLOADED_FILE)));
        self.durable.forget(&self.dir);
        self.room.on_measured(self.dir.measure());
        self.choice.pause();
        self.is_uploaded = false;
    }
}

fn no_room() -> io::Error {
    io::Error::new(
        io::ErrorKind::QuotaExceeded,
        "limits.disk is reached, or the disk is full",
    )
}

fn lacks_room(shortage: RoomShortage) -> String {
    let needed = opus_config::units::about(shortage.needed_bytes);
    let room = opus_config::units::about(shortage.free_bytes);
    format!(
        "it needs at least {needed} more, but has room for {room}: its disk is nearly full, or \
         limits.disk is reached"
    )
}
