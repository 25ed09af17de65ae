//! The local programs of an overlay: its sources and sinks.

use std::borrow::Cow;

use bytes::Bytes;
use opus_core::NodeId;
use opus_model::Class;

use super::{OpenOverlay, flows::Flow};
use crate::{
    command::Event,
    config::Config,
    context::Ctx,
    flow::{FlowId, FlowRef},
    header::wire_tag,
    receipt::Receipt,
    sealing::{PlainEnd, SealCommand, SealEvent},
    sink::LocalSink,
    source::{Batch, LocalSource, SendError, SendOptions, SentBatch},
};

impl OpenOverlay {
    /// Attaches a local program, which must already be the current source or a listed sender.
    pub(crate) fn begin(&mut self, ctx: &mut Ctx<'_>, source: NodeId, local: LocalSource) {
        if let Some(slot) = self.slot_of(source)
            && let Some(stream) = &mut self.streams[slot]
        {
            let is_new = stream.local.is_none();
            stream.begin(ctx, local);
            if is_new && Self::is_mesh_slot(slot) && self.class == Class::Complete {
                // The other members learn the way to this sender before its first frame.
                self.orient_all(ctx);
                self.open_first_flow(ctx, slot);
            }
        }
    }

    /// Detaches the local program `source`.
    pub(crate) fn end_source(&mut self, ctx: &mut Ctx<'_>, source: NodeId) {
        for (slot, stream) in self.streams.iter_mut().enumerate() {
            let Some(stream) = stream.as_mut().filter(|it| it.source == source) else {
                continue;
            };
            stream.local = None;
            for flow in stream.flows.iter_mut().flatten() {
                // No sender of a group is replaced, and its tops must state the position.
                if let Flow::Complete(flow) = flow
                    && !Self::is_mesh_slot(slot)
                {
                    flow.stop(ctx);
                }
            }
        }
    }

    /// Sends frames from a local program.
    pub(crate) fn send(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: FlowId,
        frames: &[Bytes],
        options: SendOptions,
    ) -> Result<SentBatch, SendError> {
        let at = self.own_at(id).ok_or(SendError::NoSource)?;
        self.flow(ctx, at).ok_or(SendError::NoSource)?;
        if self.policy.is_signed {
            self.signatures
                .check_signing(ctx, self.slot, frames.len())?;
        }
        let mut frames = Cow::Borrowed(frames);
        if let Some(mark) = &options.mark {
            frames.to_mut()[0] = [&frames[0][..], mark].concat().into();
        }
        let targets = self.targets(at.stream as usize).to_vec();
        let copies = self.dealt_copies(ctx);
        if copies > 0 {
            self.join_stream(ctx, at);
        }
        let stream = self.streams[at.stream as usize].as_mut();
        let stream = stream.ok_or(SendError::NoSource)?;
        let local = stream.local.as_mut().ok_or(SendError::NoSource)?;
        let continues = &mut local.continues[id.flow as usize];
        let is_midstream = &mut local.is_midstream[id.flow as usize];
        let batch = Batch {
            frames: &frames,
            options,
            continues: *continues,
            is_midstream: *is_midstream,
            is_sealed: ctx.out.seals.is_sealed(id.overlay),
        };
        let sent = match &mut stream.flows[id.flow as usize] {
            Some(Flow::Complete(flow)) => flow.send(ctx, &batch, &mut self.sinks),
            Some(Flow::Timed(flow)) => {
                flow.set_dealt_copies(ctx, copies);
                let sent = flow.send(ctx, &batch, &targets, &mut self.sinks);
                sent.ok_or(SendError::NoSource)
            }
            None => Err(SendError::NoSource),
        }?;
        *continues = options.more && sent.n == frames.len();
        *is_midstream = !options.last || sent.n < frames.len();
        if self.policy.is_signed {
            let count = u32::try_from(sent.n).unwrap_or(u32::MAX);
            self.signatures.frames.overdraw(ctx.now, count);
        }
        if let Some(failover) = &mut self.failover {
            failover.on_frame(ctx);
        }
        Ok(sent)
    }

    /// The program that sends the local flow `id`.
    pub(crate) fn local_source(&mut self, id: FlowId) -> Option<&mut LocalSource> {
        let at = self.own_at(id)?;
        self.streams[at.stream as usize].as_mut()?.local.as_mut()
    }

    /// Next sequence number of flow `id`, if its source is attached here.
    pub(crate) fn next_seq(&mut self, ctx: &mut Ctx<'_>, id: FlowId) -> Option<u64> {
        let at = self.own_at(id)?;
        self.flow(ctx, at).map(|flow| flow.seq_next())
    }

    /// Attaches a local sink.
    pub(crate) fn add_sink(&mut self, ctx: &mut Ctx<'_>, mut sink: LocalSink) {
        let current = self.streams[self.current].as_ref();
        if let Some(current) = current.filter(|_| self.class == Class::Complete) {
            sink.starts
                .catch_up_with(current.source, ctx.policy.keep_for());
        }
        for (slot, stream) in self.streams.iter_mut().enumerate() {
            let Some(stream) = stream else { continue };
            // Only the current source has the overlay's latest messages.
            let is_replaced = stream.retired.is_some() && !Self::is_mesh_slot(slot);
            for flow in stream.flows.iter_mut().flatten() {
                if !is_replaced || matches!(flow, Flow::Complete(_)) {
                    flow.add_sink(ctx, &mut sink);
                }
            }
        }
        self.sinks.push(sink);
        self.open_first_flows(ctx);
        self.distribute(ctx);
    }

    /// Creates flow 0 of every source, so that sinks can request earlier frames before a new one
    /// arrives.
    pub(super) fn open_first_flows(&mut self, ctx: &mut Ctx<'_>) {
        if self.sinks.is_empty() || (self.class != Class::Complete && ctx.policy.keep_bytes == 0) {
            return;
        }
        for slot in 0..self.streams.len() {
            if self.streams[slot]
                .as_ref()
                .is_some_and(|stream| stream.retired.is_none())
            {
                self.open_first_flow(ctx, slot);
            }
        }
    }

    fn open_first_flow(&mut self, ctx: &mut Ctx<'_>, slot: usize) {
        let at = FlowRef {
            stream: u8::try_from(slot).expect("slots are far below 256"),
            ..self.at(0)
        };
        let _made: Option<&mut Flow> = self.flow(ctx, at);
    }

    /// Passes held frames to the sinks that wait for them.
    pub(super) fn distribute(&mut self, ctx: &mut Ctx<'_>) {
        let streams = self.streams.iter_mut().flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            flow.distribute(ctx, &mut self.sinks);
        }
    }

    /// Detaches a local sink.
    pub(crate) fn remove_sink(&mut self, ctx: &mut Ctx<'_>, att: u32) {
        self.sinks.retain(|sink| sink.att != att);
        self.each_complete(|flow, _| flow.remove_sink(ctx, att));
    }

    /// Records that sink `att` has its stream whole. Returns its source and last frame.
    pub(crate) fn confirm(&mut self, att: u32) -> Option<(NodeId, u64)> {
        let mut end = None;
        self.each_complete(|flow, _| end = flow.confirm(att).or(end));
        end
    }

    /// The receipts for the local flow `id` from frame `first` on.
    pub(crate) fn receipts(&self, id: FlowId, first: u64) -> Option<Vec<Receipt>> {
        let stream = self.streams[self.slot_of(id.source)?].as_ref()?;
        match stream.flows.get(usize::from(id.flow))? {
            Some(Flow::Complete(flow)) => Some(flow.receipts_from(first)),
            Some(Flow::Timed(_)) | None => None,
        }
    }

    /// Whether a source may not have learnt yet that this node has a stream whole.
    pub(crate) fn has_unheard_receipt(&self, me: NodeId) -> bool {
        let streams = self.streams.iter().flatten();
        let mut flows = streams.flat_map(|stream| stream.flows.iter().flatten());
        flows.any(|flow| matches!(flow, Flow::Complete(flow) if flow.has_unheard_receipt(me)))
    }

    /// Records that sink `att` consumed `frames` deliveries.
    pub(crate) fn taken(&mut self, ctx: &mut Ctx<'_>, att: u32, frames: u32) {
        let Some(sink) = self.sinks.iter_mut().find(|sink| sink.att == att) else {
            return;
        };
        for _ in 0..frames {
            let Some(handed) = sink.take(ctx.now) else {
                break;
            };
            let stream = self.streams[handed.at.stream as usize].as_mut();
            let flow = stream.and_then(|stream| stream.flows[handed.at.flow as usize].as_mut());
            if let Some(Flow::Complete(flow)) = flow {
                flow.on_taken(ctx.now, att, handed.seq);
            }
        }
        sink.refill(ctx.now, ctx.config, ctx.out);
        for stream in self.streams.iter_mut().flatten() {
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Complete(flow) = flow {
                    flow.set_left_behind(att, false);
                    flow.deliver(ctx, sink);
                    flow.on_sinks_advanced(ctx);
                }
            }
        }
    }

    /// Stops waiting for the sinks that have exhausted the policy's patience. Returns whether it
    /// still waits for any.
    pub(super) fn lose_patience(&mut self, ctx: &mut Ctx<'_>) -> bool {
        // The next tick would be too late.
        let patience = ctx
            .policy
            .stall
            .saturating_sub(ctx.config.complete.digest_interval);
        let waited_for = self.sinks.iter().filter(|sink| sink.has_unconsumed());
        let (slow, others): (Vec<_>, Vec<_>) =
            waited_for.partition(|sink| sink.is_slow(ctx.now, patience));
        let is_waiting = !others.is_empty();
        for att in slow.into_iter().map(|sink| sink.att).collect::<Vec<u32>>() {
            if ctx.policy.is_chosen {
                self.each_complete(|flow, _| {
                    if flow.set_left_behind(att, true) {
                        flow.on_acked(ctx);
                    }
                });
            } else {
                let overlay = self.id;
                ctx.out.emit(Event::SlowSink { overlay, att });
                self.each_complete(|flow, _| flow.record_stalled_sink(ctx));
                self.remove_sink(ctx, att);
            }
        }
        is_waiting
    }

    /// Applies a change of the keys, and passes on the frames that have waited for it.
    pub(crate) fn on_seal_command(&mut self, ctx: &mut Ctx<'_>, command: SealCommand) {
        let (now, me, overlay) = (ctx.now, ctx.me, self.id);
        let was_sealed = ctx.out.seals.is_sealed(overlay);
        ctx.out.seals.command(now, me, overlay, command);

        if !was_sealed && ctx.out.seals.is_sealed(overlay) {
            let event = SealEvent::Began(self.plain_ends());
            ctx.out.emit(Event::Seal { overlay, event });
        }

        self.unlock_sinks(ctx);
        self.distribute(ctx);
    }

    /// Passes on the timed frames that have waited for a key. Returns whether any still waits.
    pub(super) fn unlock_sinks(&mut self, ctx: &mut Ctx<'_>) -> bool {
        let mut is_locked = false;
        for sink in &mut self.sinks {
            is_locked |= sink.unlock(ctx);
        }
        is_locked
    }

    fn plain_ends(&self) -> Vec<PlainEnd> {
        let own = self.streams.iter().flatten().filter(|stream| stream.is_own);
        let ends = own.flat_map(|stream| stream.sequences(self.id));
        ends.map(|(id, seq)| PlainEnd {
            flow: wire_tag(id.overlay, id.source, id.flow, self.policy.is_signed),
            seq,
        })
        .collect()
    }

    /// Index of flow `id`, if its source is attached here.
    pub(super) fn own_at(&self, id: FlowId) -> Option<FlowRef> {
        let slot = self
            .slot_of(id.source)
            .filter(|_| id.flow < Config::FLOWS)?;
        self.streams[slot].as_ref()?.local.as_ref()?;
        Some(FlowRef {
            stream: u8::try_from(slot).ok()?,
            ..self.at(id.flow)
        })
    }
}
