//! The frames, parameters, results and stream items of `opus-ipc/1`.
//!
//! Frames are arrays that start with a kind number, and [`frame`] encodes them. The table in
//! [`method`](crate::method) assigns the types to the methods. Unknown map keys are ignored.

pub mod activity;
pub mod app;
pub mod attach;
pub mod config;
mod content;
pub mod crowd;
pub mod dicast;
mod forward;
pub mod frame;
pub mod frames;
pub mod gateways;
pub mod lease;
pub mod logs;
pub mod machines;
pub mod market;
pub mod members;
pub mod names;
pub mod network;
pub mod node;
pub mod overlay;
pub mod reach;
pub mod refresh;
pub mod relay;
pub mod replicas;
pub mod route;
pub mod shares;
pub mod state;
pub mod stream;
pub mod survey;
pub mod transfers;
pub mod url;
pub mod usage;

pub use self::{
    activity::{
        AppTraffic, NodeLimits, NodeTraffic, Resources, Traffic, TrafficLine, UplinkStatus,
    },
    app::{
        AppAttach, AppDeploy, AppDetach, AppLine, AppList, AppPermit, AppProgram, AppRetire,
        AppShow, AppUpdate, AppView, As, Attached, Availability, Deployed, Edge, FlowLine, Kind,
        Lease, LeaseKind, MemberState, PlanSink, PlanView, Port, ProgramKept, Proto, Quote, Resume,
        Value,
    },
    attach::{After, AttachParams, ServedPort, TunnelPermit},
    config::{
        ConfigView, LimitsSet, NodeConfig, NodeConfigCheck, NodeLimitSet, NodeReload, Reloaded,
        Setting,
    },
    content::{
        ContentLine, ContentPut, ContentReport, ContentServing, ContentShow, ContentView,
        ContentWant,
    },
    dicast::{
        Answer, ClusterLine, Defined, DicastDefine, DicastSet, DicastShow, DicastUnset, DicastView,
        KeyLine, KeyName, PartLine, QuantileLine, Scope, SeatLine, TopLine, Tree, View,
    },
    forward::{TunnelEvent, TunnelForward},
    frame::{Code, End, Fault, FromClient, FromNode, Goaway, Hello, LimitsSaid, Role, Welcome},
    frames::{Flushed, Frame, FramesFlush, FramesRecv, FramesSend, Sent},
    lease::{LeaseItem, LeaseState, LeaseWatch},
    logs::{AppLogs, LogItem, LogLine},
    market::{
        AppWhy, Approx, CellLine, Certified, Failing, LeaseLine, MarketItem, MarketShow,
        MarketView, MarketWant, MarketWatch, WhyLine, WhyView,
    },
    members::{Member, MemberEvent, MembershipWatch},
    names::{NameCheck, NameChecked, NameForget, NameLine, NameList, NameSet, Names},
    node::{
        Check, EventItem, EventLine, IpcSchema, NodeDoctor, NodeDrain, NodeEvents, NodeLogSet,
        NodePeers, NodeStatus, PeerLine, Status, Verdict, Via,
    },
    overlay::{
        AvoidedLine, ChildLine, LinkCost, LinkPrices, MeshSums, OverlayLine, OverlayList,
        OverlayPriceSet, OverlayPrices, OverlayShow, OverlaySums, OverlayView, Place, PricesView,
    },
    replicas::{ListedReplica, ReplicaPage, Resolved, ResolvedReplica, RouteList, RouteResolve},
    route::{AppReport, Reported, Step, TunnelOpen, TunnelOpened, TunnelParams, WorkReport},
    shares::{ServerHost, ShareKeep, ShareLine, ShareState, ShareStop, Shares},
    url::{URL_MAX, check_url},
    usage::{NodeUsage, UsageBy, UsageLine},
};

use serde::{Deserialize, Serialize};

/// The empty result, `{}`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Empty {}

crate::body::bodies!(Empty);

/// A stream item type that can report dropped items.
pub trait Lossy: crate::body::Body {
    /// `{lost: n}`.
    fn lost(n: u64) -> Self;
}
