//! The boot count, which keeps sequence numbers increasing across restarts.

use super::{FileKind, Loaded, StateDir, StateError};

const KIND: FileKind = FileKind {
    name: "boots",
    tag: *b"BOOT",
    version: 1,
    bytes_max: 4,
};

/// Sequence numbers are `boots << 40 | n`, which leaves 24 bits: one boot per second for half a
/// year.
pub const BOOTS_MAX: u32 = (1 << 24) - 1;

/// 2026-01-01 in Unix minutes. A lost count restarts at the minutes since then. No node sustains
/// more than one boot per minute, so this exceeds any lost count until 2057.
const EPOCH_MINUTES: u64 = 29_453_760;

/// The boot count of this start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Boots {
    /// 1 to [`BOOTS_MAX`]; higher than at any earlier start.
    pub count: u32,
    /// Whether the count was lost and derived from the clock.
    pub lost: bool,
}

/// Increments and stores the boot count.
///
/// `fresh`: the identity was just created, so no count exists yet. `unix_s`: the system time in
/// seconds, used only if the count is lost.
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
    let lost = known.is_none();
    let before = known.unwrap_or_else(|| from_clock(unix_s));
    let count = before.saturating_add(1).min(BOOTS_MAX);
    if !newer {
        dir.save(&KIND, &count.to_le_bytes())?;
    }
    Ok(Boots { count, lost })
}

fn from_clock(unix_s: u64) -> u32 {
    let minutes = (unix_s / 60).saturating_sub(EPOCH_MINUTES);
    u32::try_from(minutes).unwrap_or(BOOTS_MAX)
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
    fn extreme_clock_values_are_clamped() {
        assert_eq!(from_clock(0), 0);
        assert_eq!(from_clock(u64::MAX), BOOTS_MAX);
    }
}
