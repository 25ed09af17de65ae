//! Typed requests of the methods that later features added or extended.

use bytes::Bytes;
use opus_core::Malformed;

use super::{Reply, Request, Sink, TunnelReply, ticket::Ticket};
use crate::{
    body::Body,
    message::{
        AttachParams, Attached, ContentPut, ContentReport, ContentServing, ContentShow,
        ContentView, ContentWant, Empty, Fault, Flushed, MemberEvent, MembersParams,
        MembershipWatch, NameForget, NameLine, NameList, NameSet, Names, OverlayShow, ReplicaPage,
        ReportParams, Reported, ResolveParams, Resolved, RouteList, SendParams, Sent, ShareKeep,
        ShareLine, ShareStop, Shares, TunnelForward, TunnelOpen, TunnelPermit,
        crowd::{BeginFile, CrowdView},
        machines::{FoundNode, MachineList, MachinesQuery, NetworkAmend, NodeFind, RunningApps},
        network::{NetworkUpdate, NetworkView},
        outbound::TunnelHttps,
        refresh::{AppRefresh, Refreshed},
        relay::RelayStatus,
        state::{
            StateCommit, StateCommitted, StateExport, StateGet, StateKeys, StateList, StateLoad,
            StatePage, StatePrepare, StateSecrets, StateSetSecret, StateShow, StateValues,
            StateView,
        },
        survey::{NodePing, OverlayTree, Pinged},
    },
    method::{AddedMethod, Method, for_each_added_method},
};

macro_rules! extended {
    ($($method:ident, $name:literal, $role:ident, $params:ty, $reply:ty;)*) => {
        /// One call that needs more than a [`Request`] can hold.
        #[derive(Debug)]
        #[non_exhaustive]
        #[expect(clippy::large_enum_variant, reason = "a box would change the public API")]
        pub enum Extended {
            /// `app.attach`
            AppAttach(AttachParams, Reply<Attached>),
            /// `frames.send`
            FramesSend(SendParams, Reply<Sent>),
            /// `membership.watch`
            MembershipWatch(MembersParams, Sink<MemberEvent>),
            /// `app.report`
            AppReport(ReportParams, Reply<Reported>),
            /// `route.resolve`
            RouteResolve(ResolveParams, Reply<Resolved>),
            /// `route.watch`
            RouteWatch(ResolveParams, Sink<Resolved>),
            /// `tunnel.open` with a permit
            TunnelOpenWith(TunnelOpen, Vec<u8>, TunnelReply),
            /// `tunnel.open` with the host of an HTTPS server
            TunnelOpenHttps(TunnelOpen, String, TunnelReply),
            $(#[doc = concat!("`", $name, "`")] $method($params, $reply),)*
        }

        impl Extended {
            /// Returns the method's name on the wire.
            pub fn name(&self) -> &'static str {
                match self {
                    Self::AppAttach(..) => Method::AppAttach.name(),
                    Self::FramesSend(..) => Method::FramesSend.name(),
                    Self::MembershipWatch(..) => Method::MembershipWatch.name(),
                    Self::AppReport(..) => Method::AppReport.name(),
                    Self::RouteResolve(..) => Method::RouteResolve.name(),
                    Self::RouteWatch(..) => Method::RouteWatch.name(),
                    Self::TunnelOpenWith(..) | Self::TunnelOpenHttps(..) => {
                        AddedMethod::TunnelOpen.name()
                    }
                    $(Self::$method(..) => $name,)*
                }
            }

            /// Fails the request with `fault`.
            pub fn refuse(self, fault: Fault) {
                match self {
                    Self::AppAttach(_, reply) => reply.err(fault),
                    Self::FramesSend(_, reply) => reply.err(fault),
                    Self::MembershipWatch(_, sink) => sink.err(fault),
                    Self::AppReport(_, reply) => reply.err(fault),
                    Self::RouteResolve(_, reply) => reply.err(fault),
                    Self::RouteWatch(_, sink) => sink.err(fault),
                    Self::TunnelOpenWith(.., reply) | Self::TunnelOpenHttps(.., reply) => {
                        reply.err(fault);
                    }
                    $(Self::$method(_, reply) => reply.err(fault),)*
                }
            }

            /// Decodes `params`, then takes the ticket.
            pub(super) fn read_added(
                method: AddedMethod,
                params: &Bytes,
                ticket: impl FnOnce() -> Ticket,
            ) -> Result<Self, Malformed> {
                if method == AddedMethod::TunnelOpen
                    && let Some(host) = TunnelHttps::read(params)?.https
                {
                    let open = Body::read(params)?;
                    return Ok(Self::TunnelOpenHttps(open, host, TunnelReply::new(ticket())));
                }
                if method == AddedMethod::TunnelOpen
                    && let Some(permit) = TunnelPermit::read(params)?.permit
                {
                    let open = Body::read(params)?;
                    return Ok(Self::TunnelOpenWith(open, permit, TunnelReply::new(ticket())));
                }
                Ok(match method {
                    $(AddedMethod::$method => {
                        Self::$method(Body::read(params)?, <$reply>::new(ticket()))
                    })*
                })
            }
        }
    };
}
for_each_added_method!(extended);

/// `frames.flush` has gained a result, but no parameter, and so stays a [`Request`].
impl From<Reply<Empty>> for Reply<Flushed> {
    fn from(reply: Reply<Empty>) -> Self {
        reply.cast()
    }
}

impl Extended {
    /// Returns the application that the parameters name.
    pub fn app(&self) -> Option<&str> {
        match self {
            Self::AppAttach(params, _) => Some(&params.app),
            Self::NameSet(params, _) => Some(&params.app),
            Self::TunnelForward(params, _) => Some(&params.app),
            Self::TunnelPermit(params, _) => Some(&params.app),
            Self::TunnelOpen(params, _)
            | Self::TunnelOpenWith(params, ..)
            | Self::TunnelOpenHttps(params, ..) => Some(&params.app),
            Self::RouteResolve(params, _) | Self::RouteWatch(params, _) => Some(&params.app),
            Self::RouteList(params, _) => Some(&params.app),
            Self::ContentPut(params, _) => Some(&params.app),
            Self::ContentWant(params, _) => Some(&params.app),
            Self::ContentReport(params, _) => Some(&params.app),
            Self::ContentShow(params, _) => params.app.as_deref(),
            Self::AppRefresh(params, _) => Some(&params.app),
            Self::OverlayTree(params, _) | Self::CrowdShow(params, _) => Some(&params.app),
            Self::StateGet(params, _) => Some(&params.app),
            Self::StateList(params, _) => Some(&params.app),
            Self::StateCommit(params, _) => Some(&params.app),
            Self::StateSetSecret(params, _) => Some(&params.app),
            Self::StateExport(params, _) => Some(&params.app),
            Self::StatePrepare(params, _) => Some(&params.app),
            Self::StateLoad(params, _) => Some(&params.app),
            Self::StateShow(params, _) | Self::StateSecrets(params, _) => Some(&params.app),
            Self::FramesSend(..)
            | Self::BeginFile(..)
            | Self::MembershipWatch(..)
            | Self::AppReport(..)
            | Self::ShareKeep(..)
            | Self::ShareList(..)
            | Self::ShareStop(..)
            | Self::NetworkShow(..)
            | Self::NetworkUpdate(..)
            | Self::NetworkMachines(..)
            | Self::NetworkAmend(..)
            | Self::NodeFind(..)
            | Self::NodeRunning(..)
            | Self::NameList(..)
            | Self::NodePing(..)
            | Self::NodeRelay(..)
            | Self::NameForget(..) => None,
        }
    }

    /// Drops the parameters of later features. Returns the request itself if nothing would remain.
    #[expect(clippy::result_large_err, reason = "the caller gets its request back")]
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the basic methods are fixed"
    )]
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
            _ => Err(self),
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
}
