//! Multi-sender overlays. Each sender has a slot for its flows, after the slots of the current and
//! the former source.
//!
//! Timed frames travel over the mesh. A complete flow uses the tree, pointed at its sender: frames
//! go up the path from the sender to the root, and down every other edge. A node takes the flow
//! from its parent unless a child offers it with a top. The child withdraws the offer by sending a
//! digest, which it does as soon as it loses its own way to the sender. Acknowledgements, holds and
//! repair then work as they do for a single source.

use std::collections::BTreeMap;

use opus_core::NodeId;
use opus_model::Class;

use super::{
    OpenOverlay, STREAMS,
    flows::{Flow, SourceFlows, close_stream},
    mesh::MeshChange,
};
use crate::{
    complete::Complete, config::Config, context::Ctx, flow::FlowRef, peer::PeerIndex, timed::Timed,
};

/// Maximum delisted senders whose flows stay open. Overflow: the first to expire is closed.
pub(crate) const DELISTED_MAX: usize = Config::SENDERS;

/// Senders that were removed or added, so that the caller can update the flow tags.
pub(crate) struct SenderChanges {
    pub(crate) removed: Vec<SourceFlows>,
    /// New senders with their slots.
    pub(crate) added: Vec<(u8, NodeId)>,
}

impl OpenOverlay {
    /// Whether slot `stream` belongs to a mesh sender.
    pub(super) const fn is_mesh_slot(stream: usize) -> bool {
        stream >= STREAMS
    }

    /// Whether `source` is a listed sender.
    pub(crate) fn is_listed(&self, source: NodeId) -> bool {
        self.slot_of(source).is_some_and(Self::is_mesh_slot)
    }

    /// Replaces the mesh neighbours. Complete flows do not use them.
    pub(crate) fn set_mesh(&mut self, ctx: &mut Ctx<'_>, neighbours: &[NodeId]) {
        if self.class == Class::Complete {
            return;
        }
        let mesh = self.mesh.get_or_insert_default();
        let Some(MeshChange {
            mut added,
            released,
        }) = mesh.set_neighbours(ctx, neighbours)
        else {
            return;
        };
        let neighbours = mesh.neighbours().to_vec();
        added.retain(|_| self.failover.is_none());
        self.each_mesh_flow(|flow| {
            flow.on_neighbours(ctx, &neighbours);
            for &peer in &added {
                flow.send_recent(ctx, peer);
            }
        });
        for peer in released {
            ctx.peers.remove_edge(peer);
        }
    }

    /// Replaces the senders. `copies` is the target number of eager peers.
    pub(crate) fn set_senders(
        &mut self,
        ctx: &mut Ctx<'_>,
        senders: &[NodeId],
        nodes: &BTreeMap<NodeId, NodeId>,
        copies: usize,
    ) -> SenderChanges {
        let senders = &senders[..senders.len().min(Config::SENDERS)];
        let mut changed = SenderChanges {
            removed: self.delist(ctx, senders),
            added: Vec::new(),
        };
        for &sender in senders {
            let has =
                |slot: &Option<SourceFlows>| slot.as_ref().is_some_and(|at| at.source == sender);
            if self.streams.iter().skip(STREAMS).any(has) {
                continue;
            }
            let free = self.streams.iter().skip(STREAMS).position(Option::is_none);
            let at = free.map_or(self.streams.len(), |free| free + STREAMS);
            let stream = Some(SourceFlows::new(sender));
            if at == self.streams.len() {
                self.streams.push(stream);
            } else {
                self.streams[at] = stream;
            }
            let at = u8::try_from(at).expect("senders are far below 254");
            changed.added.push((at, sender));
        }
        for stream in self.streams.iter_mut().flatten() {
            if let Some(&node) = nodes.get(&stream.source).filter(|&&it| it != stream.node) {
                stream.node = node;
                stream.key = None;
            }
        }
        self.mesh.get_or_insert_default().set_copies(copies);
        self.each_mesh_flow(|flow| flow.set_copies(copies));
        self.open_first_flows(ctx);
        changed
    }

    /// Retires the senders that are not in `listed`, and returns those that were closed. Their
    /// flows stay open for a while if sinks may still need their frames.
    fn delist(&mut self, ctx: &mut Ctx<'_>, listed: &[NodeId]) -> Vec<SourceFlows> {
        let lingers = self.class == Class::Complete || ctx.policy.keep_bytes > 0;
        let until = ctx.now + ctx.policy.linger(ctx.config);
        let mut delisted = Vec::new();
        for (slot, stream) in self.streams.iter_mut().enumerate().skip(STREAMS) {
            let Some(stream) = stream else { continue };
            if listed.contains(&stream.source) {
                stream.retired = None;
            } else {
                delisted.push((*stream.retired.get_or_insert(until), slot));
                ctx.arm_tick();
            }
        }
        delisted.sort_unstable();
        let staying = if lingers { DELISTED_MAX } else { 0 };
        delisted.truncate(delisted.len().saturating_sub(staying));
        let mut closed = Vec::new();
        for (_, slot) in delisted {
            if let Some(mut stream) = self.streams[slot].take() {
                close_stream(ctx, &mut stream, &mut self.sinks);
                closed.push(stream);
            }
        }
        closed
    }

    /// Points the complete flows of all senders along the current tree.
    pub(super) fn orient_all(&mut self, ctx: &mut Ctx<'_>) {
        let (neighbours, _) = self.endpoints(ctx, true);
        let streams = self.streams.iter_mut().skip(STREAMS).flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            if let Flow::Complete(flow) = flow {
                let child = flow
                    .upstream()
                    .filter(|peer| self.edges.children.contains(peer));
                flow.orient(ctx, child.or(self.edges.parent), &neighbours);
            }
        }
    }

    /// Handles a top with `position` from `peer`, by which a child offers a sender's complete flow.
    ///
    /// After the sender has moved, two children may offer it. The one with new frames wins.
    pub(super) fn on_offer(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        peer: PeerIndex,
        position: u64,
    ) {
        let parent = self.edges.parent;
        let Some(flow) = self.group_flow(at).filter(|_| Some(peer) != parent) else {
            return;
        };
        let supplier = flow.upstream().filter(|&up| Some(up) != parent);
        let is_better = supplier.is_none_or(|supplier| {
            supplier != peer && (!ctx.peers.get(supplier).up || flow.is_behind(position))
        });
        if is_better && !flow.is_source() && self.edges.children.contains(&peer) {
            self.orient(ctx, at, Some(peer));
        }
    }

    /// Handles a digest from `peer`. If this node expects a sender's complete flow from there, both
    /// wait for each other, and the parent of the two must supply it.
    pub(super) fn on_demand(&mut self, ctx: &mut Ctx<'_>, at: FlowRef, peer: PeerIndex) {
        let parent = self.edges.parent;
        let Some(flow) = self
            .group_flow(at)
            .filter(|flow| flow.upstream() == Some(peer))
        else {
            return;
        };
        if parent == Some(peer) {
            // The parent has acted on an outdated offer. A new digest withdraws it.
            flow.on_channel(ctx, peer);
        } else {
            self.orient(ctx, at, parent);
        }
    }

    /// Points flow `at` at `upstream`, if it is a sender's complete flow.
    pub(super) fn orient(&mut self, ctx: &mut Ctx<'_>, at: FlowRef, upstream: Option<PeerIndex>) {
        let (neighbours, _) = self.endpoints(ctx, true);
        if let Some(flow) = self.group_flow(at) {
            flow.orient(ctx, upstream, &neighbours);
        }
    }

    fn group_flow(&mut self, at: FlowRef) -> Option<&mut Complete> {
        let slot = Some(at.stream as usize).filter(|&slot| Self::is_mesh_slot(slot))?;
        match self.streams[slot].as_mut()?.flows[at.flow as usize].as_mut()? {
            Flow::Complete(flow) => Some(flow),
            Flow::Timed(_) => None,
        }
    }

    /// Grafts the other neighbours if `peer`, whose channel closed, was an eager peer.
    pub(super) fn on_mesh_channel_down(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        self.each_mesh_flow(|flow| flow.on_neighbour_gone(ctx, peer));
    }

    /// Calls `act` on the flows of all mesh senders.
    pub(super) fn each_mesh_flow(&mut self, mut act: impl FnMut(&mut Timed)) {
        for stream in self.streams.iter_mut().skip(STREAMS).flatten() {
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Timed(flow) = flow {
                    act(flow);
                }
            }
        }
    }
}
