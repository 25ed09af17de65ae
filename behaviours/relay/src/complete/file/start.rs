//! Where a new sink, and a flow without a position, start in a file.

use super::state::SendTime;
use crate::{
    complete::{Complete, cursor::Cursor},
    context::Ctx,
    segments::incarnation_start,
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

        // Pieces displace the frames before them, so a needless search would report a false gap.
        let (is_short, previous) = (!file.is_pieces(), file.previous);
        let has_start = self.ring.first() <= Some(first);
        let may_be_owed_more = |since: Since| {
            let is_owed = if is_short {
                since.includes(now, now.since(began))
            } else {
                has_start && previous.is_some_and(|sent| since.includes(now, sent.age(now)))
            };
            is_owed && first > incarnation_start(first)
        };
        // A flow of pieces opens without a frame, which would end a search from `first` at once.
        let search_from = first - u64::from(!is_short);

        let mut needed = u64::MAX;
        for cursor in self
            .cursors
            .iter_mut()
            .filter(|cursor| cursor.seek.is_some())
        {
            let Some(since) = cursor.since.filter(is_owed) else {
                continue;
            };

            if may_be_owed_more(since) {
                cursor
                    .seek
                    .iter_mut()
                    .for_each(|seek| seek.limit_edge(first));
                cursor.next = Some(cursor.next.unwrap_or(u64::MAX).min(search_from));
                needed = search_from;
            } else {
                cursor.start_at(first);
                needed = needed.min(first);
            }
        }

        if needed < u64::MAX && self.rewind(ctx, needed) {
            self.sync_crowd(ctx);
        }
    }

    /// Whether `cursor` misses earlier streams if its first delivery is frame `seq` of a file.
    pub(in crate::complete) fn misses_before_file(
        &self,
        ctx: &Ctx<'_>,
        cursor: &Cursor,
        seq: u64,
    ) -> bool {
        let (Some(file), Some(since)) = (&self.files.latest, cursor.since) else {
            return false;
        };
        let is_owed = |sent: SendTime| since.includes(ctx.now, sent.age(ctx.now));
        file.contains(seq)
            && (file.previous.is_some_and(is_owed) || self.misses_predecessor(ctx, cursor, seq))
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

        // The offer may predate our request. A start in an earlier incarnation counts too: the
        // parent then names the frame that follows it.
        let requested = self.requested_start();
        self.open(offered.min(requested.unwrap_or(offered)));
        self.queue_tops(ctx);
        self.queue_digests(ctx);
    }
}
