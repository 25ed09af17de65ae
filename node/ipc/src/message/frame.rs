//! The ten frames: arrays with a leading kind number.
//!
//! | kind | client | node |
//! |---|---|---|
//! | 0 | hello | welcome |
//! | 1 | req | |
//! | 2, 3 | | res, err: end a call |
//! | 4, 5 | | item, end: of a stream |
//! | 6, 7 | credit, cancel | |
//! | 8 | | goaway |

use std::fmt;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

use crate::{
    body::{Raw, bodies, encoded_len, owned, put},
    cursor::{ARRAY, Cursor, MAP, UINT, head, text},
    method::Method,
    wire::Refusal,
};

/// The name of the protocol in HELLO.
pub const PROTO: &str = "opus-ipc";

/// The protocol version that this crate implements.
pub const VERSION: u64 = 1;

/// Maximum characters kept of the program name in a HELLO.
const APP_MAX: usize = 64;

/// The reason why a call, stream or connection failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Code {
    /// The frame or its parameters are invalid.
    BadRequest,
    /// This node has no such method or feature.
    Unsupported,
    /// No version in common.
    Version,
    /// The role or the token does not allow it.
    Denied,
    /// The item does not exist, or has not reached this node yet.
    NotFound,
    /// The item already exists with different content.
    Exists,
    /// The resource is in use, or there are too many connections.
    Busy,
    /// A limit of this connection was exceeded.
    Quota,
    /// A frame or payload over its limit.
    TooLarge,
    /// The client did not read.
    SlowConsumer,
    /// The call exceeded `deadline_ms`.
    Deadline,
    /// The client sent CANCEL.
    Cancelled,
    /// The node is temporarily unable to serve the call.
    Unavailable,
    /// An internal error. Unknown codes from later versions also decode to this.
    #[serde(other)]
    Internal,
}

impl Code {
    /// Returns the name used on the wire.
    pub fn name(self) -> &'static str {
        match self {
            Self::BadRequest => "bad_request",
            Self::Unsupported => "unsupported",
            Self::Version => "version",
            Self::Denied => "denied",
            Self::NotFound => "not_found",
            Self::Exists => "exists",
            Self::Busy => "busy",
            Self::Quota => "quota",
            Self::TooLarge => "too_large",
            Self::SlowConsumer => "slow_consumer",
            Self::Deadline => "deadline",
            Self::Cancelled => "cancelled",
            Self::Unavailable => "unavailable",
            Self::Internal => "internal",
        }
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The body of an ERR frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{msg} ({code})")]
pub struct Fault {
    /// Machine-readable error code.
    pub code: Code,
    /// Human-readable description.
    pub msg: String,
    /// A suggested command to fix the problem.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub help: Option<String>,
    /// Suggested delay before a retry, ms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retry_ms: Option<u64>,
}

impl Fault {
    /// A fault without help.
    pub fn new(code: Code, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            help: None,
            retry_ms: None,
        }
    }

    /// Adds a suggested fix.
    #[must_use]
    pub fn help(mut self, help: impl Into<String>) -> Self {
        self.help = Some(help.into());
        self
    }

    /// Adds a suggested retry delay.
    #[must_use]
    pub fn retry_ms(mut self, ms: u64) -> Self {
        self.retry_ms = Some(ms);
        self
    }
}

/// The body of an END frame. It is empty if the stream ended normally.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    /// The reason for an early end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<Code>,
    /// Human-readable description.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub msg: Option<String>,
}

/// The client's first frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`PROTO`]
    pub proto: String,
    /// Versions that the client speaks.
    pub v: Vec<u64>,
    /// The program's name, for logs and `status`.
    pub app: String,
    /// A token that restricts the connection's rights.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "serde_bytes")]
    pub token: Option<[u8; 32]>,
}

impl Hello {
    /// A HELLO of this version without token.
    pub fn new(app: impl Into<String>) -> Self {
        Self {
            proto: PROTO.to_owned(),
            v: vec![VERSION],
            app: app.into(),
            token: None,
        }
    }
}

/// The permission level of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May only use its own application.
    Component,
    /// May call all methods except those for admins.
    App,
    /// May call all methods.
    Admin,
}

/// The limits that the node announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsSaid {
    /// Maximum frame size, bytes.
    pub frame: u64,
    /// Maximum payload size, bytes.
    pub payload: u64,
    /// Maximum calls in flight before the node stops reading.
    pub inflight: u64,
    /// Maximum streams per connection.
    pub streams: u64,
    /// Maximum credit per stream.
    pub credit: u64,
}

/// The node's first frame.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The negotiated protocol version.
    pub v: u64,
    /// libp2p peer id.
    pub node: String,
    /// The node, as in `src` of frames.
    pub id: opus_core::NodeId,
    /// The node's software version.
    pub version: String,
    /// Network name.
    pub network: String,
    /// The connection's role.
    pub role: Role,
    /// The connection's limits.
    pub limits: LimitsSaid,
    /// Supported extensions to version 1.
    pub features: Vec<String>,
}

/// A notice that the node is shutting down. The client should finish and reconnect later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goaway {
    /// Human-readable reason.
    pub reason: String,
    /// Time until the connection closes, ms.
    pub drain_ms: u64,
}

bodies!(Hello, Welcome, Fault, End, Goaway);

/// A frame sent by the client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromClient {
    /// The first frame, sent exactly once.
    Hello(Hello),
    /// A call.
    Req {
        /// The call number, which must increase.
        call: u32,
        /// The method, which may be unknown.
        method: Named,
        /// The undecoded parameter map.
        params: Raw,
    },
    /// Grants credit to a stream.
    Credit {
        /// The stream's call.
        call: u32,
        /// Number of additional items.
        n: u64,
    },
    /// Cancels a call.
    Cancel {
        /// Its number.
        call: u32,
    },
}

/// A method's name in a REQ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Named {
    /// A method of version 1.
    Known(Method),
    /// Any other name.
    Unknown(String),
}

/// A frame sent by the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FromNode {
    /// Answers HELLO.
    Welcome(Welcome),
    /// Ends a call.
    Res {
        /// Its number.
        call: u32,
        /// Its result.
        result: Raw,
    },
    /// Ends a call, or the connection when `call` is 0.
    Err {
        /// Its number.
        call: u32,
        /// The error.
        fault: Fault,
    },
    /// One item of a stream.
    Item {
        /// The stream's call.
        call: u32,
        /// The item.
        item: Raw,
    },
    /// Ends a stream.
    End {
        /// The stream's call.
        call: u32,
        /// The reason.
        end: End,
    },
    /// The node is shutting down.
    Goaway(Goaway),
}

impl FromClient {
    /// Decodes a scanned item. The node sends an error on call 0 and then closes the connection.
    pub fn read(frame: &Bytes) -> Result<Self, Refusal> {
        let mut cursor = Cursor::new(frame);
        let count = cursor.array().ok_or_else(|| shape("a frame is an array"))?;
        let kind = cursor
            .uint()
            .ok_or_else(|| shape("a frame begins with its kind"))?;
        let message = match (kind, count) {
            (0, 2) => Self::Hello(hello(&frame[cursor.rest()])?),
            (1, 4) => {
                let call = call(&mut cursor)?;
                let name = cursor.text().ok_or_else(|| shape("method is a text"))?;
                let method = Method::parse(name)
                    .map_or_else(|| Named::Unknown(shortened(name)), Named::Known);
                let params = Raw(frame.slice(cursor.rest()));
                Self::Req {
                    call,
                    method,
                    params,
                }
            }
            (6, 3) => Self::Credit {
                call: call(&mut cursor)?,
                n: cursor.uint().ok_or_else(|| shape("credit is a number"))?,
            },
            (7, 2) => Self::Cancel {
                call: call(&mut cursor)?,
            },
            (0 | 1 | 6 | 7, _) => return Err(shape("wrong number of elements")),
            (2..=5 | 8, _) => return Err(shape("a kind that only the node sends")),
            _ => return Err(shape("unknown kind")),
        };
        Ok(message)
    }

    /// Appends the frame with its length.
    pub fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Hello(hello) => framed(out, |out| {
                begin(out, 2, 0);
                put(out, hello);
            }),
            Self::Req {
                call,
                method,
                params,
            } => framed(out, |out| {
                begin(out, 4, 1);
                head(out, UINT, u64::from(*call));
                text(out, method.name());
                out.extend_from_slice(&params.0);
            }),
            Self::Credit { call, n } => framed(out, |out| {
                begin(out, 3, 6);
                head(out, UINT, u64::from(*call));
                head(out, UINT, *n);
            }),
            Self::Cancel { call } => framed(out, |out| {
                begin(out, 2, 7);
                head(out, UINT, u64::from(*call));
            }),
        }
    }
}

impl Named {
    /// Returns the name used on the wire.
    pub fn name(&self) -> &str {
        match self {
            Self::Known(method) => method.name(),
            Self::Unknown(name) => name,
        }
    }
}

impl FromNode {
    /// Decodes a scanned item. Fails on a protocol violation.
    pub fn read(frame: &Bytes) -> Result<Self, Refusal> {
        let mut cursor = Cursor::new(frame);
        let count = cursor.array().ok_or_else(|| shape("a frame is an array"))?;
        let kind = cursor
            .uint()
            .ok_or_else(|| shape("a frame begins with its kind"))?;
        let message = match (kind, count) {
            (0, 2) => Self::Welcome(inside(&frame[cursor.rest()])?),
            (2, 3) => Self::Res {
                call: call(&mut cursor)?,
                result: Raw(frame.slice(cursor.rest())),
            },
            (3, 3) => Self::Err {
                call: call_or_zero(&mut cursor)?,
                fault: inside(&frame[cursor.rest()])?,
            },
            (4, 3) => Self::Item {
                call: call(&mut cursor)?,
                item: Raw(frame.slice(cursor.rest())),
            },
            (5, 3) => Self::End {
                call: call(&mut cursor)?,
                end: inside(&frame[cursor.rest()])?,
            },
            (8, 2) => Self::Goaway(inside(&frame[cursor.rest()])?),
            _ => return Err(shape("not a frame of a node")),
        };
        Ok(message)
    }

    /// Appends the frame with its length.
    pub fn write(&self, out: &mut BytesMut) {
        match self {
            Self::Welcome(welcome) => framed(out, |out| {
                begin(out, 2, 0);
                put(out, welcome);
            }),
            Self::Res { call, result } => {
                answer(out, RES, *call, |out| out.extend_from_slice(&result.0));
            }
            Self::Err { call, fault } => answer(out, ERR, *call, |out| put(out, fault)),
            Self::Item { call, item } => {
                answer(out, ITEM, *call, |out| out.extend_from_slice(&item.0));
            }
            Self::End { call, end } => answer(out, END, *call, |out| put(out, end)),
            Self::Goaway(goaway) => framed(out, |out| {
                begin(out, 2, 8);
                put(out, goaway);
            }),
        }
    }
}

/// Appends `[kind, call, body]` with its length: RES 2, ERR 3, ITEM 4, END 5.
pub(crate) fn answer(out: &mut BytesMut, kind: u64, call: u32, body: impl FnOnce(&mut BytesMut)) {
    framed(out, |out| {
        begin(out, 3, kind);
        head(out, UINT, u64::from(call));
        body(out);
    });
}

/// Encodes params and adds `deadline_ms` when there is one.
pub(crate) fn params<P: Serialize + ?Sized>(params: &P, deadline_ms: Option<u64>) -> Raw {
    // Payloads make a request large, and a growing buffer would copy them several times.
    let mut plain = BytesMut::with_capacity(encoded_len(params));
    put(&mut plain, params);
    let plain = Raw(plain.freeze());
    let Some(deadline_ms) = deadline_ms else {
        return plain;
    };
    let mut cursor = Cursor::new(&plain.0);
    let entries = cursor.map().expect("params are a map");
    let mut out = BytesMut::with_capacity(plain.0.len() + 24);
    head(&mut out, MAP, entries + 1);
    out.extend_from_slice(&plain.0[cursor.rest()]);
    text(&mut out, DEADLINE);
    head(&mut out, UINT, deadline_ms);
    Raw(out.freeze())
}

/// Parameters that every method accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Common {
    /// Time after which the call fails with `deadline`, ms.
    pub(crate) deadline_ms: Option<u64>,
    /// A stream's initial credit.
    pub(crate) credit: Option<u64>,
}

/// Extracts the common parameters. Fails if `params` is not a map, or if either is not a `uint`.
pub(crate) fn common(params: &[u8]) -> Result<Common, &'static str> {
    let mut cursor = Cursor::new(params);
    let entries = cursor.map().ok_or("params are a map")?;
    let mut common = Common::default();
    for _ in 0..entries {
        match cursor.text().ok_or("a key is a text")? {
            DEADLINE => common.deadline_ms = Some(cursor.uint().ok_or("deadline_ms is a number")?),
            "credit" => common.credit = Some(cursor.uint().ok_or("credit is a number")?),
            _ => {
                cursor.item().ok_or("params are cut")?;
            }
        }
    }
    Ok(common)
}

/// Kind numbers of the reply frames.
pub(crate) const RES: u64 = 2;
pub(crate) const ERR: u64 = 3;
pub(crate) const ITEM: u64 = 4;
pub(crate) const END: u64 = 5;

const DEADLINE: &str = "deadline_ms";

/// Writes one frame: its length, then what `body` appends.
fn framed(out: &mut BytesMut, body: impl FnOnce(&mut BytesMut)) {
    let start = out.len();
    out.extend_from_slice(&[0; 4]);
    body(out);
    let length = u32::try_from(out.len() - start - 4).expect("a frame of more than 4 GiB");
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

fn begin(out: &mut BytesMut, count: u64, kind: u64) {
    head(out, ARRAY, count);
    head(out, UINT, kind);
}

fn hello(body: &[u8]) -> Result<Hello, Refusal> {
    let mut hello: Hello = inside(body)?;
    if hello.proto != PROTO {
        return Err(shape("proto is \"opus-ipc\""));
    }
    if !hello.v.contains(&VERSION) {
        return Err(Refusal::new(Code::Version, "this node speaks version 1"));
    }
    hello.app = shortened(&hello.app);
    Ok(hello)
}

/// Truncates and sanitises a name for logging.
fn shortened(name: &str) -> String {
    let fit = |letter: char| if letter.is_control() { '?' } else { letter };
    name.chars().take(APP_MAX).map(fit).collect()
}

fn inside<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    owned(body).map_err(|error| Refusal::new(Code::BadRequest, error.to_string()))
}

fn call(cursor: &mut Cursor<'_>) -> Result<u32, Refusal> {
    match call_or_zero(cursor)? {
        0 => Err(shape("call is 1 to 4294967295")),
        call => Ok(call),
    }
}

fn call_or_zero(cursor: &mut Cursor<'_>) -> Result<u32, Refusal> {
    let call = cursor.uint().and_then(|call| u32::try_from(call).ok());
    call.ok_or_else(|| shape("call is 1 to 4294967295"))
}

fn shape(msg: &'static str) -> Refusal {
    Refusal::new(Code::BadRequest, msg)
}
