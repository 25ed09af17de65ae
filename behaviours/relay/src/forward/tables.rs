//! Updates the tables of overlays, flow tags, plans and local sinks, and the state of the line.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{NodeId, OverlayId, Time};
use opus_model::Class;

use super::Forward;
use crate::{
    command::Event,
    config::Config,
    context::Timer,
    flow::{FlowId, FlowRef},
    header::wire_tag,
    install::{Install, InstallError},
    line::{LineCommand, LineEstimate, Uploaded},
    overlay::{OpenOverlay, flows::SourceFlows},
    peer::line_link::{INTERVAL, PathCounts},
    policy::Policy,
    predecessor::{Predecessor, Statement},
    receipt::Receipt,
    sealing::SealCommand,
    sink::{LocalSink, start::Starts},
    source::LocalSource,
};

/// Maximum sinks whose positions outlast their overlay. Overflow: the oldest is forgotten.
const PARKED_MAX: usize = 256;
/// Maximum overlays whose last confirmed stream is remembered. Overflow: the lowest id is
/// forgotten, so its next sink may get that stream again.
const CONFIRMED_MAX: usize = 1_024;

impl Forward {
    pub(super) fn open(&mut self, now: Time, id: OverlayId, class: Class, key: [u8; 32]) {
        if let Some(&slot) = self.slots.get(&id) {
            if let Some(overlay) = &mut self.overlays[slot as usize] {
                if overlay.class == class {
                    overlay.set_key(now, key);
                } else {
                    let reason = "the overlay is already open with another class; close it first";
                    self.refuse(id, reason);
                }
            }
            return;
        }
        if self.slots.len() >= self.config.overlays_max {
            self.refuse(id, "too many open overlays");
            return;
        }
        let free = self.overlays.iter().position(Option::is_none);
        let index = free.unwrap_or(self.overlays.len());
        let slot = u16::try_from(index).expect("overlays_max is far below 65,536");
        let overlay = OpenOverlay::new(slot, id, class, key, Policy::initial(&self.config, class));
        if index == self.overlays.len() {
            self.overlays.push(Some(overlay));
        } else {
            self.overlays[index] = Some(overlay);
        }
        self.slots.insert(id, slot);
    }

    pub(super) fn close(&mut self, now: Time, id: OverlayId) {
        let streams = self.with(now, id, |overlay, ctx| {
            overlay.close(ctx);
            std::mem::take(&mut overlay.streams)
        });
        for stream in streams.into_iter().flatten().flatten() {
            self.forget(id, &stream);
        }
        self.out.seals.close(id);
        if let Some(slot) = self.slots.remove(&id) {
            let closed = self.overlays[slot as usize].take();
            for sink in closed.into_iter().flat_map(|overlay| overlay.sinks) {
                self.sinks.parked.insert(sink.att, sink.starts);
                if self.sinks.parked.len() > PARKED_MAX {
                    self.sinks.parked.pop_first();
                }
            }
            self.sinks.slots.retain(|_, overlay| *overlay != slot);
        }
    }

    pub(super) fn set_policy(&mut self, now: Time, id: OverlayId, policy: Policy) {
        self.with(now, id, |overlay, ctx| {
            overlay.set_policy(ctx, policy);
            overlay.tend_crowd(ctx);
            ctx.arm_tick();
        });
    }

    pub(super) fn on_seal_command(&mut self, now: Time, id: OverlayId, command: SealCommand) {
        self.with(now, id, |overlay, ctx| {
            overlay.on_seal_command(ctx, command);
        });
    }

    pub(super) fn set_delay(&mut self, peer: NodeId, one_way: Duration) {
        if let Some(at) = self.peers.find(peer) {
            self.peers.get_mut(at).set_delay(one_way);
        }
    }

    pub(super) fn set_edges(
        &mut self,
        now: Time,
        id: OverlayId,
        parent: Option<NodeId>,
        children: &[NodeId],
    ) {
        let parent = parent.filter(|&parent| parent != self.me);
        self.with(now, id, |overlay, ctx| {
            overlay.set_edges(ctx, parent, children);
            overlay.tend_crowd(ctx);
        });
    }

    pub(super) fn set_mesh(&mut self, now: Time, id: OverlayId, neighbours: &[NodeId]) {
        self.with(now, id, |overlay, ctx| overlay.set_mesh(ctx, neighbours));
    }

    /// Starts the program with this node's id, as a listed sender or else as the only source.
    pub(super) fn begin_source(&mut self, now: Time, id: OverlayId, seq_first: u64) {
        let me = self.me;
        let is_listed = self.with(now, id, |overlay, _| overlay.is_listed(me));
        if is_listed == Some(true) || self.set_source(now, id, me) {
            self.begin(now, id, me, seq_first);
        }
    }

    /// Starts a local program at `seq_first`, or after the last sequence number already used.
    pub(super) fn begin(&mut self, now: Time, overlay: OverlayId, source: NodeId, seq_first: u64) {
        let mut first = [seq_first.clamp(1, u64::MAX >> 1); Config::FLOWS as usize];
        for (flow, first) in (0..).zip(&mut first) {
            let id = FlowId {
                overlay,
                source,
                flow,
            };
            *first = self.used_sequences.first(id, *first);
        }
        let local = LocalSource {
            first,
            statement: self.used_sequences.statement(overlay, source),
            continues: Default::default(),
            is_midstream: Default::default(),
        };
        self.with(now, overlay, |overlay, ctx| {
            overlay.begin(ctx, source, local);
        });
    }

    /// Sets where flow 0 of the local program `source` ended before this node restarted. Call it
    /// before the program attaches. It matters only in the complete class.
    pub fn set_predecessor(
        &mut self,
        now: Time,
        overlay: OverlayId,
        source: NodeId,
        predecessor: Predecessor,
    ) {
        let statement = Statement::new(now, predecessor);
        self.used_sequences
            .set_statement(overlay, source, statement);
    }

    pub(super) fn end(&mut self, now: Time, id: OverlayId, source: NodeId) {
        self.with(now, id, |overlay, ctx| overlay.end_source(ctx, source));
    }

    /// Sets the source of an overlay. Returns `false` if the overlay is closed or a tag collides.
    pub(super) fn set_source(&mut self, now: Time, id: OverlayId, source: NodeId) -> bool {
        let Some(&slot) = self.slots.get(&id) else {
            return false;
        };
        let is_signed = self.is_signed(slot);
        let clash = (0..Config::FLOWS)
            .filter_map(|flow| self.tags.get(&wire_tag(id, source, flow, is_signed)))
            .any(|at| at.overlay != slot);
        if clash {
            self.refuse(id, "a flow tag collides with one of another overlay");
            return false;
        }
        let changed = self.with_slot(now, slot, |overlay, ctx| overlay.set_source(ctx, source));
        let Some((dropped, is_new)) = changed else {
            return false;
        };
        if let Some(stream) = dropped {
            self.forget(id, &stream);
        }
        if is_new && let Some(overlay) = &self.overlays[slot as usize] {
            for flow in 0..Config::FLOWS {
                self.tags
                    .insert(wire_tag(id, source, flow, is_signed), overlay.at(flow));
            }
        }
        self.with_slot(now, slot, OpenOverlay::tend_crowd);
        true
    }

    /// Sets the senders of a multi-sender overlay, omitting any with a colliding flow tag.
    pub(super) fn set_senders(
        &mut self,
        now: Time,
        id: OverlayId,
        senders: &[NodeId],
        nodes: &BTreeMap<NodeId, NodeId>,
        copies: usize,
    ) {
        let Some(&slot) = self.slots.get(&id) else {
            return;
        };
        let is_signed = self.is_signed(slot);
        let clashes = |sender: &NodeId| {
            let mut tags = (0..Config::FLOWS).map(|flow| wire_tag(id, *sender, flow, is_signed));
            tags.any(|tag| self.tags.get(&tag).is_some_and(|at| at.overlay != slot))
        };
        let senders: Vec<NodeId> = senders.iter().filter(|id| !clashes(id)).copied().collect();
        let changed = self.with_slot(now, slot, |overlay, ctx| {
            overlay.set_senders(ctx, &senders, nodes, copies)
        });
        let Some(changed) = changed else { return };
        for stream in &changed.removed {
            self.forget(id, stream);
        }
        for (stream, sender) in changed.added {
            for flow in 0..Config::FLOWS {
                let at = FlowRef {
                    overlay: slot,
                    stream,
                    flow,
                };
                self.tags.insert(wire_tag(id, sender, flow, is_signed), at);
            }
        }
        self.with_slot(now, slot, OpenOverlay::tend_crowd);
    }

    fn refuse(&mut self, overlay: OverlayId, reason: &'static str) {
        self.out.emit(Event::Refused { overlay, reason });
    }

    fn is_signed(&self, slot: u16) -> bool {
        let overlay = self.overlays[slot as usize].as_ref();
        overlay.is_some_and(|it| it.policy.is_signed)
    }

    /// Removes a source's flow tags, and records the sequence numbers used by the local source.
    pub(super) fn forget(&mut self, overlay: OverlayId, stream: &SourceFlows) {
        for (flow, next) in stream.sequences(overlay).filter(|_| stream.is_own) {
            self.used_sequences.note(flow, next);
        }
        for tag in stream.tags(overlay) {
            self.tags.remove(&tag);
            // The form that a signed overlay uses.
            self.tags.remove(&!tag);
        }
    }

    pub(super) fn add_sink(&mut self, now: Time, id: OverlayId, att: u32, mut starts: Starts) {
        let Some(&slot) = self.slots.get(&id) else {
            return;
        };
        if self.sinks.slots.contains_key(&att) {
            return;
        }
        if let Some(earlier) = self.sinks.parked.remove(&att) {
            starts.inherit(earlier);
        }
        if starts.confirms {
            starts.skipped = self.sinks.confirmed.get(&id).copied();
        }
        let sinks_max = self.config.sinks_max;
        let added = self.with_slot(now, slot, |overlay, ctx| {
            let fits = overlay.sinks.len() < sinks_max;
            if fits {
                overlay.add_sink(ctx, LocalSink::new(now, att, starts));
            }
            fits
        });
        if added == Some(true) {
            self.sinks.slots.insert(att, slot);
        } else {
            self.refuse(id, "too many local sinks for this overlay");
        }
    }

    pub(super) fn remove_sink(&mut self, now: Time, id: OverlayId, att: u32) {
        self.sinks.slots.remove(&att);
        self.sinks.parked.remove(&att);
        self.with(now, id, |overlay, ctx| overlay.remove_sink(ctx, att));
    }

    /// Records that the sink `att`, which [confirms](crate::SinkStart::confirms), has stored its
    /// stream, and removes the sink.
    pub fn confirm(&mut self, now: Time, overlay: OverlayId, att: u32) {
        let end = self.with(now, overlay, |open, _| open.confirm(att));
        if let Some(end) = end.flatten() {
            if self.sinks.confirmed.len() >= CONFIRMED_MAX {
                self.sinks.confirmed.pop_first();
            }
            self.sinks.confirmed.insert(overlay, end);
        }

        self.remove_sink(now, overlay, att);
    }

    /// Keeps the file that the local `flow` has just begun open until `count` nodes have a receipt
    /// for it, but no longer than `wait`. Its last frame is not stable until then.
    pub fn await_receivers(&mut self, now: Time, flow: FlowId, count: usize, wait: Duration) {
        self.with(now, flow.overlay, |overlay, ctx| {
            overlay.await_receivers(ctx, flow, count, wait);
        });
    }

    /// The receipts in force for the frames of `flow` from `first` on.
    pub fn receipts(&self, flow: FlowId, first: u64) -> Vec<Receipt> {
        let slot = self.slots.get(&flow.overlay);
        let open = slot.and_then(|&slot| self.overlays[usize::from(slot)].as_ref());
        open.and_then(|open| open.receipts(flow, first))
            .unwrap_or_default()
    }

    /// Whether this node's receipt for a whole stream may still be on its way. A node that leaves
    /// `overlay` at that moment can lose it.
    pub fn has_unheard_receipt(&self, overlay: OverlayId) -> bool {
        let slot = self.slots.get(&overlay);
        let open = slot.and_then(|&slot| self.overlays[usize::from(slot)].as_ref());
        open.is_some_and(|open| open.has_unheard_receipt(self.me))
    }

    pub(super) fn taken(&mut self, now: Time, att: u32, frames: u32) {
        if let Some(&slot) = self.sinks.slots.get(&att) {
            self.with_slot(now, slot, |overlay, ctx| overlay.taken(ctx, att, frames));
        }
    }

    /// Installs this node's part of a plan, received from `signer`. Installing it again renews its
    /// one-minute lease. The overlay must be open and know its source.
    ///
    /// Errors: [`InstallError`]; state is unchanged.
    pub fn install(
        &mut self,
        now: Time,
        signer: NodeId,
        install: &Install,
    ) -> Result<(), InstallError> {
        install.check()?;
        if signer != install.flow.source {
            return Err(InstallError::NotSource);
        }
        let me = self.me;
        let before = install.inbound.0.iter().map(|before| before.peer);
        let mut peers = before.chain(install.outbound.0.iter().map(|after| after.peer));
        if peers.any(|peer| peer == me) {
            return Err(InstallError::Invalid("links this node to itself"));
        }
        let overlay = install.flow.overlay;
        self.with(now, overlay, |overlay, ctx| overlay.install(ctx, install))
            .unwrap_or(Err(InstallError::NoFlow))
    }

    pub(super) fn on_install(&mut self, now: Time, signer: NodeId, part: &Install) {
        let refused = self.install(now, signer, part).err();
        self.out.emit(Event::Installed {
            flow: part.flow,
            epoch: part.epoch,
            refused,
        });
    }

    /// Switches the local source's `flow` to the plan of `epoch`. Returns `false` if that plan is
    /// not installed here. Call this once all nodes of the plan have their parts.
    pub fn follow(&mut self, now: Time, flow: FlowId, epoch: u64) -> bool {
        let followed = self.with(now, flow.overlay, |overlay, _| overlay.follow(flow, epoch));
        followed == Some(true)
    }

    pub(super) fn stop_relaying(&mut self, now: Time, overlay: OverlayId) {
        self.with(now, overlay, |overlay, ctx| {
            overlay.each_route(|route, _| route.stop_relaying(ctx));
        });
    }

    /// Like [`Forward::link_up`], for a peer beyond this node's line. Frames for such peers measure
    /// the line, and have a window.
    pub fn link_up_remote(&mut self, now: Time, peer: NodeId) {
        if let Some(at) = self.peers.intern(peer, &self.config) {
            self.set_channel(now, at, true);
            self.peers.measure(at);
            self.reconnect_crowds(now, peer);
        }
    }

    /// Reports the counts of a channel over QUIC. Call it before frames arrive or leave.
    pub fn set_path(&mut self, now: Time, peer: NodeId, counts: PathCounts) {
        if let Some(link) = self.peers.find(peer).and_then(|at| self.peers.link_mut(at)) {
            link.set_path(now, counts);
        }
    }

    /// Reports the node's whole upload. Call it once a second.
    pub fn count_upload(&mut self, now: Time, uploaded: Uploaded) {
        self.line.on_upload(now, uploaded);
        self.arm_line(now);
    }

    /// The estimate of the line's rate; `None` while no peer is beyond the line and nothing is
    /// known.
    pub fn line(&self) -> Option<LineEstimate> {
        let estimate = self.line.estimate();
        (estimate.bytes_per_s > 0 || self.peers.measured().next().is_some()).then_some(estimate)
    }

    /// Whether packets to all peers wait in a queue, whoever has filled it.
    pub fn has_line_queue(&self, now: Time) -> bool {
        self.line.has_queue(now)
    }

    /// Whether frames have waited for the line within the last seconds.
    pub fn is_line_full(&self, now: Time) -> bool {
        self.line.is_full(now)
    }

    /// The rate of the whole upload above which work for others must wait, bytes per second.
    pub const fn pace(&self) -> Option<u64> {
        self.line.pace()
    }

    pub(super) fn on_line_command(&mut self, now: Time, command: LineCommand) {
        match command {
            LineCommand::Restore(estimate) => self.line.restore(estimate),
            LineCommand::Try => self.line.start_trial(now, &mut self.peers),
        }
        self.arm_line(now);
    }

    pub(super) fn on_line_timer(&mut self, now: Time) {
        self.line.on_tick(now, &mut self.peers);
        self.arm_line(now);
    }

    pub(super) fn arm_line(&mut self, now: Time) {
        if self.line.is_active(now) {
            self.timers.set_earliest(Timer::Line, now + INTERVAL);
        }
    }
}
