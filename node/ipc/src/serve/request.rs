//! Typed requests, each with the handle for its reply.

use bytes::Bytes;
use opus_core::Malformed;

use super::{Reply, Sink, TunnelReply, ticket::Ticket};
#[cfg_attr(
    not(test),
    expect(
        clippy::wildcard_imports,
        reason = "the method table names most of them"
    )
)]
use crate::message::*;
use crate::{
    body::Body,
    method::{Method, for_each_method},
};

macro_rules! handle {
    (watch, $body:ty) => {
        Sink<$body>
    };
    (tunnel, $body:ty) => {
        TunnelReply
    };
    ($call:ident, $body:ty) => {
        Reply<$body>
    };
}

macro_rules! app {
    (app, $params:ident) => {
        Some($params.app.as_str())
    };
    (optional, $params:ident) => {
        $params.app.as_deref()
    };
    (none, $params:ident) => {
        None
    };
}

macro_rules! requests {
    ($($method:ident, $name:literal, $role:ident, $app:ident, $shape:ident,
        $params:ty => $body:ty;)*) => {
        /// One call of a client.
        #[derive(Debug)]
        #[expect(clippy::large_enum_variant, reason = "a request is moved, and never stored")]
        pub enum Request {
            $(#[doc = concat!("`", $name, "`")] $method($params, handle!($shape, $body)),)*
        }

        impl Request {
            /// Returns the method.
            pub fn method(&self) -> Method {
                match self {
                    $(Self::$method(..) => Method::$method,)*
                }
            }

            /// Returns the application that the parameters name.
            pub fn app(&self) -> Option<&str> {
                match self {
                    $(Self::$method(_params, _) => app!($app, _params),)*
                }
            }

            /// Fails the request with `fault`.
            pub fn refuse(self, fault: Fault) {
                match self {
                    $(Self::$method(_, handle) => handle.err(fault),)*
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
                    $(Method::$method => {
                        let params = Body::read(params)?;
                        Ok(Some(Self::$method(params, <handle!($shape, $body)>::new(ticket()))))
                    })*
                    Method::IpcSchema => Ok(None),
                }
            }
        }
    };
}
for_each_method!(requests);
