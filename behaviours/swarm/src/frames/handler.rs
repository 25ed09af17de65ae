//! One connection's end of a frame channel.

use std::{
    collections::VecDeque,
    fmt,
    pin::Pin,
    sync::{
        Arc, Weak,
        atomic::{
            AtomicBool, AtomicU32,
            Ordering::{Acquire, Release},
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
    Plane, Wake,
    copies::{Copies, CopyQueue},
    counters::Counters,
    lane::{Accept, Lane},
    pacer::Pacer,
    reader::{self, Reader},
    scratch,
    stripes::Stripes,
    substream::{Stop, read},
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
    /// Lost packets stall the peer's frames on this connection.
    Stalled,
    /// One end has asked for copies, and the other supports them. There is no spare yet.
    SpareWanted,
    /// This connection is a spare, and writes the copies in this queue.
    Copying(Weak<CopyQueue>),
}

/// A command from the behaviour to a [`Handler`].
#[derive(Debug)]
pub enum ToHandler {
    /// Ask the peer for copies of its timed frames.
    RequestCopies,
    /// Put copies of the timed frames into this queue, while it exists.
    CopyTo(Weak<CopyQueue>),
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
    stripes: Option<Box<Stripes>>,
    /// Present once either end has asked for copies.
    copies: Option<Box<Copies>>,
    opens: Opens,
    pacer: Pacer,
    breaks: u32,
    /// Holds at most one break and one violation, because the handler then pauses, and one event
    /// for each substream of copies that was opened since the last poll.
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
        striped: bool,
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
            stripes: striped.then(|| Box::new(Stripes::new())),
            copies: None,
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
        if let Some(stripes) = &mut self.stripes {
            stripes.stop();
        }
        if let Some(copies) = &mut self.copies {
            copies.stop();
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

    fn on_inbound(&mut self, (lane, mut stream): (Lane, Stream)) {
        let opens = match (lane, &mut self.stripes) {
            (Lane::Stripe, Some(stripes)) => &mut stripes.opens,
            (Lane::Copies, _) => &mut self.copies().opens,
            (Lane::First | Lane::Stripe, _) => &mut self.opens,
        };
        if !opens.take() {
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
        if lane == Lane::Copies {
            let event = if self.port.active.load(Acquire) {
                FromHandler::SpareWanted
            } else {
                let wake = self.port.wake();
                FromHandler::Copying(self.copies().on_inbound(stream, wake))
            };
            return self.events.push_back(event);
        }
        stream.ignore_for_keep_alive();
        if lane == Lane::Stripe {
            if let Some(stripes) = &mut self.stripes {
                stripes.on_inbound(stream);
            }
            return;
        }
        // The peer reopened its substream, so frames on the old one may be lost.
        if self.inbound.stream.is_some() {
            self.stop(&Stop::Broken);
        }
        self.inbound.stream = Some(stream);
        self.pacer.on_inbound();
    }

    fn on_outbound(&mut self, lane: Lane, mut stream: Stream) {
        if lane == Lane::Copies {
            let is_active = self.port.active.load(Acquire);
            self.copies().on_outbound((!is_active).then_some(stream));
            self.events
                .extend(is_active.then_some(FromHandler::SpareWanted));
            return;
        }
        stream.ignore_for_keep_alive();
        if let (Lane::Stripe, Some(stripes)) = (lane, &mut self.stripes) {
            stripes.on_outbound(stream);
        } else if matches!(self.outbound, Outbound::Opening) {
            // Otherwise the channel broke while the substream was opening; a retry is scheduled.
            self.outbound = Outbound::Open(stream);
            self.pacer.on_outbound();
        }
    }

    fn on_outbound_failed(&mut self, lane: Lane, unsupported: bool) {
        if lane == Lane::Copies {
            self.copies().on_outbound_failed(unsupported);
        } else if let (Lane::Stripe, Some(stripes)) = (lane, &mut self.stripes) {
            stripes.on_outbound_failed(unsupported);
        } else if matches!(self.outbound, Outbound::Opening) {
            if unsupported {
                self.outbound = Outbound::Gone;
            }
            self.stop(&Stop::Broken);
        }
    }

    /// The substream that must be requested, if any.
    fn poll_open(&mut self, cx: &mut Context<'_>) -> Option<Lane> {
        if let Outbound::Waiting(delay) = &mut self.outbound
            && delay.poll_unpin(cx).is_ready()
        {
            self.outbound = Outbound::Idle;
        }
        let idle = matches!(self.outbound, Outbound::Idle);
        let wanted = self.port.active.load(Acquire) && self.port.wake.is_pending();
        if idle && wanted {
            self.outbound = Outbound::Opening;
            return Some(Lane::First);
        }
        if self.copies.as_mut().is_some_and(|it| it.poll_open()) {
            return Some(Lane::Copies);
        }
        let stripes = self.stripes.as_mut()?;
        stripes.poll_open(cx).then_some(Lane::Stripe)
    }

    fn copies(&mut self) -> &mut Copies {
        self.copies.get_or_insert_with(|| Box::new(Copies::new()))
    }

    /// Passes on the plane's reports of stalls, and writes and reads the copies of a spare.
    fn poll_copies(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        if self.port.wake.take_stalls() && self.pacer.accepts_extras() {
            self.events.push_back(FromHandler::Stalled);
        }
        let Some(copies) = &mut self.copies else {
            return Poll::Pending;
        };
        if self.port.active.load(Acquire) {
            // A former spare has replaced the active connection.
            copies.stop();
        }
        copies.poll_write(cx, &self.counters);
        let to = (self.peer, &*self.plane, &*self.counters);
        copies.poll_read(cx, &mut self.inbound.frames, to)
    }

    /// Writes and reads the stripes. They take timed frames first, and the main substream takes the
    /// rest.
    fn poll_stripes(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        let Some(stripes) = &mut self.stripes else {
            return Poll::Pending;
        };
        let fills = matches!(self.outbound, Outbound::Open(_)) && self.port.active.load(Acquire);
        if fills && self.port.wake.take() {
            stripes.wake();
            self.more = true;
        }
        let mut is_paced = stripes.poll_write(cx, &mut self.pacer).is_pending();
        if fills && !is_paced && stripes.wants_fill() {
            match self
                .pacer
                .poll_batch(cx, &*self.plane, self.peer, Lane::Stripe)
            {
                // A single control frame goes over the first substream.
                Poll::Pending | Poll::Ready(1) => is_paced = true,
                Poll::Ready(budget) => stripes.fill(cx, &self.counters, |outs| {
                    let more = self.plane.fill_stripes(self.peer, outs, budget);
                    self.pacer
                        .on_filled(Lane::Stripe, outs.iter().map(BytesMut::len).sum());
                    if let Some(copies) = &self.copies {
                        for out in outs.iter().filter(|out| !out.is_empty()) {
                            copies.copy(&*self.plane, self.peer, out);
                        }
                    }
                    more
                }),
            }
            is_paced |= stripes.poll_write(cx, &mut self.pacer).is_pending();
        }
        if fills && !is_paced && stripes.has_room() {
            // The transport does not wake the task for a drained stripe, and the main substream may
            // be blocked.
            cx.waker().wake_by_ref();
        }
        if !stripes.inbound.is_empty() && !self.pacer.accepts_extras() {
            stripes.inbound.clear();
        }
        let mut at = 0;
        while let Some((stream, reader)) = stripes.inbound.get_mut(at) {
            let to = (self.peer, &*self.plane, &*self.counters);
            match read(cx, stream, reader, &mut self.inbound.frames, to) {
                Poll::Ready(Stop::Broken) => drop(stripes.inbound.swap_remove(at)),
                Poll::Ready(violated) => return Poll::Ready(violated),
                Poll::Pending => at += 1,
            }
        }
        Poll::Pending
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Stop> {
        let Outbound::Open(stream) = &mut self.outbound else {
            return Poll::Pending;
        };
        for _ in 0..WRITES_MAX {
            let mut is_paced = false;
            if self.out.is_empty() {
                let active = self.port.active.load(Acquire);
                if active && (self.port.wake.take() || self.more) {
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
                            if let Some(copies) = &self.copies {
                                copies.copy(&*self.plane, self.peer, &self.out);
                            }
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
    type FromBehaviour = ToHandler;
    type ToBehaviour = FromHandler;
    type InboundProtocol = Accept;
    type OutboundProtocol = ReadyUpgrade<StreamProtocol>;
    type InboundOpenInfo = ();
    type OutboundOpenInfo = Lane;

    fn listen_protocol(&self) -> SubstreamProtocol<Self::InboundProtocol> {
        let stripes = self.stripes.is_some() && self.pacer.accepts_extras();
        SubstreamProtocol::new(Accept { stripes }, ())
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<Self::OutboundProtocol, Lane, Self::ToBehaviour>> {
        self.port.wake.register(cx.waker());
        if self.port.acknowledged.load(Acquire) == self.breaks {
            if let Some(lane) = self.poll_open(cx) {
                let protocol = SubstreamProtocol::new(ReadyUpgrade::new(lane.protocol()), lane);
                return Poll::Ready(ConnectionHandlerEvent::OutboundSubstreamRequest { protocol });
            }
            if let Outbound::Open(stream) = &mut self.outbound {
                self.pacer.listen(cx, stream);
            }
            // Write before reading, because writing frees memory.
            if let Poll::Ready(why) = self.poll_stripes(cx) {
                self.stop(&why);
            } else if let Poll::Ready(why) = self.poll_write(cx) {
                self.stop(&why);
            } else if let Poll::Ready(why) = self.poll_read(cx) {
                self.stop(&why);
            } else if let Poll::Ready(why) = self.poll_copies(cx) {
                self.stop(&why);
            }
        }
        match self.events.pop_front() {
            Some(event) => Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(event)),
            None => Poll::Pending,
        }
    }

    fn on_behaviour_event(&mut self, event: ToHandler) {
        match event {
            ToHandler::RequestCopies => self.copies().request(),
            ToHandler::CopyTo(queue) => self.copies().queue = queue,
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "ConnectionEvent is non-exhaustive; the other events do not concern substreams"
    )]
    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<Self::InboundProtocol, Self::OutboundProtocol, (), Lane>,
    ) {
        match event {
            ConnectionEvent::FullyNegotiatedInbound(event) => self.on_inbound(event.protocol),
            ConnectionEvent::FullyNegotiatedOutbound(event) => {
                self.on_outbound(event.info, event.protocol);
            }
            ConnectionEvent::DialUpgradeError(event) => {
                let unsupported = matches!(event.error, StreamUpgradeError::NegotiationFailed);
                self.on_outbound_failed(event.info, unsupported);
            }
            _ => {}
        }
    }
}
