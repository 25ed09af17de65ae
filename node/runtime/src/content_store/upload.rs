//! Pieces that a local user has uploaded, and whose spec has yet to come.

use std::{collections::BTreeSet, time::Duration};

use opus_core::Time;
use opus_fetch::Digest;

/// Uploaded pieces wait this long for their spec.
pub(super) const UPLOAD_TIME: Duration = Duration::from_secs(60);

/// The uploads to one application. No piece may be deleted while one is pending.
#[derive(Default)]
pub(super) struct PendingUpload {
    pub(super) until: Time,
    /// The pieces that no release has listed since. Bounded by the disk.
    unclaimed: BTreeSet<Digest>,
}

impl PendingUpload {
    pub(super) fn add(&mut self, now: Time, pieces: Vec<Digest>) {
        if now >= self.until {
            self.unclaimed.clear();
        }
        self.unclaimed.extend(pieces);
        self.until = now + UPLOAD_TIME;
    }

    /// Records the pieces of the current release. Another command's upload stays pending.
    pub(super) fn claim(&mut self, now: Time, pieces: impl Iterator<Item = Digest>) {
        for piece in pieces {
            self.unclaimed.remove(&piece);
        }
        if self.unclaimed.is_empty() {
            self.until = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upload_outlasts_the_release_of_another_command() {
        let [ours, theirs] = [b"a", b"b"].map(|bytes| Digest::of(bytes));
        let now = Time::from_secs(1);
        let mut upload = PendingUpload::default();
        upload.add(now, vec![ours, theirs]);

        upload.claim(now, [theirs].into_iter());
        assert!(upload.until > now);
        upload.claim(now, [ours].into_iter());
        assert_eq!(upload.until, now);
    }
}
