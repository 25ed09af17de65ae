//! Spawns the node's tasks, and counts their panics.
//!
//! tokio ends a task that panics and keeps running, so neither an operator nor a test would notice.
//! A [`PanicWatch`] counts the panics of all tasks of one tokio runtime, however they were spawned,
//! and also those that are caught. Tests that run in parallel have a runtime each, so they see only
//! their own panics. A test starts a watch first, and calls [`PanicWatch::assert_none`] last.

use std::{
    fmt, panic,
    sync::{Mutex, MutexGuard, Once, OnceLock, PoisonError},
};

use futures::FutureExt;
use tokio::{
    runtime::{Handle, Id},
    task::JoinHandle,
};

/// One entry for each runtime with a panic. A daemon has one runtime.
static PANICS: Mutex<Vec<(Id, Panics)>> = Mutex::new(Vec::new());
/// See [`PanicWatch::include_threads`].
static OWNER_OF_THREADS: OnceLock<Id> = OnceLock::new();

/// Like [`tokio::spawn`], but boxes the future.
///
/// The compiler generates several hundred functions of tokio for each type of task. Boxed tasks
/// with the same output share them.
pub fn spawn<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task.boxed())
}

/// Reads the panics of one tokio runtime.
#[derive(Clone, Copy, Debug)]
pub struct PanicWatch(Id);

/// The panics of a runtime so far.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panics {
    /// Their number; at least 1.
    pub count: u64,
    /// Message and source location of the first. Later ones often follow from it.
    pub first: String,
}

impl PanicWatch {
    /// Watches the current runtime. The first call extends the process's panic hook, which must not
    /// be replaced afterwards.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn start() -> Self {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = panic::take_hook();
            panic::set_hook(Box::new(move |info| {
                record(info);
                previous(info);
            }));
        });
        Self(Handle::current().id())
    }

    /// Also counts the panics of threads outside any runtime. For a process with one runtime.
    pub fn include_threads(self) {
        OWNER_OF_THREADS.get_or_init(|| self.0);
    }

    /// The panics so far, if there were any.
    pub fn panics(self) -> Option<Panics> {
        let all = lock(&PANICS);
        let own = all.iter().find(|(runtime, _)| *runtime == self.0);
        own.map(|(_, panics)| panics.clone())
    }

    /// Fails a test if a task has panicked. Does nothing while the test itself unwinds, so `Drop`
    /// may call it.
    #[track_caller]
    pub fn assert_none(self) {
        if let Some(panics) = self.panics().filter(|_| !std::thread::panicking()) {
            panic!("{panics}");
        }
    }
}

impl fmt::Display for Panics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            1 => write!(f, "a task panicked: {}", self.first),
            count => write!(f, "{count} tasks panicked, the first: {}", self.first),
        }
    }
}

/// Locks `mutex` even after a holder has panicked, because a node outlives the panics of its tasks.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn record(info: &panic::PanicHookInfo<'_>) {
    /// A message may quote any amount of data.
    const MESSAGE_CHARS_MAX: usize = 200;
    let current = Handle::try_current().ok().map(|runtime| runtime.id());
    let Some(runtime) = current.or(OWNER_OF_THREADS.get().copied()) else {
        return;
    };
    let mut all = lock(&PANICS);
    if let Some((_, panics)) = all.iter_mut().find(|(other, _)| *other == runtime) {
        panics.count += 1;
        return;
    }
    let formatted = info.payload().downcast_ref().map(String::as_str);
    let text = formatted.or_else(|| info.payload().downcast_ref().copied());
    let message = text.and_then(|text| text.lines().next()).unwrap_or("?");
    let place = info.location().map_or_default(ToString::to_string);
    let first = format!("{message:.MESSAGE_CHARS_MAX$} at {place}");
    all.push((runtime, Panics { count: 1, first }));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_all_panics_of_its_own_runtime() {
        let [own, other] = [(); 2].map(|()| tokio::runtime::Runtime::new().unwrap());
        let unaffected = other.block_on(async { PanicWatch::start() });
        let watch = own.block_on(async {
            let watch = PanicWatch::start();
            spawn(async { panic!("planted") }).await.unwrap_err();
            let blocking = tokio::task::spawn_blocking(|| panic!("blocking"));
            blocking.await.unwrap_err();
            watch
        });
        let text = watch.panics().unwrap().to_string();
        assert!(text.starts_with("2 tasks panicked, the first: planted at "));
        assert!(panic::catch_unwind(|| watch.assert_none()).is_err());
        unaffected.assert_none();
    }
}
