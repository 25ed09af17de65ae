//! What a QUIC connection offers beyond libp2p's substreams: timed streams, datagrams and counts.
//!
//! Each unidirectional stream and each datagram begins with one byte that names its [`Inbox`].

use std::{
    sync::{
        Arc, Mutex, Once,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Buf;
use futures::{StreamExt, io::Cursor, stream};
use opus_congestion::{DatagramGate, PathQuality};
use opus_swarm::{
    Clock,
    frames::{Arrivals, TimedReader},
};
use quinn::Connection;
use tokio::sync::mpsc;

use super::{congestion::acked_bytes, timed::TimedStream};
use crate::task::{lock, spawn};

/// The peer's open timed streams: 2,000 batches a second at 400 ms. Overflow: the peer waits.
const TIMED_STREAMS_MAX: u32 = 1_024;

/// Arrivals that wait in an inbox. Overflow: they wait in the connection.
const INBOX_MAX: usize = 64;

/// A receiver of timed streams and datagrams. The numbers are on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inbox {
    /// The frame channel.
    Frames = 0,
    /// The clients' end of a tunnel.
    TunnelDialler = 1,
    /// The replicas' end of a tunnel.
    TunnelListener = 2,
}

/// One connection, which its muxer closes.
#[derive(Debug)]
pub(crate) struct QuicHandle {
    pub(super) connection: Connection,
    pub(super) clock: Clock,
    /// As of the last sample.
    pub(super) quality: Mutex<PathQuality>,
    acked_bytes: Arc<AtomicU64>,
    datagram_gate: Mutex<DatagramGate>,
    /// The free space of an empty queue of datagrams.
    datagram_space: usize,
    inboxes: Mutex<[Option<mpsc::Sender<TimedReader>>; 3]>,
    sorter: Once,
}

impl QuicHandle {
    pub(super) fn new(connection: Connection) -> Arc<Self> {
        let rtt = connection.rtt();

        Arc::new(Self {
            clock: Clock::new(),
            quality: Mutex::new(PathQuality {
                rtt_min: rtt,
                rtt,
                ..PathQuality::default()
            }),
            acked_bytes: acked_bytes(&connection),
            datagram_gate: Mutex::default(),
            datagram_space: connection.datagram_send_buffer_space(),
            inboxes: Mutex::default(),
            sorter: Once::new(),
            connection,
        })
    }

    /// Whether the peer accepts timed streams and datagrams.
    pub(crate) fn has_inboxes(&self) -> bool {
        self.connection.max_datagram_size().is_some()
    }

    pub(crate) fn acked_bytes(&self) -> u64 {
        self.acked_bytes.load(Relaxed)
    }

    pub(crate) fn quality(&self) -> PathQuality {
        *lock(&self.quality)
    }

    pub(crate) fn fits_datagram(&self, bytes: &[u8]) -> bool {
        self.connection
            .max_datagram_size()
            .is_some_and(|max| bytes.len() < max)
    }

    /// Returns `false` if the datagram was dropped.
    pub(crate) fn send_datagram(&self, to: Inbox, bytes: &[u8]) -> bool {
        let is_empty = self.connection.datagram_send_buffer_space() >= self.datagram_space;

        lock(&self.datagram_gate).admits(self.clock.now(), is_empty)
            && self
                .connection
                .send_datagram([&[to as u8], bytes].concat().into())
                .is_ok()
    }

    pub(crate) fn open(&self, to: Inbox, lifetime: Duration) -> TimedStream {
        TimedStream::open(self.connection.clone(), to as u8, lifetime)
    }

    /// Opens an inbox, in place of an earlier one. Whatever arrives for a closed one is dropped.
    pub(crate) fn arrivals(self: &Arc<Self>, inbox: Inbox) -> Arrivals {
        let (sender, mut receiver) = mpsc::channel(INBOX_MAX);
        lock(&self.inboxes)[inbox as usize] = Some(sender);

        self.sorter.call_once(|| {
            self.connection
                .set_max_concurrent_uni_streams(TIMED_STREAMS_MAX.into());
            let handle = Arc::clone(self);
            spawn(async move {
                tokio::join!(handle.sort_streams(), handle.sort_datagrams());
            });
        });

        stream::poll_fn(move |cx| receiver.poll_recv(cx)).boxed()
    }

    async fn sort_streams(&self) {
        let streams = stream::unfold(&self.connection, |connection| async move {
            Some((connection.accept_uni().await.ok()?, connection))
        });

        // The first packet of one stream may be lost, while later streams are complete.
        streams
            .for_each_concurrent(TIMED_STREAMS_MAX as usize, |mut stream| async move {
                let mut inbox = [0];
                if stream.read_exact(&mut inbox).await.is_ok() {
                    self.deliver(inbox[0], Box::new(stream)).await;
                }
            })
            .await;
    }

    async fn sort_datagrams(&self) {
        while let Ok(mut datagram) = self.connection.read_datagram().await {
            if let Ok(inbox) = datagram.try_get_u8() {
                self.deliver(inbox, Box::new(Cursor::new(datagram))).await;
            }
        }
    }

    async fn deliver(&self, inbox: u8, arrival: TimedReader) {
        let sender = lock(&self.inboxes)
            .get(usize::from(inbox))
            .cloned()
            .flatten();

        if let Some(sender) = sender {
            drop(sender.send(arrival).await);
        }
    }
}
