//! Runs a connection's task without needless wake-ups.
//!
//! The muxer and its substreams share the task, and wake it for every frame that passes between
//! them. tokio treats such a wake-up as a yield, and wakes a sleeping thread to steal the task.
//! Here the task is polled again at once instead. A wake-up of the muxer needs no further poll at
//! all if the muxer's turn in the current one is still to come.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::AcqRel},
    },
    task::{Context, Poll, Wake, Waker},
};

use futures::{FutureExt, future::BoxFuture, task::AtomicWaker};
use libp2p::core::muxing::{StreamMuxer, StreamMuxerEvent, StreamMuxerExt};

/// Polls in a row, before other tasks get a turn. An arriving frame takes two.
const POLLS_MAX: usize = 4;

/// Flags of [`TaskState::flags`].
const POLLING: u8 = 1;
const WOKEN: u8 = 2;
const MUXER_WOKEN: u8 = 4;

thread_local! {
    /// The wakers of the connection that this thread is polling.
    static CURRENT: RefCell<Option<Arc<Wakers>>> = const { RefCell::new(None) };
}

/// A muxer that does all of its pending work whenever it is polled, as yamux does.
#[derive(Debug)]
pub(super) struct Repolled<M>(pub(super) M);

#[derive(Default)]
struct TaskState {
    flags: AtomicU8,
    task: AtomicWaker,
}

struct Wakers {
    state: Arc<TaskState>,
    connection: Waker,
    muxer: Waker,
}

/// Sets a flag, and wakes the task unless it is being polled.
struct FlagWaker(Arc<TaskState>, u8);

/// Spawns the task of a connection.
pub fn spawn_connection(task: BoxFuture<'static, ()>) {
    drop(crate::task::spawn(repolled(task)));
}

fn repolled(mut task: BoxFuture<'static, ()>) -> impl Future<Output = ()> {
    let state = Arc::new(TaskState::default());
    let waker = |flag| Waker::from(Arc::new(FlagWaker(Arc::clone(&state), flag)));
    let (connection, muxer) = (waker(WOKEN), waker(MUXER_WOKEN));
    let wakers = Arc::new(Wakers {
        state,
        connection,
        muxer,
    });
    poll_fn(move |cx| {
        wakers.state.task.register(cx.waker());
        for _ in 0..POLLS_MAX {
            wakers.state.flags.swap(POLLING, AcqRel);
            CURRENT.set(Some(Arc::clone(&wakers)));
            let step = task.poll_unpin(&mut Context::from_waker(&wakers.connection));
            CURRENT.set(None);
            if step.is_ready() || wakers.state.flags.swap(0, AcqRel) == POLLING {
                return step;
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Calls `poll` with the muxer's waker, which clears the earlier wake-ups of the muxer. Outside a
/// connection's task, it passes on `cx`.
fn as_muxer<T>(cx: &mut Context<'_>, poll: impl FnOnce(&mut Context<'_>) -> T) -> T {
    let current = CURRENT.with_borrow(Clone::clone);
    let Some(wakers) = current.filter(|it| it.connection.will_wake(cx.waker())) else {
        return poll(cx);
    };
    wakers.state.flags.fetch_and(!MUXER_WOKEN, AcqRel);
    poll(&mut Context::from_waker(&wakers.muxer))
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.0.flags.fetch_or(self.1, AcqRel) & POLLING == 0 {
            self.0.task.wake();
        }
    }
}

impl<M: StreamMuxer + Unpin> StreamMuxer for Repolled<M> {
    type Substream = M::Substream;
    type Error = M::Error;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<M::Substream, M::Error>> {
        as_muxer(cx, |cx| self.0.poll_inbound_unpin(cx))
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<M::Substream, M::Error>> {
        self.0.poll_outbound_unpin(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<(), M::Error>> {
        self.0.poll_close_unpin(cx)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Result<StreamMuxerEvent, M::Error>> {
        as_muxer(cx, |cx| self.0.poll_unpin(cx))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
    };

    use futures::channel::oneshot;

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Relaxed);
        }
    }

    /// Polls a task that runs `step` with the number of each poll, and then waits as a muxer.
    /// Returns its polls, and the wake-ups of the runtime before and after the wait ends.
    fn run(step: fn(usize, &mut Context<'_>)) -> [usize; 3] {
        let (end, mut ended) = oneshot::channel::<()>();
        let [polls, wakes] = [(); 2].map(|()| Arc::new(Count::default()));
        let counted = Arc::clone(&polls);
        let task = poll_fn(move |cx| {
            let done = as_muxer(cx, |cx| ended.poll_unpin(cx).map(drop));
            step(counted.0.fetch_add(1, Relaxed), cx);
            done
        });
        let mut task = pin!(repolled(task.boxed()));
        let runtime = Waker::from(Arc::clone(&wakes));
        let mut cx = Context::from_waker(&runtime);
        assert!(task.as_mut().poll(&mut cx).is_pending());
        let (polls, before) = (polls.0.load(Relaxed), wakes.0.swap(0, Relaxed));
        drop(end);
        assert!(task.poll(&mut cx).is_ready());
        [polls, before, wakes.0.load(Relaxed)]
    }

    #[test]
    fn only_outside_wakes_reach_the_runtime() {
        let once = |poll, cx: &mut Context<'_>| {
            if poll == 0 {
                cx.waker().wake_by_ref();
            }
        };
        assert_eq!(run(once), [2, 0, 1]);
    }

    #[test]
    fn busy_task_yields() {
        assert_eq!(run(|_, cx| cx.waker().wake_by_ref()), [POLLS_MAX, 1, 1]);
    }

    #[test]
    fn polling_the_muxer_clears_only_its_own_wakes() {
        let cleared = |_, cx: &mut Context<'_>| {
            as_muxer(cx, |cx| cx.waker().wake_by_ref());
            as_muxer(cx, |_| ());
        };
        assert_eq!(run(cleared), [1, 0, 1]);
        let pending = |_, cx: &mut Context<'_>| as_muxer(cx, |cx| cx.waker().wake_by_ref());
        assert_eq!(run(pending)[0], POLLS_MAX);
        let foreign = |_, cx: &mut Context<'_>| {
            cx.waker().wake_by_ref();
            as_muxer(cx, |_| ());
        };
        assert_eq!(run(foreign)[0], POLLS_MAX);
    }
}
