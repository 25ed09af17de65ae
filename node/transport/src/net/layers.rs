//! Finds values in the layers below a substream, such as its QUIC connection.
//!
//! libp2p erases the type of a substream, and does not reveal which of a transport's connections
//! belongs to a `ConnectionId`. But a flush passes all layers on the calling thread, so each
//! can [`offer`] a value. A circuit ends the search, because its substreams are only queues.

use std::{
    any::Any,
    cell::RefCell,
    pin::Pin,
    task::{Context, Waker},
};

use futures::AsyncWrite;

thread_local! {
    /// During a search: an `Option` of the wanted type.
    static WANTED: RefCell<Option<Box<dyn Any>>> = const { RefCell::new(None) };
}

/// The value of type `T` that a layer of `stream` offers. The caller must poll `stream` afterwards.
pub(crate) fn find<T: Any>(stream: &mut (impl AsyncWrite + Unpin)) -> Option<T> {
    WANTED.set(Some(Box::new(None::<T>)));
    drop(Pin::new(stream).poll_flush(&mut Context::from_waker(Waker::noop())));

    *WANTED.take()?.downcast().ok()?
}

/// Call it in `poll_flush`. `value` runs only during a search for its type.
pub(crate) fn offer<T: Any>(value: impl FnOnce() -> Option<T>) {
    WANTED.with_borrow_mut(|wanted| {
        if let Some(found) = wanted.as_mut().and_then(|wanted| wanted.downcast_mut()) {
            *found = value();
        }
    });
}
