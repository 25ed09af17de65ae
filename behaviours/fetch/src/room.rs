//! Accounts for the room that one copy takes on a node's disk.
//!
//! The store's *room* is the number of bytes that no copy uses and that are promised to none. A
//! copy's *limit* is the size to which it may grow.

/// Room for machine code, as a multiple of the component's size.
const COMPILED_FACTOR: u64 = 3;

/// The bytes that one copy uses, and those set aside for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CopyRoom {
    used_bytes: u64,
    promised_bytes: u64,
}

/// A release does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoomShortage {
    /// The size of its missing part.
    pub needed_bytes: u64,
    /// The room that the copy could have.
    pub free_bytes: u64,
}

impl CopyRoom {
    /// The account of a copy whose files take `used_bytes`.
    pub const fn new(used_bytes: u64) -> Self {
        Self {
            used_bytes,
            promised_bytes: 0,
        }
    }

    /// The room for the machine code of a component with this size.
    pub const fn for_machine_code(component_bytes: u64) -> u64 {
        COMPILED_FACTOR * component_bytes
    }

    /// Records the size of all files, after some were deleted or compiled.
    pub const fn on_measured(&mut self, used_bytes: u64) {
        self.used_bytes = used_bytes;
    }

    /// Records a new piece, which takes its room from the promise.
    pub const fn on_written(&mut self, bytes: u64) {
        self.used_bytes += bytes;
        self.promised_bytes = self.promised_bytes.saturating_sub(bytes);
    }

    /// Records an upload. Even an empty one counts as content.
    pub fn on_uploaded(&mut self) {
        self.used_bytes = self.used_bytes.max(1);
    }

    /// Ends the promise, and returns the store's `room` with those bytes.
    pub fn withdraw(&mut self, room: u64) -> u64 {
        room.saturating_add(std::mem::take(&mut self.promised_bytes))
    }

    /// Ends the promise, and returns the limit for [`Self::promise`]. Old releases that the store
    /// deletes in between thus make room for the new one.
    pub fn begin_listing(&mut self, room: u64) -> u64 {
        let room = self.withdraw(room);
        self.limit(room)
    }

    /// Sets `needed_bytes` aside, and returns the store's remaining room.
    ///
    /// Errors: the copy would exceed `limit`. State is unchanged.
    pub fn promise(&mut self, needed_bytes: u64, limit: u64) -> Result<u64, RoomShortage> {
        let free_bytes = limit.saturating_sub(self.used_bytes);
        let room = free_bytes.checked_sub(needed_bytes).ok_or(RoomShortage {
            needed_bytes,
            free_bytes,
        })?;

        self.promised_bytes = needed_bytes;
        Ok(room)
    }

    /// Ends the promise when neither pieces nor machine code will be added.
    pub const fn settle(&mut self, is_whole: bool, awaits_runner: bool) {
        if is_whole && !awaits_runner {
            self.promised_bytes = 0;
        }
    }

    /// The size of the files.
    pub const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// The room for the rest of the current release.
    pub const fn promised_bytes(&self) -> u64 {
        self.promised_bytes
    }

    /// The copy's size if it took all of the store's `room`.
    pub const fn limit(&self, room: u64) -> u64 {
        self.used_bytes.saturating_add(room)
    }

    /// Whether further `bytes` keep the copy within `limit`.
    pub const fn fits(&self, bytes: u64, limit: u64) -> bool {
        self.used_bytes + bytes <= limit
    }

    /// The shortage that a spare reports, so that the root does not choose it. A spare with files
    /// reports none, because only a listing shows how much it lacks.
    pub fn shortage_of_spare(&self, release_bytes: u64, room: u64) -> Option<RoomShortage> {
        (self.used_bytes == 0 && release_bytes > room).then_some(RoomShortage {
            needed_bytes: release_bytes,
            free_bytes: room,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FETCHING: CopyRoom = CopyRoom {
        used_bytes: 100,
        promised_bytes: 20,
    };

    #[test]
    fn listing_may_use_its_old_promise_and_swept_bytes() {
        for (room, after_sweep, needed, expected, promised) in [
            (50, 100, 0, Ok(70), 0),
            (50, 100, 70, Ok(0), 70),
            (50, 100, 71, Err(70), 0),
            (0, 40, 80, Ok(0), 80),
            (0, 130, 1, Err(0), 0),
            (u64::MAX, 100, 1, Ok(u64::MAX - 101), 1),
        ] {
            let mut copy = FETCHING;
            let limit = copy.begin_listing(room);
            copy.on_measured(after_sweep);

            let result = copy.promise(needed, limit);
            assert_eq!(result.map_err(|shortage| shortage.free_bytes), expected);
            assert_eq!(copy.promised_bytes(), promised);
        }
    }

    #[test]
    fn promise_lasts_until_nothing_more_will_be_written() {
        for (written, is_whole, awaits_runner, promised) in [
            (5, false, false, 15),
            (5, true, true, 15),
            (5, true, false, 0),
            (30, false, true, 0),
        ] {
            let mut copy = FETCHING;
            copy.on_written(written);
            copy.settle(is_whole, awaits_runner);

            assert_eq!(copy.used_bytes(), 100 + written);
            assert_eq!(copy.withdraw(7), 7 + promised);
        }
    }

    #[test]
    fn uploads_and_empty_spares_are_judged_by_the_room() {
        for (used, bytes, fits, is_short) in [
            (0, 10, true, false),
            (0, 11, false, true),
            (1, 11, false, false),
        ] {
            let copy = CopyRoom::new(used);
            assert_eq!(copy.fits(bytes, copy.limit(10)), fits);
            assert_eq!(copy.shortage_of_spare(bytes, 10).is_some(), is_short);
        }
    }
}
