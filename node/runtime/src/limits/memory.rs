//! `limits.memory`: the resident memory of the process, and the restrictions that it triggers.
//!
//! The backup rings of frames and the program cache each get an eighth of the limit, the buffers of
//! local programs a quarter, and gateway clients a third. The cache and the buffers are sized at
//! the start. The limit is soft: the node never stops local programs to save memory, and the
//! allocator may keep freed memory. The hard limit is `MemoryMax` of the systemd unit.

use opus_config::units;
use opus_site::Restraint;

use crate::sys::resident_bytes;

/// Percent of the limit from which the node accepts no new connections and no new work for others.
const NO_NEW_WORK_PERCENT: u128 = 80;
/// Percent of the limit from which it ends its work for others.
const SHED_PERCENT: u128 = 90;
/// A restriction ends this many percentage points below its start, so that it does not flap.
const HYSTERESIS_PERCENT: u128 = 5;

/// Bytes that one kind of large buffer may take under a memory limit: the backup rings of frames,
/// or the cache of programs. An eighth of the limit, and at most the 64 MiB that they need.
pub fn share_for_buffers(limit_bytes: u64) -> usize {
    usize::try_from((limit_bytes / 8).min(64 << 20)).expect("64 MiB fit")
}

/// The restriction at `resident` bytes, given the previous restriction.
pub(super) fn restraint(resident: u64, limit: u64, before: Restraint) -> Restraint {
    let reaches = |level: Restraint, percent: u128| {
        let slack = if before >= level {
            HYSTERESIS_PERCENT
        } else {
            0
        };
        u128::from(resident) * 100 >= u128::from(limit) * (percent - slack)
    };
    if reaches(Restraint::Shed, SHED_PERCENT) {
        Restraint::Shed
    } else if reaches(Restraint::NoNewWork, NO_NEW_WORK_PERCENT) {
        Restraint::NoNewWork
    } else {
        Restraint::None
    }
}

/// Cause and remedy of a restriction.
pub(super) fn finding(restraint: Restraint, limit: u64) -> Option<(String, String)> {
    let effect = match restraint {
        Restraint::None => return None,
        Restraint::NoNewWork => "accepts no new connections and no new work for others",
        Restraint::Shed => "accepts no new connections and does no work for others",
    };
    let (used, limit) = (units::about(resident_bytes()?), units::show_size(limit));
    Some((
        format!("the node uses {used} and limits.memory is {limit}: it {effect}"),
        "to allow more: opus-node limit --memory SIZE".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restrictions_begin_at_their_level_and_end_below_it() {
        let course = [
            (79, Restraint::None),
            (80, Restraint::NoNewWork),
            (89, Restraint::NoNewWork),
            (90, Restraint::Shed),
            (85, Restraint::Shed),
            (84, Restraint::NoNewWork),
            (75, Restraint::NoNewWork),
            (74, Restraint::None),
        ];
        let mut state = Restraint::None;
        for (resident, expected) in course {
            state = restraint(resident, 100, state);
            assert_eq!(state, expected, "{resident}");
        }
        assert_eq!(restraint(1 << 40, u64::MAX, state), Restraint::None);
    }
}
