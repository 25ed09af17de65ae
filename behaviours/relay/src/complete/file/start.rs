//! Where a new sink, and a flow without a position, start in a file.

use crate::{
    complete::Complete,
    context::Ctx,
    segments::{incarnation, incarnation_start},
    sink::start::Since,
};

impl Complete {
    /// Lets the sinks that attached before the file's end start with its first frame.
    pub(in crate::complete) fn start_file_sinks(&mut self, ctx: &mut Ctx<'_>) {
        let Some(file) = self.files.latest.as_ref().filter(|file| file.is_kept()) else {
            return;
        };
        let (now, first, began, closed) = (ctx.now, file.first, file.began, file.closed);
        let is_owed = |since: &Since| closed.is_none_or(|at| since.includes(now, now.since(at)));

        // Pieces displace the frames before them, so a search for those would report a false gap.
        let may_follow = first > incarnation_start(first) && !file.is_pieces();
        let mut is_needed = false;
        for cursor in self
            .cursors
            .iter_mut()
            .filter(|cursor| cursor.seek.is_some())
        {
            let Some(since) = cursor.since.filter(is_owed) else {
                continue;
            };

            is_needed = true;
            if may_follow && since.includes(now, now.since(began)) {
                // It may be owed earlier streams too.
                cursor
                    .seek
                    .iter_mut()
                    .for_each(|seek| seek.limit_edge(first));
                cursor.next = Some(cursor.next.map_or(first, |next| next.min(first)));
            } else {
                cursor.start_at(first);
            }
        }

        if is_needed && self.rewind(ctx, first) {
            self.sync_crowd(ctx);
        }
    }

    /// Sets the first position of a flow that no parent will push a frame.
    pub(super) fn open_for_file(&mut self, ctx: &mut Ctx<'_>) {
        let offered = self
            .upstreams
            .iter()
            .find_map(|up| up.start.filter(|_| up.confirmed));
        let Some(offered) = offered.filter(|_| self.ring.position().is_none()) else {
            return;
        };

        let requested = self.requested_start();
        let requested = requested.filter(|&start| incarnation(start) == incarnation(offered));
        self.open(offered.min(requested.unwrap_or(offered)));
        self.queue_tops(ctx);
        self.queue_digests(ctx);
    }
}
