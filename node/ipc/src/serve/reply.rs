//! The handle for replying to a call.

use std::marker::PhantomData;

use super::ticket::Ticket;
use crate::{
    body::{Body, put},
    message::{Code, Fault},
};

/// Replies to one call with a `T` or a fault. Dropping it unused sends `internal`.
///
/// The handle may be kept indefinitely. The reply is discarded if the call was cancelled, its
/// deadline passed or the connection closed.
#[derive(Debug)]
pub struct Reply<T> {
    ticket: CallTicket,
    body: PhantomData<fn(T)>,
}

/// A ticket that fails its call when it is dropped unused.
#[derive(Debug)]
struct CallTicket(Ticket);

impl<T: Body> Reply<T> {
    pub(super) fn new(ticket: Ticket) -> Self {
        Self {
            ticket: CallTicket(ticket),
            body: PhantomData,
        }
    }

    pub(super) fn ticket(&self) -> &Ticket {
        &self.ticket.0
    }

    /// Ends the call with its result.
    pub fn ok(self, result: &T) {
        self.ticket.0.res(|out| put(out, result));
    }

    /// Ends the call with a fault.
    #[expect(clippy::needless_pass_by_value, reason = "a fault is made to be sent")]
    pub fn err(self, fault: Fault) {
        self.ticket.0.err(&fault);
    }

    /// Ends the call with a result or a fault.
    pub fn end(self, result: Result<T, Fault>) {
        match result {
            Ok(result) => self.ok(&result),
            Err(fault) => self.err(fault),
        }
    }

    /// Returns whether the client has stopped waiting for the reply.
    pub fn is_over(&self) -> bool {
        self.ticket.0.is_over()
    }

    /// Waits until the client stops waiting for the reply.
    pub async fn over(&self) {
        self.ticket.0.over().await;
    }
}

impl Drop for CallTicket {
    fn drop(&mut self) {
        if !self.0.is_over() {
            let fault = Fault::new(Code::Internal, "the node gave no answer");
            self.0.err(&fault);
        }
    }
}
