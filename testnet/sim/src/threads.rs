//! The simulator's only use of threads. Results never depend on the number of threads or on their
//! timing: work is split into independent tasks, whose results are read in a fixed order.

use std::{
    any::Any,
    collections::VecDeque,
    num::NonZeroUsize,
    panic::{self, AssertUnwindSafe},
    sync::{
        Arc, Condvar, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
};

/// Polls before a waiting thread sleeps: about 100 us. Waking a thread takes tens of microseconds,
/// which is as long as a task. Longer spinning would waste a busy machine's time.
const SPINS: u32 = 4_000;

/// Minimum items per thread in [`Threads::map`]. An item takes several microseconds, so fewer do
/// not pay for starting a thread.
const ITEMS_MIN: usize = 32;

/// Minimum nodes for a second thread. It slows down 300 dicast nodes, and speeds up 1,000.
const NODES_MIN: usize = 500;

/// The number of threads that a run may use, including the caller's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Threads(NonZeroUsize);

impl Default for Threads {
    fn default() -> Self {
        Self::ONE
    }
}

impl Threads {
    /// The calling thread alone.
    pub const ONE: Self = Self(NonZeroUsize::MIN);

    /// Returns `count` threads, or one if `count` is zero.
    pub fn new(count: usize) -> Self {
        NonZeroUsize::new(count).map_or(Self::ONE, Self)
    }

    /// The number of threads; at least 1.
    pub const fn get(self) -> usize {
        self.0.get()
    }

    /// Returns the threads that are useful for a network of `nodes` protocol nodes.
    pub(crate) const fn for_nodes(self, nodes: usize) -> Self {
        if nodes < NODES_MIN { Self::ONE } else { self }
    }

    /// Applies `work` to all items and returns the results in the same order.
    pub(crate) fn map<T: Sync, U: Send>(
        self,
        items: &[T],
        work: impl Fn(&T) -> U + Sync,
    ) -> Vec<U> {
        let map = |part: &[T]| part.iter().map(&work).collect::<Vec<U>>();
        let mut parts = items.chunks(items.len().div_ceil(self.get()).max(ITEMS_MIN));
        let first = parts.next().unwrap_or_default();
        thread::scope(|scope| {
            let others: Vec<_> = parts.map(|part| scope.spawn(|| map(part))).collect();
            let mut results = map(first);
            for other in others {
                let part = other.join();
                results.extend(part.unwrap_or_else(|cause| panic::resume_unwind(cause)));
            }
            results
        })
    }

    /// Applies `work` to all tasks and returns them in the same order. Unlike [`Self::map`], this
    /// balances a few long tasks of unequal length.
    pub(crate) fn each<T: Send + 'static>(self, tasks: Vec<T>, work: fn(&mut T)) -> Vec<T> {
        let pool = Pool::new(self.get().min(tasks.len()).saturating_sub(1), work);
        for task in tasks {
            pool.submit(task);
        }
        std::iter::from_fn(|| pool.collect()).collect()
    }
}

/// Worker threads that process tasks, which the owner collects in the order of submission.
///
/// The owner processes tasks too while it waits, so a run progresses even if no worker gets a core.
pub(crate) struct Pool<T> {
    shared: Arc<Shared<T>>,
    workers: Vec<JoinHandle<()>>,
}

struct Shared<T> {
    work: fn(&mut T),
    tasks: Mutex<Tasks<T>>,
    /// Raised when a task is submitted or the pool closes.
    submitted: Signal,
    /// Raised when a worker finishes a task.
    finished: Signal,
}

struct Tasks<T> {
    /// Tasks that no thread has started. They are the last entries of `results`.
    open: VecDeque<T>,
    /// One entry per uncollected task, filled when the task is finished. Bounded by the owner.
    results: VecDeque<Option<T>>,
    /// Number of the first entry of `results`.
    collected: usize,
    /// Tasks that workers have finished.
    by_workers: u64,
    /// The payload of a worker's panic, which the owner resumes.
    panic: Option<Box<dyn Any + Send>>,
    closed: bool,
}

/// A condition variable whose waiters spin before they sleep. Both counters change only under the
/// lock of the tasks. The alignment keeps a spinning thread off the lock's cache line.
#[derive(Default)]
#[repr(align(128))]
struct Signal {
    raised: AtomicU64,
    sleepers: AtomicU64,
    wake: Condvar,
}

impl<T: Send + 'static> Pool<T> {
    /// Starts `workers` threads that apply `work` to each task.
    pub(crate) fn new(workers: usize, work: fn(&mut T)) -> Self {
        let shared = Arc::new(Shared {
            work,
            tasks: Mutex::new(Tasks {
                open: VecDeque::new(),
                results: VecDeque::new(),
                collected: 0,
                by_workers: 0,
                panic: None,
                closed: false,
            }),
            submitted: Signal::default(),
            finished: Signal::default(),
        });
        let spawn = |_| {
            let shared = Arc::clone(&shared);
            thread::spawn(move || shared.serve())
        };
        let workers = (0..workers).map(spawn).collect();
        Self { shared, workers }
    }
}

impl<T> Pool<T> {
    /// Queues a task.
    pub(crate) fn submit(&self, task: T) {
        let mut tasks = self.shared.lock();
        tasks.open.push_back(task);
        tasks.results.push_back(None);
        self.shared.submitted.raise(tasks);
    }

    /// Returns the oldest task once it is finished, or `None` if all tasks were collected. Resumes
    /// the panic of a worker.
    pub(crate) fn collect(&self) -> Option<T> {
        let shared = &*self.shared;
        let mut tasks = shared.lock();
        loop {
            if let Some(cause) = tasks.panic.take() {
                drop(tasks);
                panic::resume_unwind(cause);
            }
            if let Some(task) = tasks.results.front_mut()?.take() {
                tasks.results.pop_front();
                tasks.collected += 1;
                return Some(task);
            }
            if let Some((number, mut task)) = tasks.start() {
                drop(tasks);
                (shared.work)(&mut task);
                tasks = shared.lock();
                tasks.finish(number, task);
            } else {
                tasks = shared.wait(&shared.finished, tasks);
            }
        }
    }

    /// Number of tasks that the workers, and not the owner, have processed.
    pub(crate) fn by_workers(&self) -> u64 {
        self.shared.lock().by_workers
    }
}

impl<T> Drop for Pool<T> {
    fn drop(&mut self) {
        let mut tasks = self.shared.lock();
        tasks.closed = true;
        self.shared.submitted.raise(tasks);
        for worker in self.workers.drain(..) {
            // A worker catches the panics of its tasks.
            drop(worker.join());
        }
    }
}

impl<T> Shared<T> {
    fn serve(&self) {
        let mut tasks = self.lock();
        while !tasks.closed {
            let Some((number, mut task)) = tasks.start() else {
                tasks = self.wait(&self.submitted, tasks);
                continue;
            };
            drop(tasks);
            let result = panic::catch_unwind(AssertUnwindSafe(|| (self.work)(&mut task)));
            tasks = self.lock();
            match result {
                Ok(()) => tasks.finish(number, task),
                Err(cause) => tasks.panic = Some(cause),
            }
            tasks.by_workers += 1;
            self.finished.raise(tasks);
            tasks = self.lock();
        }
    }

    /// Releases the lock until `signal` is raised. May return early.
    fn wait<'a>(
        &'a self,
        signal: &Signal,
        tasks: MutexGuard<'a, Tasks<T>>,
    ) -> MutexGuard<'a, Tasks<T>> {
        let seen = signal.raised.load(Ordering::Relaxed);
        let is_raised = || signal.raised.load(Ordering::Relaxed) != seen;
        drop(tasks);
        for _ in 0..SPINS {
            if is_raised() {
                break;
            }
            std::hint::spin_loop();
        }
        let tasks = self.lock();
        if is_raised() {
            return tasks;
        }
        signal.sleepers.fetch_add(1, Ordering::Relaxed);
        let tasks = signal.wake.wait(tasks);
        tasks.unwrap_or_else(PoisonError::into_inner)
    }

    fn lock(&self) -> MutexGuard<'_, Tasks<T>> {
        self.tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T> Tasks<T> {
    /// Takes the oldest open task, with its number.
    fn start(&mut self) -> Option<(usize, T)> {
        let number = self.collected + self.results.len() - self.open.len();
        Some((number, self.open.pop_front()?))
    }

    fn finish(&mut self, number: usize, task: T) {
        self.results[number - self.collected] = Some(task);
    }
}

impl Signal {
    /// Releases the lock and wakes all waiters.
    fn raise<T>(&self, tasks: MutexGuard<'_, Tasks<T>>) {
        self.raised.fetch_add(1, Ordering::Relaxed);
        let sleepers = self.sleepers.swap(0, Ordering::Relaxed);
        drop(tasks);
        if sleepers > 0 {
            self.wake.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn map_keeps_the_order_for_any_thread_count() {
        for (threads, items) in [(1, 1_000), (2, 0), (2, 3), (2, 1_001), (7, 5_000)] {
            let items: Vec<usize> = (0..items).collect();
            assert_eq!(Threads::new(threads).map(&items, |&item| item), items);
        }
    }

    #[test]
    fn pool_returns_tasks_in_the_order_of_submission() {
        for workers in [0, 1, 3] {
            let pool = Pool::new(workers, |task: &mut u64| *task *= 2);
            for round in 0..50 {
                (0..round).for_each(|task| pool.submit(task));
                let results: Vec<u64> = std::iter::from_fn(|| pool.collect()).collect();
                assert!(results.into_iter().eq((0..round).map(|task| task * 2)));
            }
        }
    }

    #[test]
    fn owner_and_worker_process_tasks_at_the_same_time() {
        let pool = Pool::new(1, |both: &mut Arc<Barrier>| {
            both.wait();
        });
        let both = Arc::new(Barrier::new(2));
        pool.submit(Arc::clone(&both));
        pool.submit(both);
        assert!(pool.collect().is_some() && pool.collect().is_some());
        assert_eq!(pool.by_workers(), 1);
    }

    #[test]
    #[should_panic(expected = "the task failed")]
    fn panic_of_a_worker_reaches_the_owner() {
        let pool = Pool::new(1, |started: &mut Arc<Barrier>| {
            started.wait();
            panic!("the task failed");
        });
        let started = Arc::new(Barrier::new(2));
        pool.submit(Arc::clone(&started));
        started.wait();
        pool.collect();
    }
}
