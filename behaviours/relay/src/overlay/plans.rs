//! The plans of an overlay's timed flows.

use opus_core::Time;
use opus_model::Class;

use super::{
    OpenOverlay,
    flows::{Flow, SourceFlows},
};
use crate::{
    context::Ctx,
    flow::{FlowId, FlowRef},
    header::{FrameKind, Header},
    install::{Install, InstallError},
    peer::{PeerIndex, PendingControl},
    route::PlanRouter,
    stats::FlowStats,
    timed::Timed,
};

impl OpenOverlay {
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
        if let Some(parent) = self.parent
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
                    flow.retain_served(&self.children);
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
                (may || !self.children.contains(&peer)).then_some(may)
            }
            FrameKind::Parity => None,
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
