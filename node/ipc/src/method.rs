//! The table of methods and the roles that may call them.

use crate::body::Body;
#[cfg_attr(
    not(test),
    expect(
        clippy::wildcard_imports,
        reason = "the method table names most of them"
    )
)]
use crate::message::*;

/// The extensions to version 1 that every server announces in WELCOME.
#[rustfmt::skip]
pub const FEATURES: &[&str] = &[
    "last", "flush", "resume", "seq", "members", "to", "more", "keep", "standby", "ports", "names",
    "tunnel", "permit", "routes", "gaps", "forward", "shares", "private", "network", "content",
    "survey", "relay", "refresh", "crowd", "state", "machines", "audiences", "logins",
    "transfers", "streams", "reach",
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

/// Passes the method table to a macro. One row adds a method. Its columns are:
///
/// - the variant of [`Method`] and of [`Request`](crate::serve::Request), and the name on the wire;
/// - the minimum role;
/// - whether the parameters name an application, which for a component must be its own: `app`,
///   `optional` or `none`;
/// - `call`, `watch`, `tunnel` for a call that takes over its connection, or `shared` for a call
///   whose parameter type does not tell the method;
/// - the types of the parameters, and of the result or item, in [`crate::message`].
macro_rules! for_each_method {
    ($then:ident) => {
        $then! {
            NodeStatus, "node.status", Component, none, call, NodeStatus => Status;
            NodePeers, "node.peers", App, none, call, NodePeers => Vec<PeerLine>;
            NodeEvents, "node.events", App, none, watch, NodeEvents => EventItem;
            NodeDoctor, "node.doctor", App, none, call, NodeDoctor => Vec<Check>;
            NodeDrain, "node.drain", Admin, none, call, NodeDrain => Empty;
            NodeLogSet, "node.log_set", Admin, none, call, NodeLogSet => Empty;
            NodeUsage, "node.usage", App, optional, call, NodeUsage => Vec<UsageLine>;
            NodeConfig, "node.config", App, none, call, NodeConfig => ConfigView;
            NodeConfigCheck, "node.config_check", App, none, call, NodeConfigCheck => Vec<Check>;
            NodeReload, "node.reload", Admin, none, call, NodeReload => Reloaded;
            NodeLimitSet, "node.limit_set", Admin, none, call, NodeLimitSet => LimitsSet;
            NodeTraffic, "node.traffic", App, optional, call, NodeTraffic => Vec<TrafficLine>;
            AppDeploy, "app.deploy", App, none, call, AppDeploy => Deployed;
            AppUpdate, "app.update", App, none, call, AppUpdate => Deployed;
            AppRetire, "app.retire", App, none, call, AppRetire => Deployed;
            AppProgram, "app.program", App, none, call, AppProgram => ProgramKept;
            AppPermit, "app.permit", App, app, call, AppPermit => Empty;
            AppList, "app.list", App, none, call, AppList => Vec<AppLine>;
            AppShow, "app.show", Component, app, call, AppShow => AppView;
            AppAttach, "app.attach", Component, app, call, AttachParams => Attached;
            AppDetach, "app.detach", Component, none, call, AppDetach => Empty;
            FramesSend, "frames.send", Component, none, call, FramesSend => Sent;
            FramesFlush, "frames.flush", Component, none, call, FramesFlush => Flushed;
            FramesConfirm, "frames.confirm", Component, none, call, stream::FramesConfirm => Empty;
            FramesRecv, "frames.recv", Component, none, watch, FramesRecv => Frame;
            MembershipWatch, "membership.watch", Component, none, watch,
                MembershipWatch => MemberEvent;
            LeaseWatch, "lease.watch", Component, none, watch, LeaseWatch => LeaseItem;
            OverlayList, "overlay.list", App, none, call, OverlayList => Vec<OverlayLine>;
            OverlayShow, "overlay.show", Component, app, call, OverlayShow => OverlayView;
            OverlayPrices, "overlay.prices", App, none, call, OverlayPrices => PricesView;
            OverlayPriceSet, "overlay.price_set", Admin, none, call, OverlayPriceSet => PricesView;
            DicastShow, "dicast.show", App, none, call, DicastShow => Tree;
            DicastView, "dicast.view", App, none, call, DicastView => View;
            DicastDefine, "dicast.define", App, none, call, DicastDefine => Defined;
            DicastSet, "dicast.set", App, none, call, DicastSet => Empty;
            DicastUnset, "dicast.unset", App, none, call, DicastUnset => Empty;
            MarketShow, "market.show", App, none, call, MarketShow => MarketView;
            MarketWatch, "market.watch", App, none, watch, MarketWatch => MarketItem;
            MarketWant, "market.want", App, none, call, MarketWant => Empty;
            AppWhy, "app.why", Component, app, call, AppWhy => WhyView;
            AppLogs, "app.logs", App, app, watch, AppLogs => LogItem;
            AppReport, "app.report", Component, none, call, AppReport => Reported;
            RouteResolve, "route.resolve", Component, app, call, RouteResolve => Resolved;
            RouteWatch, "route.watch", Component, app, watch, RouteResolve => Resolved;
            NameList, "name.list", App, none, call, NameList => Names;
            NameCheck, "name.check", App, none, call, NameCheck => NameChecked;
            NameSet, "name.set", Admin, app, call, NameSet => NameLine;
            NameForget, "name.forget", Admin, none, call, NameForget => Empty;
            TunnelOpen, "tunnel.open", Component, app, tunnel, TunnelParams => TunnelOpened;
            RouteList, "route.list", Component, app, call, RouteList => ReplicaPage;
            TunnelForward, "tunnel.forward", App, app, tunnel, TunnelForward => TunnelOpened;
            ShareKeep, "share.keep", Admin, none, call, ShareKeep => ShareLine;
            ShareList, "share.list", App, none, shared, Empty => Shares;
            ShareStop, "share.stop", Admin, none, call, ShareStop => Empty;
            TunnelPermit, "tunnel.permit", Component, app, call, TunnelPermit => Empty;
            NetworkShow, "network.show", Admin, none, shared, Empty => network::NetworkView;
            NetworkUpdate, "network.update", Admin, none, call, network::NetworkUpdate => Empty;
            ContentPut, "content.put", App, app, call, ContentPut => Empty;
            ContentWant, "content.want", Component, app, call, ContentWant => Empty;
            ContentReport, "content.report", Component, app, call, ContentReport => ContentServing;
            ContentShow, "content.show", App, optional, call, ContentShow => ContentView;
            OverlayTree, "overlay.tree", App, app, shared, OverlayShow => survey::OverlayTree;
            NodePing, "node.ping", App, none, call, survey::NodePing => survey::Pinged;
            NodeRelay, "node.relay", App, none, shared, Empty => relay::RelayStatus;
            AppRefresh, "app.refresh", App, app, call, refresh::AppRefresh => refresh::Refreshed;
            BeginFile, "frames.begin_file", Component, none, call, crowd::BeginFile => Empty;
            CrowdShow, "crowd.show", Component, app, shared, OverlayShow => crowd::CrowdView;
            NetworkMachines, "network.machines", App, none, call,
                machines::MachinesQuery => machines::MachineList;
            NetworkAmend, "network.amend", Admin, none, call, machines::NetworkAmend => Empty;
            NodeFind, "node.find", App, none, call, machines::NodeFind => machines::FoundNode;
            NodeRunning, "node.running", App, none, shared, Empty => machines::RunningApps;
            StateGet, "state.get", Component, app, call, state::StateGet => state::StateValues;
            StateList, "state.list", Component, app, call, state::StateList => state::StateKeys;
            StateCommit, "state.commit", Component, app, call,
                state::StateCommit => state::StateCommitted;
            StateShow, "state.show", Component, app, call, state::StateShow => state::StateView;
            StateSecrets, "state.secrets", Component, app, shared,
                state::StateShow => state::StateSecrets;
            StateSetSecret, "state.set_secret", App, app, call, state::StateSetSecret => Empty;
            StateExport, "state.export", App, app, call, state::StateExport => state::StatePage;
            StatePrepare, "state.prepare", App, app, call, state::StatePrepare => Empty;
            StateLoad, "state.load", App, app, call, state::StateLoad => Empty;
            GatewayInvite, "gateway.invite", Admin, none, call,
                gateways::GatewayInvite => gateways::GatewayLink;
            GatewayVisitors, "gateway.visitors", Admin, none, call,
                gateways::GatewayVisitors => Vec<gateways::VisitorLine>;
            GatewayRevoke, "gateway.revoke", Admin, none, call, gateways::GatewayRevoke => Empty;
            TransferBegin, "transfer.begin", App, none, call,
                transfers::TransferBegin => transfers::TransferRun;
            TransferEnd, "transfer.end", App, none, call, transfers::TransferRun => Empty;
            TransferOpen, "transfer.open", App, none, tunnel,
                transfers::TransferOpen => TunnelOpened;
            TransferAccept, "transfer.accept", App, none, tunnel,
                transfers::TransferAccept => TunnelOpened;
            TransferConfirm, "transfer.confirm", App, none, call,
                transfers::TransferConfirm => Empty;
            ReachShow, "reach.show", App, none, shared, Empty => reach::ReachView;
            ReachAllow, "reach.allow", Admin, none, call, reach::ReachAllow => reach::ReachView;
            ReachRoute, "reach.route", Admin, none, call, reach::ReachRoute => reach::ReachView;
            ReachNames, "reach.names", App, none, call, reach::ReachNames => reach::HostPage;
            ReachFind, "reach.find", App, none, call, reach::ReachFind => reach::FoundHost;
            ReachAttach, "reach.attach", Admin, none, tunnel, Empty => TunnelOpened;
        }
    };
}
pub(crate) use for_each_method;

macro_rules! shape {
    (watch) => {
        Shape::Stream
    };
    ($call:ident) => {
        Shape::Call
    };
}

macro_rules! implement {
    (call, $method:ident, $params:ty, $body:ty) => {
        impl Call for $params {
            const METHOD: Method = Method::$method;
            type Answer = $body;
        }
    };
    (watch, $method:ident, $params:ty, $body:ty) => {
        impl Watch for $params {
            const METHOD: Method = Method::$method;
            type Item = $body;
        }
    };
    (tunnel, $($row:tt)*) => {};
    (shared, $($row:tt)*) => {};
}

macro_rules! table {
    ($($method:ident, $name:literal, $role:ident, $app:ident, $shape:ident,
        $params:ty => $body:ty;)*) => {
        /// A method of protocol version 1.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Method {
            $(#[doc = concat!("`", $name, "`")] $method,)*
            /// `ipc.schema`; answered by the dispatcher itself.
            IpcSchema,
        }

        impl Method {
            /// All methods.
            pub const ALL: &[Self] = &[$(Self::$method,)* Self::IpcSchema];

            /// Returns the name used on the wire.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$method => $name,)*
                    Self::IpcSchema => "ipc.schema",
                }
            }

            /// Looks up a method by name.
            pub fn parse(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$method),)*
                    "ipc.schema" => Some(Self::IpcSchema),
                    _ => None,
                }
            }

            /// Returns the minimum role that may call the method.
            pub fn role(self) -> Role {
                match self {
                    $(Self::$method => Role::$role,)*
                    Self::IpcSchema => Role::Component,
                }
            }

            /// Returns the method's reply pattern.
            pub fn shape(self) -> Shape {
                match self {
                    $(Self::$method => shape!($shape),)*
                    Self::IpcSchema => Shape::Call,
                }
            }
        }

        $(implement!($shape, $method, $params, $body);)*
    };
}
for_each_method!(table);
implement!(call, IpcSchema, IpcSchema, String);
implement!(call, AppAttach, AppAttach, Attached);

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
                "overlay.price_set",
                "name.set",
                "name.forget",
                "share.keep",
                "share.stop",
                "network.show",
                "network.update",
                "network.amend",
                "gateway.invite",
                "gateway.visitors",
                "gateway.revoke",
                "reach.allow",
                "reach.route",
                "reach.attach"
            ]
        );
    }

    #[test]
    fn the_schema_has_rules_for_every_method() {
        for name in Method::ALL.iter().map(|method| method.name()) {
            assert!(SCHEMA.contains(&format!("\n{name}.")), "{name}");
        }
    }
}
