//! The network as this node knows it: the input of the page, next to the status.

use std::collections::BTreeMap;

use opus_apps::ContentKind;
use opus_ipc::message::{
    ReplicaPage, Via,
    crowd::PartnerLine,
    machines::{MachineLine, RunningApp},
    network::NetworkView,
    reach::ReachView,
    survey::OverlayTree,
};
use opus_site::AppState;
use opus_transport::traffic::PastRates;

#[derive(Clone, Debug, Default)]
pub struct Overview {
    /// Connected and recently measured nodes, by peer id.
    pub(crate) nodes: BTreeMap<String, NearNode>,
    pub(crate) closed: Option<NetworkView>,
    /// Empty in an open network.
    pub(crate) machines: Vec<MachineLine>,
    pub(crate) apps: Vec<AppOverview>,
    pub(crate) running: Vec<RunningApp>,
    pub(crate) reach: ReachView,
    /// Oldest first.
    pub(crate) history: Vec<PastRates>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NearNode {
    /// `None` without a connection.
    pub(crate) via: Option<Via>,
    pub(crate) rtt_ms: Option<f64>,
    /// Direction of its network coordinate, radians.
    pub(crate) angle: Option<f64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct AppOverview {
    /// `name.owner`.
    pub(crate) app: String,
    pub(crate) is_service: bool,
    pub(crate) is_group: bool,
    pub(crate) content: Option<ContentKind>,
    /// The peer id of its root.
    pub(crate) source: Option<String>,
    pub(crate) takes_part: bool,
    /// Its state, if this node is no member of its overlay.
    pub(crate) outside: Option<AppState>,
    /// Payload at this node, bit/s.
    pub(crate) rate_in: u64,
    pub(crate) rate_out: u64,
    /// Time since `tree` and `replicas` arrived.
    pub(crate) age_s: u64,
    pub(crate) tree: Option<OverlayTree>,
    pub(crate) partners: Vec<PartnerLine>,
    /// The list of a service's root, or why it is missing.
    pub(crate) replicas: Option<Result<ReplicaPage, String>>,
    /// The peer ids of the nodes that can serve its content, if any has answered.
    pub(crate) holders: Option<Vec<String>>,
}
