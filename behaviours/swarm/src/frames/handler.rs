//! One connection's end of a frame channel.

use std::{
    collections::VecDeque,
    convert::Infallible,
    fmt,
    pin::Pin,
    sync::{
        Arc,
        atomic::{
            AtomicBool, AtomicU32,
            Ordering::{AcqRel, Acquire, Release},
        },
    },
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes, BytesMut};
use futures::{AsyncWrite, FutureExt};
use futures_timer::Delay;
use libp2p::{
    Stream, StreamProtocol,
    core::upgrade::ReadyUpgrade,
    swarm::{
        ConnectionHandler, ConnectionHandlerEvent, StreamUpgradeError, SubstreamProtocol,
        handler::ConnectionEvent,
    },
};
use opus_core::NodeId;

use super::{
    PROTOCOL, Plane, Wake,
    counters::Counters,
    pacer::{Lane, Pacer},
    reader::{self, Reader},
    scratch,
    substream::{Stop, read},
    timed::{TimedReceiver, TimedSender},
};
use crate::{counters::add, opens::Opens, retry::Retry};

/// Maximum writes per poll, so that other handlers can run. The muxer accepts 16 KiB per write.
const WRITES_MAX: usize = 32;

/// State shared between the behaviour and one connection's handler.
#[derive(Debug, Default)]
pub(super) struct Port {
    /// The plane holds a clone while this connection is active.
    wake: Wake,
    /// Whether outgoing frames use this connection.
    active: AtomicBool,
    /// Whether the plane has yet to learn the substream of this active connection.
    is_new: AtomicBool,
    /// Number of this connection's breaks that were reported to the plane.
    acknowledged: AtomicU32,
}

impl Port {
    pub(super) fn new(is_remote: bool) -> Self {
        Self {
            wake: Wake::new(is_remote),
            ..Self::default()
        }
    }

    pub(super) fn wake(&self) -> Wake {
        self.wake.clone()
    }

    pub(super) fn set_active(&self, active: bool) {
        self.is_new.store(active, Release);
        self.active.store(active, Release);
        self.wake.nudge();
    }

    pub(super) fn acknowledge(&self, breaks: u32) {
        self.acknowledged.store(breaks, Release);
        self.wake.nudge();
    }
}

/// An event from a [`Handler`] to its behaviour.
#[derive(Debug)]
pub enum FromHandler {
    /// A substream broke or failed to open. The handler pauses until the behaviour acknowledges
    /// this.
    Broken {
        /// Number of breaks so far.
        breaks: u32,
        /// Whether the handler has stopped retrying on this connection.
        gone: bool,
    },
    /// The peer broke the protocol.
    Violated(&'static str),
}

#[derive(Debug)]
enum Outbound {
    Idle,
    /// The substream failed and is reopened after the delay.
    Waiting(Delay),
    Opening,
    Open(Stream),
    /// No further attempts are made.
    Gone,
}

/// The peer's ordered substream and its partly read frame. A break resets both.
#[derive(Default)]
struct Inbound {
    stream: Option<Stream>,
    reader: Reader,
    /// Frames of one read from any substream; empty between polls.
    frames: Vec<Bytes>,
}

/// The parts of a channel that need QUIC.
#[derive(Default)]
struct QuicLanes {
    /// Present while the outbound substream is open.
    sender: Option<TimedSender>,
    receiver: TimedReceiver,
}

/// Reads and writes the frames of one connection. Created only by [`super::Behaviour`].
pub struct Handler<P> {
    peer: NodeId,
    port: Arc<Port>,
    plane: Arc<P>,
    counters: Arc<Counters>,
    outbound: Outbound,
    retry: Retry,
    /// Encoded frames not yet written: at most one batch plus one frame.
    out: BytesMut,
    /// Whether the plane has more frames queued.
    more: bool,
    inbound: Inbound,
    /// Present only on QUIC connections.
    quic: Option<Box<QuicLanes>>,
    opens: Opens,
    pacer: Pacer,
    breaks: u32,
    /// Holds at most one break and one violation, because the handler then pauses.
    events: VecDeque<FromHandler>,
}

impl<P> fmt::Debug for Handler<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handler")
            .field("peer", &self.peer)
            .field("outbound", &self.outbound)
            .field("breaks", &self.breaks)
            .finish_non_exhaustive()
    }
}

impl<P: Plane> Handler<P> {
    pub(super) fn new(
        peer: NodeId,
        port: Arc<Port>,
        plane: Arc<P>,
        counters: Arc<Counters>,
        is_quic: bool,
        pacer: Pacer,
    ) -> Self {
        Self {
            peer,
            port,
            plane,
            counters,
            outbound: Outbound::Idle,
            retry: Retry::default(),
            out: BytesMut::new(),
            more: false,
            inbound: Inbound::default(),
            quic: is_quic.then(Box::default),
            opens: Opens::new(1),
            pacer,
            breaks: 0,
            events: VecDeque::new(),
        }
    }

    /// Closes all substreams and pauses until the plane has been notified.
    fn stop(&mut self, why: &Stop) {
        if let Stop::Violated(what) = why {
            add(&self.counters.violations, 1);
            self.events.push_back(FromHandler::Violated(what));
        }
        add(&self.counters.broken, 1);
        self.inbound = Inbound::default();
        self.out = BytesMut::new();
        self.more = false;
        if let Some(quic) = &mut self.quic {
            quic.sender = None;
            quic.receiver = TimedReceiver::default();
        }
        if !matches!(self.outbound, Outbound::Gone) {
            self.outbound = match self.retry.failed() {
                Some(delay) => Outbound::Waiting(Delay::new(delay)),
                None => Outbound::Gone,
            };
        }
        self.breaks += 1;
        let gone = matches!(self.outbound, Outbound::Gone);
        self.events.push_back(FromHandler::Broken {
            breaks: self.breaks,
            gone,
        });
    }

    fn on_inbound(&mut self, mut stream: Stream) {
        if !self.opens.take() {
            add(&self.counters.violations, 1);
            if self.events.is_empty() {
                let flood = FromHandler::Violated("too many substreams");
                self.events.push_back(flood);
            }
            return;
        }
        if matches!(self.outbound, Outbound::Gone) {
            return;
        }
        stream.ignore_for_keep_alive();
        // The peer reopened its substream, so frames on the old one may be lost.
        if self.inbound.stream.is_some() {
            self.stop(&Stop::Broken);
        }

        if let Some(quic) = &mut self.quic
            && let Some(transport) = self.plane.timed_transport(&mut stream)
        {
            quic.receiver.arrivals = Some(transport.arrivals());
        }
        self.inbound.stream = Some(stream);
        self.pacer.on_inbound();
    }

    fn on_outbound(&mut self, mut stream: Stream) {
        // The channel may have broken while the substream was opening; a retry is scheduled.
        if !matches!(self.outbound, Outbound::Opening) {
            return;
        }

        stream.ignore_for_keep_alive();
        if let Some(quic) = &mut self.quic {
            quic.sender = self
                .plane
                .timed_transport(&mut stream)
                .map(TimedSender::new);
        }
        self.outbound = Outbound::Open(stream);
        self.pacer.on_outbound();
    }

    fn on_outbound_failed(&mut self, unsupported: bool) {
        if matches!(self.outbound, Outbound::Opening) {
            if unsupported {
                self.outbound = Outbound::Gone;
            }
            self.stop(&Stop::Broken);
        }
    }

    /// Whether the outbound substream must be requested.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> bool {
        if let Outbound::Waiting(delay) = &mut self.outbound
            && delay.poll_unpin(cx).is_ready()
        {
            self.outbound = Outbound::Idle;
        }
        let idle = matches!(self.outbound, Outbound::Idle);
        let wanted = self.port.active.load(Acquire) && self.port.wake.is_pending();
        if idle && wanted {
            self.outbound = Outbound::Opening;
        }

        idle && wanted
    }

    /// Writes and reads timed streams. They take their frames before the first substream does.
    fn poll_timed(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        let Some(quic) = &mut self.quic else {
            return Poll::Pending;
        };
        let to = (self.peer, &*self.plane, &*self.counters);
        let is_active = self.port.active.load(Acquire);

        if is_active
            && let Outbound::Open(stream) = &mut self.outbound
            && self.port.is_new.swap(false, AcqRel)
        {
            self.plane.sends_on(self.peer, stream);
        }

        if let Some(sender) = &mut quic.sender {
            let is_woken = is_active && self.port.wake.take();
            self.more |= is_woken;
            sender.more = is_woken || (is_active && sender.more);
            sender.poll(cx, &mut self.pacer, to);
        }

        quic.receiver.poll(cx, &mut self.inbound.frames, to)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        let Outbound::Open(stream) = &mut self.outbound else {
            return Poll::Pending;
        };
        // A wake that comes during this poll belongs to the timed streams of the next one.
        let takes_wakes = self.quic.as_ref().is_none_or(|quic| quic.sender.is_none());

        for _ in 0..WRITES_MAX {
            let mut is_paced = false;
            if self.out.is_empty() {
                let active = self.port.active.load(Acquire);
                if active && ((takes_wakes && self.port.wake.take()) || self.more) {
                    match self
                        .pacer
                        .poll_batch(cx, &*self.plane, self.peer, Lane::First)
                    {
                        Poll::Ready(budget) => {
                            scratch::return_batch(std::mem::take(&mut self.out));
                            self.out = scratch::take_batch();
                            self.more = self.plane.fill(self.peer, &mut self.out, budget);
                            self.pacer.on_filled(Lane::First, self.out.len());
                            add(&self.counters.frames_out, reader::count(&self.out));
                            add(&self.counters.bytes_out, self.out.len() as u64);
                        }
                        Poll::Pending => is_paced = true,
                    }
                }
            }
            if self.out.is_empty() {
                // An idle channel holds no buffer.
                scratch::return_batch(std::mem::take(&mut self.out));
                self.more = is_paced;
                return match ready!(Pin::new(stream).poll_flush(cx)) {
                    Ok(()) => Poll::Pending,
                    Err(error) => Poll::Ready(error.into()),
                };
            }
            let allowed = ready!(self.pacer.poll_write(cx, Lane::First)).min(self.out.len());
            match ready!(Pin::new(&mut *stream).poll_write(cx, &self.out[..allowed])) {
                Ok(0) => return Poll::Ready(Stop::Broken),
                Ok(count) => self.out.advance(count),
                Err(error) => return Poll::Ready(error.into()),
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        let Some(stream) = &mut self.inbound.stream else {
            return Poll::Pending;
        };
        self.pacer.announce(cx, stream);
        let to = (self.peer, &*self.plane, &*self.counters);
        read(
            cx,
            stream,
            &mut self.inbound.reader,
            &mut self.inbound.frames,
            to,
        )
    }
}

impl<P: Plane> ConnectionHandler for Handler<P> {
    type FromBehaviour = Infallible;
    type ToBehaviour = FromHandler;
    type InboundProtocol = ReadyUpgrade<StreamProtocol>;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = ();

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        SubstreamProtocol::new(ReadyUpgrade::new(StreamProtocol::new(PROTOCOL)), ())
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, (), Self::ToBehaviour>> {
        self.port.wake.register(cx.waker());
        if self.port.acknowledged.load(Acquire) == self.breaks {
            if self.poll_open(cx) {
                let protocol = self.listen_protocol();
                return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
            }
            if let Outbound::Open(stream) = &mut self.outbound {
                self.pacer.listen(cx, stream);
            }
            // Write before reading, because writing frees memory.
            if let Poll::Ready(why) = self.poll_timed(cx) {
                self.stop(&why);
            } else if let Poll::Ready(why) = self.poll_write(cx) {
                self.stop(&why);
            } else if let Poll::Ready(why) = self.poll_read(cx) {
                self.stop(&why);
            }
        }
        match self.events.pop_front() {
            Some(event) => Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(event)),
            None => Poll::Pending,
        }
    }

    fn on_behaviour_event(&mut self, never: Infallible) {
        match never {}
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ConnectionEvent is non-exhaustive; the other events do not concern substreams"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<Self::InboundProtocol, Self::OutboundProtocol>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(event) => self.on_inbound(event.protocol),
            ConnectionEvent::FullyNegotiatedOutbound(event) => {
                self.on_outbound(event.protocol);
            }
            ConnectionEvent::DialUpgradeError(event) => {
                let unsupported = matches!(event.error, StreamUpgradeError::NegotiationFailed);
                self.on_outbound_failed(unsupported);
            }
            _ => {}
        }
    }
}
