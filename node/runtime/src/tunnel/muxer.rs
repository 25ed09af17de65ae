//! Shares a [`Session`] between the tasks of its clients, of its substreams and of its paths.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    io,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker, ready},
};

use opus_core::Time;
use opus_site::routes::{Target, Unreached};
use opus_swarm::Clock;
use opus_transport::traffic::{Payload, Traffic};
use opus_tunnel::{Budget, Cut, Opened, Session, SessionTask, Side, SubstreamId};
use tokio::sync::Notify;

use super::end::{Chunk, End, Space};

/// A session. Clones share it.
#[derive(Clone)]
pub(super) struct Muxer(Arc<SharedSession>);

struct SharedSession {
    state: Mutex<MuxerState>,
    clock: Clock,
    acceptor: Option<Acceptor>,
    paths: Notify,
}

struct MuxerState {
    session: Session,
    /// The task of each channel and of each slot.
    tasks: BTreeMap<SessionTask, Waker>,
}

/// One client's channel.
#[derive(Debug)]
pub(super) struct Channel {
    muxer: Muxer,
    id: u32,
    /// Where and how the sent bytes are recorded.
    account: Option<(Traffic, Payload)>,
}

/// Receives each channel that the peer opens.
pub(super) type Acceptor = Box<dyn Fn(Channel, Opened) + Send + Sync>;

/// Closes a session when its task ends or is dropped.
#[derive(Debug)]
pub(super) struct Closer(pub(super) Muxer);

impl Muxer {
    /// Creates a session. The dialler has no `acceptor`.
    pub(super) fn new(clock: Clock, id: u64, budget: &Budget, acceptor: Option<Acceptor>) -> Self {
        let side = if acceptor.is_some() {
            Side::Listener
        } else {
            Side::Dialler
        };
        let state = MuxerState {
            session: Session::new(clock.now(), side, id, budget),
            tasks: BTreeMap::new(),
        };
        Self(Arc::new(SharedSession {
            state: Mutex::new(state),
            clock,
            acceptor,
            paths: Notify::new(),
        }))
    }

    /// Opens a channel, and waits until the peer has connected it to a replica.
    pub(super) async fn open(
        &self,
        target: Target,
        client: Option<SocketAddr>,
    ) -> Result<Channel, Unreached> {
        let id = self.with(|session| session.open(self.now(), target, client));
        let channel = self.channel(id.ok_or(Unreached::Unavailable)?);
        poll_fn(|cx| channel.poll(cx, Session::poll_reply)).await?;
        Ok(channel)
    }

    /// Calls the session, and wakes the tasks that this affects.
    pub(super) fn with<T>(&self, call: impl FnOnce(&mut Session) -> T) -> T {
        let mut state = self.lock();
        let result = call(&mut state.session);
        self.wake_others(&mut state, None);
        result
    }

    /// Like [`Self::with`], and registers the calling task for `wake`.
    pub(super) fn with_task<T>(
        &self,
        cx: &Context<'_>,
        wake: SessionTask,
        call: impl FnOnce(&mut Session) -> T,
    ) -> T {
        let mut state = self.lock();
        let result = call(&mut state.session);
        self.wake_others(&mut state, Some((wake, cx)));
        result
    }

    /// The same for the task of a substream. Returns `None` if that has been replaced.
    pub(super) fn with_substream<T>(
        &self,
        cx: &Context<'_>,
        substream: SubstreamId,
        call: impl FnOnce(&mut Session) -> T,
    ) -> Option<T> {
        let mut state = self.lock();
        if !state.session.is_current(substream) {
            return None;
        }
        let result = call(&mut state.session);
        self.wake_others(
            &mut state,
            Some((SessionTask::Substream(substream.slot), cx)),
        );
        let opened: Vec<Opened> = std::iter::from_fn(|| state.session.poll_opened()).collect();
        drop(state);
        if let Some(accept) = &self.0.acceptor {
            for opened in opened {
                accept(self.channel(opened.channel), opened);
            }
        }
        Some(result)
    }

    /// The next QUIC datagram, while `urgent` is the current substream of its lane.
    pub(super) fn poll_datagram(&self, cx: &Context<'_>, urgent: SubstreamId) -> Poll<Vec<u8>> {
        let mut state = self.lock();
        if !state.session.is_current(urgent) {
            return Poll::Pending;
        }

        self.wake_others(&mut state, Some((SessionTask::Datagrams, cx)));
        state
            .session
            .poll_datagram()
            .map_or(Poll::Pending, Poll::Ready)
    }

    /// Waits until the paths need attention. Only one task may call this.
    pub(super) async fn changed(&self) {
        self.0.paths.notified().await;
    }

    pub(super) fn now(&self) -> Time {
        self.0.clock.now()
    }

    /// Wakes the affected tasks other than the `caller`, which is registered for later wakes.
    fn wake_others(&self, state: &mut MuxerState, caller: Option<(SessionTask, &Context<'_>)>) {
        while let Some(wake) = state.session.poll_wake() {
            if wake == SessionTask::Paths {
                self.0.paths.notify_one();
            } else if caller.is_none_or(|(own, _)| own != wake)
                && let Some(task) = state.tasks.get(&wake)
            {
                task.wake_by_ref();
            }
        }
        if let Some((own, cx)) = caller {
            let task = state.tasks.entry(own).or_insert_with(|| cx.waker().clone());
            task.clone_from(cx.waker());
        }
    }

    fn channel(&self, id: u32) -> Channel {
        Channel {
            muxer: self.clone(),
            id,
            account: None,
        }
    }

    fn lock(&self) -> MutexGuard<'_, MuxerState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl std::fmt::Debug for Muxer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Muxer").finish_non_exhaustive()
    }
}

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.with(|session| session.close(Cut::Stopping));
    }
}

impl Channel {
    /// Answers the peer's request to open this channel.
    pub(super) fn reply(&self, reply: Result<(), Unreached>) {
        self.muxer.with(|session| session.reply(self.id, reply));
    }

    /// Records all bytes sent from now on as `payload`.
    pub(super) fn counted(mut self, traffic: &Traffic, payload: Payload) -> Self {
        self.account = Some((traffic.clone(), payload));
        self
    }

    /// Waits until the channel is cut, without reading from it.
    pub(super) async fn until_cut(&self) -> io::Error {
        poll_fn(|cx| match self.poll(cx, Session::check) {
            Ok(()) => Poll::Pending,
            Err(cut) => Poll::Ready(error_of(cut)),
        })
        .await
    }

    fn poll<T>(&self, cx: &Context<'_>, call: impl FnOnce(&mut Session, u32) -> T) -> T {
        self.muxer
            .with_task(cx, SessionTask::Channel(self.id), |session| {
                call(session, self.id)
            })
    }
}

impl End for Channel {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        let to = to.memory()?;
        self.poll(cx, |session, id| session.read(id, to))
            .map_err(error_of)
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        let from = from.memory()?;
        let written = self.poll(cx, |session, id| session.write(self.muxer.now(), id, from));
        let count = ready!(written).map_err(error_of)?;
        if let Some((traffic, payload)) = &self.account {
            let bytes = count as u64;
            traffic.note(Payload { bytes, ..*payload });
        }
        Poll::Ready(Ok(count))
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.poll(cx, Session::finish).map_err(error_of))
    }

    fn check(&mut self) -> io::Result<()> {
        self.muxer
            .with(|session| session.check(self.id))
            .map_err(error_of)
    }
}

impl Drop for Channel {
    fn drop(&mut self) {
        let mut state = self.muxer.lock();
        state.session.remove(self.id);
        state.tasks.remove(&SessionTask::Channel(self.id));
        self.muxer.wake_others(&mut state, None);
    }
}

pub(super) fn error_of(cut: Cut) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionReset, cut)
}
