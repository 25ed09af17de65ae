//! The local sinks of a complete flow: where each starts, and what it has received, consumed and
//! missed.

use std::time::Duration;

use opus_core::{NodeId, Time};

use super::{
    Complete, READ_AHEAD, Role,
    activity::time_of,
    cursor::{Cursor, SinkStream},
    file::SendTime,
    receipts::HandedFrame,
    retention::space,
    seek::{Found, Seek},
};
use crate::{
    command::{Delivery, Event, Notice},
    config,
    context::Ctx,
    header::{DELIVERY_GAP, FRAME_MAX, delivery_flags, is_midstream, take_mark},
    replay::flags_without_end,
    segments::{Segments, incarnation, incarnation_start},
    sink::{
        LocalSink,
        start::{FlowStart, Since},
    },
};

/// Time for which frames must seem lost before a notice reports it. An upstream node that lacks
/// them first has to ask its own upstream neighbour.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

/// What a sink without pending frames can expect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outlook {
    /// Frames are on their way, or the upstream neighbour has not reported its own.
    Unknown,
    /// The sink has all frames that were sent.
    Current,
    /// Frames are missing, and no node offers them.
    Lost,
}

impl Complete {
    /// Attaches a local sink.
    pub(crate) fn add_sink(&mut self, ctx: &mut Ctx<'_>, sink: &mut LocalSink) {
        let id = self.name.id;
        let is_skipped = |&(source, _): &(_, u64)| source == id.source && id.flow == 0;
        let skipped = sink.starts.skipped.filter(is_skipped);
        let mut cursor = Cursor {
            att: sink.att,
            stream: SinkStream {
                confirms: sink.starts.confirms && id.flow == 0,
                floor: skipped.map_or(0, |(_, last)| last + 1),
                ..SinkStream::default()
            },
            ..Cursor::default()
        };
        match sink.enter(&self.name) {
            FlowStart::Next => cursor.next = self.ring.head(),
            FlowStart::After(seq) => {
                cursor.next = Some(self.resume_after(ctx, seq));
                (cursor.is_returning, cursor.stream.is_whole) = (true, true);
            }
            FlowStart::Since { since, last } => {
                // Only the current source has the overlay's latest messages.
                let last = if self.role == Role::Former { 0 } else { last };
                cursor.since = Some(since);
                cursor.seek = Some(Box::new(Seek::new(since, last)));
            }
        }
        cursor.acked = cursor.next.map_or(0, |next| next - 1);
        self.cursors.push(cursor);
        self.start_seeks(ctx);
        self.queue_digests(ctx);
        self.on_acked(ctx);
    }

    /// The next frame for a sink that has all up to `seq`. Fetches it if the ring starts later.
    fn resume_after(&mut self, ctx: &mut Ctx<'_>, seq: u64) -> u64 {
        let next = seq.saturating_add(1).min(u64::MAX - 2);
        let Some(head) = self.ring.head() else {
            return next;
        };
        // The sink may come from a node that was further ahead, but not by more than a window.
        let ahead_max = match self.role {
            Role::Source => 0,
            Role::Relay | Role::Former | Role::Origin => ctx.config.complete.window_frames as u64,
        };
        if next > self.edge(head).saturating_add(ahead_max) {
            return head;
        }
        self.rewind(ctx, next);
        next
    }

    /// The next sequence number of the source, as far as this node knows. It is at least `from`,
    /// and of the same incarnation.
    fn edge(&self, from: u64) -> u64 {
        let ends = self
            .upstreams
            .iter()
            .filter_map(|up| up.segments.runs().last());
        let known = ends
            .map(|&(_, end)| end)
            .chain([self.stable.saturating_add(1)]);
        let known = known.filter(|&seq| incarnation(seq) == incarnation(from));
        known.fold(from, u64::max)
    }

    /// Starts the searches of new sinks, once it is known where the flow stands. Without a
    /// position, the next digest requests their first fetch.
    pub(super) fn start_seeks(&mut self, ctx: &mut Ctx<'_>) {
        self.start_file_sinks(ctx);
        let Some(from) = self.ring.head().or(self.bounds.promised) else {
            return;
        };
        let (edge, is_open) = (self.edge(from), self.ring.head().is_some());
        let mut is_requesting = false;
        for cursor in &mut self.cursors {
            if let Some(seek) = &mut cursor.seek
                && seek.set_edge(edge)
                && !is_open
            {
                let edge = cursor.next.map_or(edge, |first| first.min(edge));
                cursor.next = Some(seek.step_back(ctx, edge));
                is_requesting = true;
            }
        }
        if is_requesting {
            self.queue_digests(ctx);
        }
    }

    /// Lets the sinks that attached before the file's end start with its first frame.
    pub(super) fn start_file_sinks(&mut self, ctx: &mut Ctx<'_>) {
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
            .filter(|cursor| cursor.seek.is_some() && cursor.stream.floor <= first)
        {
            let Some(since) = cursor.since.filter(is_owed) else {
                continue;
            };

            if may_be_owed_more(since) && cursor.stream.floor < first {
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
    fn misses_before_file(&self, ctx: &Ctx<'_>, cursor: &Cursor, seq: u64) -> bool {
        let (Some(file), Some(since)) = (&self.files.latest, cursor.since) else {
            return false;
        };
        let is_owed = |sent: SendTime| since.includes(ctx.now, sent.age(ctx.now));
        file.contains(seq)
            && cursor.stream.floor < file.first
            && (file.previous.is_some_and(is_owed) || self.misses_predecessor(ctx, cursor, seq))
    }

    /// Continues the search of cursor `index`. Returns whether it has ended.
    fn seek(&mut self, ctx: &mut Ctx<'_>, index: usize) -> bool {
        let is_full = space(&self.ring, ctx) < FRAME_MAX;
        let Some(seek) = &mut self.cursors[index].seek else {
            return true;
        };
        let Some(found) = seek.find(ctx, &self.ring, is_full) else {
            return false;
        };
        // Without a parent, the frames that are here must do.
        if found.wants_earlier
            && !is_full
            && !self.upstreams.is_empty()
            && let Some(first) = self.ring.first()
        {
            let from = seek.step_back(ctx, first).max(self.bounds.rewind_min);
            if self.rewind(ctx, from) {
                return false;
            }
        }
        let Found {
            start,
            live,
            is_cut,
            ..
        } = found;
        let is_late = self.misses_predecessor(ctx, &self.cursors[index], start);
        let cursor = &mut self.cursors[index];
        cursor.seek = None;
        cursor.next = Some(start.max(cursor.stream.floor));
        cursor.live = live;
        cursor.has_gap =
            start > cursor.stream.floor && (is_late || (is_cut && ctx.policy.is_chosen));
        ctx.arm_tick();
        true
    }

    /// Delivers as many frames as `sink` can accept.
    pub(crate) fn deliver(&mut self, ctx: &mut Ctx<'_>, sink: &mut LocalSink) {
        let Some(index) = self
            .cursors
            .iter()
            .position(|cursor| cursor.att == sink.att)
        else {
            return;
        };
        if self.cursors[index].seek.is_some() && !self.seek(ctx, index) {
            return;
        }
        let Some(mut next) = self.cursors[index].next else {
            return;
        };
        self.cursors[index].is_awaiting = self.awaits(ctx, next);
        if self.cursors[index].is_awaiting {
            return ctx.arm_tick();
        }
        while sink.has_space(ctx.config) && self.cursors[index].unconfirmed().is_none() {
            next = self.skip_evicted(ctx, index, next);
            if !self.hand_over(ctx, index, next, sink) {
                break;
            }
            next += 1;
        }
        let cursor = &mut self.cursors[index];
        cursor.next = Some(next);
        cursor.settle();
    }

    /// Whether a sink at `next` lacks frames that an unreachable source may still keep. They are
    /// older than the first frame held, so the wait ends when that one expires.
    fn awaits(&self, ctx: &Ctx<'_>, next: u64) -> bool {
        if !self.gap.is_detached || self.role == Role::Source {
            return false;
        }
        let seq = self.ring.available_from(next);
        let held = self.ring.get(seq);
        let held = held.or_else(|| self.ring.get(self.ring.after_gap()?));
        // The flow of a delisted sender must not close before its frames are delivered.
        let age_max = ctx.policy.keep_for().min(ctx.policy.linger(ctx.config));
        seq > next.max(incarnation_start(seq))
            && self.ring.payload() < ctx.policy.keep_bytes
            && held.is_some_and(|entry| entry.age(ctx.now) < age_max)
    }

    /// Serves the sinks whose wait for frames has ended. Returns whether any still waits.
    pub(super) fn tick_awaited(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        if self.cursors.iter().any(|cursor| cursor.is_awaiting) {
            self.distribute(ctx, sinks);
        }

        // A sink without a key has no unconsumed frames, by which it would count as slow.
        let mut has_changed = false;
        for cursor in self.cursors.iter_mut().filter(|cursor| cursor.is_awaiting) {
            let waited = cursor.locked_since.map(|since| ctx.now.since(since));
            if waited >= Some(ctx.policy.stall) {
                has_changed |= !std::mem::replace(&mut cursor.is_left_behind, true);
            }
        }
        if has_changed {
            self.on_acked(ctx);
        }

        self.cursors.iter().any(|cursor| cursor.is_awaiting)
    }

    /// Returns the first frame from `next` on that the ring may hold, and reports any gap.
    fn skip_evicted(&mut self, ctx: &mut Ctx<'_>, index: usize, next: u64) -> u64 {
        let seq = self.ring.available_from(next);
        if self.misses(ctx, &self.cursors[index], next, seq) {
            // Losses in an earlier incarnation have no known number.
            let lost = seq.saturating_sub(next.max(incarnation_start(seq)));
            self.stats.lost += lost;
            self.stats.offered += lost;
            self.reports.receipts.on_failure(ctx.me, seq - 1);
            self.cursors[index].has_gap = true;
            let overlay = self.name.id.overlay;
            ctx.out.emit(Event::Lost { overlay, seq });
        }
        seq
    }

    /// Delivers frame `seq` to `sink`, or omits it. Returns `false` if it has not arrived, or
    /// its key has not.
    fn hand_over(
        &mut self,
        ctx: &mut Ctx<'_>,
        index: usize,
        seq: u64,
        sink: &mut LocalSink,
    ) -> bool {
        let Some(entry) = self.ring.get(seq) else {
            return false;
        };
        if !entry.is_resident() {
            (seq..seq + READ_AHEAD).for_each(|seq| self.load(ctx, seq));
            return false;
        }

        let misses_earlier = self.misses_before_file(ctx, &self.cursors[index], seq);
        let cursor = &mut self.cursors[index];
        if !entry.authentic && !ctx.is_authentic(&entry.frame) {
            self.stats.forged += 1;
            cursor.has_gap = true;
            return true;
        }
        let flags = if seq >= cursor.live || self.ring.get(seq + 1).is_none() {
            Some(delivery_flags(&entry.frame))
        } else {
            flags_without_end(&entry.frame, &ctx.policy)
        };
        let Some(flags) = flags else { return true };

        let opened = ctx.open(&self.name, &entry.frame);
        let Some(mut data) = cursor.on_opened(ctx, opened) else {
            return !cursor.is_awaiting;
        };

        if seq >= self.stats.progress.next.max(cursor.live) {
            self.stats.progress.next = seq + 1;
            self.stats.on_time += 1;
            self.stats.offered += u64::from(self.role != Role::Source);
            self.stats.latency.record(entry.age(ctx.now));
        }
        let begins_stream = !is_midstream(&entry.frame);
        let is_late = sink.starts.whole && cursor.since.is_some() && !begins_stream;
        let gap = if std::mem::take(&mut cursor.has_gap) || is_late || misses_earlier {
            DELIVERY_GAP
        } else {
            0
        };
        let flags = flags | u8::from(entry.repaired) | gap | sink.take_lost();
        let delivery = Delivery {
            att: sink.att,
            flow: self.name.id,
            seq,
            flags,
            mark: take_mark(&entry.frame, &mut data),
            data,
        };
        if sink.deliver(ctx.now, self.name.at, delivery, ctx.out) {
            let handed = HandedFrame {
                seq,
                flags,
                begins_stream,
            };
            self.reports
                .receipts
                .on_handed(ctx.now, ctx.me, cursor, handed);
        }
        true
    }

    /// Records that a local sink has consumed all frames up to `seq`.
    pub(crate) fn on_taken(&mut self, now: Time, att: u32, seq: u64) {
        let cursor = self.cursors.iter_mut().find(|cursor| cursor.att == att);
        if let Some(cursor) = cursor.filter(|cursor| seq <= cursor.handed) {
            cursor.acked = cursor.acked.max(seq);
            cursor.settle();
            if let Some(end) = &mut cursor.stream.end {
                end.at = now;
            }
        }
    }

    /// Sets whether the flow continues without waiting for sink `att`. Returns whether that is new.
    pub(crate) fn set_left_behind(&mut self, att: u32, is_left_behind: bool) -> bool {
        let cursor = self.cursors.iter_mut().find(|cursor| cursor.att == att);
        cursor.is_some_and(|cursor| {
            std::mem::replace(&mut cursor.is_left_behind, is_left_behind) != is_left_behind
        })
    }

    /// Records that a local sink is about to be detached without the frames so far.
    pub(crate) fn record_stalled_sink(&mut self, ctx: &Ctx<'_>) {
        let last = self.last_frame();
        self.reports.receipts.on_failure(ctx.me, last);
    }

    /// Records the confirmation of sink `att`, and returns the source and the end of its stream.
    pub(crate) fn confirm(&mut self, att: u32) -> Option<(NodeId, u64)> {
        let index = self.cursors.iter().position(|cursor| cursor.att == att)?;
        let end = self.cursors[index].unconfirmed()?;

        self.cursors.remove(index);
        self.reports.receipts.on_confirmed(end.seq);
        Some((self.name.id.source, end.seq))
    }

    /// Detaches a local sink.
    pub(crate) fn remove_sink(&mut self, ctx: &mut Ctx<'_>, att: u32) {
        for cursor in self.cursors.extract_if(.., |cursor| cursor.att == att) {
            self.reports.receipts.on_removed(ctx.me, &cursor);
        }
        self.on_sinks_advanced(ctx);
    }

    /// Passes on what the local sinks have consumed.
    pub(crate) fn on_sinks_advanced(&mut self, ctx: &mut Ctx<'_>) {
        self.reports
            .receipts
            .review_sinks(ctx.me, &mut self.cursors);
        self.on_acked(ctx);
    }

    /// Leaves the sinks behind whose confirmation is overdue. Returns whether it waits for any.
    pub(super) fn tick_confirmations(&mut self, ctx: &mut Ctx<'_>) -> bool {
        if self
            .cursors
            .iter_mut()
            .any(|cursor| cursor.lose_patience(ctx))
        {
            self.on_acked(ctx);
        }

        let mut waited_for = self.cursors.iter().filter(|cursor| !cursor.is_left_behind);
        waited_for.any(|cursor| cursor.unconfirmed().is_some())
    }

    /// Lets `sink` remember its position in this flow, which is about to close.
    pub(crate) fn release_sink(&self, sink: &mut LocalSink) {
        let cursor = self.cursors.iter().find(|cursor| cursor.att == sink.att);
        let cursor = cursor.filter(|cursor| cursor.seek.is_none());
        let next = cursor.and_then(|cursor| cursor.next);
        let has_gap = |it: &Cursor| it.has_gap || (self.lacks_end(it) && !it.is_notified);
        if next.is_some() && (next < self.ring.head() || cursor.is_some_and(has_gap)) {
            sink.note_lost();
        }
        sink.leave(&self.name, next.map(|next| next - 1));
    }

    /// Whether `cursor` misses frames if it continues at `seq` instead of `next`.
    fn misses(&self, ctx: &Ctx<'_>, cursor: &Cursor, next: u64, seq: u64) -> bool {
        // A new sink may have started at the end of a flow that was stalled, and is not owed what
        // the source had sent by then.
        let is_earlier = cursor
            .since
            .zip(self.ring.get(seq))
            .is_some_and(|(since, entry)| {
                !since.includes(ctx.now, entry.age_min(ctx.now, config::HOPS_MAX))
            });
        if seq <= next || is_earlier {
            return false;
        }
        if incarnation(seq) == incarnation(next) || seq > incarnation_start(seq) {
            return true;
        }
        match self.ends.statement {
            Some(statement) if statement.incarnation >= incarnation(seq) => {
                statement.is_missed(ctx.now, next, cursor.since)
            }
            // The end is unknown, and a sink that has been away may have missed it.
            Some(_) | None => cursor.is_returning,
        }
    }

    /// Whether a `cursor` that still searches for its first frame, and finds it at `seq`, has
    /// missed frames of an earlier incarnation.
    fn misses_predecessor(&self, ctx: &Ctx<'_>, cursor: &Cursor, seq: u64) -> bool {
        let (Some(statement), Some(since)) = (self.ends.statement, cursor.since) else {
            return false;
        };
        // At the source, a sink without a position is the sending program itself, or a new one.
        self.role != Role::Source
            && statement.incarnation == incarnation(seq)
            && statement.is_owed(ctx.now, since)
    }

    /// Whether `cursor` has read all that has arrived from a replaced source, and that may not be
    /// all that was sent.
    fn lacks_end(&self, cursor: &Cursor) -> bool {
        let is_waiting = cursor.next.is_some_and(|it| self.ring.get(it).is_none());
        let has_end = if cursor.stream.has_ended {
            self.ends.stopped_at <= cursor.next
        } else {
            self.ends.stopped_at == cursor.next
        };
        self.role == Role::Former && cursor.handed > 0 && is_waiting && !has_end
    }

    /// Emits the notices that are due. Returns whether another one may follow.
    pub(super) fn tick_notices(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut is_pending = false;
        for index in 0..self.cursors.len() {
            let outlook = self.outlook(ctx, &self.cursors[index]);
            let cursor = &mut self.cursors[index];
            let is_lost = outlook == Outlook::Lost && !cursor.is_notified;
            cursor.lost_ticks = if is_lost { cursor.lost_ticks + 1 } else { 0 };
            let has_gap = is_lost && time_of(ctx, cursor.lost_ticks) >= NOTICE_DELAY;
            is_pending |= is_lost && !has_gap;
            cursor.is_notified |= has_gap;
            let is_back = outlook == Outlook::Current && std::mem::take(&mut cursor.is_returning);
            if has_gap || is_back {
                ctx.out.notify(Notice {
                    att: cursor.att,
                    flow: self.name.id,
                    has_gap,
                });
            }
        }
        is_pending
    }

    fn outlook(&self, ctx: &Ctx<'_>, cursor: &Cursor) -> Outlook {
        if cursor.has_gap || self.lacks_end(cursor) {
            return Outlook::Lost;
        }
        let offered = self.offered();
        let (Some(&(first, _)), Some(&(_, end))) = (offered.runs().first(), offered.runs().last())
        else {
            return Outlook::Unknown;
        };
        let Some(next) = cursor.next.filter(|_| cursor.seek.is_none()) else {
            let is_lost = self.misses_predecessor(ctx, cursor, first);
            return if is_lost {
                Outlook::Lost
            } else {
                Outlook::Unknown
            };
        };
        let resume = offered.resumes_after(next).unwrap_or(next);
        // The upstream neighbour may lack the same frames, and still be in the old incarnation.
        let statement = self.ends.statement.filter(|_| end <= next);
        let is_cut_off = statement.is_some_and(|it| it.is_missed(ctx.now, next, cursor.since));
        let is_behind = self.stable >= resume && incarnation(self.stable) == incarnation(resume);
        if self.ring.get(next).is_some() || cursor.is_awaiting || self.files.expects_piece(next) {
            Outlook::Unknown
        } else if is_cut_off || self.misses(ctx, cursor, next, resume) {
            Outlook::Lost
        } else if resume < end || is_behind {
            Outlook::Unknown
        } else {
            Outlook::Current
        }
    }

    /// The frames that this node can still obtain; none while that is not known.
    fn offered(&self) -> Segments {
        let Some(up) = self.upstreams.first() else {
            return self.ring.segments();
        };
        // Any neighbour may have the frames of a former source.
        if !up.confirmed || self.role == Role::Former {
            return Segments::EMPTY;
        }
        let mut offered = up.segments;
        if let Some(start) = up.start.filter(|_| offered.runs().is_empty()) {
            offered.push(start, start);
        }
        offered
    }
}
