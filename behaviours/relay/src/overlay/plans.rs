//! The plans of an overlay's timed flows.

use opus_core::Time;
use opus_model::Class;

use super::{Flow, Overlay};
use crate::{
    command::FlowId,
    flow::{Ctx, FlowRef},
    header::{Header, Kind},
    install::{Install, InstallError},
    peer::{PeerIndex, Want},
    route::Route,
    stats::FlowStats,
    timed::Timed,
};

impl Overlay {
    /// Takes a plan. Errors: [`InstallError`]; state is unchanged.
    pub(crate) fn install(
        &mut self,
        ctx: &mut Ctx<'_>,
        install: &Install,
    ) -> Result<(), InstallError> {
        let at = self.place(install.flow).ok_or(InstallError::NoFlow)?;
        match self.flow(ctx, at) {
            Some(Flow::Timed(flow)) => flow.install(ctx, install)?,
            Some(Flow::Complete(_)) | None => return Err(InstallError::NoFlow),
        }
        if install.serves {
            self.tell_served(ctx, at);
        }
        Ok(())
    }

    /// The parent need not send what a plan brings.
    fn tell_served(&self, ctx: &mut Ctx<'_>, at: FlowRef) {
        let want = Want::Digest(at);
        if let Some(parent) = self.parent
            && !ctx.peers.get(parent).control.contains(&want)
        {
            ctx.want(parent, want);
        }
    }

    /// The tree's edges changed, or a channel to a neighbour: who says that a plan serves it says
    /// it anew, and so do we.
    pub(crate) fn renew_served(&mut self, ctx: &mut Ctx<'_>) {
        let mut planned = Vec::new();
        for (stream, of) in self.streams.iter_mut().enumerate() {
            for (number, flow) in of.iter_mut().flat_map(|of| of.flows.iter_mut().enumerate()) {
                if let Some(Flow::Timed(flow)) = flow {
                    flow.served.keep(&self.children);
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
            self.tell_served(ctx, at);
        }
    }

    /// What the channel to `peer` carried may be lost, and with it what it said of plans.
    pub(super) fn forget_served(&mut self, peer: PeerIndex) {
        for stream in self.streams.iter_mut().flatten() {
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Timed(flow) = flow {
                    flow.served.forget(peer);
                }
            }
        }
    }

    /// Frames of `flow` follow the plan of `epoch` from here on; false if it is not known.
    pub(crate) fn follow(&mut self, flow: FlowId, epoch: u64) -> bool {
        let followed = self
            .place(flow)
            .and_then(|at| self.with_route(at, |route, _| route.follow(epoch)));
        followed == Some(true)
    }

    /// Whether `peer` may send such a frame of flow `at`; `None` if there is no use for it here.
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
            Kind::Data | Kind::Top => {
                let is_before = route.is_some_and(|route| route.is_before(peer));
                let may = is_before || self.is_upstream(now, stream, peer);
                // By a plan that was forgotten here they come from anywhere: nobody is to blame.
                let is_planned = header.epoch != 0
                    || (header.kind == Kind::Top && self.class != Class::Complete);
                (may || !is_planned).then_some(may)
            }
            Kind::Digest => Some(self.is_downstream(now, stream, peer)),
            Kind::Ack | Kind::Cannot | Kind::Nack => {
                // A child that the newest plan leaves out still answers by its last part.
                let may = route?.is_after(peer);
                (may || !self.children.contains(&peer)).then_some(may)
            }
            Kind::Parity => None,
        }
    }

    /// The timer for missing acknowledgements of flow `at`.
    pub(crate) fn on_mend(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        self.with_route(at, |route, stats| route.on_timeout(ctx, stats));
    }

    /// Does something with the plans of flow `at`, if it has any.
    pub(crate) fn with_route<R>(
        &mut self,
        at: FlowRef,
        act: impl FnOnce(&mut Route, &mut FlowStats) -> R,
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

    /// Does something with the plans of all flows.
    pub(crate) fn each_route(&mut self, mut act: impl FnMut(&mut Route, &mut FlowStats)) {
        let streams = self.streams.iter_mut().flatten();
        for flow in streams.flat_map(|stream| stream.flows.iter_mut().flatten()) {
            if let Flow::Timed(flow) = flow
                && let Some(route) = &mut flow.route
            {
                act(route, &mut flow.stats);
            }
        }
    }

    /// Flow `at` if it is a timed one.
    pub(crate) fn timed(&self, at: FlowRef) -> Option<&Timed> {
        let stream = self.streams[at.stream as usize].as_ref()?;
        match stream.flows[at.flow as usize].as_ref()? {
            Flow::Timed(flow) => Some(flow),
            Flow::Complete(_) => None,
        }
    }

    fn place(&self, flow: FlowId) -> Option<FlowRef> {
        let of = |slot: &Option<super::Stream>| {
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
