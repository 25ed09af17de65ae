//! The node's end of a stream.

use std::marker::PhantomData;

use super::{state::Push, ticket::Ticket};
use crate::{
    body::{Body, Raw, put},
    message::{Code, End, Fault, Lossy},
};

/// Sends the items of one stream, within the client's credit.
///
/// A stream uses one of two modes. [`Sink::send`] and [`Sink::try_send`] never drop items but may
/// have to wait. [`Sink::publish`] never waits but may drop items. Dropping the sink without
/// calling [`Sink::finish`], [`Sink::end`] or [`Sink::err`] ends the stream with `unavailable`.
#[derive(Debug)]
pub struct Sink<T> {
    ticket: StreamTicket,
    body: PhantomData<fn(T)>,
}

/// A ticket that ends its stream when it is dropped.
#[derive(Debug)]
struct StreamTicket(Ticket);

/// The stream was cancelled, passed its deadline, or lost its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the stream is over")]
pub struct Over;

/// The reason why an item was not sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Full {
    /// There is no credit or the send buffer is full. Wait for [`Sink::ready`].
    #[error("no credit, or the send buffer is full")]
    Wait,
    /// The stream has ended.
    #[error("the stream is over")]
    Over,
}

impl<T: Body> Sink<T> {
    pub(super) fn new(ticket: Ticket) -> Self {
        Self {
            ticket: StreamTicket(ticket),
            body: PhantomData,
        }
    }

    /// Waits until an item can be sent, and returns the available credit.
    pub async fn ready(&self) -> Result<usize, Over> {
        self.ticket.0.ready().await.ok_or(Over)
    }

    /// Sends one item without waiting.
    pub fn try_send(&self, item: &T) -> Result<(), Full> {
        match self.ticket.0.item(|out| put(out, item)) {
            Push::Done => Ok(()),
            Push::Wait => Err(Full::Wait),
            Push::Over => Err(Full::Over),
        }
    }

    /// Sends a prefix of `items` without waiting, as far as credit and buffer space allow, and
    /// returns its length. [`Sink::try_send`] gives the reason why the next one was not sent.
    ///
    /// The connection is locked meanwhile, so the iterator must not use it.
    pub fn try_send_many(&self, items: impl IntoIterator<Item = T>) -> usize {
        self.ticket.0.items(items.into_iter())
    }

    /// Sends one item, waiting if necessary. If cancelled, nothing is sent.
    pub async fn send(&self, item: &T) -> Result<(), Over> {
        loop {
            match self.try_send(item) {
                Ok(()) => return Ok(()),
                Err(Full::Over) => return Err(Over),
                Err(Full::Wait) => self.ready().await?,
            };
        }
    }

    /// Ends the stream normally.
    pub fn finish(self) {
        self.ticket.0.end(&End::default());
    }

    /// Ends the stream early.
    pub fn end(self, code: Code, msg: impl Into<String>) {
        self.ticket.0.end(&End {
            code: Some(code),
            msg: Some(msg.into()),
        });
    }

    /// Ends the call with ERR, for parameters that the service rejects.
    #[expect(clippy::needless_pass_by_value, reason = "a fault is made to be sent")]
    pub fn err(self, fault: Fault) {
        self.ticket.0.err(&fault);
    }

    /// Returns whether the stream has ended.
    pub fn is_over(&self) -> bool {
        self.ticket.0.is_over()
    }

    /// Waits until all sent items have been written to the socket. Cancel safe.
    pub async fn flushed(&self) -> Result<(), Over> {
        self.ticket.0.flushed().await.ok_or(Over)
    }

    /// Returns whether the connection is closing or closed.
    pub fn is_lost(&self) -> bool {
        self.ticket.0.shared.is_closing()
    }

    /// Waits until the stream ends.
    pub async fn over(&self) {
        self.ticket.0.over().await;
    }
}

impl<T: Lossy> Sink<T> {
    /// Sends `item`, or buffers it as the latest value of `key` until the client grants credit.
    /// Replaced and evicted items are counted and reported first as `{lost: n}`.
    pub fn publish(&self, key: &str, item: &T) -> Result<(), Over> {
        if self.ticket.0.publish(key, Raw::of(item)) {
            Ok(())
        } else {
            Err(Over)
        }
    }
}

impl Drop for StreamTicket {
    fn drop(&mut self) {
        if !self.0.is_over() {
            self.0.end(&End {
                code: Some(Code::Unavailable),
                msg: Some("the node ended the stream".to_owned()),
            });
        }
    }
}
