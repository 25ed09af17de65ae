//! `app.*`: applications, and attachments to them.

pub use cbor4ii::core::Value;
use opus_core::{Malformed, NodeId};
use serde::{Deserialize, Serialize};

use crate::body::{bodies, maybe_num, num};

/// Maximum length of an `appref`: a name of 32 characters, a dot, and an owner of 52.
const APPREF_MAX: usize = 85;

/// Maximum ports per attachment.
pub(super) const PORTS_MAX: usize = 16;

/// `app.deploy`: deploys a new application from its signed spec.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppDeploy {
    /// A `signed-app`, kept as signed.
    #[serde(with = "serde_bytes")]
    pub signed: Vec<u8>,
    /// Return the result without applying the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
}

/// `app.update`: a higher version of an application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppUpdate {
    /// A `signed-app`, kept as signed.
    #[serde(with = "serde_bytes")]
    pub signed: Vec<u8>,
    /// Return the result without applying the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
}

/// `app.retire`: a higher version with `retired`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppRetire {
    /// A `signed-app`, kept as signed.
    #[serde(with = "serde_bytes")]
    pub signed: Vec<u8>,
    /// Return the result without applying the change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dry_run: Option<bool>,
}

/// `app.program`: uploads a WebAssembly program that this node stores and serves to peers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppProgram {
    /// The program; at most 1,000,000 bytes.
    #[serde(with = "serde_bytes")]
    pub program: Vec<u8>,
}

/// Result of `app.program`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProgramKept {
    /// The program's BLAKE3 hash, by which specs refer to it.
    #[serde(with = "serde_bytes")]
    pub digest: Vec<u8>,
}

/// `app.list`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppList {
    /// List only applications that sort after this `appref`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Maximum number of results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max: Option<u64>,
}

/// `app.show`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppShow {
    /// `name.owner`, or a local name.
    pub app: String,
}

/// `app.attach` with its common options. [`AttachParams`](super::AttachParams) has all of them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppAttach {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The program's role.
    #[serde(rename = "as")]
    pub role: As,
    /// A market lease; without it the attachment is an `edge`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub lease: Option<Vec<u8>>,
    /// Ports of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<Vec<Port>>,
    /// Feature `resume`: the position from which a sink resumes a complete stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<Resume>,
}

/// `app.detach`
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppDetach {
    /// From `app.attach`.
    pub att: u64,
}

/// The kind of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// One source, many sinks.
    Multicast,
    /// Peers, each a source and a sink.
    MultiSender,
    /// One source, one sink.
    Unicast,
    /// Replicas that answer requests.
    Service,
}

/// The role of an attachment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum As {
    /// Sends.
    Source,
    /// Receives.
    Sink,
    /// Sends and receives in a multi-sender application.
    Peer,
    /// Sends and receives in a service.
    Replica,
}

/// A port of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Its protocol.
    pub proto: Proto,
    /// 1 to 65,535.
    pub port: u16,
}

/// Transport protocol of a [`Port`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Proto {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// The last frame that a client received. Delivery resumes after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resume {
    /// The source's node.
    pub src: NodeId,
    /// The last received sequence number.
    pub seq: u64,
}

/// The expected allocation for a deployment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Quote {
    /// Whether the application is admitted.
    pub admitted: bool,
    /// Slots that it would get.
    #[serde(with = "num")]
    pub slots: f64,
    /// Price of a slot.
    #[serde(with = "num")]
    pub price: f64,
    /// Fraction of its demand that would be served, 0 to 1.
    #[serde(with = "num")]
    pub served: f64,
    /// The reason for a rejection or a partial allocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// Result of `app.deploy`, `app.update`, `app.retire`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Deployed {
    /// `name.owner`.
    pub app: String,
    /// The current version.
    pub version: u64,
    /// The expected allocation.
    pub quote: Quote,
}

/// One element of the result of `app.list`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppLine {
    /// `name.owner`.
    pub app: String,
    /// Its kind.
    pub kind: Kind,
    /// The current version.
    pub version: u64,
    /// Slots held.
    #[serde(with = "num")]
    pub slots: f64,
    /// Human-readable state.
    pub state: String,
}

/// One edge of an application's overlay.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Edge {
    /// Peer id; in a tree, the parent.
    pub a: String,
    /// Peer id.
    pub b: String,
    /// Measured delay, ms.
    #[serde(with = "num")]
    pub delay_ms: f64,
    /// Network cost.
    #[serde(with = "num")]
    pub cost: f64,
}

/// Result of `app.show`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct AppView {
    /// `name.owner`.
    pub app: String,
    /// The spec, as its owner signed it.
    pub spec: Value,
    /// Members that this node knows.
    pub members: u64,
    /// Edges that this node knows.
    pub edges: Vec<Edge>,
    /// Relative delay penalty.
    #[serde(with = "num")]
    pub rdp: f64,
    /// Network cost.
    #[serde(with = "num")]
    pub cost: f64,
    /// LAST alpha or spanner k.
    #[serde(with = "num")]
    pub knob: f64,
    /// Counters of the flows through this node, sorted by source and flow.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub flows: Vec<FlowLine>,
    /// The multipath plan. Only the source's node has one, and only if the tree misses the target.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<PlanView>,
}

/// The multipath plan of a timed application.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PlanView {
    /// Fraction of frames that each sink must receive on time, from the spec.
    #[serde(with = "num")]
    pub target: f64,
    /// Whether the plan is active. Until then, frames follow the tree.
    pub followed: bool,
    /// Number of participating nodes.
    pub carriers: u64,
    /// Links that carry first copies, as pairs of sender and receiver peer ids.
    pub hot: Vec<(String, String)>,
    /// Number of fallback links, used when an acknowledgement is missing.
    pub standby: u64,
    /// The sinks that it serves.
    pub sinks: Vec<PlanSink>,
}

/// A plan's prediction for one sink.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PlanSink {
    /// Its peer id.
    pub node: String,
    /// Predicted fraction of frames on time.
    #[serde(with = "num")]
    pub predicted: f64,
    /// Upper bound on that fraction for any plan.
    #[serde(with = "num")]
    pub attainable: f64,
    /// Fraction on time over about the last minute, as reported by the sink's node.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub measured: Option<f64>,
    /// Number of link-disjoint paths from the source over primary links.
    pub paths: u64,
}

/// Counters of one flow since this node started carrying it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlowLine {
    /// Peer id of the source.
    pub src: String,
    /// 0 to 15.
    pub flow: u8,
    /// Frames accepted at the source, or frames due to local sinks on other nodes.
    pub offered: u64,
    /// Frames delivered on time.
    pub on_time: u64,
    /// Frames dropped because they came after their deadline.
    pub late: u64,
    /// Frames lost.
    pub lost: u64,
    /// Frames that the source rejected because the window was full.
    pub refused: u64,
    /// Duplicates that were discarded.
    pub duplicates: u64,
    /// Frames that filled a gap.
    pub repaired: u64,
    /// Copies written to neighbours.
    pub copies: u64,
    /// 99th percentile latency from source to sink in ms, overestimated by a factor of at most 1.5.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub p99_ms: Option<f64>,
    /// Availability, if this node has local sinks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub availability: Option<Availability>,
}

/// Fraction of frames that met the client's requirement: `on_time / (offered + refused)`. A field
/// is `None` if no frame was due in its period.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Availability {
    /// Within the last 10 s.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub last_10s: Option<f64>,
    /// Within the last hour.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub last_1h: Option<f64>,
    /// Since the node started carrying the flow.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub all: Option<f64>,
}

/// The origin of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LeaseKind {
    /// Bought on the market.
    Market,
    /// Granted to a local program.
    Edge,
}

/// The lease under which an attachment runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Lease {
    /// The lease's id.
    #[serde(with = "serde_bytes")]
    pub id: Vec<u8>,
    /// Its origin.
    pub kind: LeaseKind,
    /// Slots held.
    #[serde(with = "num")]
    pub slots: f64,
    /// Price of a slot.
    #[serde(with = "num")]
    pub price: f64,
    /// Remaining time in ms. Absent for `edge` leases.
    pub left_ms: Option<u64>,
}

impl Lease {
    /// Returns an `edge` lease, which has no slots, price or expiry.
    pub fn edge(id: Vec<u8>) -> Self {
        Self {
            id,
            kind: LeaseKind::Edge,
            slots: 0.0,
            price: 0.0,
            left_ms: None,
        }
    }
}

/// Result of `app.attach`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Attached {
    /// The attachment's id, valid on this connection only.
    pub att: u64,
    /// `name.owner`.
    pub app: String,
    /// This node's peer id.
    pub node: String,
    /// The program, as in `src` of frames. The first program at a node has the node's id.
    pub id: NodeId,
    /// The attachment's lease.
    pub lease: Lease,
}

/// The state of a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MemberState {
    /// Frames do not reach the member yet.
    Joining,
    /// The member receives all subsequent frames.
    Joined,
    /// The member is about to leave.
    Leaving,
    /// The member has left.
    Gone,
}

/// `app.permit`, feature `audiences`: stores a permit of this node, for later programs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppPermit {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The permit, or text that contains it.
    #[serde(with = "serde_bytes")]
    pub permit: Vec<u8>,
}

bodies!(
    AppPermit,
    AppDeploy,
    AppUpdate,
    AppRetire,
    AppProgram,
    ProgramKept,
    AppList,
    AppShow => show,
    AppAttach => attach,
    AppDetach,
    Deployed,
    AppView,
    Attached,
);

fn show(params: &AppShow) -> Result<(), Malformed> {
    appref(&params.app)
}

fn attach(params: &AppAttach) -> Result<(), Malformed> {
    appref(&params.app)?;
    let ports = params.ports.as_deref().unwrap_or_default();
    if ports.len() > PORTS_MAX || ports.iter().any(|port| port.port == 0) {
        return Err(Malformed::Invalid("at most 16 ports, 1 to 65535"));
    }
    Ok(())
}

pub(super) fn appref(app: &str) -> Result<(), Malformed> {
    let valid =
        |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    if app.is_empty() || app.len() > APPREF_MAX || !app.bytes().all(valid) {
        return Err(Malformed::Invalid("app is name or name.owner: a-z 0-9 - ."));
    }
    Ok(())
}
