//! Typed requests, each with the handle for its reply.

use bytes::Bytes;
use opus_core::Malformed;

use super::{Reply, Sink, ticket::Ticket};
use crate::{
    body::Body,
    message::{
        AppAttach, AppDeploy, AppDetach, AppLine, AppList, AppLogs, AppProgram, AppReport,
        AppRetire, AppShow, AppUpdate, AppView, AppWhy, Attached, Check, ConfigView, Defined,
        Deployed, DicastDefine, DicastSet, DicastShow, DicastUnset, DicastView, Empty, EventItem,
        Fault, Frame, FramesFlush, FramesRecv, FramesSend, LeaseItem, LeaseWatch, LimitsSet,
        LogItem, MarketItem, MarketShow, MarketView, MarketWant, MarketWatch, MemberItem,
        MembershipWatch, NodeConfig, NodeConfigCheck, NodeDoctor, NodeDrain, NodeEvents,
        NodeLimitSet, NodeLogSet, NodePeers, NodeReload, NodeStatus, NodeTraffic, NodeUsage,
        OverlayLine, OverlayList, OverlayPriceSet, OverlayPrices, OverlayShow, OverlayView,
        PeerLine, PricesView, ProgramKept, Reloaded, RouteResolve, RouteWatch, Routes, Sent,
        Status, TrafficLine, Tree, UsageLine, View, WhyView,
    },
    method::{Method, for_each_method},
};

macro_rules! handle {
    (call, $body:ty) => {
        Reply<$body>
    };
    (watch, $body:ty) => {
        Sink<$body>
    };
}

macro_rules! open {
    (call, $ticket:expr) => {
        Reply::new($ticket)
    };
    (watch, $ticket:expr) => {
        Sink::new($ticket)
    };
}

macro_rules! requests {
    ($($params:ident, $name:literal, $role:ident, $shape:ident, $body:ty;)*) => {
        /// One call of a client.
        #[derive(Debug)]
        pub enum Request {
            $(#[doc = concat!("`", $name, "`")] $params($params, handle!($shape, $body)),)*
        }

        impl Request {
            /// Returns the method.
            pub fn method(&self) -> Method {
                match self {
                    $(Self::$params(..) => Method::$params,)*
                }
            }

            /// Fails the request with `fault`.
            pub fn refuse(self, fault: Fault) {
                match self {
                    $(Self::$params(_, handle) => handle.err(fault),)*
                }
            }

            /// Decodes `params`, then takes the ticket. Returns `None` if the dispatcher handles
            /// the method.
            pub(super) fn read(
                method: Method,
                params: &Bytes,
                ticket: impl FnOnce() -> Ticket,
            ) -> Result<Option<Self>, Malformed> {
                match method {
                    $(Method::$params => {
                        let params = $params::read(params)?;
                        Ok(Some(Self::$params(params, open!($shape, ticket()))))
                    })*
                    Method::IpcSchema => Ok(None),
                }
            }
        }
    };
}
for_each_method!(requests);

impl Request {
    /// The application that the parameters name.
    pub fn app(&self) -> Option<&str> {
        match self {
            Self::AppShow(params, _) => Some(&params.app),
            Self::AppAttach(params, _) => Some(&params.app),
            Self::OverlayShow(params, _) => Some(&params.app),
            Self::AppWhy(params, _) => Some(&params.app),
            Self::AppLogs(params, _) => Some(&params.app),
            Self::NodeTraffic(params, _) => params.app.as_deref(),
            Self::NodeUsage(params, _) => params.app.as_deref(),
            Self::RouteResolve(params, _) => Some(&params.app),
            Self::RouteWatch(params, _) => Some(&params.app),
            Self::NodeStatus(..)
            | Self::NodePeers(..)
            | Self::NodeEvents(..)
            | Self::NodeDoctor(..)
            | Self::NodeDrain(..)
            | Self::NodeLogSet(..)
            | Self::NodeConfig(..)
            | Self::NodeConfigCheck(..)
            | Self::NodeReload(..)
            | Self::NodeLimitSet(..)
            | Self::AppDeploy(..)
            | Self::AppUpdate(..)
            | Self::AppRetire(..)
            | Self::AppProgram(..)
            | Self::AppList(..)
            | Self::AppDetach(..)
            | Self::FramesSend(..)
            | Self::FramesFlush(..)
            | Self::FramesRecv(..)
            | Self::MembershipWatch(..)
            | Self::LeaseWatch(..)
            | Self::OverlayList(..)
            | Self::OverlayPrices(..)
            | Self::OverlayPriceSet(..)
            | Self::DicastShow(..)
            | Self::DicastView(..)
            | Self::DicastDefine(..)
            | Self::DicastSet(..)
            | Self::DicastUnset(..)
            | Self::MarketShow(..)
            | Self::MarketWatch(..)
            | Self::MarketWant(..)
            | Self::AppReport(..) => None,
        }
    }
}
