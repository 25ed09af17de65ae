//! Verdicts on root announcements.

use opus_core::OverlayId;

use super::{Permits, restricted};
use crate::{
    apps::Directory,
    wire::{EPOCH_MAX, RootAnnouncement},
};

/// Highest epoch of a lapsed root that its successor exceeds. The other half of all epochs stays
/// for the permitted roots, so no revoked one can use them up.
const LAPSED_EPOCH_MAX: u64 = EPOCH_MAX / 2;

/// What the site must do about the known root of an overlay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RootReview {
    /// Nothing.
    Keep,
    /// The root has no valid permit. Drop its announcement, and withdraw if it is this node.
    Forget,
    /// This node is the root and has a better permit. Repeat the announcement with it.
    Sign,
    /// This node is the root. Announce a higher epoch, which also makes all members join again.
    Announce,
}

impl Permits {
    /// Returns whether to accept a root announcement. Requests the proof if it is missing.
    pub(crate) fn verify_root(&mut self, directory: &Directory, new: &RootAnnouncement) -> bool {
        let overlay = new.overlay;
        if restricted(directory, overlay).is_none() {
            return self.may_send(directory, overlay, new.root.id);
        }
        let known = directory.root(overlay);
        if known.is_some_and(|known| known.rank() >= new.rank()) {
            return false;
        }
        let proof = new.proof.as_deref();
        let is_proven = self.accept_proof(directory, overlay, new.root.id, &statement(new), proof);
        if !is_proven {
            self.request(directory, overlay, &new.root);
        }
        is_proven
    }

    /// Adds the proof to an announcement of this node, if the application needs one.
    pub(crate) fn sign_root(&self, directory: &Directory, own: &mut RootAnnouncement) {
        own.proof = self.prove(directory, own.overlay, &statement(own));
    }

    /// Returns the epoch that this node's next announcement must exceed.
    pub(crate) fn lapsed_epoch(&self, overlay: OverlayId) -> u64 {
        self.lapsed_epochs.get(&overlay).copied().unwrap_or(0)
    }

    /// Judges the known root after a change. `is_rooted`: this node acts as the root.
    pub(crate) fn review_root(
        &mut self,
        directory: &Directory,
        overlay: OverlayId,
        is_rooted: bool,
    ) -> RootReview {
        let has_new_table = self.new_tables.remove(&overlay);
        let Some(root) = directory.root(overlay) else {
            return RootReview::Keep;
        };
        if !self.may_send(directory, overlay, root.root.id) {
            // Nodes that have not dropped it yet accept only a successor with a higher epoch.
            if root.epoch <= LAPSED_EPOCH_MAX {
                let epoch = root.epoch.max(self.lapsed_epoch(overlay));
                self.lapsed_epochs.insert(overlay, epoch);
            }
            return RootReview::Forget;
        }
        let shown = root.proof.as_ref().map(|proof| proof.permit());
        if !is_rooted {
            RootReview::Keep
        } else if has_new_table {
            RootReview::Announce
        } else if shown == self.proving_permit(directory, overlay).as_ref() {
            RootReview::Keep
        } else {
            RootReview::Sign
        }
    }
}

/// Returns the bytes that a root signs. Permits are public, so without this signature a stranger
/// could announce that the permitted root has withdrawn or moved.
fn statement(announcement: &RootAnnouncement) -> Vec<u8> {
    [
        &b"root"[..],
        &announcement.epoch.to_be_bytes(),
        &[u8::from(announcement.gone)],
        &announcement.revision.to_be_bytes(),
        &announcement.root.hint.0,
    ]
    .concat()
}
