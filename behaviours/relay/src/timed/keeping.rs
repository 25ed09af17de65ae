//! Connects a timed flow to its [`History`], which exists only if the policy keeps frames.

use std::time::Duration;

use bytes::BytesMut;
use opus_core::Offence;

use super::{Timed, history::History, late::ResumedSink};
use crate::{
    command::FrameResult,
    context::Ctx,
    header::{Header, age_of},
    peer::PeerIndex,
    sink::{LocalSink, start::FlowStart},
};

impl Timed {
    /// The history, which is created if the policy keeps frames.
    pub(super) fn history(&mut self, ctx: &Ctx<'_>) -> Option<&mut History> {
        if ctx.policy.keep_bytes == 0 {
            return None;
        }
        let history = self
            .late
            .history
            .get_or_insert_with(|| Box::new(History::new(self.name)));
        history.kept.is_whole |= self.source.next().is_some();
        Some(history)
    }

    /// Keeps an authentic new frame, if the policy asks for that.
    pub(super) fn keep(
        &mut self,
        ctx: &mut Ctx<'_>,
        seq: u64,
        frame: &[u8],
        age: Duration,
        sinks: &mut [LocalSink],
    ) {
        if let Some(history) = self.history(ctx) {
            history.keep(ctx, seq, frame, age);
            if history.is_due() {
                history.serve(ctx, sinks);
            }
        }
    }

    /// Attaches a local sink. If it asks for kept frames, it waits until [`Self::serve_kept`].
    pub(crate) fn add_sink(&mut self, ctx: &Ctx<'_>, sink: &mut LocalSink) {
        let start = sink.enter(&self.name);
        self.late.resumed.retain(|it| ctx.now <= it.until);
        if let FlowStart::After(seq) = start {
            let (att, until) = (sink.att, ctx.now + self.deadline);
            self.late.resumed.push(ResumedSink { att, seq, until });
        }
        if !matches!(start, FlowStart::Next | FlowStart::Since { last: 0, .. })
            && let Some(history) = self.history(ctx)
        {
            history.add_sink(sink.att, start);
        }
    }

    /// Lets `sink` remember its position in this flow, which is about to close.
    pub(crate) fn release_sink(&self, sink: &mut LocalSink) {
        let history = self.late.history.as_ref();
        let next = self.source.next().unwrap_or(self.reorder.next());
        let replayed = history.and_then(|it| it.replayed_to(sink.att));
        let is_waiting = history.is_some_and(|it| it.is_awaited_by(sink.att));
        let seq = next.checked_sub(1).max(replayed);
        sink.leave(&self.name, seq.filter(|_| !is_waiting));
    }

    /// Serves the sinks that wait for kept frames. Returns whether a fetch is in progress.
    pub(crate) fn serve_kept(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        let history = self.late.history.as_mut();
        history.is_some_and(|history| history.serve(ctx, sinks))
    }

    /// Handles a kept frame from `from` that spent `transit` on the link.
    pub(crate) fn on_kept(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        frame: &[u8],
        transit: Duration,
    ) -> FrameResult {
        let history = self.late.history.as_mut();
        let Some(history) = history.filter(|history| history.is_fetching_from(from)) else {
            return FrameResult::Dropped;
        };
        if !ctx.is_authentic(frame) {
            self.stats.forged += 1;
            ctx.offence(from, Offence::Forged);
            return FrameResult::Forged;
        }
        history.on_fetched(ctx, header.seq, frame, age_of(header.left) + transit);
        FrameResult::Accepted
    }

    /// Handles the end of the kept frames from `from`.
    pub(super) fn on_kept_end(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        sinks: &mut [LocalSink],
    ) {
        if let Some(history) = self
            .late
            .history
            .as_mut()
            .filter(|it| it.is_fetching_from(from))
        {
            history.kept.is_whole = true;
            history.serve(ctx, sinks);
        }
    }

    /// Writes the kept frames that `peer` requested. Returns whether more are pending.
    pub(crate) fn write_kept(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) -> bool {
        let history = self.late.history.as_mut();
        history.is_some_and(|history| history.write(ctx, peer, out, budget))
    }

    /// Drops expired frames. Returns whether any remain.
    pub(crate) fn sweep(&mut self, ctx: &mut Ctx<'_>) -> bool {
        self.late.history.as_mut().is_some_and(|history| {
            history.trim(ctx);
            history.kept.first().is_some()
        })
    }

    /// Moves the tags of the kept frames from one key to another.
    pub(crate) fn reseal(&mut self, from: &[u8; 32], to: &[u8; 32]) {
        if let Some(history) = &mut self.late.history {
            history.kept.reseal(from, to);
        }
    }

    /// Drops the kept frames of a former source that has returned, since another source has sent
    /// later ones, under another key.
    pub(crate) fn reinstate(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        if let Some(history) = &mut self.late.history {
            history.kept.clear(ctx);
            history.serve(ctx, sinks);
        }
    }
}
