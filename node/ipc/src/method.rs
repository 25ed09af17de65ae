//! The table of methods and the roles that may call them.

use crate::{
    body::Body,
    message::{
        AppAttach, AppDeploy, AppDetach, AppLine, AppList, AppLogs, AppProgram, AppReport,
        AppRetire, AppShow, AppUpdate, AppView, AppWhy, AttachParams, Attached, Check, ConfigView,
        Defined, Deployed, DicastDefine, DicastSet, DicastShow, DicastUnset, DicastView, Empty,
        EventItem, FlushParams, Flushed, Frame, FramesFlush, FramesRecv, FramesSend, IpcSchema,
        LeaseItem, LeaseWatch, LimitsSet, LogItem, MarketItem, MarketShow, MarketView, MarketWant,
        MarketWatch, MemberEvent, MemberItem, MembersParams, MembershipWatch, NodeConfig,
        NodeConfigCheck, NodeDoctor, NodeDrain, NodeEvents, NodeLimitSet, NodeLogSet, NodePeers,
        NodeReload, NodeStatus, NodeTraffic, NodeUsage, OverlayLine, OverlayList, OverlayPriceSet,
        OverlayPrices, OverlayShow, OverlayView, PeerLine, PricesView, ProgramKept, Reloaded,
        ReportParams, Reported, ResolveParams, Resolved, Role, RouteResolve, RouteWatch, Routes,
        SendParams, Sent, Status, TrafficLine, Tree, UsageLine, View, WhyView,
    },
};

/// The extensions to version 1 that every server announces in WELCOME.
pub const FEATURES: [&str; 4] = ["last", "flush", "resume", "seq"];

/// The extensions that need [`Service::call_extended`](crate::serve::Service::call_extended).
pub const ADDED_FEATURES: [&str; 10] = [
    "members", "to", "more", "keep", "standby", "ports", "names", "tunnel", "permit", "routes",
];

/// The normative schema, which `ipc.schema` returns.
// A link to `docs/ipc`, so that the packaged crate contains the file.
pub const SCHEMA: &str = include_str!("../opus-ipc-1.cddl");

/// Parameters of a method that ends with one RES or ERR.
pub trait Call: Body {
    /// Its name.
    const METHOD: Method;
    /// The body of RES.
    type Answer: Body;
}

/// Parameters of a method that streams ITEMs until END.
pub trait Watch: Body {
    /// Its name.
    const METHOD: Method;
    /// The body of ITEM.
    type Item: Body;
}

/// The reply pattern of a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// One RES or ERR.
    Call,
    /// ITEMs, then END or ERR.
    Stream,
}

/// Passes the method table to a macro. The columns are the parameter type, name, minimum role,
/// `call` or `watch`, and the result or item type.
macro_rules! for_each_method {
    ($then:ident) => {
        $then! {
            NodeStatus, "node.status", Component, call, Status;
            NodePeers, "node.peers", App, call, Vec<PeerLine>;
            NodeEvents, "node.events", App, watch, EventItem;
            NodeDoctor, "node.doctor", App, call, Vec<Check>;
            NodeDrain, "node.drain", Admin, call, Empty;
            NodeLogSet, "node.log_set", Admin, call, Empty;
            NodeUsage, "node.usage", App, call, Vec<UsageLine>;
            NodeConfig, "node.config", App, call, ConfigView;
            NodeConfigCheck, "node.config_check", App, call, Vec<Check>;
            NodeReload, "node.reload", Admin, call, Reloaded;
            NodeLimitSet, "node.limit_set", Admin, call, LimitsSet;
            NodeTraffic, "node.traffic", App, call, Vec<TrafficLine>;
            AppDeploy, "app.deploy", App, call, Deployed;
            AppUpdate, "app.update", App, call, Deployed;
            AppRetire, "app.retire", App, call, Deployed;
            AppProgram, "app.program", App, call, ProgramKept;
            AppList, "app.list", App, call, Vec<AppLine>;
            AppShow, "app.show", Component, call, AppView;
            AppAttach, "app.attach", Component, call, Attached;
            AppDetach, "app.detach", Component, call, Empty;
            FramesSend, "frames.send", Component, call, Sent;
            FramesFlush, "frames.flush", Component, call, Empty;
            FramesRecv, "frames.recv", Component, watch, Frame;
            MembershipWatch, "membership.watch", Component, watch, MemberItem;
            LeaseWatch, "lease.watch", Component, watch, LeaseItem;
            OverlayList, "overlay.list", App, call, Vec<OverlayLine>;
            OverlayShow, "overlay.show", Component, call, OverlayView;
            OverlayPrices, "overlay.prices", App, call, PricesView;
            OverlayPriceSet, "overlay.price_set", Admin, call, PricesView;
            DicastShow, "dicast.show", App, call, Tree;
            DicastView, "dicast.view", App, call, View;
            DicastDefine, "dicast.define", App, call, Defined;
            DicastSet, "dicast.set", App, call, Empty;
            DicastUnset, "dicast.unset", App, call, Empty;
            MarketShow, "market.show", App, call, MarketView;
            MarketWatch, "market.watch", App, watch, MarketItem;
            MarketWant, "market.want", App, call, Empty;
            AppWhy, "app.why", Component, call, WhyView;
            AppLogs, "app.logs", App, watch, LogItem;
            AppReport, "app.report", Component, call, Empty;
            RouteResolve, "route.resolve", Component, call, Routes;
            RouteWatch, "route.watch", Component, watch, Routes;
        }
    };
}
pub(crate) use for_each_method;

macro_rules! shape {
    (call) => {
        Shape::Call
    };
    (watch) => {
        Shape::Stream
    };
}

macro_rules! implement {
    ($params:ident, call, $body:ty) => {
        impl Call for $params {
            const METHOD: Method = Method::$params;
            type Answer = $body;
        }
    };
    ($params:ident, watch, $body:ty) => {
        impl Watch for $params {
            const METHOD: Method = Method::$params;
            type Item = $body;
        }
    };
}

macro_rules! table {
    ($($params:ident, $name:literal, $role:ident, $shape:ident, $body:ty;)*) => {
        /// A method of protocol version 1.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {
            $(#[doc = concat!("`", $name, "`")] $params,)*
            /// `ipc.schema`; answered by the dispatcher itself.
            IpcSchema,
        }

        impl Method {
            /// All methods.
            pub const ALL: &[Self] = &[$(Self::$params,)* Self::IpcSchema];

            /// Returns the name used on the wire.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$params => $name,)*
                    Self::IpcSchema => "ipc.schema",
                }
            }

            /// Looks up a method by name.
            pub fn parse(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$params),)*
                    "ipc.schema" => Some(Self::IpcSchema),
                    _ => None,
                }
            }

            /// Returns the minimum role that may call the method.
            pub fn role(self) -> Role {
                match self {
                    $(Self::$params => Role::$role,)*
                    Self::IpcSchema => Role::Component,
                }
            }

            /// Returns the method's reply pattern.
            pub fn shape(self) -> Shape {
                match self {
                    $(Self::$params => shape!($shape),)*
                    Self::IpcSchema => Shape::Call,
                }
            }
        }

        $(implement!($params, $shape, $body);)*
    };
}
for_each_method!(table);
implement!(IpcSchema, call, String);

impl Call for AttachParams {
    const METHOD: Method = Method::AppAttach;
    type Answer = Attached;
}

impl Call for FlushParams {
    const METHOD: Method = Method::FramesFlush;
    type Answer = Flushed;
}

impl Call for SendParams {
    const METHOD: Method = Method::FramesSend;
    type Answer = Sent;
}

impl Call for ReportParams {
    const METHOD: Method = Method::AppReport;
    type Answer = Reported;
}

impl Call for ResolveParams {
    const METHOD: Method = Method::RouteResolve;
    type Answer = Resolved;
}

impl Watch for ResolveParams {
    const METHOD: Method = Method::RouteWatch;
    type Item = Resolved;
}

impl Watch for MembersParams {
    const METHOD: Method = Method::MembershipWatch;
    type Item = MemberEvent;
}

/// Passes the table of added methods to a macro. The columns are the variant, name, minimum role,
/// parameter type, and the server's reply type.
macro_rules! for_each_added_method {
    ($then:ident) => {
        $then! {
            NameList, "name.list", App, NameList, Reply<Names>;
            NameSet, "name.set", Admin, NameSet, Reply<NameLine>;
            NameForget, "name.forget", Admin, NameForget, Reply<Empty>;
            TunnelOpen, "tunnel.open", Component, TunnelOpen, TunnelReply;
            RouteList, "route.list", Component, RouteList, Reply<ReplicaPage>;
            TunnelForward, "tunnel.forward", App, TunnelForward, TunnelReply;
            ShareKeep, "share.keep", Admin, ShareKeep, Reply<ShareLine>;
            ShareList, "share.list", App, Empty, Reply<Shares>;
            ShareStop, "share.stop", Admin, ShareStop, Reply<Empty>;
            TunnelPermit, "tunnel.permit", Component, TunnelPermit, Reply<Empty>;
            NetworkShow, "network.show", Admin, Empty, Reply<NetworkView>;
            NetworkUpdate, "network.update", Admin, NetworkUpdate, Reply<Empty>;
            ContentPut, "content.put", App, ContentPut, Reply<Empty>;
            ContentWant, "content.want", Component, ContentWant, Reply<Empty>;
            ContentReport, "content.report", Component, ContentReport, Reply<ContentServing>;
            ContentShow, "content.show", App, ContentShow, Reply<ContentView>;
            OverlayTree, "overlay.tree", App, OverlayShow, Reply<OverlayTree>;
            NodePing, "node.ping", App, NodePing, Reply<Pinged>;
            NodeRelay, "node.relay", App, Empty, Reply<RelayStatus>;
            AppRefresh, "app.refresh", App, AppRefresh, Reply<Refreshed>;
            BeginFile, "frames.begin_file", Component, BeginFile, Reply<Empty>;
            CrowdShow, "crowd.show", Component, OverlayShow, Reply<CrowdView>;
            NetworkMachines, "network.machines", App, MachinesQuery, Reply<MachineList>;
            NetworkAmend, "network.amend", Admin, NetworkAmend, Reply<Empty>;
            NodeFind, "node.find", App, NodeFind, Reply<FoundNode>;
            NodeRunning, "node.running", App, Empty, Reply<RunningApps>;
            StateGet, "state.get", Component, StateGet, Reply<StateValues>;
            StateList, "state.list", Component, StateList, Reply<StateKeys>;
            StateCommit, "state.commit", Component, StateCommit, Reply<StateCommitted>;
            StateShow, "state.show", Component, StateShow, Reply<StateView>;
            StateSecrets, "state.secrets", Component, StateShow, Reply<StateSecrets>;
            StateSetSecret, "state.set_secret", App, StateSetSecret, Reply<Empty>;
            StateExport, "state.export", App, StateExport, Reply<StatePage>;
            StatePrepare, "state.prepare", App, StatePrepare, Reply<Empty>;
            StateLoad, "state.load", App, StateLoad, Reply<Empty>;
        }
    };
}
pub(crate) use for_each_added_method;

macro_rules! added_table {
    ($($method:ident, $name:literal, $role:ident, $params:ty, $reply:ty;)*) => {
        /// A method that one of the [`ADDED_FEATURES`] brings. Each ends with one RES or ERR.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum AddedMethod {
            $(#[doc = concat!("`", $name, "`")] $method,)*
        }

        impl AddedMethod {
            /// All added methods.
            pub const ALL: &[Self] = &[$(Self::$method,)*];

            /// Returns the name used on the wire.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$method => $name,)*
                }
            }

            /// Looks up a method by name.
            pub fn parse(name: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|method| method.name() == name)
            }

            /// Returns the minimum role that may call the method.
            pub fn role(self) -> Role {
                match self {
                    $(Self::$method => Role::$role,)*
                }
            }
        }
    };
}
for_each_added_method!(added_table);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_exact_method_names() {
        for &method in Method::ALL {
            assert_eq!(Method::parse(method.name()), Some(method));
        }
        assert_eq!(Method::parse("token.new"), None);
        assert_eq!(Method::parse("node.status "), None);
    }

    #[test]
    fn admin_methods_match_the_documentation() {
        let marked: Vec<_> = Method::ALL
            .iter()
            .filter(|method| method.role() == Role::Admin)
            .map(|method| method.name())
            .collect();
        assert_eq!(
            marked,
            [
                "node.drain",
                "node.log_set",
                "node.reload",
                "node.limit_set",
                "overlay.price_set"
            ]
        );
    }

    #[test]
    fn the_schema_has_rules_for_every_method() {
        let added = AddedMethod::ALL.iter().map(|method| method.name());
        for name in Method::ALL.iter().map(|method| method.name()).chain(added) {
            assert!(SCHEMA.contains(&format!("\n{name}.")), "{name}");
        }
    }
}
