//! Turns a panic in a handshake, a muxer or a substream into an error of its connection.
//!
//! The swarm learns of a connection's end only from that connection's task. If a panic ended the
//! task, the connection would stay listed for good, and its traffic would stall.
//! [`opus_swarm::Quiet`] does the same for handlers, and [`crate::task`] counts the panics.

use std::{
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use futures::{AsyncRead, AsyncWrite, FutureExt};
use libp2p::{
    Multiaddr, PeerId,
    core::{
        Transport,
        muxing::{StreamMuxer, StreamMuxerBox, StreamMuxerEvent},
        transport::{DialOpts, ListenerId, TransportError, TransportEvent},
    },
};

use super::connections::Connections;

type Handshake = <Connections as Transport>::Dial;
type Polled<T> = Poll<io::Result<T>>;

/// Contains the panics of all connections of `transport`.
pub fn contained(transport: Connections) -> Connections {
    Handshakes(transport).boxed()
}

struct Handshakes(Connections);

/// A muxer or one of its substreams. After a panic in one of them, all of them fail.
struct Contained<T> {
    inner: T,
    has_panicked: Arc<AtomicBool>,
}

fn panicked() -> io::Error {
    io::Error::other("the connection's task panicked")
}

fn contain(handshake: Handshake) -> Handshake {
    let outcome = AssertUnwindSafe(handshake).catch_unwind();
    Box::pin(outcome.map(|outcome| {
        let (peer, inner) = outcome.map_err(|_| panicked())??;
        let muxer = Contained {
            inner,
            has_panicked: Arc::default(),
        };
        Ok((peer, StreamMuxerBox::new(muxer)))
    }))
}

impl Transport for Handshakes {
    type Output = (PeerId, StreamMuxerBox);
    type Error = io::Error;
    type ListenerUpgrade = Handshake;
    type Dial = Handshake;

    fn listen_on(
        &mut self,
        id: ListenerId,
        at: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.0.listen_on(id, at)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.0.remove_listener(id)
    }

    fn dial(
        &mut self,
        to: Multiaddr,
        opts: DialOpts,
    ) -> Result<Handshake, TransportError<io::Error>> {
        self.0.dial(to, opts).map(contain)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Handshake, io::Error>> {
        let event = Pin::new(&mut self.0).poll(cx);
        event.map(|event| event.map_upgrade(contain))
    }
}

impl<T: Unpin> Contained<T> {
    fn guard<R>(&mut self, poll: impl FnOnce(Pin<&mut T>) -> Polled<R>) -> Polled<R> {
        if !self.has_panicked.load(Relaxed)
            && let Ok(step) = catch_unwind(AssertUnwindSafe(|| poll(Pin::new(&mut self.inner))))
        {
            return step;
        }
        self.has_panicked.store(true, Relaxed);
        Poll::Ready(Err(panicked()))
    }

    fn substream<S>(&self, inner: S) -> Contained<S> {
        Contained {
            inner,
            has_panicked: Arc::clone(&self.has_panicked),
        }
    }
}

impl StreamMuxer for Contained<StreamMuxerBox> {
    type Substream = Contained<<StreamMuxerBox as StreamMuxer>::Substream>;
    type Error = io::Error;

    fn poll_inbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Self::Substream> {
        let opened = self.guard(|muxer| muxer.poll_inbound(cx));
        opened.map_ok(|stream| self.substream(stream))
    }

    fn poll_outbound(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Self::Substream> {
        let opened = self.guard(|muxer| muxer.poll_outbound(cx));
        opened.map_ok(|stream| self.substream(stream))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.guard(|muxer| muxer.poll_close(cx))
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<StreamMuxerEvent> {
        self.guard(|muxer| muxer.poll(cx))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Contained<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut [u8]) -> Polled<usize> {
        self.guard(|stream| stream.poll_read(cx, buf))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Contained<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Polled<usize> {
        self.guard(|stream| stream.poll_write(cx, buf))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.guard(|stream| stream.poll_flush(cx))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<()> {
        self.guard(|stream| stream.poll_close(cx))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::time::Duration;

    use futures::{StreamExt, io::Cursor};
    use libp2p::{
        Swarm,
        core::transport::MemoryTransport,
        swarm::{Config, SwarmEvent, dummy},
    };

    use super::*;
    use crate::task::PanicWatch;

    /// A muxer that calls its function instead of opening a substream.
    pub(crate) struct Faulty(pub(crate) fn() -> io::Error);

    impl StreamMuxer for Faulty {
        type Substream = Cursor<Vec<u8>>;
        type Error = io::Error;

        fn poll_inbound(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<Self::Substream> {
            Poll::Ready(Err(self.0()))
        }

        fn poll_outbound(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled<Self::Substream> {
            self.poll_inbound(cx)
        }

        fn poll_close(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<()> {
            Poll::Ready(Ok(()))
        }

        fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Polled<StreamMuxerEvent> {
            Poll::Pending
        }
    }

    #[tokio::test(start_paused = true)]
    async fn swarm_forgets_connections_whose_handshake_or_muxer_panics() {
        let (watch, peer) = (PanicWatch::start(), PeerId::random());
        for in_handshake in [true, false] {
            let transport = MemoryTransport::default().map(move |_, _| {
                assert!(!in_handshake, "planted");
                let muxer = Faulty(|| panic!("planted"));
                (peer, StreamMuxerBox::new(muxer))
            });
            let (transport, config) = (contained(transport.boxed()), Config::with_tokio_executor());
            let mut swarm = Swarm::new(transport, dummy::Behaviour, PeerId::random(), config);
            swarm.listen_on("/memory/0".parse().unwrap()).unwrap();
            let second = Duration::from_secs(1);
            while let Ok(event) = tokio::time::timeout(second, swarm.next()).await {
                if let Some(SwarmEvent::NewListenAddr { address, .. }) = event {
                    swarm.dial(address.with_p2p(peer).unwrap()).unwrap();
                }
            }
            let info = swarm.network_info();
            assert_eq!(info.connection_counters().num_connections(), 0);
        }
        assert_eq!(watch.panics().unwrap().count, 4, "both ends, twice");
    }

    #[test]
    fn panic_of_a_substream_fails_its_muxer() {
        let mut muxer = Contained {
            inner: (),
            has_panicked: Arc::default(),
        };
        assert!(muxer.guard::<()>(|_| Poll::Pending).is_pending());
        assert!(muxer.substream(()).guard::<()>(|_| panic!()).is_ready());
        assert!(muxer.guard::<()>(|_| Poll::Pending).is_ready());
    }
}
