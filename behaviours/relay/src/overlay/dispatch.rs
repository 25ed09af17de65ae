//! Dispatches an overlay's frames and timers to its flows.
//!
//! The plans of the timed flows take the same way.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Offence, Time};
use opus_model::Class;

use super::{
    OpenOverlay, STREAMS,
    flows::{Flow, SourceFlows},
};
use crate::{
    command::FrameResult,
    complete::ring::{RingEntry, Storage},
    config::Config,
    context::Ctx,
    digest::{Digest, Top},
    flow::{FlowId, FlowRef},
    header::{BODY_BYTES, DelayBound, FrameKind, Header, LEFT_UNIT_US, is_kept},
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
    queue::Queued,
    route::PlanRouter,
    sealing,
    stats::FlowStats,
    timed::Timed,
};

impl OpenOverlay {
    /// Handles a data frame for flow `at` that spent `transit` on its last link.
    pub(crate) fn on_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        from: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
    ) -> FrameResult {
        if self.flow(ctx, at).is_none() || header.hop_limit == 0 {
            return FrameResult::Dropped;
        }
        if self.policy.is_signed {
            let Some(stream) = &mut self.streams[at.stream as usize] else {
                return FrameResult::Dropped;
            };
            if let Err(result) = self
                .signatures
                .verify(ctx, stream, at, from, header, &frame)
            {
                return result;
            }
        } else if frame.len() - BODY_BYTES > Config::PAYLOAD_MAX + sealing::added_bytes(&frame) {
            ctx.offence(from, Offence::Malformed);
            return FrameResult::Offence;
        }
        // A planned frame can arrive from any node. The parent has its own supply, so skip it.
        let is_down = header.epoch != 0 && at.stream as usize == self.current;
        let mesh = self.mesh.as_ref().map_or(&[][..], |mesh| mesh.neighbours());
        if let Some(failover) = &mut self.failover {
            failover.on_frame(ctx);
        }
        let targets = if let Some(failover) = self.failover.as_ref().filter(|_| !is_down) {
            failover.targets()
        } else if Self::is_mesh_slot(at.stream as usize) {
            mesh
        } else if is_down {
            &self.edges.children
        } else {
            &self.edges.neighbours
        };
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Complete(flow)) => {
                let units = transit.as_micros() / u128::from(LEFT_UNIT_US);
                let entry = RingEntry {
                    delay_bound: DelayBound::after_link(&frame, ctx.peers.get(from).delay.one_way),
                    frame,
                    arrived: ctx.now,
                    left: header
                        .left
                        .saturating_sub(u32::try_from(units).unwrap_or(u32::MAX)),
                    hop_limit: header.hop_limit - 1,
                    repaired: false,
                    authentic: false,
                    is_slice: true,
                    storage: Storage::Memory,
                };
                flow.on_data(ctx, from, header, entry, &mut self.sinks)
            }
            Some(Flow::Timed(flow)) if is_kept(&frame) => {
                flow.on_kept(ctx, from, header, &frame, transit)
            }
            Some(Flow::Timed(flow)) => {
                let left = Duration::from_micros(u64::from(header.left) * LEFT_UNIT_US);
                let expires = ctx.now + flow.clamp(left).saturating_sub(transit);
                let item = Queued::new(ctx.now, frame, expires, header.hop_limit - 1);
                flow.on_data(ctx, from, header, item, targets, &mut self.sinks)
            }
            None => FrameResult::Dropped,
        }
    }

    /// Handles a top for flow `at`.
    pub(crate) fn on_top(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        from: PeerIndex,
        header: &Header,
        top: &Top,
    ) -> FrameResult {
        if self.flow(ctx, at).is_none() {
            return FrameResult::Dropped;
        }
        self.on_offer(ctx, at, from, header.seq);
        let mesh = self.mesh.as_ref().map(|mesh| mesh.neighbours());
        let mesh = mesh.filter(|_| Self::is_mesh_slot(at.stream as usize));
        let targets = mesh.unwrap_or(&self.edges.children);
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Complete(flow)) => flow.on_top(ctx, from, header, top, &mut self.sinks),
            Some(Flow::Timed(flow)) => flow.on_top(ctx, from, top, targets, &mut self.sinks),
            None => FrameResult::Dropped,
        }
    }

    /// Handles a digest for flow `at`.
    pub(crate) fn on_digest(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        from: PeerIndex,
        header: &Header,
        digest: &Digest,
        hop_received: u64,
    ) -> FrameResult {
        self.on_demand(ctx, at, from);
        match self.flow(ctx, at) {
            Some(Flow::Complete(flow)) => flow.on_digest(ctx, from, header, digest, hop_received),
            Some(Flow::Timed(flow)) => flow.on_digest(ctx, from, digest),
            None => FrameResult::Dropped,
        }
    }

    /// Sends the recent frames of timed flows to new or reconnected children.
    pub(super) fn send_recent(&mut self, ctx: &mut Ctx<'_>, children: &[PeerIndex]) {
        let streams = self.streams.iter_mut().take(STREAMS).flatten();
        let current = streams.filter(|stream| stream.retired.is_none());
        for flow in current.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            if let Flow::Timed(flow) = flow {
                for &child in children {
                    flow.send_recent(ctx, child);
                }
            }
        }
    }

    /// Counts a frame of flow `at` that expired in a queue.
    pub(crate) fn on_expired(&mut self, at: FlowRef) {
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Timed(flow)) => flow.stats.dropped += 1,
            Some(Flow::Complete(_)) | None => {}
        }
    }

    /// Handles the reorder timer of flow `at`.
    pub(crate) fn on_reorder_timeout(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Timed(flow)) => flow.release(ctx, &mut self.sinks),
            Some(Flow::Complete(_)) | None => {}
        }
    }

    /// Handles the timer of the keepalives.
    pub(crate) fn on_keepalive_timer(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(failover) = &mut self.failover {
            failover.on_timer(ctx, &mut self.streams);
        }
    }

    /// Handles the silence timer of flow `at`.
    pub(crate) fn on_silence(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Timed(flow)) => flow.on_silence(ctx),
            Some(Flow::Complete(_)) | None => {}
        }
    }

    /// Evicts expired frames, and compacts those that arrived by `before`. Returns how many flows
    /// still hold frames that can expire.
    pub(crate) fn sweep(&mut self, ctx: &mut Ctx<'_>, before: Time) -> usize {
        let mut keeping = 0;
        let streams = self.streams.iter_mut().flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            keeping += usize::from(match flow {
                Flow::Timed(flow) => flow.sweep(ctx),
                Flow::Complete(flow) => flow.sweep(ctx, before) && ctx.policy.keep_for.is_some(),
            });
        }
        keeping
    }

    /// Handles the gap timer of flow `at`.
    pub(crate) fn on_gap(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Complete(flow)) => flow.on_gap(ctx),
            Some(Flow::Timed(flow)) => flow.on_gap(ctx),
            None => {}
        }
    }

    /// The counters of flow number `flow` of `source`.
    pub(crate) fn stats(&self, source: NodeId, flow: u8) -> Option<FlowStats> {
        let of = |stream: &&SourceFlows| stream.source == source;
        let stream = self.streams.iter().flatten().find(of)?;
        Some(match stream.flows.get(flow as usize)?.as_ref()? {
            Flow::Timed(flow) => flow.snapshot(!self.sinks.is_empty()),
            Flow::Complete(flow) => flow.snapshot(),
        })
    }

    /// Writes the queued digest or top of flow `at` for `peer`. `at` may be from a closed overlay.
    pub(crate) fn write_control(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        kind: FrameKind,
        peer: PeerIndex,
        out: &mut BytesMut,
    ) {
        let flow = existing_flow(&mut self.streams, at);
        match (flow, kind == FrameKind::Digest) {
            (Some(Flow::Complete(flow)), true) => flow.write_digest(ctx, peer, out),
            (Some(Flow::Complete(flow)), false) => flow.write_top(ctx, peer, out),
            (Some(Flow::Timed(flow)), true) => flow.write_digest(ctx, peer, out),
            (Some(Flow::Timed(flow)), false) => flow.write_top(ctx, peer, out),
            (None, _) => {}
        }
    }

    /// Writes complete or kept frames of flow `at` for `peer`. Returns whether more are pending.
    pub(crate) fn write_data(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        peer: PeerIndex,
        out: &mut BytesMut,
        budget: usize,
    ) -> bool {
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Complete(flow)) => flow.write_data(ctx, peer, out, budget),
            Some(Flow::Timed(flow)) => flow.write_kept(ctx, peer, out, budget),
            None => false,
        }
    }

    /// Installs a plan. Errors: [`InstallError`]; state is unchanged.
    pub(crate) fn install(
        &mut self,
        ctx: &mut Ctx<'_>,
        install: &Install,
    ) -> Result<(), InstallError> {
        let at = self.flow_ref(install.flow).ok_or(InstallError::NoFlow)?;
        match self.flow(ctx, at) {
            Some(Flow::Timed(flow)) => flow.install(ctx, install)?,
            Some(Flow::Complete(_)) | None => return Err(InstallError::NoFlow),
        }
        if install.serves {
            self.report_served(ctx, at);
        }
        Ok(())
    }

    /// Notifies the parent that a plan serves this node, so that the tree can skip it.
    fn report_served(&self, ctx: &mut Ctx<'_>, at: FlowRef) {
        let pending = PendingControl::Digest(at);
        if let Some(parent) = self.edges.parent
            && !ctx.peers.get(parent).control.contains(&pending)
        {
            ctx.queue_control(parent, pending);
        }
    }

    /// Refreshes plan coverage after an edge or channel change: forgets former children and
    /// notifies the parent again.
    pub(crate) fn renew_served(&mut self, ctx: &mut Ctx<'_>) {
        let mut planned = Vec::new();
        for (stream, of) in self.streams.iter_mut().enumerate() {
            for (number, flow) in of.iter_mut().flat_map(|of| of.flows.iter_mut().enumerate()) {
                if let Some(Flow::Timed(flow)) = flow {
                    flow.retain_served(&self.edges.children);
                    flow.resume_tree(ctx);
                    let is_planned = flow.route.is_some();
                    planned.extend(is_planned.then_some((stream, number)));
                }
            }
        }
        for (stream, number) in planned {
            let at = FlowRef {
                overlay: self.slot,
                stream: u8::try_from(stream).expect("two slots"),
                flow: u8::try_from(number).expect("below 16"),
            };
            self.report_served(ctx, at);
        }
    }

    /// Forgets what `peer` reported or requested, because frames on its channel may have been lost.
    pub(super) fn forget_peer(&mut self, peer: PeerIndex) {
        for stream in self.streams.iter_mut().flatten() {
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Timed(flow) = flow {
                    flow.forget_peer(peer);
                }
            }
        }
    }

    /// Switches `flow` to the plan of `epoch`. Returns `false` if that plan is unknown.
    pub(crate) fn follow(&mut self, flow: FlowId, epoch: u64) -> bool {
        let followed = self
            .flow_ref(flow)
            .and_then(|at| self.with_route(at, |route, _| route.follow(epoch)));
        followed == Some(true)
    }

    /// Whether `peer` may send this frame of flow `at`. `None` means that the frame is unusable
    /// here, through no fault of the sender.
    pub(crate) fn may_send(
        &self,
        now: Time,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
    ) -> Option<bool> {
        let stream = at.stream as usize;
        let route = self.timed(at).and_then(|flow| flow.route.as_deref());
        match header.kind {
            FrameKind::Data | FrameKind::Top => {
                let is_before = route.is_some_and(|route| route.is_inbound(peer));
                let may = is_before || self.is_upstream(now, stream, peer);
                // If this node has lost its plan, planned frames can arrive from any peer.
                let is_planned = header.epoch != 0
                    || (header.kind == FrameKind::Top && self.class != Class::Complete);
                (may || !is_planned).then_some(may)
            }
            FrameKind::Digest => Some(self.is_downstream(now, stream, peer)),
            FrameKind::Ack | FrameKind::Cannot | FrameKind::Nack => {
                // A child that the newest plan omits still replies according to its old part.
                let may = route?.is_outbound(peer);
                (may || !self.edges.children.contains(&peer)).then_some(may)
            }
        }
    }

    /// Handles the acknowledgement timeout of flow `at`.
    pub(crate) fn on_ack_timeout(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        self.with_route(at, |route, stats| route.on_timeout(ctx, stats));
    }

    /// Calls `act` on the router of flow `at`, if it has one.
    pub(crate) fn with_route<R>(
        &mut self,
        at: FlowRef,
        act: impl FnOnce(&mut PlanRouter, &mut FlowStats) -> R,
    ) -> Option<R> {
        let stream = self.streams[at.stream as usize].as_mut()?;
        match stream.flows[at.flow as usize].as_mut()? {
            Flow::Timed(flow) => {
                let route = flow.route.as_deref_mut()?;
                Some(act(route, &mut flow.stats))
            }
            Flow::Complete(_) => None,
        }
    }

    /// Calls `act` on the routers of all flows.
    pub(crate) fn each_route(&mut self, mut act: impl FnMut(&mut PlanRouter, &mut FlowStats)) {
        let streams = self.streams.iter_mut().flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            if let Flow::Timed(flow) = flow
                && let Some(route) = &mut flow.route
            {
                act(route, &mut flow.stats);
            }
        }
    }

    /// Returns flow `at` if it is timed.
    pub(crate) fn timed(&self, at: FlowRef) -> Option<&Timed> {
        let stream = self.streams[at.stream as usize].as_ref()?;
        match stream.flows[at.flow as usize].as_ref()? {
            Flow::Timed(flow) => Some(flow),
            Flow::Complete(_) => None,
        }
    }

    fn flow_ref(&self, flow: FlowId) -> Option<FlowRef> {
        let of = |slot: &Option<SourceFlows>| {
            slot.as_ref()
                .is_some_and(|stream| stream.source == flow.source)
        };
        let stream = self.streams.iter().position(of)?;
        Some(FlowRef {
            overlay: self.slot,
            stream: u8::try_from(stream).ok()?,
            flow: flow.flow,
        })
    }
}

pub(super) fn existing_flow(streams: &mut [Option<SourceFlows>], at: FlowRef) -> Option<&mut Flow> {
    streams.get_mut(at.stream as usize)?.as_mut()?.flows[at.flow as usize].as_mut()
}
