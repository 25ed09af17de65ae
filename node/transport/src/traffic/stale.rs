//! Closes the QUIC connections of a peer's previous run, when the peer connects again.
//!
//! A process that is killed and restarts at once leaves its port open, so `ports.rs` cannot notice.
//! The peer would seem connected throughout, and messages would go to the dead connection until it
//! times out. A new connection therefore waits until each older QUIC connection to the same peer
//! has answered or is closed. The protocols then see a disconnect and a connect, as over TCP.
//!
//! The same test runs when one port of a peer refuses, because a firewall may hide its other ports.

use std::{
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures::{AsyncReadExt, AsyncWriteExt, FutureExt, future::BoxFuture};
use libp2p::{
    PeerId,
    core::muxing::{StreamMuxerBox, StreamMuxerExt, SubstreamBox},
};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep, timeout, timeout_at},
};

use super::ports::Pulse;

/// Younger connections are not tested. They stem from simultaneous dials.
const AGE_MIN: Duration = Duration::from_millis(500);
/// Time within which a live peer answers, or sends other bytes.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for the swarm to report a closed connection.
const REPORT_TIME: Duration = Duration::from_millis(10);
/// The first message of multistream-select, which every peer echoes.
const GREETING: &[u8] = b"\x13/multistream/1.0.0\n";

/// Asks for a test. It is dropped when the peer has answered, or together with the connection.
type TestRequest = oneshot::Sender<()>;

/// The open QUIC connections of a node. Bounded by the connection limits, and cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct QuicConnections(Arc<Mutex<Vec<QuicConnection>>>);

#[derive(Debug)]
struct QuicConnection {
    peer: PeerId,
    opened: Instant,
    requests: mpsc::Sender<TestRequest>,
}

/// Tests one connection on request.
pub(super) struct Tester {
    connections: QuicConnections,
    peer: PeerId,
    pulse: Arc<Pulse>,
    requests: mpsc::Receiver<TestRequest>,
    request: Option<TestRequest>,
    /// Yields whether the peer has reacted in time.
    test: Option<BoxFuture<'static, bool>>,
}

impl QuicConnections {
    /// Registers a connection for as long as its tester exists.
    pub(super) fn register(&self, peer: PeerId, pulse: Arc<Pulse>) -> Tester {
        let (sender, requests) = mpsc::channel(1);
        let mut connections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        connections.retain(|it| !it.requests.is_closed());
        connections.push(QuicConnection {
            peer,
            opened: Instant::now(),
            requests: sender,
        });
        Tester {
            connections: self.clone(),
            peer,
            pulse,
            requests,
            request: None,
            test: None,
        }
    }

    /// Returns when the connections to `peer` have answered or are closed.
    pub(super) async fn close_stale(&self, peer: PeerId) {
        let tests = self.start_tests(peer);
        if !tests.is_empty() {
            drop(timeout(2 * ANSWER_TIMEOUT, futures::future::join_all(tests)).await);
            sleep(REPORT_TIME).await;
        }
    }

    /// Starts to test the connections to `peer`. Each result is ready when its test has ended.
    fn start_tests(&self, peer: PeerId) -> Vec<oneshot::Receiver<()>> {
        let ask = |connection: &QuicConnection| {
            let (request, done) = oneshot::channel();
            connection.requests.try_send(request).ok().map(|()| done)
        };
        let connections = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let older = connections
            .iter()
            .filter(|it| it.peer == peer && it.opened.elapsed() >= AGE_MIN);
        older.filter_map(ask).collect()
    }
}

impl Tester {
    /// Starts to test the other connections to the peer, after this one's port has refused.
    pub(super) fn test_others(&self) {
        drop(self.connections.start_tests(self.peer));
    }

    /// Runs the requested tests on `muxer`. Ready when one has failed.
    pub(super) fn poll_failure(
        &mut self,
        cx: &mut Context<'_>,
        muxer: &mut StreamMuxerBox,
    ) -> Poll<()> {
        loop {
            if let Some(test) = &mut self.test {
                let has_passed = std::task::ready!(test.poll_unpin(cx));
                self.test = None;
                if !has_passed {
                    return Poll::Ready(());
                }
                self.request = None;
            }
            let Poll::Ready(Some(request)) = self.requests.poll_recv(cx) else {
                return Poll::Pending;
            };
            match muxer.poll_outbound_unpin(cx) {
                Poll::Ready(Ok(stream)) => {
                    self.request = Some(request);
                    self.test = Some(is_alive(greet(stream), Arc::clone(&self.pulse)).boxed());
                }
                Poll::Ready(Err(_)) => {
                    self.request = Some(request);
                    return Poll::Ready(());
                }
                // A connection without a free substream counts as alive.
                Poll::Pending => {}
            }
        }
    }
}

/// Ends when the peer reacts to a new substream. A reset is a reaction too.
async fn greet(mut stream: SubstreamBox) {
    let exchange = async {
        stream.write_all(GREETING).await?;
        stream.flush().await?;
        stream.read(&mut [0]).await
    };
    drop(exchange.await);
}

/// Whether `reaction` ends before the connection has been silent for [`ANSWER_TIMEOUT`]. Other
/// bytes only extend the wait: losses may delay the reaction, but the bytes may predate a crash.
async fn is_alive(reaction: impl Future<Output = ()>, pulse: Arc<Pulse>) -> bool {
    let mut reaction = std::pin::pin!(reaction);
    let mut deadline = Instant::now() + ANSWER_TIMEOUT;
    while timeout_at(deadline, &mut reaction).await.is_err() {
        deadline = pulse.last_read() + ANSWER_TIMEOUT;
        if deadline <= Instant::now() {
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::contain::tests::Faulty;

    fn pulse() -> Arc<Pulse> {
        Arc::new(Pulse::new(Instant::now()))
    }

    #[tokio::test(start_paused = true)]
    async fn late_reaction_counts_only_while_other_bytes_arrive() {
        for (reads, expected) in [(0, false), (3, false), (6, true)] {
            let pulse = pulse();
            let reaction = sleep(3 * ANSWER_TIMEOUT);
            let test = tokio::spawn(is_alive(reaction, Arc::clone(&pulse)));
            for _ in 0..reads {
                sleep(ANSWER_TIMEOUT / 2).await;
                pulse.on_read(true);
            }
            assert_eq!(test.await.unwrap(), expected, "{reads} reads");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn error_of_the_muxer_fails_the_test() {
        let (connections, peer) = (QuicConnections::default(), PeerId::random());
        let mut tester = connections.register(peer, pulse());
        sleep(AGE_MIN).await;
        tester.test_others();
        let mut muxer = StreamMuxerBox::new(Faulty(|| std::io::ErrorKind::TimedOut.into()));
        let mut cx = Context::from_waker(std::task::Waker::noop());
        assert!(tester.poll_failure(&mut cx, &mut muxer).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn refusal_starts_tests_only_of_the_same_peer() {
        let (connections, peer) = (QuicConnections::default(), PeerId::random());
        let [refused, spare, stranger] =
            [peer, peer, PeerId::random()].map(|peer| connections.register(peer, pulse()));
        sleep(AGE_MIN).await;
        refused.test_others();
        assert_eq!((spare.requests.len(), stranger.requests.len()), (1, 0));
    }
}
