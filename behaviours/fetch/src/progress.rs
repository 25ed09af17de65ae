//! Decides what a node's store does with its copy of one application.
//!
//! The store polls each copy. It calls [`CopyProgress::begin_poll`], and then takes commands until
//! none is left. It reports each result before it takes the next command, which depends on it.

use std::time::Duration;

use opus_core::Time;

use crate::{manifest::Piece, wire::HolderDuty};

/// A copy that is no longer needed stays this long, since demand may return.
const CACHE_TIME: Duration = Duration::from_secs(300);
/// A copy that the node must not hold stays this long, while its replica stops.
const STOP_TIME: Duration = Duration::from_secs(1);
/// Delay before the next attempt after a problem with the disk or the manifest.
const RETRY_TIME: Duration = Duration::from_secs(15);

/// The order of the commands in a poll. Each is issued at most once.
const COMMAND_ORDER: &[DiskCommand] = &[
    DiskCommand::ClaimUpload,
    DiskCommand::Withdraw,
    DiskCommand::List,
    DiskCommand::Secure,
    DiskCommand::Offer,
];

/// The progress of one copy towards the current release.
#[derive(Debug, Default)]
pub struct CopyProgress {
    stage: CopyStage,
    /// Stops the work at once. The stage remains until the next poll withdraws its inventory.
    problem: Option<CopyProblem>,
    /// The commands that this poll has yet to consider.
    remaining: &'static [DiskCommand],
}

/// The inputs of one poll.
#[derive(Clone, Copy, Debug)]
pub struct CopyFacts {
    /// The time of the poll.
    pub now: Time,
    /// Whether the spec has changed since the last poll.
    pub is_new_spec: bool,
    /// This node's duty, with the root's choice. `None`: it must not hold the content.
    pub duty: Option<HolderDuty>,
    /// Whether the owner has deployed at this node. `duty` shows that only after this poll.
    pub is_origin: bool,
    /// The time until which a local user's upload waits for its spec.
    pub upload_until: Time,
}

/// Work for the store. It reports a failure with [`CopyProgress::fail`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskCommand {
    /// Take the current release's pieces out of the pending upload, and update
    /// [`CopyFacts::upload_until`].
    ClaimUpload,
    /// End the transfer with an empty inventory, and free the room that was set aside.
    Withdraw,
    /// List the current release's pieces, set room aside, and call [`CopyProgress::on_listed`].
    List,
    /// Make the whole release survive a power cut.
    Secure,
    /// Delete old releases, and offer the current one for service.
    Offer,
}

impl CopyProgress {
    /// Begins a poll. `is_complete`: whether all pieces of the last inventory are on disk.
    pub fn begin_poll(&mut self, facts: &CopyFacts, is_complete: bool) {
        assert!(self.remaining.is_empty(), "the last poll was drained");

        self.stage = self.stage.with_completion(is_complete);
        self.problem
            .take_if(|problem| facts.is_new_spec || problem.retry_at <= facts.now);
        self.remaining = COMMAND_ORDER;
    }

    /// The next command of this poll.
    pub fn poll_command(&mut self, facts: &CopyFacts) -> Option<DiskCommand> {
        while let Some(&command) = self.remaining.split_off_first() {
            if self.is_due(command, facts) {
                if command == DiskCommand::Withdraw {
                    self.stage = CopyStage::Unlisted;
                }
                return Some(command);
            }
        }
        None
    }

    /// Records an inventory: each piece with whether it is on disk. Without the whole manifest, it
    /// lists no files.
    pub fn on_listed(&mut self, pieces: &[(Piece, bool)], has_manifest: bool) {
        let stage = if has_manifest {
            CopyStage::FetchingFiles
        } else {
            CopyStage::FetchingManifest
        };
        self.stage = stage.with_completion(pieces.iter().all(|&(_, is_stored)| is_stored));
    }

    /// Stops the work until it is time to retry, or the spec changes.
    pub fn fail(&mut self, now: Time, cause: String) {
        let retry_at = now + RETRY_TIME;
        self.problem = Some(CopyProblem { retry_at, cause });
    }

    /// Whether the transfer has an inventory, so that pieces may arrive.
    pub fn is_listed(&self) -> bool {
        self.stage != CopyStage::Unlisted
    }

    /// Whether all of the current release is on disk, without a problem.
    pub fn is_whole(&self) -> bool {
        self.stage == CopyStage::Whole && self.problem.is_none()
    }

    /// The reason why the work has stopped.
    pub fn problem(&self) -> Option<&String> {
        self.problem.as_ref().map(|problem| &problem.cause)
    }

    fn is_due(&self, command: DiskCommand, facts: &CopyFacts) -> bool {
        let may_fetch = facts.is_needed() && self.problem.is_none();
        match command {
            DiskCommand::ClaimUpload => {
                facts.is_new_spec && facts.has_upload() && (self.is_listed() || facts.is_origin)
            }
            DiskCommand::Withdraw => self.is_listed() && (facts.is_new_spec || !may_fetch),
            DiskCommand::List => match self.stage {
                CopyStage::Unlisted => may_fetch,
                CopyStage::ManifestArrived => true,
                // The owner may have uploaded what was missing.
                CopyStage::FetchingManifest | CopyStage::FetchingFiles => facts.has_upload(),
                CopyStage::Whole => false,
            },
            DiskCommand::Secure => self.is_whole(),
            DiskCommand::Offer => {
                matches!(self.stage, CopyStage::FetchingFiles | CopyStage::Whole)
                    && self.problem.is_none()
            }
        }
    }
}

impl CopyFacts {
    /// Whether the node's duty requires a copy.
    pub fn is_needed(&self) -> bool {
        self.duty.is_some_and(|duty| duty < HolderDuty::Spare)
    }

    /// The new expiry of files that were to stay until `kept_until`. `is_fallback`: whether they
    /// may be the only copy to return to if an update fails.
    pub fn expiry(&self, kept_until: Time, is_fallback: bool) -> Time {
        if self.is_needed() || self.is_origin || is_fallback {
            self.now + CACHE_TIME
        } else if self.duty.is_some() {
            kept_until.min(self.now + CACHE_TIME)
        } else {
            kept_until.min(self.now + STOP_TIME)
        }
    }

    fn has_upload(&self) -> bool {
        self.now < self.upload_until
    }
}

/// What the last inventory lists, and whether all of that is on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CopyStage {
    #[default]
    Unlisted,
    FetchingManifest,
    /// The listed pieces of the manifest are on disk, and name further pieces.
    ManifestArrived,
    FetchingFiles,
    /// Returns to `FetchingFiles` if a piece turns out to be corrupt.
    Whole,
}

impl CopyStage {
    const fn with_completion(self, is_complete: bool) -> Self {
        match (self, is_complete) {
            (Self::Unlisted, _) => Self::Unlisted,
            (Self::FetchingManifest | Self::ManifestArrived, false) => Self::FetchingManifest,
            (Self::FetchingManifest | Self::ManifestArrived, true) => Self::ManifestArrived,
            (Self::FetchingFiles | Self::Whole, false) => Self::FetchingFiles,
            (Self::FetchingFiles | Self::Whole, true) => Self::Whole,
        }
    }
}

#[derive(Debug)]
struct CopyProblem {
    retry_at: Time,
    cause: String,
}

#[cfg(test)]
mod tests;
