//! Why a call, stream or connection failed.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The texts by which released nodes, which send no cause, state one. The first match counts.
const RELEASED_TEXTS: [(Code, &str, Cause); 3] = [
    (Code::Unavailable, " is retired", Cause::Retired),
    (Code::Unavailable, "attachment ended", Cause::Ended),
    (Code::Unsupported, "no method ", Cause::UnknownMethod),
];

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

/// The condition behind a fault, where its [`Code`] covers several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Cause {
    /// The owner has retired the application, so a retry is useless.
    Retired,
    /// The node has ended the attachment. A new one may succeed.
    Ended,
    /// The node does not know the method.
    UnknownMethod,
    /// A cause from a later version.
    #[serde(other)]
    Other,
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
    /// What released nodes only state in `msg`; see [`Fault::cause`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<Cause>,
}

impl Fault {
    /// A fault without help.
    pub fn new(code: Code, msg: impl Into<String>) -> Self {
        Self {
            code,
            msg: msg.into(),
            help: None,
            retry_ms: None,
            cause: None,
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

    /// Adds the condition behind the fault.
    #[must_use]
    pub fn because(mut self, cause: Cause) -> Self {
        self.cause = Some(cause);
        self
    }

    /// Returns the condition behind the fault, also if a released node has sent it.
    pub fn cause(&self) -> Option<Cause> {
        let has_text =
            |(code, text, _): &&(Code, &str, Cause)| self.code == *code && self.msg.contains(text);
        let released = RELEASED_TEXTS.iter().find(has_text);
        self.cause.or(released.map(|&(.., cause)| cause))
    }
}
