//! Keeps the copy of one store running: opens its file, and replaces it if it is damaged.

use std::{
    io,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use futures::FutureExt;
use opus_core::Backoff;
use opus_ipc::message::Fault;
use tokio::{sync::watch, time::timeout};

use crate::{
    app::{StoreApp, StoreId},
    environment::{Environment, Task, blocking},
    host::{AppWatch, RunningCopy},
    storage::{Disk, is_damage},
    wire::unavailable,
};

/// Pauses before a failed copy starts again. Each start reads the whole file.
const RETRY_DELAY: Backoff = Backoff::from_millis(500, 16_000);

/// The task of one copy.
pub(crate) struct Keeper {
    app: watch::Sender<Option<Arc<StoreApp>>>,
    is_wanted: watch::Sender<bool>,
    is_loaded: Arc<AtomicBool>,
    state: watch::Receiver<CopyState>,
    task: Task,
}

#[derive(Clone, Default)]
pub(crate) struct CopyState {
    host: Option<Arc<RunningCopy>>,
    /// Why the copy does not run, or why it has begun anew.
    problem: Option<String>,
}

struct KeeperTask {
    env: Arc<dyn Environment>,
    store: StoreId,
    app: AppWatch,
    is_wanted: watch::Receiver<bool>,
    /// Whether a restore has written to the file.
    is_loaded: Arc<AtomicBool>,
    /// Whether the file has shrunk since the copy last ran.
    has_shrunk: bool,
    state: watch::Sender<CopyState>,
}

impl Keeper {
    /// Without `app`, or with its version 0, no spec names the copy yet.
    pub(crate) fn start(
        env: Arc<dyn Environment>,
        store: StoreId,
        app: Option<Arc<StoreApp>>,
    ) -> Self {
        let (app, is_wanted) = (watch::Sender::new(app), watch::Sender::new(true));
        let task = KeeperTask {
            env,
            store,
            app: app.subscribe(),
            is_wanted: is_wanted.subscribe(),
            is_loaded: Arc::default(),
            has_shrunk: false,
            state: watch::Sender::default(),
        };

        Self {
            state: task.state.subscribe(),
            is_loaded: Arc::clone(&task.is_loaded),
            task: Task::spawn(task.run()),
            app,
            is_wanted,
        }
    }

    pub(crate) fn set_app(&self, app: &Arc<StoreApp>) {
        self.app.send_replace(Some(Arc::clone(app)));
    }

    /// The file is then deleted if the copy stops before a spec has named it.
    pub(crate) fn mark_loaded(&self) {
        self.is_loaded.store(true, Ordering::Relaxed);
    }

    pub(crate) fn stop(&self) {
        self.is_wanted.send_replace(false);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.task.has_ended()
    }

    pub(crate) fn state(&self) -> watch::Receiver<CopyState> {
        self.state.clone()
    }
}

impl CopyState {
    /// Errors: `unavailable`, with the cause.
    pub(crate) fn host(&self) -> Result<Arc<RunningCopy>, Fault> {
        let cause = self.problem.as_deref().unwrap_or("it is opening the store");
        self.host.clone().ok_or_else(|| unavailable(cause))
    }

    pub(crate) const fn is_starting(&self) -> bool {
        self.host.is_none() && self.problem.is_none()
    }

    /// Whether the copy has all that a leader has sent it.
    pub(crate) fn is_whole(&self) -> bool {
        self.host.as_ref().is_some_and(|host| host.is_whole())
    }

    /// Why the copy has no data.
    pub(crate) fn problem(&self) -> Option<String> {
        let has_data = self.host.as_ref().is_some_and(|host| host.has_data());
        self.problem.clone().filter(|_| !has_data)
    }
}

impl KeeperTask {
    async fn run(mut self) {
        self.keep_running().await;

        // Each attempt at a restore has another group, so their files would fill the disk.
        let is_staged = self
            .app
            .borrow()
            .as_ref()
            .is_none_or(|app| app.version == 0);
        if is_staged && self.is_loaded.load(Ordering::Relaxed) {
            let (env, store) = (Arc::clone(&self.env), self.store);
            if let Err(error) = blocking(&*self.env, move || env.delete_file(store)).await {
                let warning = format!("cannot delete the file of an abandoned restore: {error}");
                self.env.warn(warning);
            }
        }
    }

    async fn keep_running(&mut self) {
        let mut delay = RETRY_DELAY.min;
        loop {
            let started_at = self.env.now();
            let Err(error) = self.run_once().await else {
                return;
            };
            self.report(self.explain(&error).await);

            let is_planned = error.kind() == io::ErrorKind::Interrupted;
            if is_planned || self.env.now().saturating_sub(started_at) > 4 * RETRY_DELAY.max {
                delay = RETRY_DELAY.min;
            }
            let stopped = self.is_wanted.wait_for(|is_wanted| !is_wanted);
            if timeout(delay, stopped).await.is_ok() {
                return;
            }
            delay = RETRY_DELAY.after(delay);
        }
    }

    /// Returns when the copy is no longer wanted.
    async fn run_once(&mut self) -> io::Result<()> {
        if !self.has_shrunk && self.env.check_size(self.store).is_err() {
            self.shrink().await?;
            self.has_shrunk = true;
        }
        let disk = self.open().await?;
        self.has_shrunk = false;

        let result = Box::pin(self.run_on(&disk)).await;
        let result = result.map_err(|error| disk.failure().unwrap_or(error));

        let closed = blocking(&*self.env, move || {
            disk.close();
            Ok(())
        });
        result.and(closed.await)
    }

    /// A file keeps the size that it had under a higher quota.
    async fn shrink(&self) -> io::Result<()> {
        let (env, store) = (Arc::clone(&self.env), self.store);
        let shrunk = blocking(&*self.env, move || {
            if !env.has_file(store) {
                return Ok(());
            }
            let file = env.open_file(store)?;
            Disk::open(env, file)?.shrink()
        });
        shrunk.await
    }

    /// Errors: [`io::ErrorKind::Unsupported`] if this node begins no copy.
    async fn open(&self) -> io::Result<Arc<Disk>> {
        let (env, store, app) = (Arc::clone(&self.env), self.store, self.app.borrow().clone());
        let has_file = blocking(&*self.env, move || Ok(env.has_file(store))).await?;

        if !has_file && let Some(app) = &app {
            let consent = if app.table.has_host(self.env.me()) {
                self.env
                    .consent(store.overlay, app.owner, app.table.bytes_max)
                    .await
            } else {
                Err("it has no copy".to_owned())
            };
            consent.map_err(|cause| io::Error::new(io::ErrorKind::Unsupported, cause))?;
        }

        let env = Arc::clone(&self.env);
        let opened = blocking(&*self.env, move || {
            env.check_size(store)?;
            let file = env.open_file(store)?;
            Disk::open(env, file)
        });
        opened.await
    }

    async fn run_on(&self, disk: &Arc<Disk>) -> io::Result<()> {
        let panicked = |_| io::Error::other("it has caused a panic");
        let host = RunningCopy::start(Arc::clone(&self.env), self.store, disk, self.app.clone());
        let host = AssertUnwindSafe(host).catch_unwind().await;
        let host = Arc::new(host.map_err(panicked)??);
        self.state
            .send_modify(|state| state.host = Some(Arc::clone(&host)));

        let mut is_wanted = self.is_wanted.clone();
        let result = tokio::select! {
            biased;
            _ = is_wanted.wait_for(|is_wanted| !is_wanted) => Ok(()),
            failure = AssertUnwindSafe(host.run()).catch_unwind() => {
                Err(failure.unwrap_or_else(panicked))
            }
        };

        self.state.send_modify(|state| state.host = None);
        host.stop().await;
        result
    }

    /// Sets a damaged file aside, so that the next start begins a new copy.
    async fn explain(&self, error: &io::Error) -> String {
        if error.kind() == io::ErrorKind::StorageFull {
            return "its disk is full; free some space there".to_owned();
        } else if matches!(
            error.kind(),
            io::ErrorKind::Unsupported | io::ErrorKind::QuotaExceeded | io::ErrorKind::Interrupted
        ) {
            return error.to_string();
        } else if !is_damage(error) {
            return format!("its copy has stopped: {error}");
        }

        let (env, store) = (Arc::clone(&self.env), self.store);
        match blocking(&*self.env, move || env.set_aside(store)).await {
            Ok(()) => format!("its file was damaged ({error}), and is set aside"),
            Err(cause) => format!("its file is damaged ({error}), and cannot be moved: {cause}"),
        }
    }

    fn report(&self, problem: String) {
        let app = self.app.borrow().clone();
        if self.state.borrow().problem.as_ref() != Some(&problem)
            && let Some(app) = app.filter(|app| app.table.has_host(self.env.me()))
        {
            let name = app.name();
            self.env.warn(format!(
                "this node is a host of the store of {name}, but {problem}"
            ));
        }
        self.state
            .send_modify(|state| state.problem = Some(problem));
    }
}
