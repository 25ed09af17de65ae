//! Ends a connection when one of its nodes is no longer a member.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures::{
    FutureExt,
    future::{BoxFuture, Fuse},
};
use libp2p::core::muxing::{
    StreamMuxer, StreamMuxerBox, StreamMuxerEvent, StreamMuxerExt, SubstreamBox,
};
use opus_core::NodeId;
use opus_member::Refusal;

use super::gatekeeper::Gatekeeper;

type Polled<T> = Poll<io::Result<T>>;

/// Each connection watches for itself, so none escapes between its exchange and the swarm.
pub(super) struct MemberMuxer {
    inner: StreamMuxerBox,
    expulsion: Fuse<BoxFuture<'static, ()>>,
}

impl MemberMuxer {
    pub(super) fn boxed(
        inner: StreamMuxerBox,
        gatekeeper: Gatekeeper,
        peer: NodeId,
        inviter: NodeId,
    ) -> StreamMuxerBox {
        let expulsion = async move {
            gatekeeper
                .until(|it| it.check(peer, inviter).is_err())
                .await;
        };
        // A busy connection uses up its task's budget, and must end all the same.
        let expulsion = tokio::task::unconstrained(expulsion).boxed().fuse();
        StreamMuxerBox::new(Self { inner, expulsion })
    }
}

impl StreamMuxer for MemberMuxer {
    type Substream = SubstreamBox;
    type Error = io::Error;

    fn poll_inbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<SubstreamBox> {
        self.inner.poll_inbound_unpin(cx)
    }

    fn poll_outbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<SubstreamBox> {
        self.inner.poll_outbound_unpin(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.inner.poll_close_unpin(cx)
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<StreamMuxerEvent> {
        if self.expulsion.poll_unpin(cx).is_pending() {
            return self.inner.poll_unpin(cx);
        }
        // Substreams that other tasks hold would keep a QUIC connection open.
        drop(self.inner.poll_close_unpin(cx));
        Poll::Ready(Err(io::Error::other(Refusal::Expelled)))
    }
}
