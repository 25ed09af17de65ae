//! The source side of a complete flow: the send window and the stable position.

use bytes::Bytes;

use super::{
    Complete, Role, SourceWindow,
    opening::Opening,
    retention::shared_space,
    ring::{RingEntry, Storage},
};
use crate::{
    bulk::piece,
    command::Event,
    config,
    context::Ctx,
    flow::FlowId,
    header::{BODY_BYTES, DelayBound, FLAG_COMPLETE, FLAG_LAST, FRAME_MAX, LEFT_MAX, Sealer},
    policy::Behind,
    predecessor::Statement,
    sink::LocalSink,
    source::{Batch, SendError, SentBatch, data_header, ms_since},
};

impl Complete {
    /// Attaches the local source. It starts at `seq_first`, or continues after the ring's frames.
    pub(crate) fn begin(&mut self, ctx: &mut Ctx<'_>, seq_first: u64, stated: Option<Statement>) {
        self.ends.statement = stated
            .and_then(|it| it.by(seq_first))
            .or(self.ends.statement);
        if std::mem::replace(&mut self.role, Role::Source) != Role::Source {
            self.window = SourceWindow {
                opening: Opening::new(ctx),
                ..SourceWindow::default()
            };
            if self.ring.position() < self.ring.head() {
                self.skip_gap(ctx);
            }
        }
        match self.ring.position() {
            None => self.open(seq_first),
            Some(position) if seq_first > position => self.ring.jump(seq_first),
            Some(_) => {}
        }
        self.queue_tops(ctx);
        ctx.arm_tick();
    }

    /// Announces where the local source has stopped, so that sinks can rule out a loss if another
    /// source replaces it.
    pub(crate) fn stop(&mut self, ctx: &mut Ctx<'_>) {
        if self.role == Role::Source {
            self.ends.stopped_at = self.ring.position();
            self.close_file(ctx.now, self.ring.position());
            self.queue_tops(ctx);
        }
    }

    /// Accepts as many frames of `batch` as the window allows.
    ///
    /// Errors: `Blocked`. No frame is accepted.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        batch: &Batch<'_>,
        sinks: &mut [LocalSink],
    ) -> Result<SentBatch, SendError> {
        let first = self.ring.position().ok_or(SendError::NoSource)?;
        let fit = self.fitting(ctx, batch.frames);
        let n = batch.frames.len();
        if fit == 0 || (fit < n && !batch.options.partial_ok) {
            self.window.blocked = true;
            self.stats.refused += n as u64;
            return Err(SendError::Blocked);
        }
        if self.ring.frames() == 0 {
            self.window.started = ctx.now;
        }
        let ms = ms_since(self.window.started, ctx.now);
        let is_pieces = self.sends_pieces();
        let tagged = if is_pieces { 0 } else { fit };
        let mut sealer = Sealer::new(&ctx.key, &batch.frames[..tagged]);
        for (seq, (index, payload)) in (first..).zip(batch.frames[..fit].iter().enumerate()) {
            let flags = FLAG_COMPLETE | batch.flags(index);
            let header = data_header(&self.name, seq, LEFT_MAX, flags, ms);
            let (bytes, payload) = (payload.len(), ctx.content(&header, payload));
            let frame = if is_pieces {
                piece::build(&ctx.config.keys, &header, &payload)
            } else {
                sealer.seal(&header, &payload)
            };
            self.window.bytes += frame.len();
            self.window.opening.on_sent(frame.len());
            self.stats.bytes += payload.len() as u64;
            let entry = RingEntry {
                frame,
                arrived: ctx.now,
                left: LEFT_MAX,
                hop_limit: config::HOPS_MAX,
                delay_bound: DelayBound::default(),
                repaired: false,
                authentic: true,
                is_slice: tagged > 1,
                storage: Storage::Memory,
            };
            self.ring.insert(seq, entry, usize::MAX);

            self.on_file_frame(ctx, seq, bytes, flags & FLAG_LAST != 0);
            if is_pieces {
                self.deal(ctx, seq, payload.len());
            } else {
                self.on_pushed(ctx, seq);
            }
        }
        self.stats.offered += fit as u64;
        self.stats.frames += fit as u64;
        if fit < n {
            self.window.blocked = true;
            self.stats.refused += (n - fit) as u64;
        }
        self.distribute(ctx, sinks);
        self.advance_stable(ctx);
        ctx.arm_tick();
        Ok(SentBatch { seq: first, n: fit })
    }

    /// Number of `frames` that fit in the window; at least one if nothing is outstanding.
    fn fitting(&self, ctx: &Ctx<'_>, frames: &[Bytes]) -> usize {
        if self.sends_ahead() {
            return self.file_allowance(ctx).min(frames.len());
        }
        if ctx.policy.behind == Behind::Skip {
            return frames.len();
        }
        let mut allowance = self.window.opening.allowance(ctx.now);
        let ahead = self.ring.outstanding(self.stable);
        let mut bytes = self.window.bytes;
        let bytes_max = bytes.saturating_add(shared_space(&self.ring, ctx));
        let bytes_max = bytes_max.min(ctx.config.complete.window_bytes);
        let mut fit = 0;
        for (count, payload) in (ahead..).zip(frames) {
            let len = payload.len() + BODY_BYTES + ctx.policy.trailer_bytes();
            let full =
                count >= ctx.config.complete.frames_max(bytes + len) || bytes + len > bytes_max;
            if (full && count > 0) || len > allowance {
                break;
            }
            allowance -= len;
            bytes += len;
            fit += 1;
        }
        fit
    }

    /// Advances the stable position at the source, and reopens the window.
    pub(crate) fn advance_stable(&mut self, ctx: &mut Ctx<'_>) {
        let acked = self.acked().unwrap_or(0);
        if acked > self.stable {
            let from = self
                .ring
                .first()
                .unwrap_or(0)
                .max(self.stable.saturating_add(1));
            let mut seq = self.ring.available_from(from);
            let mut was_held = false;
            while seq <= acked {
                let Some(entry) = self.ring.get(seq) else {
                    break;
                };
                was_held = true;
                self.window.bytes = self.window.bytes.saturating_sub(entry.bytes());
                seq = self.ring.available_from(seq + 1);
            }
            self.stable = acked;
            self.on_file_stable(ctx);
            if self.omits_receiver() {
                self.record_left_behind();
            }
            if self.ring.outstanding(acked) == 0 {
                // This also forgets frames that were evicted before they became stable.
                self.window.bytes = 0;
            }
            if was_held {
                let FlowId {
                    overlay,
                    source,
                    flow,
                } = self.name.id;
                ctx.out.emit(Event::Stable {
                    overlay,
                    source,
                    flow,
                    seq: acked,
                });
            }
            let behind = ctx.config.complete.window_frames as u64 / 8;
            for index in 0..self.links.len() {
                if self.links[index].top.stable_sent.saturating_add(behind) <= acked {
                    self.queue_top(ctx, index);
                }
            }
        }
        self.evict_stable(ctx);
        if self.sends_ahead() {
            return self.review_file_window(ctx);
        }

        let outstanding = self.ring.outstanding(self.stable);
        let frames_max = ctx.config.complete.frames_max(self.window.bytes * 4 / 3);
        let open = outstanding <= frames_max * 3 / 4
            && (outstanding == 0 || shared_space(&self.ring, ctx) >= FRAME_MAX)
            && self.window.bytes <= ctx.config.complete.window_bytes * 3 / 4
            && self.window.opening.allowance(ctx.now) >= FRAME_MAX;
        if self.window.blocked && (open || ctx.policy.behind == Behind::Skip) {
            self.window.blocked = false;
            let overlay = self.name.id.overlay;
            ctx.out.emit(Event::WindowOpen { overlay });
        }
    }
}
