//! `route.*`: the replicas of a service.

use std::net::IpAddr;

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{app::appref, route::NODES_MAX};
use crate::body::{bodies, maybe_num, num};

/// `route.resolve` returns the replicas that should receive a request. `route.watch` streams that
/// result whenever it changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteResolve {
    /// `name.owner`, or a local name.
    pub app: String,
    /// Maximum number of replicas, 1 to 8. Defaults to 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub n: Option<u64>,
    /// Peer id of a node near the client. Defaults to this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub near: Option<String>,
    /// Feature `routes`: the client's address. Replicas that share a prefix with it are preferred,
    /// and those near a known node that does.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "ip_text")]
    pub client: Option<IpAddr>,
}

impl RouteResolve {
    /// Returns parameters without any option.
    pub fn new(app: impl Into<String>) -> Self {
        Self {
            app: app.into(),
            n: None,
            near: None,
            client: None,
        }
    }
}

/// Result of `route.resolve`, and item of `route.watch`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Resolved {
    /// The replicas in the order to try, which is a weighted random order.
    pub nodes: Vec<ResolvedReplica>,
    /// Time for which the result may be cached, ms.
    pub valid_ms: u64,
}

impl Resolved {
    /// Returns a result that may be cached for `valid_ms`.
    pub fn new(nodes: Vec<ResolvedReplica>, valid_ms: u64) -> Self {
        Self { nodes, valid_ms }
    }
}

/// A replica that was drawn for a client.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ResolvedReplica {
    /// Peer id of its node.
    pub node: String,
    /// Its addresses: `IP:PORT` for TCP, `udp:IP:PORT` for UDP.
    pub at: Vec<String>,
    /// Fraction of clients that it should receive, 0 to 1.
    #[serde(with = "num")]
    pub weight: f64,
    /// Human-readable reason.
    pub why: String,
    /// See [`ListedReplica::url`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// See [`ListedReplica::capacity`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    /// See [`ListedReplica::load`].
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub load: Option<f64>,
}

impl ResolvedReplica {
    /// Returns `replica` with its fraction of the clients, and the reason for that.
    pub fn new(replica: ListedReplica, weight: f64, why: String) -> Self {
        Self {
            node: replica.node,
            at: replica.at,
            weight,
            why,
            url: replica.url,
            capacity: replica.capacity,
            load: replica.load,
        }
    }
}

/// `route.list`, feature `routes`: reads one page of all replicas from the service's root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RouteList {
    /// `name.owner`, or a local name.
    pub app: String,
    /// [`ReplicaPage::next`] of the previous page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

impl RouteList {
    /// Returns the request for the page that follows `after`, or for the first one.
    pub fn new(app: impl Into<String>, after: Option<String>) -> Self {
        let app = app.into();
        Self { app, after }
    }
}

/// Result of `route.list`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaPage {
    /// The replicas of up to 16 nodes.
    pub nodes: Vec<ListedReplica>,
    /// The value of `after` for the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

impl ReplicaPage {
    /// Returns a page, which is the last one without `next`.
    pub fn new(nodes: Vec<ListedReplica>, next: Option<String>) -> Self {
        Self { nodes, next }
    }
}

/// One replica of a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ListedReplica {
    /// Peer id of its node.
    pub node: String,
    /// Its addresses: `IP:PORT` for TCP, `udp:IP:PORT` for UDP.
    pub at: Vec<String>,
    /// The URL that it states. It passes [`check_url`](super::check_url), but may have any scheme
    /// and name any host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// The capacity that it states, in the service's own unit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    /// Mean utilisation of the replicas at its node, 0 to 1, if they report it.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub load: Option<f64>,
}

impl ListedReplica {
    /// Returns a replica that states and reports nothing.
    pub fn new(node: String, at: Vec<String>) -> Self {
        Self {
            node,
            at,
            url: None,
            capacity: None,
            load: None,
        }
    }
}

bodies!(RouteResolve => resolve, RouteList => list, Resolved, ReplicaPage);

fn resolve(params: &RouteResolve) -> Result<(), Malformed> {
    if params.n.is_some_and(|n| !(1..=NODES_MAX).contains(&n)) {
        return Err(Malformed::Invalid("n is from 1 to 8"));
    }
    appref(&params.app)
}

fn list(params: &RouteList) -> Result<(), Malformed> {
    appref(&params.app)
}

/// Serde adapter for an optional IP address as text. In CBOR, serde's own form is an enum.
mod ip_text {
    use std::net::IpAddr;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

    #[expect(clippy::ref_option, reason = "serde's signature")]
    pub(super) fn serialize<S: Serializer>(ip: &Option<IpAddr>, to: S) -> Result<S::Ok, S::Error> {
        ip.map(|ip| ip.to_string()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        from: D,
    ) -> Result<Option<IpAddr>, D::Error> {
        let ip = Option::<String>::deserialize(from)?.map(|text| text.parse());
        ip.transpose()
            .map_err(|_| D::Error::custom("client is an IP address without a port"))
    }
}
