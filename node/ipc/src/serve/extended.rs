//! Typed requests of the methods that later features added or extended.

use bytes::Bytes;
use opus_core::Malformed;

use super::{Reply, Request, Sink, TunnelReply, ticket::Ticket};
use crate::{
    body::Body,
    message::{
        AttachParams, Attached, ContentPut, ContentReport, ContentServing, ContentShow,
        ContentView, ContentWant, Empty, Fault, MemberEvent, MembersParams, MembershipWatch,
        NameForget, NameLine, NameList, NameSet, Names, OverlayShow, ReplicaPage, ReportParams,
        Reported, ResolveParams, Resolved, RouteList, SendParams, Sent, ShareKeep, ShareLine,
        ShareStop, Shares, TunnelForward, TunnelOpen, TunnelPermit,
        network::{NetworkUpdate, NetworkView},
        survey::{NodePing, OverlayTree, Pinged},
    },
    method::{AddedMethod, Method},
};

/// One call that needs more than a [`Request`] can hold.
#[derive(Debug)]
#[non_exhaustive]
#[expect(
    clippy::large_enum_variant,
    reason = "a box would change the public API"
)]
pub enum Extended {
    /// `app.attach`
    AppAttach(AttachParams, Reply<Attached>),
    /// `frames.send`
    FramesSend(SendParams, Reply<Sent>),
    /// `membership.watch`
    MembershipWatch(MembersParams, Sink<MemberEvent>),
    /// `app.report`
    AppReport(ReportParams, Reply<Reported>),
    /// `name.list`
    NameList(NameList, Reply<Names>),
    /// `name.set`
    NameSet(NameSet, Reply<NameLine>),
    /// `name.forget`
    NameForget(NameForget, Reply<Empty>),
    /// `tunnel.open`
    TunnelOpen(TunnelOpen, TunnelReply),
    /// `tunnel.forward`
    TunnelForward(TunnelForward, TunnelReply),
    /// `route.resolve`
    RouteResolve(ResolveParams, Reply<Resolved>),
    /// `route.watch`
    RouteWatch(ResolveParams, Sink<Resolved>),
    /// `route.list`
    RouteList(RouteList, Reply<ReplicaPage>),
    /// `share.keep`
    ShareKeep(ShareKeep, Reply<ShareLine>),
    /// `share.list`
    ShareList(Empty, Reply<Shares>),
    /// `share.stop`
    ShareStop(ShareStop, Reply<Empty>),
    /// `tunnel.permit`
    TunnelPermit(TunnelPermit, Reply<Empty>),
    /// `tunnel.open` with a permit
    TunnelOpenWith(TunnelOpen, Vec<u8>, TunnelReply),
    /// `network.show`
    NetworkShow(Empty, Reply<NetworkView>),
    /// `network.update`
    NetworkUpdate(NetworkUpdate, Reply<Empty>),
    /// `content.put`
    ContentPut(ContentPut, Reply<Empty>),
    /// `content.want`
    ContentWant(ContentWant, Reply<Empty>),
    /// `content.report`
    ContentReport(ContentReport, Reply<ContentServing>),
    /// `content.show`
    ContentShow(ContentShow, Reply<ContentView>),
    /// `overlay.tree`
    OverlayTree(OverlayShow, Reply<OverlayTree>),
    /// `node.ping`
    NodePing(NodePing, Reply<Pinged>),
}

impl Extended {
    /// Returns the method's name on the wire.
    pub fn name(&self) -> &'static str {
        match self {
            Self::AppAttach(..) => Method::AppAttach.name(),
            Self::FramesSend(..) => Method::FramesSend.name(),
            Self::MembershipWatch(..) => Method::MembershipWatch.name(),
            Self::AppReport(..) => Method::AppReport.name(),
            Self::NameList(..) => AddedMethod::NameList.name(),
            Self::NameSet(..) => AddedMethod::NameSet.name(),
            Self::NameForget(..) => AddedMethod::NameForget.name(),
            Self::TunnelPermit(..) => AddedMethod::TunnelPermit.name(),
            Self::TunnelOpen(..) | Self::TunnelOpenWith(..) => AddedMethod::TunnelOpen.name(),
            Self::TunnelForward(..) => AddedMethod::TunnelForward.name(),
            Self::RouteResolve(..) => Method::RouteResolve.name(),
            Self::RouteWatch(..) => Method::RouteWatch.name(),
            Self::RouteList(..) => AddedMethod::RouteList.name(),
            Self::ShareKeep(..) => AddedMethod::ShareKeep.name(),
            Self::ShareList(..) => AddedMethod::ShareList.name(),
            Self::ShareStop(..) => AddedMethod::ShareStop.name(),
            Self::NetworkShow(..) => AddedMethod::NetworkShow.name(),
            Self::NetworkUpdate(..) => AddedMethod::NetworkUpdate.name(),
            Self::ContentPut(..) => AddedMethod::ContentPut.name(),
            Self::ContentWant(..) => AddedMethod::ContentWant.name(),
            Self::ContentReport(..) => AddedMethod::ContentReport.name(),
            Self::ContentShow(..) => AddedMethod::ContentShow.name(),
            Self::OverlayTree(..) => AddedMethod::OverlayTree.name(),
            Self::NodePing(..) => AddedMethod::NodePing.name(),
        }
    }

    /// Returns the application that the parameters name.
    pub fn app(&self) -> Option<&str> {
        match self {
            Self::AppAttach(params, _) => Some(&params.app),
            Self::NameSet(params, _) => Some(&params.app),
            Self::TunnelForward(params, _) => Some(&params.app),
            Self::TunnelPermit(params, _) => Some(&params.app),
            Self::TunnelOpen(params, _) | Self::TunnelOpenWith(params, ..) => Some(&params.app),
            Self::RouteResolve(params, _) | Self::RouteWatch(params, _) => Some(&params.app),
            Self::RouteList(params, _) => Some(&params.app),
            Self::ContentPut(params, _) => Some(&params.app),
            Self::ContentWant(params, _) => Some(&params.app),
            Self::ContentReport(params, _) => Some(&params.app),
            Self::ContentShow(params, _) => params.app.as_deref(),
            Self::OverlayTree(params, _) => Some(&params.app),
            Self::FramesSend(..)
            | Self::MembershipWatch(..)
            | Self::AppReport(..)
            | Self::ShareKeep(..)
            | Self::ShareList(..)
            | Self::ShareStop(..)
            | Self::NetworkShow(..)
            | Self::NetworkUpdate(..)
            | Self::NameList(..)
            | Self::NodePing(..)
            | Self::NameForget(..) => None,
        }
    }

    /// Fails the request with `fault`.
    pub fn refuse(self, fault: Fault) {
        match self {
            Self::AppAttach(_, reply) => reply.err(fault),
            Self::FramesSend(_, reply) => reply.err(fault),
            Self::MembershipWatch(_, sink) => sink.err(fault),
            Self::AppReport(_, reply) => reply.err(fault),
            Self::ShareKeep(_, reply) => reply.err(fault),
            Self::ShareList(_, reply) => reply.err(fault),
            Self::NameForget(_, reply)
            | Self::ShareStop(_, reply)
            | Self::TunnelPermit(_, reply)
            | Self::ContentPut(_, reply)
            | Self::ContentWant(_, reply)
            | Self::NetworkUpdate(_, reply) => reply.err(fault),
            Self::ContentReport(_, reply) => reply.err(fault),
            Self::ContentShow(_, reply) => reply.err(fault),
            Self::OverlayTree(_, reply) => reply.err(fault),
            Self::NodePing(_, reply) => reply.err(fault),
            Self::NetworkShow(_, reply) => reply.err(fault),
            Self::NameList(_, reply) => reply.err(fault),
            Self::NameSet(_, reply) => reply.err(fault),
            Self::TunnelOpen(_, reply)
            | Self::TunnelForward(_, reply)
            | Self::TunnelOpenWith(.., reply) => reply.err(fault),
            Self::RouteResolve(_, reply) => reply.err(fault),
            Self::RouteWatch(_, sink) => sink.err(fault),
            Self::RouteList(_, reply) => reply.err(fault),
        }
    }

    /// Drops the parameters of later features. Returns the request itself if nothing would remain.
    #[expect(clippy::result_large_err, reason = "the caller gets its request back")]
    pub fn basic(self) -> Result<Request, Self> {
        match self {
            Self::AppAttach(params, reply) => Ok(Request::AppAttach(params.into(), reply)),
            Self::FramesSend(params, reply) => Ok(Request::FramesSend(params.into(), reply)),
            Self::MembershipWatch(MembersParams { att }, sink) => Ok(Request::MembershipWatch(
                MembershipWatch { att },
                sink.cast(),
            )),
            Self::AppReport(
                ReportParams {
                    work: Some(work), ..
                },
                reply,
            ) => Ok(Request::AppReport(work, reply.cast())),
            Self::RouteResolve(params, reply) => {
                Ok(Request::RouteResolve(params.into(), reply.cast()))
            }
            Self::RouteWatch(params, sink) => Ok(Request::RouteWatch(params.into(), sink.cast())),
            Self::AppReport(..)
            | Self::RouteList(..)
            | Self::ContentPut(..)
            | Self::ContentWant(..)
            | Self::ContentReport(..)
            | Self::ContentShow(..)
            | Self::OverlayTree(..)
            | Self::NodePing(..)
            | Self::ShareKeep(..)
            | Self::ShareList(..)
            | Self::ShareStop(..)
            | Self::NetworkShow(..)
            | Self::NetworkUpdate(..)
            | Self::NameList(..)
            | Self::NameSet(..)
            | Self::NameForget(..)
            | Self::TunnelForward(..)
            | Self::TunnelPermit(..)
            | Self::TunnelOpenWith(..)
            | Self::TunnelOpen(..) => Err(self),
        }
    }

    /// Decodes `params`, then takes the ticket. Returns `None` if no feature extends the method.
    #[expect(clippy::wildcard_enum_match_arm, reason = "most methods are basic")]
    pub(super) fn read(
        method: Method,
        params: &Bytes,
        ticket: impl FnOnce() -> Ticket,
    ) -> Result<Option<Self>, Malformed> {
        Ok(Some(match method {
            Method::AppAttach => Self::AppAttach(Body::read(params)?, Reply::new(ticket())),
            Method::FramesSend => Self::FramesSend(Body::read(params)?, Reply::new(ticket())),
            Method::AppReport => Self::AppReport(Body::read(params)?, Reply::new(ticket())),
            Method::MembershipWatch => {
                Self::MembershipWatch(Body::read(params)?, Sink::new(ticket()))
            }
            Method::RouteResolve => Self::RouteResolve(Body::read(params)?, Reply::new(ticket())),
            Method::RouteWatch => Self::RouteWatch(Body::read(params)?, Sink::new(ticket())),
            _ => return Ok(None),
        }))
    }

    /// Decodes `params`, then takes the ticket.
    pub(super) fn read_added(
        method: AddedMethod,
        params: &Bytes,
        ticket: impl FnOnce() -> Ticket,
    ) -> Result<Self, Malformed> {
        Ok(match method {
            AddedMethod::NameList => Self::NameList(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::NameSet => Self::NameSet(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::NameForget => Self::NameForget(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::RouteList => Self::RouteList(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::TunnelForward => {
                Self::TunnelForward(Body::read(params)?, TunnelReply::new(ticket()))
            }
            AddedMethod::ShareKeep => Self::ShareKeep(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::ShareList => Self::ShareList(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::ShareStop => Self::ShareStop(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::NetworkShow => {
                Self::NetworkShow(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::NetworkUpdate => {
                Self::NetworkUpdate(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::ContentPut => Self::ContentPut(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::ContentWant => {
                Self::ContentWant(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::ContentReport => {
                Self::ContentReport(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::ContentShow => {
                Self::ContentShow(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::OverlayTree => {
                Self::OverlayTree(Body::read(params)?, Reply::new(ticket()))
            }
            AddedMethod::NodePing => Self::NodePing(Body::read(params)?, Reply::new(ticket())),
            AddedMethod::TunnelOpen => {
                let open = Body::read(params)?;
                match TunnelPermit::read(params)?.permit {
                    Some(permit) => Self::TunnelOpenWith(open, permit, TunnelReply::new(ticket())),
                    None => Self::TunnelOpen(open, TunnelReply::new(ticket())),
                }
            }
            AddedMethod::TunnelPermit => {
                Self::TunnelPermit(Body::read(params)?, Reply::new(ticket()))
            }
        })
    }
}
