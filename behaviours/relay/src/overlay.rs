//! One overlay at this node: its edges, local applications and flows.
//!
//! An overlay has two source slots. One is for the current source. The other keeps the former
//! source for a while, so that its last frames can finish over any remaining edge.

use opus_core::{NodeId, OverlayId, Time};
use opus_model::Class;

pub(crate) use self::flows::STREAMS;
use self::{
    failover::Failover,
    flows::{Flow, SourceFlows, close_stream},
    mesh::Mesh,
    signed::SignatureGates,
    terms::CrowdTerms,
};
use crate::{
    bulk::partners::Partners,
    complete::{Complete, Role},
    config,
    context::{Ctx, TagKeys},
    flow::{FlowId, FlowName, FlowRef},
    header::wire_tag,
    peer::PeerIndex,
    policy::Policy,
    sink::LocalSink,
    timed::Timed,
};

mod crowd;
mod dispatch;
pub(crate) mod failover;
pub(crate) mod flows;
mod mesh;
mod programs;
pub(crate) mod senders;
mod signed;
mod terms;

/// State of one open overlay.
#[derive(Debug)]
pub(crate) struct OpenOverlay {
    pub(crate) id: OverlayId,
    pub(crate) class: Class,
    pub(crate) keys: TagKeys,
    slot: u16,
    pub(crate) edges: TreeEdges,
    /// `STREAMS` source slots, followed by one slot per sender of a multi-sender overlay.
    pub(crate) streams: Vec<Option<SourceFlows>>,
    /// The slot of the current source.
    pub(crate) current: usize,
    /// The mesh of a multi-sender overlay.
    mesh: Option<Box<Mesh>>,
    /// Present if the policy asks for it. Timed frames then follow the tree and not the mesh.
    pub(crate) failover: Option<Box<Failover>>,
    pub(crate) policy: Policy,
    pub(crate) sinks: Vec<LocalSink>,
    pub(crate) signatures: SignatureGates,
    /// The crowd. While the overlay handles an input, it is in [`Ctx::partners`] instead.
    pub(crate) partners: Option<Box<Partners>>,
    terms: CrowdTerms,
}

/// This node's edges in the overlay's tree.
#[derive(Debug, Default)]
pub(crate) struct TreeEdges {
    pub(crate) parent: Option<PeerIndex>,
    /// The previous parent, and the end of its grace period.
    previous: Option<(PeerIndex, Time)>,
    /// Children in the order of [`crate::Command::Edges`].
    pub(crate) children: Vec<PeerIndex>,
    /// Parent and children: the targets of timed frames.
    neighbours: Vec<PeerIndex>,
}

impl OpenOverlay {
    pub(crate) fn new(
        slot: u16,
        id: OverlayId,
        class: Class,
        key: [u8; 32],
        policy: Policy,
    ) -> Self {
        Self {
            id,
            class,
            keys: TagKeys {
                current: key,
                former: None,
            },
            slot,
            edges: TreeEdges::default(),
            streams: vec![None, None],
            current: 0,
            mesh: None,
            failover: None,
            policy,
            sinks: Vec::new(),
            signatures: SignatureGates::new(id),
            partners: None,
            terms: CrowdTerms::default(),
        }
    }

    /// Switches to `key` and keeps the previous key for verification.
    pub(crate) fn set_key(&mut self, now: Time, key: [u8; 32]) {
        if self.keys.current == key {
            return;
        }
        let former = std::mem::replace(&mut self.keys.current, key);
        let dropped = self.keys.former.replace((former, now)).map(|(key, _)| key);
        let streams = self.streams.iter_mut().flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            if let Flow::Complete(flow) = flow {
                flow.on_new_key();
            }
            // Kept frames must stay verifiable with one of the two keys.
            match (flow, &dropped) {
                (Flow::Timed(flow), Some(dropped)) => flow.reseal(dropped, &former),
                (Flow::Complete(flow), Some(dropped)) => flow.reseal(dropped, &former),
                (_, None) => {}
            }
        }
    }

    /// Sets the policy, which may start or stop the failover.
    pub(crate) fn set_policy(&mut self, ctx: &mut Ctx<'_>, mut policy: Policy) {
        policy.has_failover &= self.class != Class::Complete;
        if self.streams.iter().any(Option::is_some) {
            policy.is_signed = self.policy.is_signed;
        }
        self.policy = policy;
        if policy.has_failover == self.failover.is_some() {
            return;
        }
        if let Some(failover) = self.failover.take() {
            failover.close(ctx);
        } else {
            let mut failover = Failover::new(ctx.now, self.id, self.slot);
            failover.set_edges(
                ctx,
                &self.edges.neighbours,
                self.edges.parent,
                &mut self.streams,
            );
            self.failover = Some(Box::new(failover));
        }
        let mesh = self.mesh.take();
        let pruned = mesh.as_ref().filter(|_| !policy.has_failover);
        self.each_mesh_flow(|flow| flow.set_eager(pruned.map(|mesh| mesh.eager_peers())));
        self.mesh = mesh;
    }

    /// Whether data and tops of source slot `stream` may come from `peer`.
    pub(crate) fn is_upstream(&self, now: Time, stream: usize, peer: PeerIndex) -> bool {
        if Self::is_mesh_slot(stream) {
            return self.is_group_neighbour(now, peer);
        }
        let is_former = self.streams[stream]
            .as_ref()
            .is_some_and(|s| s.retired.is_some());
        self.edges.parent == Some(peer)
            || self
                .edges
                .previous
                .is_some_and(|(previous, until)| previous == peer && now < until)
            || (is_former && self.edges.children.contains(&peer))
    }

    /// Whether `peer` may send any frame of a sender's flow.
    fn is_group_neighbour(&self, now: Time, peer: PeerIndex) -> bool {
        let follows_tree = self.class == Class::Complete || self.failover.is_some();
        let is_previous = |(previous, until)| previous == peer && now < until;
        let is_in_tree = || {
            self.edges.neighbours.contains(&peer) || self.edges.previous.is_some_and(is_previous)
        };
        self.is_meshed(now, peer) || (follows_tree && is_in_tree())
    }

    /// Whether `peer` is a mesh neighbour, or a former one within its grace period.
    fn is_meshed(&self, now: Time, peer: PeerIndex) -> bool {
        let mesh = self.mesh.as_ref();
        mesh.is_some_and(|mesh| mesh.may_send(now, peer))
    }

    /// Whether digests of source slot `stream` may come from `peer`.
    pub(crate) fn is_downstream(&self, now: Time, stream: usize, peer: PeerIndex) -> bool {
        if Self::is_mesh_slot(stream) {
            return self.is_group_neighbour(now, peer);
        }
        let is_former = self.streams[stream]
            .as_ref()
            .is_some_and(|s| s.retired.is_some());
        self.edges.children.contains(&peer) || (is_former && self.edges.parent == Some(peer))
    }

    /// Returns the flow at `at`, creating it if its source is known.
    pub(crate) fn flow(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) -> Option<&mut Flow> {
        let stream = self.streams[at.stream as usize].as_ref()?;
        if stream.flows.get(at.flow as usize)?.is_none() {
            let mut flow = self.make_flow(ctx, at, stream.source, stream.retired.is_some());
            let stream = self.streams[at.stream as usize].as_mut()?;
            if let Some(local) = &stream.local {
                flow.begin(ctx, local, at.flow as usize);
            }
            for sink in &mut self.sinks {
                flow.add_sink(ctx, sink);
            }
            stream.flows[at.flow as usize] = Some(flow);
            self.orient(ctx, at, self.edges.parent);
            let stream = self.streams[at.stream as usize].as_mut()?;
            let flow = stream.flows[at.flow as usize].as_mut()?;
            flow.distribute(ctx, &mut self.sinks);
        }
        self.streams[at.stream as usize].as_mut()?.flows[at.flow as usize].as_mut()
    }

    fn make_flow(&self, ctx: &mut Ctx<'_>, at: FlowRef, source: NodeId, former: bool) -> Flow {
        let id = FlowId {
            overlay: self.id,
            source,
            flow: at.flow,
        };
        let stream = self.streams[at.stream as usize].as_ref();
        let name = FlowName {
            at,
            id,
            node: stream.map_or(source, |stream| stream.node),
            tag: wire_tag(id.overlay, source, at.flow, self.policy.is_signed),
        };
        let deadline = match self.class {
            Class::Timed { deadline } => deadline,
            Class::Complete => {
                let mut flow = Complete::new(name);
                if !Self::is_mesh_slot(at.stream as usize) {
                    let (upstreams, downstreams) = self.endpoints(ctx, former);
                    flow.role = if former { Role::Former } else { Role::Relay };
                    flow.set_neighbours(ctx, &upstreams, &downstreams);
                }
                return Flow::Complete(Box::new(flow));
            }
        };
        let mesh = self.mesh.as_ref().filter(|_| self.failover.is_none());
        let mesh = mesh.filter(|_| Self::is_mesh_slot(at.stream as usize));
        let eager = mesh.map(|mesh| mesh.eager_peers());
        Flow::Timed(Box::new(Timed::new(name, deadline, eager)))
    }

    /// Slot of `source`, if it is a listed sender or else the current source.
    fn slot_of(&self, source: NodeId) -> Option<usize> {
        let is_active = |&slot: &usize| {
            let stream = self.streams[slot].as_ref();
            stream.is_some_and(|stream| stream.source == source && stream.retired.is_none())
        };
        (0..self.streams.len()).rev().find(is_active)
    }

    /// Neighbours that receive the timed frames of slot `stream`.
    fn targets(&self, stream: usize) -> &[PeerIndex] {
        match (&self.failover, &self.mesh) {
            (Some(failover), _) => failover.targets(),
            (None, Some(mesh)) if Self::is_mesh_slot(stream) => mesh.neighbours(),
            (None, _) => &self.edges.neighbours,
        }
    }

    /// Upstream and downstream neighbours for the current or the former source.
    #[expect(clippy::type_complexity, reason = "a pair of lists of the same type")]
    fn endpoints(
        &self,
        ctx: &Ctx<'_>,
        former: bool,
    ) -> (Vec<(NodeId, PeerIndex)>, Vec<(NodeId, PeerIndex)>) {
        let named = |peers: &[PeerIndex]| -> Vec<(NodeId, PeerIndex)> {
            peers
                .iter()
                .map(|&peer| (ctx.peers.get(peer).id, peer))
                .collect()
        };
        if former {
            return (named(&self.edges.neighbours), named(&self.edges.neighbours));
        }
        (
            named(self.edges.parent.as_slice()),
            named(&self.edges.children),
        )
    }

    /// Replaces the tree edges.
    pub(crate) fn set_edges(
        &mut self,
        ctx: &mut Ctx<'_>,
        parent: Option<NodeId>,
        children: &[NodeId],
    ) {
        let before = std::mem::take(&mut self.edges.neighbours);
        let config = ctx.config;
        let parent = parent.and_then(|id| ctx.peers.intern(id, config));
        if let Some(old) = self.edges.parent.filter(|_| self.edges.parent != parent) {
            self.edges.previous = Some((old, ctx.now + config::GRACE));
        }
        self.edges.parent = parent;
        self.edges.children.clear();
        for &child in children.iter().take(config::CHILDREN_MAX) {
            if let Some(peer) = ctx.peers.intern(child, config)
                && parent != Some(peer)
                && !self.edges.children.contains(&peer)
            {
                self.edges.children.push(peer);
            }
        }
        self.edges.neighbours = self
            .edges
            .parent
            .iter()
            .chain(&self.edges.children)
            .copied()
            .collect();
        for &peer in &self.edges.neighbours {
            ctx.peers.add_edge(peer);
        }
        self.connect(ctx);
        self.renew_served(ctx);
        self.wake_kept(ctx);
        if let Some(failover) = &mut self.failover {
            failover.set_edges(ctx, &self.edges.neighbours, parent, &mut self.streams);
        } else {
            let is_new = |child: &PeerIndex| !before.contains(child);
            let added: Vec<PeerIndex> =
                self.edges.children.iter().copied().filter(is_new).collect();
            self.send_recent(ctx, &added);
        }
        // Release last, when no flow refers to these indices any more.
        for peer in before {
            ctx.peers.remove_edge(peer);
        }
    }

    /// Passes the current neighbours to all complete flows.
    fn connect(&mut self, ctx: &mut Ctx<'_>) {
        let current = self.endpoints(ctx, false);
        let former = self.endpoints(ctx, true);
        self.orient_all(ctx);
        for stream in self.streams.iter_mut().take(STREAMS).flatten() {
            let (upstreams, downstreams) = if stream.retired.is_some() {
                &former
            } else {
                &current
            };
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Complete(flow) = flow {
                    flow.set_neighbours(ctx, upstreams, downstreams);
                }
            }
        }
    }

    /// Handles a child's graceful leave, before or after its edge is removed.
    pub(crate) fn child_left(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        self.each_complete(|flow, _| flow.on_child_left(ctx, child));
    }

    /// Handles a child's parent switch, before or after its edge is removed.
    pub(crate) fn child_moved(&mut self, ctx: &mut Ctx<'_>, child: NodeId) {
        self.each_complete(|flow, _| flow.on_child_moved(ctx, child));
        ctx.arm_tick();
    }

    /// The channel to `peer` came up or went down.
    pub(crate) fn on_channel(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        self.each_complete(|flow, _| flow.on_channel(ctx, peer));
        self.each_route(|route, stats| route.on_channel(ctx, peer, stats));
        self.forget_peer(peer);
        if !ctx.peers.get(peer).up {
            self.on_mesh_channel_down(ctx, peer);
        } else if let Some(failover) = &mut self.failover {
            failover.request_holdings(ctx, peer);
        } else if self.edges.children.contains(&peer) {
            self.send_recent(ctx, &[peer]);
        } else if self.is_meshed(ctx.now, peer) {
            self.each_mesh_flow(|flow| flow.send_recent(ctx, peer));
        }
        if self.edges.parent == Some(peer) {
            self.renew_served(ctx);
            self.wake_kept(ctx);
        }
    }

    /// Lets timed flows fetch kept frames from a new or reconnected parent.
    fn wake_kept(&mut self, ctx: &mut Ctx<'_>) {
        if self.class != Class::Complete {
            ctx.parent = self.edges.parent;
            self.distribute(ctx);
        }
    }

    fn each_complete(&mut self, mut act: impl FnMut(&mut Complete, &mut [LocalSink])) {
        for stream in self.streams.iter_mut().flatten() {
            for flow in stream.flows.iter_mut().flatten() {
                match flow {
                    Flow::Complete(flow) => act(flow, &mut self.sinks),
                    Flow::Timed(_) => {}
                }
            }
        }
    }

    /// Makes `source` the current source. Returns the evicted stream, if any, and whether a new
    /// stream was created. The caller updates the flow tags for both.
    pub(crate) fn set_source(
        &mut self,
        ctx: &mut Ctx<'_>,
        source: NodeId,
    ) -> (Option<SourceFlows>, bool) {
        let is_current = |slot: &Option<SourceFlows>| {
            slot.as_ref().is_some_and(|stream| stream.source == source)
        };
        if is_current(&self.streams[self.current]) {
            return (None, false);
        }
        let until = ctx.now + ctx.policy.linger(ctx.config);
        let (_, all) = self.endpoints(ctx, true);
        if let Some(former) = &mut self.streams[self.current] {
            former.retired = Some(until);
            former.local = None;
            for flow in former.flows.iter_mut().flatten() {
                if let Flow::Complete(flow) = flow {
                    flow.retire(ctx, &all);
                }
            }
            self.current = (self.current + 1) % STREAMS;
        }
        ctx.arm_tick();
        let slot = &mut self.streams[self.current];
        if is_current(slot) {
            // The former source has returned, so its flows continue.
            if let Some(stream) = slot {
                stream.retired = None;
                for flow in stream.flows.iter_mut().flatten() {
                    match flow {
                        Flow::Timed(flow) => flow.reinstate(ctx, &mut self.sinks),
                        Flow::Complete(flow) => flow.reinstate(ctx),
                    }
                }
            }
            self.connect(ctx);
            return (None, false);
        }
        let mut dropped = slot.replace(SourceFlows::new(source));
        if let Some(stream) = &mut dropped {
            close_stream(ctx, stream, &mut self.sinks);
        }
        self.open_first_flows(ctx);
        (dropped, true)
    }

    /// Index of the current source's flow number `flow`.
    pub(crate) fn at(&self, flow: u8) -> FlowRef {
        FlowRef {
            overlay: self.slot,
            stream: u8::try_from(self.current).expect("two slots"),
            flow,
        }
    }

    /// Runs the periodic work of all flows. Returns an expired former source, if any, and whether
    /// another tick is needed.
    pub(crate) fn on_tick(&mut self, ctx: &mut Ctx<'_>) -> (Option<SourceFlows>, bool) {
        let mut busy = self.class == Class::Complete && self.lose_patience(ctx);
        busy |= self.unlock_sinks(ctx);
        let mesh = self.mesh.as_ref().map_or(&[][..], |mesh| mesh.neighbours());
        for (at, stream) in self.streams.iter_mut().enumerate() {
            let Some(stream) = stream else { continue };
            let neighbours = if Self::is_mesh_slot(at) {
                mesh
            } else {
                &self.edges.neighbours
            };
            busy |= stream.retired.is_some();
            if self.mesh.is_none() || self.failover.is_some() || self.policy.is_signed {
                stream.report_progress(ctx, self.id);
            }
            for flow in stream.flows.iter_mut().flatten() {
                busy |= match flow {
                    Flow::Timed(flow) => flow.on_tick(ctx, neighbours, &mut self.sinks),
                    Flow::Complete(flow) => flow.on_tick(ctx, &mut self.sinks),
                };
            }
        }
        let is_expired =
            |stream: &mut SourceFlows| stream.retired.is_some_and(|until| until <= ctx.now);
        let mut expired = self
            .streams
            .iter_mut()
            .find_map(|slot| slot.take_if(is_expired));
        if let Some(stream) = &mut expired {
            close_stream(ctx, stream, &mut self.sinks);
        }
        (expired, busy)
    }

    /// Closes all flows and releases all neighbours.
    pub(crate) fn close(&mut self, ctx: &mut Ctx<'_>) {
        for stream in self.streams.iter_mut().flatten() {
            close_stream(ctx, stream, &mut self.sinks);
        }
        self.close_crowd(ctx);
        if let Some(failover) = self.failover.take() {
            failover.close(ctx);
        }
        for &peer in &self.edges.neighbours {
            ctx.peers.remove_edge(peer);
        }
        for peer in self.mesh.take().into_iter().flat_map(|mesh| mesh.held()) {
            ctx.peers.remove_edge(peer);
        }
    }
}
