//! `app.attach` and `tunnel.permit`.

use opus_core::{Malformed, NodeId};
use serde::{Deserialize, Serialize};

use super::{
    app::{AppAttach, As, PORTS_MAX, Port, Proto, Resume, appref},
    shares::ServerHost,
    url::check_url,
};
use crate::body::{bodies, flag, list};

/// Maximum length of a member's name, bytes.
pub const NAME_MAX: usize = 64;

/// Maximum size of a permit, bytes.
pub const PERMIT_MAX: usize = 1_024;

/// Maximum number of resume positions: one for each sender of an application.
pub const POSITIONS_MAX: usize = 64;

/// `app.attach`: all options, of which [`AppAttach`] has the common ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent options on the wire"
)]
pub struct AttachParams {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The program's role.
    #[serde(rename = "as")]
    pub role: As,
    /// A market lease; without it the attachment is an `edge`.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub lease: Option<Vec<u8>>,
    /// Ports of a service, at most 16.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "list")]
    pub ports: Vec<ServedPort>,
    /// Feature `resume`: the position from which a sink resumes a complete stream.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resume: Option<Resume>,
    /// Feature `keep`: like `resume`, for each of at most 64 senders.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "list")]
    pub positions: Vec<Resume>,
    /// Feature `keep`: the time since a returning receiver first attached, ms. It gets the kept
    /// frames of that period from the senders for which it has no position.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since_ms: Option<u64>,
    /// The system's time at which `since_ms` was right, so that the node can add the delay of the
    /// request. [`crate::client::Client`] sets it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sent_unix_ms: Option<u64>,
    /// Feature `members`: the name that other members see, 1 to 64 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Feature `keep`: the maximum number of kept frames to start with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last: Option<u64>,
    /// Feature `standby`: the reply comes when the program becomes the source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub standby: bool,
    /// Feature `permit`: the owner's permit for this node and role.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub permit: Option<Vec<u8>>,
    /// Feature `routes`: a replica's capacity, at least 1, in a unit that the service's replicas
    /// share, such as bit/s. Its share of the clients follows it. Ignored for components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub capacity: Option<u64>,
    /// Feature `routes`: the URL at which clients reach a replica; see [`check_url`]. Ignored for
    /// components.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// Feature `gaps`: the receiver also gets items with [`Frame::NOTICE`](super::Frame::NOTICE).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub notices: bool,
    /// In a complete application, a receiver's first frame has [`Frame::LOST`](super::Frame::LOST)
    /// unless it begins its stream.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub whole: bool,
    /// Feature `streams`: the receiver also gets the senders' marks; see
    /// [`Frame::MARKED`](super::Frame::MARKED).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub marks: bool,
    /// Feature `streams`: the sink takes one stream of flow 0, and the only source of a complete
    /// application waits for its `frames.confirm`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub confirms: bool,
    /// Feature `gaps`: a returning sender resends all its frames of flow 0 after this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub after: Option<After>,
    /// Feature `shares`, for admins: the server's place for each of `ports`. Empty: all are local.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "list")]
    pub hosts: Vec<ServerHost>,
    /// Feature `shares`: each TCP connection to the server starts with a PROXY header of version 2.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub proxy_protocol: bool,
    /// Feature `shares`: the node connects only for clients, so it neither tests nor publishes the
    /// address of its router.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub quiet: bool,
    /// Feature `private`: the replica's clients need a permit, whatever the spec.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(deserialize_with = "flag")]
    pub private: bool,
}

/// The last frame that a sender will not resend. Receivers that lack it see a gap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct After {
    /// The id under which it was sent.
    pub src: NodeId,
    /// Its sequence number. If all frames are resent, the number before that of the first, or 0
    /// if the node has not replied to any.
    pub seq: u64,
    /// Time since it was sent, ms.
    pub age_ms: u64,
}

impl AttachParams {
    /// Returns parameters without any option.
    pub fn new(app: impl Into<String>, role: As) -> Self {
        Self {
            app: app.into(),
            role,
            lease: None,
            ports: Vec::new(),
            resume: None,
            positions: Vec::new(),
            since_ms: None,
            sent_unix_ms: None,
            name: None,
            last: None,
            standby: false,
            permit: None,
            capacity: None,
            url: None,
            notices: false,
            whole: false,
            marks: false,
            confirms: false,
            after: None,
            hosts: Vec::new(),
            proxy_protocol: false,
            quiet: false,
            private: false,
        }
    }
}

impl From<AppAttach> for AttachParams {
    fn from(basic: AppAttach) -> Self {
        let ports = basic.ports.unwrap_or_default().into_iter();
        Self {
            lease: basic.lease,
            ports: ports.map(ServedPort::from).collect(),
            resume: basic.resume,
            ..Self::new(basic.app, basic.role)
        }
    }
}

/// A port of a service, which clients may know under another number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ServedPort {
    /// Its protocol.
    pub proto: Proto,
    /// The port on which the program listens, 1 to 65,535.
    pub port: u16,
    /// Feature `ports`: the port that clients request; by default `port`. Gateways take the first
    /// ports of all replicas without it for the same port of the service.
    #[serde(default, skip_serializing_if = "Option::is_none", rename = "as")]
    pub public: Option<u16>,
}

impl ServedPort {
    /// Returns a port on which the program listens, and which clients request as `public`.
    pub fn new(proto: Proto, port: u16, public: u16) -> Self {
        Self {
            proto,
            port,
            public: Some(public),
        }
    }

    /// Returns the port that clients request.
    pub fn requested(self) -> u16 {
        self.public.unwrap_or(self.port)
    }
}

impl From<Port> for ServedPort {
    fn from(basic: Port) -> Self {
        Self {
            proto: basic.proto,
            port: basic.port,
            public: None,
        }
    }
}

/// `tunnel.permit`: stores a permit for tunnels, and fails with `denied` unless the program may
/// connect to the service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TunnelPermit {
    /// `name.owner`, or a local name.
    pub app: String,
    /// The owner's permit for this node. The stored permits of the same user count too.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub permit: Option<Vec<u8>>,
}

bodies!(AttachParams => attach, TunnelPermit => permit);

fn permit(params: &TunnelPermit) -> Result<(), Malformed> {
    if params.permit.as_ref().map_or(0, Vec::len) > PERMIT_MAX {
        return Err(Malformed::Invalid("permit has at most 1024 bytes"));
    }
    appref(&params.app)
}

fn attach(params: &AttachParams) -> Result<(), Malformed> {
    appref(&params.app)?;
    let is_zero = |port: &ServedPort| port.port == 0 || port.requested() == 0;
    let is_invalid =
        |name: &str| !(1..=NAME_MAX).contains(&name.len()) || name.chars().any(char::is_control);
    let is_unix_udp = |(port, host): (&ServedPort, &ServerHost)| {
        port.proto == Proto::Udp && matches!(host, ServerHost::Unix(_))
    };
    let rule = if params.ports.len() > PORTS_MAX || params.ports.iter().any(is_zero) {
        "at most 16 ports, 1 to 65535"
    } else if !params.hosts.is_empty() && params.hosts.len() != params.ports.len() {
        "hosts has one entry for each port"
    } else if params.ports.iter().zip(&params.hosts).any(is_unix_udp) {
        "a Unix socket serves a TCP port"
    } else if params.name.as_deref().is_some_and(is_invalid) {
        "name has 1 to 64 bytes and no control characters"
    } else if params.permit.as_ref().map_or(0, Vec::len) > PERMIT_MAX {
        "permit has at most 1024 bytes"
    } else if params.positions.len() > POSITIONS_MAX {
        "at most 64 positions"
    } else if params.standby && params.role != As::Source {
        "standby is for a source"
    } else if (params.capacity.is_some() || params.url.is_some()) && params.role != As::Replica {
        "capacity and url are for a replica"
    } else if params.private && params.role != As::Replica {
        "private is for a replica"
    } else if params.capacity == Some(0) {
        "capacity is at least 1"
    } else if let Some(Err(rule)) = params.url.as_deref().map(check_url) {
        rule
    } else {
        return Ok(());
    };
    Err(Malformed::Invalid(rule))
}
