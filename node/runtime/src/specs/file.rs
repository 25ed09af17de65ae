//! The journal `specs`. Each record is a tag byte, followed by a signed spec or an owner's key.
//!
//! New versions are appended. When outdated records outweigh the current ones, the file is
//! compacted: a new file with only the current records replaces it.
//!
//! Intact specs that this run cannot load stay in the file: those beyond `limits.apps`, of another
//! network, or of a newer release. One start with a wrong setting therefore loses nothing.

use std::collections::{BTreeMap, BTreeSet};

use opus_apps::{App, Precedence, SignedApp};
use opus_config::state::{Defect, FileKind, Frames, Journal, StateDir, StateError};
use opus_core::OverlayId;

const KIND: FileKind = FileKind {
    name: "specs",
    tag: *b"SPEC",
    version: 1,
    bytes_max: 1 + SignedApp::LIMITS.bytes,
};

/// Tag of a record with a signed spec.
const SPEC: u8 = 1;
/// Tag of a record with the key of an owner who deployed through this node's socket.
const OWNER: u8 = 2;

/// Upper bound of the bytes around a spec: envelope, tag, owner and signature.
const SPEC_OVERHEAD_BYTES: usize = 160;
/// Bytes of an owner's record with its envelope.
const OWNER_RECORD_BYTES: usize = 63;

/// Bytes of all current specs. 64 MiB hold 8,000 specs of the largest size. Overflow: specs of
/// local owners are stored first, then new versions of stored ones.
const CURRENT_BYTES_MAX: usize = 64 << 20;

/// Current specs also take at most one of this many parts of `limits.disk`. Outdated records and
/// the copy during a compaction take up to two more.
const LIMIT_PARTS: u64 = 6;

/// Retired specs that are kept although the directory has no room for them. Overflow: dropped.
const UNLOADED_RETIRED_MAX: usize = 4_096;

/// Outdated bytes that never cause a compaction.
const SLACK_BYTES: usize = 8 << 10;

/// Version and signed bytes of specs.
pub(super) type Signed = BTreeMap<OverlayId, (Precedence, Vec<u8>)>;

/// The open journal.
#[derive(Debug)]
pub(super) struct SpecFile {
    journal: Journal,
    /// Highest version of each application in the file.
    versions: BTreeMap<OverlayId, Precedence>,
    owners: BTreeSet<[u8; 32]>,
    /// Specs from the file that the directory lacks, with their signed bytes.
    unloaded: BTreeMap<OverlayId, (SpecSummary, Vec<u8>)>,
    /// Signed specs that do not verify for this network and release.
    foreign: BTreeSet<Vec<u8>>,
    condition: Condition,
}

/// Why some specs are not on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StorageProblem {
    /// The cause.
    pub cause: String,
    /// The remedy.
    pub fix: &'static str,
}

/// The contents of the journal at startup.
#[derive(Debug)]
pub(super) struct Contents {
    /// The verified specs, signed, each in its highest version. Retired ones come last.
    pub(super) specs: Vec<Vec<u8>>,
    /// Warnings about corrupt and foreign records.
    pub(super) reports: Vec<String>,
}

/// A spec in the site manager's directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct SpecSummary {
    overlay: OverlayId,
    version: Precedence,
    retired: bool,
    pub(super) owner: [u8; 32],
    /// Upper bound of the size of its record.
    bytes: usize,
}

/// The next write.
#[derive(Debug)]
pub(super) struct Plan {
    /// All specs that belong in the file.
    current: BTreeSet<OverlayId>,
    /// The current specs that the file lacks.
    missing: BTreeSet<OverlayId>,
    owners: BTreeSet<[u8; 32]>,
    has_new_owners: bool,
    rewrite: bool,
    /// Number of specs that do not fit.
    left_out: usize,
    /// Number of stored applications that the directory refused, without retired ones.
    unloaded: usize,
    /// Bytes that remain for foreign specs.
    spare_bytes: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Intact,
    /// The file does not exist yet, or was deleted.
    Absent,
    /// The next rewrite moves the file to `corrupt/`.
    Corrupt,
}

impl SpecFile {
    /// Reads the journal, and verifies each spec for `network`.
    ///
    /// Errors: the file is unreadable, or a newer release wrote it. It is unchanged.
    pub(super) fn open(dir: &StateDir, network: &str) -> Result<(Self, Contents), StorageProblem> {
        let opened = Journal::open(dir, KIND, 3 * CURRENT_BYTES_MAX);
        let (journal, bytes) = opened.map_err(|error| StorageProblem {
            cause: format!("specs are not stored: {error}"),
            fix: "make the file readable for the node's user, and restart the node",
        })?;
        let mut file = Self {
            journal: journal.reserved(),
            versions: BTreeMap::new(),
            owners: BTreeSet::new(),
            unloaded: BTreeMap::new(),
            foreign: BTreeSet::new(),
            condition: bytes
                .as_ref()
                .map_or(Condition::Absent, |_| Condition::Intact),
        };
        let (apps, flaws) = file.read(&bytes.unwrap_or_default(), network)?;
        let mut reports = Vec::new();
        if flaws > 0 {
            file.condition = Condition::Corrupt;
            reports.push(format!(
                "the file of specs has {flaws} corrupt records, and moves to corrupt/; {} specs \
                 are intact",
                apps.len()
            ));
        }
        if !file.foreign.is_empty() {
            reports.push(format!(
                "{} stored specs are not valid in the network {network}; they are kept, but not \
                 loaded",
                file.foreign.len()
            ));
        }
        let mut apps: Vec<App> = apps.into_values().collect();
        apps.sort_by_key(|app| (app.spec.retired, !file.owners.contains(app.signed.owner())));
        file.versions = apps
            .iter()
            .map(|it| (it.overlay, it.precedence()))
            .collect();
        let specs = apps.iter().map(|app| app.signed.encode()).collect();
        let unloaded = |app: &App| (app.overlay, (SpecSummary::of(app), app.signed.encode()));
        file.unloaded = apps.iter().map(unloaded).collect();
        Ok((file, Contents { specs, reports }))
    }

    /// The local owners in the file.
    pub(super) const fn owners(&self) -> &BTreeSet<[u8; 32]> {
        &self.owners
    }

    /// Decides how to bring the file up to date with the `known` specs and the local `owners`.
    pub(super) fn plan(&mut self, known: Vec<SpecSummary>, owners: BTreeSet<[u8; 32]>) -> Plan {
        let budget = usize::try_from(self.journal.limit_bytes() / LIMIT_PARTS);
        let budget = budget.map_or(CURRENT_BYTES_MAX, |it| it.min(CURRENT_BYTES_MAX));
        let mut specs = self.with_unloaded(known);
        specs.sort_by_key(|spec| {
            let is_stored = self.versions.contains_key(&spec.overlay);
            (!owners.contains(&spec.owner), !is_stored, !spec.retired)
        });
        let mut bytes = owners.len() * OWNER_RECORD_BYTES;
        let (current, left_out): (Vec<_>, Vec<_>) = specs.into_iter().partition(|spec| {
            let fits = bytes + spec.bytes <= budget;
            bytes += if fits { spec.bytes } else { 0 };
            fits
        });
        let spare_bytes = budget.saturating_sub(bytes);
        bytes += self
            .foreign_within(spare_bytes)
            .map(record_bytes)
            .sum::<usize>();
        let is_missing =
            |spec: &&SpecSummary| self.versions.get(&spec.overlay) < Some(&spec.version);
        // An old version must not return at the next start, even if the new one does not fit.
        let mut lacking = left_out.iter().filter(is_missing);
        let has_stale = lacking.any(|spec| self.versions.contains_key(&spec.overlay));
        let has_new_owners = !owners.is_subset(&self.owners);
        let rewrite = match self.condition {
            Condition::Intact => has_stale || self.journal.len() > 2 * bytes + SLACK_BYTES,
            Condition::Absent => has_new_owners || !current.is_empty(),
            Condition::Corrupt => true,
        };
        Plan {
            current: current.iter().map(|spec| spec.overlay).collect(),
            missing: current
                .iter()
                .filter(is_missing)
                .map(|it| it.overlay)
                .collect(),
            owners,
            has_new_owners,
            rewrite,
            left_out: left_out
                .iter()
                .filter(|spec| rewrite || is_missing(spec))
                .count(),
            unloaded: self.unloaded.values().filter(|it| !it.0.retired).count(),
            spare_bytes,
        }
    }

    /// Carries out `plan`. `signed`: version and bytes of the directory's specs among
    /// [`Plan::overlays`].
    ///
    /// Errors: the disk fails or is full. The records from before stay in force.
    pub(super) fn write(&mut self, plan: &Plan, mut signed: Signed) -> Result<(), StorageProblem> {
        if !self.journal.is_whole() {
            self.condition = Condition::Absent;
        }
        for (overlay, (spec, bytes)) in &self.unloaded {
            if plan.current.contains(overlay) {
                signed.insert(*overlay, (spec.version, bytes.clone()));
            }
        }
        let written = match (plan.rewrite, self.condition) {
            (_, Condition::Absent) => self.rewrite(plan, &signed),
            // A full disk may have room for the difference, but not for a second copy.
            (true, _) => self
                .rewrite(plan, &signed)
                .or_else(|_| self.append(plan, &signed)),
            // At the limit, dropping outdated records makes room.
            (false, _) => self
                .append(plan, &signed)
                .or_else(|_| self.rewrite(plan, &signed)),
        };
        written.map_err(|error| {
            // New versions of stored specs take almost no more room than the old ones.
            signed.retain(|overlay, _| self.versions.contains_key(overlay));
            if plan.missing.iter().any(|it| signed.contains_key(it)) {
                drop(self.rewrite(plan, &signed));
            }
            StorageProblem {
                cause: format!("new specs are not stored: {error}"),
                fix: "free some disk space, or: opus-node limit --disk SIZE",
            }
        })
    }

    /// The `known` specs, and the stored specs that the directory lacks or has in an older version.
    fn with_unloaded(&mut self, mut known: Vec<SpecSummary>) -> Vec<SpecSummary> {
        known.retain(|spec| {
            let stored = self.unloaded.get(&spec.overlay);
            let is_newest = stored.is_none_or(|(stored, _)| stored.version <= spec.version);
            if is_newest {
                self.unloaded.remove(&spec.overlay);
            }
            is_newest
        });
        let mut retired = 0;
        self.unloaded.retain(|_, (spec, _)| {
            retired += usize::from(spec.retired);
            !spec.retired || retired <= UNLOADED_RETIRED_MAX
        });
        known.extend(self.unloaded.values().map(|(spec, _)| *spec));
        known
    }

    /// The foreign specs that fit into `bytes`.
    fn foreign_within(&self, mut bytes: usize) -> impl Iterator<Item = &Vec<u8>> {
        self.foreign.iter().take_while(move |signed| {
            let left = bytes.checked_sub(record_bytes(signed));
            bytes = left.unwrap_or(0);
            left.is_some()
        })
    }

    /// Returns the newest spec of each application, and the number of unusable records.
    fn read(
        &mut self,
        bytes: &[u8],
        network: &str,
    ) -> Result<(BTreeMap<OverlayId, App>, usize), StorageProblem> {
        let mut apps = BTreeMap::<OverlayId, App>::new();
        let mut flaws = 0;
        let mut frames = Frames::new(KIND, bytes);
        loop {
            for record in frames.by_ref() {
                flaws += usize::from(self.take(record, network, &mut apps).is_none());
            }
            let Some(defect) = frames.defect() else {
                break;
            };
            if let Defect::Newer(version) = defect {
                return Err(StorageProblem {
                    cause: format!(
                        "specs are not stored: their file has the newer version {version}"
                    ),
                    fix: "run the newer release, or move the file specs away and restart the node",
                });
            }
            let is_last = !frames.skip_corrupt();
            // A crash during an append leaves a torn tail, which the next append overwrites.
            let is_torn = is_last && defect == Defect::Length && frames.end() > 0;
            flaws += usize::from(!is_torn);
            if is_last {
                break;
            }
        }
        self.journal.keep(frames.end());
        Ok((apps, flaws))
    }

    /// Adds one record. `None`: it is invalid.
    fn take(
        &mut self,
        record: &[u8],
        network: &str,
        apps: &mut BTreeMap<OverlayId, App>,
    ) -> Option<()> {
        match record.split_first()? {
            (&SPEC, signed) => {
                let Ok(app) = SignedApp::decode(signed).ok()?.verify(network) else {
                    self.foreign.insert(signed.to_vec());
                    return Some(());
                };
                let stored = apps.get(&app.overlay);
                if stored.is_none_or(|stored| stored.precedence() < app.precedence()) {
                    apps.insert(app.overlay, app);
                }
            }
            (&OWNER, key) => {
                self.owners.insert(key.try_into().ok()?);
            }
            _ => return None,
        }
        Some(())
    }

    fn append(&mut self, plan: &Plan, signed: &Signed) -> Result<(), StateError> {
        let missing = signed.iter().filter(|(id, _)| plan.missing.contains(id));
        let specs = missing.clone().map(|(_, (_, bytes))| bytes);
        let frames = records(plan.owners.difference(&self.owners), specs);
        if !frames.is_empty() {
            self.journal.append(&frames)?;
        }
        self.owners.extend(&plan.owners);
        let versions = missing.map(|(id, (version, _))| (*id, *version));
        self.versions.extend(versions);
        Ok(())
    }

    fn rewrite(&mut self, plan: &Plan, signed: &Signed) -> Result<(), StateError> {
        let specs = signed.values().map(|(_, bytes)| bytes);
        let specs = specs.chain(self.foreign_within(plan.spare_bytes));
        let frames = records(plan.owners.iter(), specs);
        if self.condition == Condition::Corrupt {
            self.journal.repair(&frames)?;
        } else {
            self.journal.replace(&frames)?;
        }
        self.condition = Condition::Intact;
        self.owners.clone_from(&plan.owners);
        self.versions = signed.iter().map(|(id, spec)| (*id, spec.0)).collect();
        Ok(())
    }
}

impl SpecSummary {
    pub(super) fn of(app: &App) -> Self {
        Self {
            overlay: app.overlay,
            version: app.precedence(),
            retired: app.spec.retired,
            owner: *app.signed.owner(),
            bytes: app.signed.spec_bytes().len() + SPEC_OVERHEAD_BYTES,
        }
    }
}

impl Plan {
    /// Whether the file is up to date.
    pub(super) fn is_empty(&self) -> bool {
        !self.rewrite && !self.has_new_owners && self.missing.is_empty()
    }

    /// The overlays whose signed specs the write may need.
    pub(super) fn overlays(&self) -> BTreeSet<OverlayId> {
        self.current.clone()
    }

    /// The report about specs that are not stored or not loaded, if there are any.
    pub(super) fn problem(&self) -> Option<StorageProblem> {
        if self.unloaded > 0 {
            return Some(StorageProblem {
                cause: format!(
                    "{} stored applications exceed limits.apps, and are not loaded",
                    self.unloaded
                ),
                fix: "raise limits.apps in the configuration, and restart the node",
            });
        }
        (self.left_out > 0).then(|| StorageProblem {
            cause: format!(
                "{} specs are not stored: specs may take a sixth of limits.disk",
                self.left_out
            ),
            fix: "opus-node limit --disk SIZE",
        })
    }
}

/// Upper bound of the size of a signed spec's record.
fn record_bytes(signed: impl AsRef<[u8]>) -> usize {
    signed.as_ref().len() + OWNER_RECORD_BYTES
}

fn records<'a>(
    owners: impl Iterator<Item = &'a [u8; 32]>,
    specs: impl Iterator<Item = &'a Vec<u8>>,
) -> Vec<u8> {
    let record = |tag: u8, content: &[u8]| KIND.seal(&[&[tag], content].concat());
    let owners = owners.flat_map(|key| record(OWNER, key));
    let specs = specs.flat_map(|signed| record(SPEC, signed));
    owners.chain(specs).collect()
}

#[cfg(test)]
mod tests;
