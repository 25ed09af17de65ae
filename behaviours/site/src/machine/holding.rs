//! Moves the holder of a site into the overlay's tree, for the sake of a released node, a program
//! or a component. A node never has both a [held site](crate::routes) and a membership.

use opus_core::{OverlayId, Time};

use super::{Site, claims};
use crate::{
    membership::{Membership, Stage},
    wire::Message,
};

impl Site {
    /// Answers whether this node is the root of a tree.
    pub(super) fn on_inquiry(&mut self, now: Time, overlay: OverlayId, inquiry: claims::Inquiry) {
        self.on_tree_needed(now, overlay);
        match self.memberships.rooted_mut(overlay) {
            Some(membership) => claims::answer(membership, &mut self.ctx, now, inquiry),
            None => self.ctx.send(
                inquiry.from,
                Message::Answer {
                    overlay,
                    held: false,
                    former: None,
                    listed: None,
                },
            ),
        }
    }

    /// Handles a message that only a tree can answer. A quarter of the overlays stays free for
    /// local programs.
    pub(super) fn on_tree_needed(&mut self, now: Time, overlay: OverlayId) {
        let has_room = self.memberships.len() < self.ctx.config.overlays_max * 3 / 4;
        if has_room && self.services.held.is_rooted_at(overlay, self.ctx.me.id) {
            self.move_into_tree(now, overlay);
        }
    }

    /// Does nothing unless the site is held here, and a membership is free.
    pub(super) fn move_into_tree(&mut self, now: Time, overlay: OverlayId) {
        if !self.services.held.contains(overlay) {
            return;
        }
        let holders = self.holders_of(overlay);
        let Some(first) = holders
            .first()
            .and_then(|&att| self.ctx.attachments.get(att))
        else {
            return self.router().release_site(overlay, true);
        };

        let create = || Membership::new(overlay, first.app.clone(), self.ctx.config.members_max);
        let Some(membership) = self.memberships.get_or_insert_with(overlay, create) else {
            return;
        };
        for att in holders {
            membership
                .programs
                .add_sender(&mut self.ctx, att, Stage::Confirmed);
        }

        self.router().release_site(overlay, false);
        if self.other_root(overlay).is_some() {
            self.rejoin(now, overlay);
        } else {
            self.become_root(now, overlay);
        }
        self.schedule_sweep(now);
    }

    pub(super) fn holders_of(&self, overlay: OverlayId) -> Vec<u32> {
        let attachments = self.ctx.attachments.iter();
        attachments
            .filter(|(_, attachment)| attachment.overlay == overlay)
            .map(|(att, _)| att)
            .collect()
    }
}
