//! Dispatches the frames of a client.

use std::sync::Arc;

use bytes::Bytes;
use opus_core::Malformed;
use tokio::time::{Duration, Instant};

use super::{Request, shared::SharedConnection, ticket::Opening};
use crate::{
    body::{Body, Raw},
    message::{
        Code, Fault, FromClient, FromNode, IpcSchema, Role,
        frame::{Named, common},
    },
    method::{SCHEMA, Shape},
    wire::{Refusal, code_of},
};

/// Maximum deadline in ms (30 days). Longer deadlines are clamped.
const DEADLINE_MS_MAX: u64 = 30 * 86_400_000;

/// The dispatcher's state for one connection.
#[derive(Debug)]
pub(super) struct Dispatch {
    shared: Arc<SharedConnection>,
    /// The last call number. The next must be higher.
    last: u32,
}

impl Dispatch {
    pub(super) fn new(shared: Arc<SharedConnection>) -> Self {
        Self { shared, last: 0 }
    }

    /// Handles one scanned frame. An error closes the connection.
    pub(super) fn frame(&mut self, frame: &Bytes) -> Result<(), Refusal> {
        match FromClient::read(frame)? {
            FromClient::Hello(_) => Err(Refusal::new(Code::BadRequest, "a second HELLO")),
            FromClient::Req {
                call,
                method,
                params,
            } => {
                if call <= self.last {
                    let msg = format!("call {call} after call {}: not rising", self.last);
                    return Err(Refusal::new(Code::BadRequest, msg));
                }
                self.last = call;
                if let Err(fault) = self.request(call, &method, &params) {
                    self.shared.send_frame(&FromNode::Err { call, fault });
                }
                Ok(())
            }
            FromClient::Credit { call, n } => {
                self.shared.credit(call, n);
                Ok(())
            }
            FromClient::Cancel { call } => {
                self.shared.cancel(call);
                Ok(())
            }
        }
    }

    /// Starts a call. An error fails only this call.
    fn request(&self, call: u32, method: &Named, params: &Raw) -> Result<(), Fault> {
        let method = match method {
            Named::Known(method) => *method,
            Named::Unknown(name) => {
                let fault = Fault::new(Code::Unsupported, format!("no method {name:?} here"));
                return Err(fault.help("opus-node call ipc.schema"));
            }
        };
        self.allowed(method.name(), method.role())?;
        let stream = (method.shape() == Shape::Stream).then_some(method);
        if stream.is_some() && !self.shared.streams_left() {
            let msg = format!("over {} streams", self.shared.config.streams_max);
            return Err(Fault::new(Code::Quota, msg));
        }
        let opening = opening(params)?;
        let open = || self.shared.open(call, stream, opening);
        if let Some(request) = Request::read(method, &params.0, open).map_err(invalid)? {
            self.serve(request);
        } else {
            IpcSchema::read(&params.0).map_err(invalid)?;
            let result = Raw::of(SCHEMA);
            self.shared.send_frame(&FromNode::Res { call, result });
        }
        Ok(())
    }

    fn allowed(&self, method: &str, role: Role) -> Result<(), Fault> {
        if self.shared.conn.peer.role >= role {
            return Ok(());
        }
        let needed = match role {
            Role::Admin => "the node's user, root or group opus-admin",
            Role::App | Role::Component => "a program that is not a component",
        };
        Err(Fault::new(
            Code::Denied,
            format!("{method} is for {needed}"),
        ))
    }

    fn serve(&self, request: Request) {
        match self.in_scope(request.app()) {
            Ok(()) => self.shared.service.call(&self.shared.conn, request),
            Err(fault) => request.refuse(fault),
        }
    }

    fn in_scope(&self, app: Option<&str>) -> Result<(), Fault> {
        let peer = &self.shared.conn.peer;
        if peer.role == Role::Component && app.is_some() && app != peer.scope.as_deref() {
            return Err(Fault::new(Code::Denied, "a component has its own app only"));
        }
        Ok(())
    }
}

/// Reads the parameters that every method accepts.
fn opening(params: &Raw) -> Result<Opening, Fault> {
    let common = common(&params.0).map_err(|msg| Fault::new(Code::BadRequest, msg))?;
    let after = |ms: u64| Instant::now() + Duration::from_millis(ms.min(DEADLINE_MS_MAX));
    Ok(Opening {
        deadline: common.deadline_ms.map(after),
        credit: common.credit.map(|n| u32::try_from(n).unwrap_or(u32::MAX)),
        bytes: params.0.len(),
    })
}

#[expect(clippy::needless_pass_by_value, reason = "the signature of `map_err`")]
fn invalid(error: Malformed) -> Fault {
    Fault::new(code_of(&error), error.to_string())
}
