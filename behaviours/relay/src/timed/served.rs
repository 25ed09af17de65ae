//! Tracks which children in the tree receive their frames through a plan.
//!
//! A child reports the epoch of each plan that serves it. The parent then skips that child for
//! frames of this plan only. The tree thus serves every node that a plan omits or has not reached
//! yet.
//!
//! A child of the source without sinks *declines* the frames of a plan that serves all its own
//! children. Declining epoch 0 withdraws all reports, as a sink does if its plans deliver nothing.

use std::time::Duration;

use opus_core::Time;

use crate::peer::PeerIndex;

/// Lifetime of a report. It equals a plan's lease, and the child repeats it with each renewal.
const LIFETIME: Duration = Duration::from_secs(60);
/// Maximum plans per child, as many as a node keeps. Overflow: the oldest is forgotten.
const EPOCHS_MAX: usize = 3;

/// Plans that serve each child, at most `EPOCHS_MAX` per child.
#[derive(Debug, Default)]
pub(crate) struct ServedChildren {
    entries: Vec<ServedEntry>,
    /// What this node has reported in turn.
    pub(super) declined: DeclinedPlan,
}

#[derive(Debug)]
struct ServedEntry {
    peer: PeerIndex,
    epoch: u16,
    until: Time,
}

/// The plan whose frames this node does not need from the tree.
#[derive(Debug, Default)]
pub(crate) struct DeclinedPlan {
    /// `Some(0)` after a withdrawal.
    epoch: Option<u16>,
    renew_at: Time,
}

impl DeclinedPlan {
    /// Declines `epoch`, or nothing if it is 0. Returns whether the parent needs a report.
    pub(crate) fn set(&mut self, now: Time, epoch: u16) -> bool {
        let is_due = epoch != self.epoch.unwrap_or(0) || (epoch != 0 && now >= self.renew_at);
        if is_due {
            self.epoch = Some(epoch);
            self.renew_at = now + LIFETIME / 3;
        }

        is_due
    }

    pub(crate) const fn epoch(&self) -> Option<u16> {
        self.epoch
    }
}

impl ServedChildren {
    /// Records that the plan of `epoch` serves `peer`.
    pub(crate) fn note(&mut self, now: Time, peer: PeerIndex, epoch: u16) {
        let is_same = |entry: &ServedEntry| entry.peer == peer && entry.epoch == epoch;
        self.entries
            .retain(|entry| entry.until > now && !is_same(entry));
        if self
            .entries
            .iter()
            .filter(|entry| entry.peer == peer)
            .count()
            >= EPOCHS_MAX
            && let Some(oldest) = self.entries.iter().position(|entry| entry.peer == peer)
        {
            self.entries.remove(oldest);
        }
        let until = now + LIFETIME;
        self.entries.push(ServedEntry { peer, epoch, until });
    }

    /// Whether frames of `epoch` reach `peer` through their plan. Epoch 0 means no plan.
    pub(crate) fn has(&self, now: Time, peer: PeerIndex, epoch: u16) -> bool {
        let matches =
            |entry: &ServedEntry| entry.peer == peer && entry.epoch == epoch && entry.until > now;
        epoch != 0 && self.entries.iter().any(matches)
    }

    /// Forgets the reports of a peer whose channel or edge has closed.
    pub(crate) fn forget(&mut self, peer: PeerIndex) {
        self.entries.retain(|entry| entry.peer != peer);
    }

    /// Forgets all but `children`.
    pub(crate) fn keep(&mut self, children: &[PeerIndex]) {
        self.entries.retain(|entry| children.contains(&entry.peer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn child_is_served_until_the_lease_expires() {
        let mut served = ServedChildren::default();
        let at = Time::from_secs;
        for epoch in 1..=4 {
            served.note(at(epoch.into()), 7, epoch);
        }
        assert!(!served.has(at(5), 7, 1), "three plans at most");
        assert!(served.has(at(5), 7, 2) && served.has(at(5), 7, 4));
        assert!(!served.has(at(5), 8, 4), "another child");
        assert!(!served.has(at(5), 7, 0), "frames without a plan");
        assert!(!served.has(at(62), 7, 2), "the lease has expired");
        served.note(at(62), 7, 2);
        assert!(served.has(at(121), 7, 2), "renewed");
        served.keep(&[8]);
        assert!(!served.has(at(70), 7, 2), "no longer a child");
    }
}
