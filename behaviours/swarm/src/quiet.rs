//! A behaviour wrapper that boxes connection handlers, polls them only when needed, and closes the
//! connection of one that panics.
//!
//! libp2p polls all protocols of a connection on any activity. Polling a dozen idle ones took a
//! fifth of the CPU time of a relay of small frames. A wrapped handler is polled only after its own
//! waker fires or it receives an event.
//!
//! libp2p also moves a handler through several futures, and the final one keeps space for each
//! copy. Unboxed, the node's 9 kB handler would take 33 kB per connection. Its events are boxed
//! too, because that future and the connection's channels keep space for the largest ones.
//!
//! A panic must not end the connection's task, because only that task can report the connection as
//! closed.

use std::{
    ops::{Deref, DerefMut},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::AcqRel, Ordering::Release},
    },
    task::{Context, Poll, Wake, Waker, ready},
};

use futures::task::AtomicWaker;
use libp2p::{
    Multiaddr, PeerId,
    core::{Endpoint, transport::PortUse},
    swarm::{
        CloseConnection, ConnectionDenied, ConnectionHandler, ConnectionHandlerEvent, ConnectionId,
        FromSwarm, NetworkBehaviour, SubstreamProtocol, THandler, THandlerInEvent,
        THandlerOutEvent, ToSwarm, handler::ConnectionEvent,
    },
};

/// Behaves like `B`, but its idle handlers are not polled.
#[derive(Debug)]
pub struct Quiet<B> {
    inner: B,
    /// See [`Quiet::busy`].
    is_busy: bool,
    /// See [`Quiet::passive`].
    is_passive: bool,
    /// See [`Quiet::with_polls`].
    polls: u8,
    /// Connections to close. Drained by each poll of the swarm.
    panicked: Vec<(PeerId, ConnectionId)>,
}

/// A handler has panicked, and will not be called again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Panicked;

/// A boxed handler that is polled only after a wake-up or an event.
#[derive(Debug)]
pub struct QuietHandler<H> {
    inner: Box<H>,
    flag: Arc<WakeFlag>,
    /// Sets the flag. `None`: the handler is polled with its connection.
    waker: Option<Waker>,
    condition: Condition,
    polls: u8,
    is_passive: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    Sound,
    Panicked,
    /// The behaviour knows of the panic.
    Reported,
}

/// Records a handler's wake-ups and forwards them to the task.
#[derive(Debug)]
struct WakeFlag {
    /// Whether the handler was woken or notified since its last poll.
    is_set: AtomicBool,
    /// The task of the connection.
    task: AtomicWaker,
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_set.store(true, Release);
        self.task.wake();
    }
}

impl<H> QuietHandler<H> {
    fn new(inner: H, is_busy: bool, polls: u8) -> Self {
        let flag = Arc::new(WakeFlag {
            is_set: AtomicBool::new(true),
            task: AtomicWaker::new(),
        });
        Self {
            inner: Box::new(inner),
            waker: (!is_busy).then(|| Waker::from(Arc::clone(&flag))),
            flag,
            condition: Condition::Sound,
            polls,
            is_passive: false,
        }
    }

    /// Passes an event and schedules a poll, because the event may produce output.
    fn notify(&mut self, pass: impl FnOnce(&mut H)) {
        self.flag.is_set.store(true, Release);
        self.condition.guard(|| pass(&mut self.inner));
    }
}

impl Condition {
    /// Calls a sound handler. Returns `None` if it panics, or has done so before.
    fn guard<T>(&mut self, call: impl FnOnce() -> T) -> Option<T> {
        if *self != Self::Sound {
            return None;
        }
        let outcome = catch_unwind(AssertUnwindSafe(call));
        outcome.inspect_err(|_| *self = Self::Panicked).ok()
    }
}

impl<B> Quiet<B> {
    /// Wraps `behaviour`.
    pub fn new(behaviour: B) -> Self {
        Self {
            inner: behaviour,
            is_busy: false,
            is_passive: false,
            polls: 1,
            panicked: Vec::new(),
        }
    }

    /// Wraps a behaviour whose handlers return `Pending` with work left, and arrange no wake-up.
    /// They count as idle only after `polls` polls without an event.
    pub fn with_polls(behaviour: B, polls: u8) -> Self {
        Self {
            polls,
            ..Self::new(behaviour)
        }
    }

    /// Wraps a behaviour that causes most activity itself. Its handlers are always polled, which
    /// spares them the detour of each wake-up.
    pub fn busy(behaviour: B) -> Self {
        Self {
            is_busy: true,
            ..Self::new(behaviour)
        }
    }

    /// Wraps a behaviour whose handlers may keep a connection open only by using a substream.
    pub fn passive(behaviour: B) -> Self {
        Self {
            is_passive: true,
            ..Self::new(behaviour)
        }
    }

    fn wrap<H>(&self, handler: H) -> QuietHandler<H> {
        QuietHandler {
            is_passive: self.is_passive,
            ..QuietHandler::new(handler, self.is_busy, self.polls)
        }
    }
}

impl<B> Deref for Quiet<B> {
    type Target = B;

    fn deref(&self) -> &B {
        &self.inner
    }
}

impl<B> DerefMut for Quiet<B> {
    fn deref_mut(&mut self) -> &mut B {
        &mut self.inner
    }
}

impl<B: NetworkBehaviour> NetworkBehaviour for Quiet<B> {
    type ConnectionHandler = QuietHandler<B::ConnectionHandler>;
    type ToSwarm = B::ToSwarm;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        self.inner
            .handle_pending_inbound_connection(id, local, remote)
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        local: &Multiaddr,
        remote: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let inner = &mut self.inner;
        let handler = inner.handle_established_inbound_connection(id, peer, local, remote)?;
        Ok(self.wrap(handler))
    }

    fn handle_pending_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: Option<PeerId>,
        addresses: &[Multiaddr],
        role: Endpoint,
    ) -> Result<Vec<Multiaddr>, ConnectionDenied> {
        let inner = &mut self.inner;
        inner.handle_pending_outbound_connection(id, peer, addresses, role)
    }

    fn handle_established_outbound_connection(
        &mut self,
        id: ConnectionId,
        peer: PeerId,
        address: &Multiaddr,
        role: Endpoint,
        port: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        let inner = &mut self.inner;
        let handler =
            inner.handle_established_outbound_connection(id, peer, address, role, port)?;
        Ok(self.wrap(handler))
    }

    fn on_swarm_event(&mut self, event: FromSwarm) {
        self.inner.on_swarm_event(event);
    }

    fn on_connection_handler_event(
        &mut self,
        peer: PeerId,
        id: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {
            Ok(event) => self.inner.on_connection_handler_event(peer, id, *event),
            Err(Panicked) => self.panicked.push((peer, id)),
        }
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ToSwarm<Self::ToSwarm, THandlerInEvent<Self>>> {
        let Some((peer_id, id)) = self.panicked.pop() else {
            return self.inner.poll(cx).map(|event| event.map_in(Box::new));
        };
        Poll::Ready(ToSwarm::CloseConnection {
            peer_id,
            connection: CloseConnection::One(id),
        })
    }
}

impl<H: ConnectionHandler> ConnectionHandler for QuietHandler<H> {
    type FromBehaviour = Box<H::FromBehaviour>;
    type ToBehaviour = Result<Box<H::ToBehaviour>, Panicked>;
    type InboundProtocol = H::InboundProtocol;
    type OutboundProtocol = H::OutboundProtocol;
    type InboundOpenInfo = H::InboundOpenInfo;
    type OutboundOpenInfo = H::OutboundOpenInfo;

    fn listen_protocol(&self) -> SubstreamProtocol<H::InboundProtocol, H::InboundOpenInfo> {
        self.inner.listen_protocol()
    }

    fn connection_keep_alive(&self) -> bool {
        !self.is_passive && self.inner.connection_keep_alive()
    }

    fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<ConnectionHandlerEvent<H::OutboundProtocol, H::OutboundOpenInfo, Self::ToBehaviour>>
    {
        if self.waker.is_some() {
            // Register before checking the flag, so that no wake-up is lost.
            self.flag.task.register(cx.waker());
            if !self.flag.is_set.swap(false, AcqRel) {
                return Poll::Pending;
            }
        }
        let mut cx = Context::from_waker(self.waker.as_ref().unwrap_or(cx.waker()));
        let mut steps = (0..self.polls).map(|_| self.inner.poll(&mut cx));
        let step = self
            .condition
            .guard(|| steps.find(Poll::is_ready).unwrap_or(Poll::Pending));
        match step {
            Some(Poll::Ready(event)) => {
                // The handler may have more events.
                self.flag.is_set.store(true, Release);
                Poll::Ready(event.map_custom(|event| Ok(Box::new(event))))
            }
            None if self.condition == Condition::Panicked => {
                self.condition = Condition::Reported;
                Poll::Ready(ConnectionHandlerEvent::NotifyBehaviour(Err(Panicked)))
            }
            Some(Poll::Pending) | None => Poll::Pending,
        }
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<Option<Self::ToBehaviour>> {
        let step = self.condition.guard(|| self.inner.poll_close(cx));
        let event = ready!(step.unwrap_or(Poll::Ready(None)));
        Poll::Ready(event.map(Box::new).map(Ok))
    }

    fn on_behaviour_event(&mut self, event: Self::FromBehaviour) {
        self.notify(|handler| handler.on_behaviour_event(*event));
    }

    fn on_connection_event(
        &mut self,
        event: ConnectionEvent<
            H::InboundProtocol,
            H::OutboundProtocol,
            H::InboundOpenInfo,
            H::OutboundOpenInfo,
        >,
    ) {
        self.notify(|handler| handler.on_connection_event(event));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Acquire};

    use libp2p::core::upgrade::DeniedUpgrade;

    use super::*;

    /// Echoes each event once, and stores its waker as a substream would.
    #[derive(Default)]
    struct Echo {
        notified: Option<u8>,
        polls: usize,
        waker: Option<Waker>,
    }

    impl ConnectionHandler for Echo {
        type FromBehaviour = u8;
        type ToBehaviour = u8;
        type InboundProtocol = DeniedUpgrade;
        type OutboundProtocol = DeniedUpgrade;
        type InboundOpenInfo = ();
        type OutboundOpenInfo = ();

        fn listen_protocol(&self) -> SubstreamProtocol<DeniedUpgrade> {
            SubstreamProtocol::new(DeniedUpgrade, ())
        }

        fn poll(
            &mut self,
            cx: &mut Context<'_>,
        ) -> Poll<ConnectionHandlerEvent<DeniedUpgrade, (), u8>> {
            self.polls += 1;
            self.waker = Some(cx.waker().clone());
            let notified = self
                .notified
                .take()
                .map(ConnectionHandlerEvent::NotifyBehaviour);
            notified.map_or(Poll::Pending, Poll::Ready)
        }

        fn on_behaviour_event(&mut self, event: u8) {
            self.notified = Some(event);
        }

        fn on_connection_event(&mut self, _: ConnectionEvent<'_, DeniedUpgrade, DeniedUpgrade>) {}
    }

    /// Counts wake-ups.
    #[derive(Default)]
    struct Task(AtomicUsize);

    impl Wake for Task {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, AcqRel);
        }
    }

    /// Polls until pending. Returns the events and the inner handler's total number of polls.
    fn run(handler: &mut QuietHandler<Echo>, task: &Arc<Task>) -> (Vec<u8>, usize) {
        let waker = Waker::from(Arc::clone(task));
        let mut events = Vec::new();
        while let Poll::Ready(event) = handler.poll(&mut Context::from_waker(&waker)) {
            let ConnectionHandlerEvent::NotifyBehaviour(event) = event else {
                panic!("unexpected substream request");
            };
            events.push(*event.unwrap());
        }
        (events, handler.inner.polls)
    }

    #[test]
    fn polls_initially_and_after_events_or_wakes() {
        let (mut handler, task) = (QuietHandler::new(Echo::default(), false, 1), Arc::default());
        assert_eq!(run(&mut handler, &task), (vec![], 1));
        assert_eq!(run(&mut handler, &task), (vec![], 1), "nothing happened");
        handler.on_behaviour_event(Box::new(7));
        assert_eq!(
            run(&mut handler, &task),
            (vec![7], 3),
            "polled again after the event"
        );
        handler.inner.waker.take().unwrap().wake();
        assert_eq!(task.0.load(Acquire), 1);
        assert_eq!(run(&mut handler, &task), (vec![], 4));
    }

    #[test]
    fn wake_reaches_the_task_that_polled_last() {
        let (mut handler, tasks) = (
            QuietHandler::new(Echo::default(), false, 1),
            [Arc::default(), Arc::<Task>::default()],
        );
        run(&mut handler, &tasks[0]);
        let waker = handler.inner.waker.take().unwrap();
        // The connection moved, and the handler itself was not polled there.
        run(&mut handler, &tasks[1]);
        waker.wake();
        let calls = tasks.map(|task| task.0.load(Acquire));
        assert_eq!(calls, [0, 1]);
    }
}
