//! The boot count, which keeps sequence numbers increasing across restarts.
//!
//! Other nodes ignore frames and roles with a count below one that they remember, and a restored
//! disk has such a count. So the count also advances with the clock, by one each minute. Quick
//! restarts outrun the clock, so it jumps further if its file turns out to be a copy.

use opus_keys::sys;

use super::{FileKind, Loaded, StateDir, StateError};

const KIND: FileKind = FileKind {
    name: "boots",
    tag: *b"BOOT",
    version: 1,
    bytes_max: 4,
};

/// A [`Stamp`]: three numbers of 64 bits, little-endian.
const STAMP: FileKind = FileKind {
    name: "boots-stamp",
    tag: *b"BTST",
    version: 1,
    bytes_max: 24,
};
/// The most starts by which a lost count may have been ahead of the clock.
const LEAD_MAX: u64 = 900;
const STARTS_PER_S_MAX: u64 = 3;

/// Sequence numbers are `boots << 40 | n`, which leaves 24 bits: one boot per second for half a
/// year.
pub const BOOTS_MAX: u32 = (1 << 24) - 1;

/// 2026-01-01 in Unix minutes. A lost count restarts at the minutes since then. No node sustains
/// more than one boot per minute, so this exceeds any lost count until 2055.
const EPOCH_MINUTES: u64 = 29_453_760;

/// The boot count of this start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boots {
    /// 1 to [`BOOTS_MAX`]; higher than at any earlier start.
    pub count: u32,
    /// Whether the count was lost and derived from the clock.
    pub lost: bool,
    /// Whether the count comes from a copy of the data directory, which may be outdated.
    pub is_copied: bool,
}

/// The circumstances in which the count was stored.
#[derive(Clone, Copy)]
struct Stamp {
    /// The Unix minute at which the clock's count was 0.
    origin_minutes: u64,
    unix_s: u64,
    /// See [`sys::file_identity`].
    file: u64,
}

/// Increments and stores the boot count.
///
/// `fresh`: the identity was just created, so no count exists yet. `unix_s`: the system time in
/// seconds.
///
/// Errors: [`StateError`] if the count cannot be stored; the start is not counted.
pub fn next_boot(dir: &StateDir, fresh: bool, unix_s: u64) -> Result<Boots, StateError> {
    let counted = |payload: &[u8]| payload.try_into().map(u32::from_le_bytes).ok();
    let loaded = dir.load(&KIND)?;
    // The file of a newer release is left untouched.
    let newer = matches!(loaded, Loaded::Newer(_));
    let known = match loaded {
        Loaded::Good(payload) => counted(&payload),
        Loaded::Absent if fresh => Some(0),
        // The previous copy is outdated, so it could repeat a count.
        Loaded::Absent | Loaded::Recovered { .. } | Loaded::Newer(_) => None,
    };

    let stamp = Stamp::load(dir);
    let is_copied = stamp.is_some_and(|stamp| Some(stamp.file) != file_identity(dir));
    let (origin_minutes, lead) = match stamp {
        // The age of the copy bounds the starts that have followed it.
        Some(stamp) if is_copied => (
            stamp.origin_minutes,
            ((unix_s.abs_diff(stamp.unix_s).min(LEAD_MAX) + 1) * STARTS_PER_S_MAX).min(LEAD_MAX),
        ),
        Some(stamp) => (stamp.origin_minutes, 0),
        None if fresh => ((unix_s / 60).max(EPOCH_MINUTES), 0),
        None => (EPOCH_MINUTES, LEAD_MAX),
    };
    let before = known.map_or_else(|| from_clock(unix_s, EPOCH_MINUTES) + LEAD_MAX, u64::from);
    let count = before.max(from_clock(unix_s, origin_minutes)) + lead + 1;
    let count = u32::try_from(count).unwrap_or(BOOTS_MAX).min(BOOTS_MAX);

    if !newer {
        dir.save(&KIND, &count.to_le_bytes())?;
        let origin_minutes = known.map_or(EPOCH_MINUTES, |_| origin_minutes);
        Stamp {
            origin_minutes,
            unix_s,
            file: file_identity(dir).unwrap_or(0),
        }
        .save(dir);
    }
    Ok(Boots {
        count,
        lost: known.is_none(),
        is_copied: is_copied && known.is_some(),
    })
}

/// Makes the stores doubt their files. After the snapshot of a whole disk, these look unchanged.
///
/// Errors: [`StateError`] if that cannot be stored.
pub fn doubt_stores(dir: &StateDir, count: u32) -> Result<(), StateError> {
    let stores = dir.path().join(super::STORES_DIR);
    if !stores.exists() {
        return Ok(());
    }

    let path = stores.join(super::STORES_LINEAGE);
    let written = opus_keys::replace_file(&path, &count.to_le_bytes(), 0o600);
    written.map_err(super::failed("write", &path))
}

impl Stamp {
    fn load(dir: &StateDir) -> Option<Self> {
        let Ok(Loaded::Good(payload)) = dir.load(&STAMP) else {
            return None;
        };
        let numbers: [[u8; 8]; 3] = payload.as_chunks().0.try_into().ok()?;
        let [origin_minutes, unix_s, file] = numbers.map(u64::from_le_bytes);
        Some(Self {
            origin_minutes,
            unix_s,
            file,
        })
    }

    /// A failure only makes the next count jump.
    fn save(self, dir: &StateDir) {
        let numbers = [self.origin_minutes, self.unix_s, self.file].map(u64::to_le_bytes);
        drop(dir.replace(STAMP.name, &STAMP.seal(numbers.as_flattened())));
    }
}

fn file_identity(dir: &StateDir) -> Option<u64> {
    Some(sys::file_identity(
        &dir.path().join(KIND.name).metadata().ok()?,
    ))
}

/// A clock in the far future counts as unset, because it would use up all counts.
fn from_clock(unix_s: u64, origin_minutes: u64) -> u64 {
    let minutes = (unix_s / 60).saturating_sub(origin_minutes);
    if minutes < u64::from(BOOTS_MAX / 16 * 15) {
        minutes
    } else {
        0
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// 2026-11-24.
    const NOW_S: u64 = 1_795_478_400;

    fn count(dir: &StateDir, fresh: bool) -> u32 {
        next_boot(dir, fresh, NOW_S).unwrap().count
    }

    #[test]
    fn each_start_increments_the_count() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        assert_eq!(
            [count(&dir, true), count(&dir, false), count(&dir, false)],
            [1, 2, 3]
        );
    }

    #[test]
    fn lost_count_resumes_at_a_higher_value() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        for _ in 0..50 {
            count(&dir, true);
        }
        let file = temp.path().join("boots");
        let mut bytes = fs::read(&file).unwrap();
        bytes[20] ^= 1;
        fs::write(&file, bytes).unwrap();
        let boots = next_boot(&dir, false, NOW_S).unwrap();
        assert!(boots.lost && boots.count > 400_000 && boots.count < BOOTS_MAX);
        assert_eq!(count(&dir, false), boots.count + 1);
    }

    #[test]
    fn missing_count_of_existing_identity_is_lost() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        assert!(next_boot(&dir, false, NOW_S).unwrap().lost);
    }

    #[test]
    fn extreme_clock_values_are_ignored() {
        assert_eq!(
            [0, u64::MAX].map(|unix_s| from_clock(unix_s, EPOCH_MINUTES)),
            [0, 0]
        );
    }

    #[test]
    fn restored_copy_counts_beyond_the_starts_that_followed_it() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let mut latest = count(&dir, true);
        let backup = [KIND, STAMP]
            .map(|kind| temp.path().join(kind.name))
            .map(|path| (fs::read(&path).unwrap(), path));

        for restored_s in [20, 40, 86_400] {
            for before_s in (1..10).rev() {
                latest = next_boot(&dir, false, NOW_S + restored_s - before_s)
                    .unwrap()
                    .count;
            }
            // Inodes are reused, and their times advance only with the kernel's tick.
            #[expect(clippy::disallowed_methods, reason = "the kernel's clock must advance")]
            std::thread::sleep(std::time::Duration::from_millis(20));
            for (bytes, path) in &backup {
                fs::write(path, bytes).unwrap();
            }

            let boots = next_boot(&dir, false, NOW_S + restored_s).unwrap();
            assert!(
                boots.is_copied && boots.count > latest,
                "{boots:?} after {latest}"
            );
        }
    }

    #[test]
    fn snapshot_of_the_disk_counts_on_from_the_clock() {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        count(&dir, true);
        assert_eq!(next_boot(&dir, false, NOW_S + 3_600).unwrap().count, 61);
    }
}
