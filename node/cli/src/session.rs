//! The frame of the subcommands that run until they are stopped: `share`, `forward` and `bridge`.
//!
//! A session prints events, exits with 0 on SIGINT and SIGTERM, and waits for a node that restarts.
//! Its last event is always `ended`.

use std::{
    fs::File,
    io::{self, Write},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use clap::Args;
use opus_ipc::client::Client;
use serde_json::{Value, json};
use tokio::{
    sync::{mpsc, watch},
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{
    args::Global,
    connect::connect_with_retry,
    executor::{Signal, Signals, run_to_end},
    exit::{Exit, Failure},
    output::note,
};
use crate::sys::{AsFd, stdio};

/// Events that wait for a slow reader of standard output. Overflow: new events are dropped.
/// All clients of `forward` can be cut at once, and `limits.clients` defaults to 4,096.
const EVENTS_MAX: usize = 8_192;

/// Time for standard output to take the last events.
const LAST_EVENTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The patience with a node that restarts, unless the user gives one, seconds.
const PATIENCE_S: u64 = 120;

/// Pause between two searches for a node that has not started yet.
const SEARCH_PAUSE: Duration = Duration::from_millis(200);

/// Options of all sessions.
#[derive(Args, Clone, Debug)]
pub(super) struct SessionArgs {
    /// How long to wait for the node, in seconds [default: 0 at the start, 120 for a restart]
    #[arg(long, value_name = "S")]
    patience: Option<u64>,
}

impl SessionArgs {
    /// The patience with a node that restarts.
    pub(super) fn duration(&self) -> Duration {
        Duration::from_secs(self.patience.unwrap_or(PATIENCE_S))
    }

    /// The time for which the other end of a transfer may be silent. Its heartbeats may wait for a
    /// second behind data, so less would fail on a working line.
    pub(super) fn silence(&self) -> Duration {
        self.duration().max(Duration::from_secs(3))
    }

    /// Connects to the node, and waits for its start if `--patience` is given. `later`: the
    /// patience of the client.
    pub(super) async fn connect(
        &self,
        global: &Global,
        later: Duration,
    ) -> Result<Client, Failure> {
        let limit = Duration::from_secs(self.patience.unwrap_or(0));
        let started = Instant::now();
        let mut is_noted = false;
        loop {
            let failure = match connect_with_retry(global, later).await {
                Err(failure) if failure.exit == Exit::NoNode && started.elapsed() < limit => {
                    failure
                }
                done => return done,
            };
            if !std::mem::replace(&mut is_noted, true) {
                note(&format!("{}; waiting up to {limit:?}", failure.message));
            }
            sleep(SEARCH_PAUSE).await;
        }
    }
}

/// A running subcommand's access to its node, its events and its stop signal.
#[derive(Clone, Debug)]
pub(super) struct Session {
    global: Global,
    args: SessionArgs,
    /// Lines for standard output; `None` ends the writer.
    lines: mpsc::Sender<Option<String>>,
    is_stop_deferred: Arc<AtomicBool>,
    watches_limits: Arc<AtomicBool>,
    is_stopping: watch::Sender<bool>,
}

/// Runs `body` until it returns or a signal arrives, and then prints the event `ended`.
///
/// A signal drops `body`, unless it has called [`Session::defer_stop`]. Errors: those of `body`.
pub(super) fn run(
    global: &Global,
    args: &SessionArgs,
    body: impl AsyncFnOnce(&Session) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    run_to(io::stdout(), global, args, body)
}

/// Like [`run`], with the events on `output`.
pub(super) fn run_to(
    output: impl AsFd,
    global: &Global,
    args: &SessionArgs,
    body: impl AsyncFnOnce(&Session) -> Result<(), Failure>,
) -> Result<Exit, Failure> {
    run_to_end(async {
        let mut signals = Signals::stops()?;
        // A handle of its own, so that a blocked write holds no lock that the exit needs.
        let output = stdio::duplicate(output)?;
        let (lines, queue) = mpsc::channel(EVENTS_MAX);
        let writer = spawn_blocking(move || write_lines(queue, output));
        let session = Session {
            global: global.clone(),
            args: args.clone(),
            lines,
            is_stop_deferred: Arc::default(),
            watches_limits: Arc::default(),
            is_stopping: watch::Sender::new(false),
        };
        let mut signal = None;
        let done = tokio::select! {
            done = body(&session) => done,
            () = session.wait_for_stop(&mut signals, &mut signal) => Ok(()),
        };
        let why = match (&done, signal) {
            (Err(failure), _) => failure.message.clone(),
            (Ok(()), Some(signal)) => format!("stopped by {}", signal.name),
            (Ok(()), None) => "finished".to_owned(),
        };
        session.event("ended", json!({"why": why}), "");
        let written = async {
            drop(session.lines.send(None).await);
            writer.await
        };
        drop(timeout(LAST_EVENTS_TIMEOUT, written).await);
        done.map(|()| Exit::Done)
    })
}

/// Like [`run`], inside the node at `socket`. `stop` takes the place of the first signal, and
/// `on_event` that of standard output. The tasks of `body` end with it.
pub(super) fn run_in_node(
    socket: String,
    stop: impl Future<Output = ()>,
    mut on_event: impl FnMut(&Value),
    body: impl AsyncFnOnce(&Session) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (lines, mut queue) = mpsc::channel(EVENTS_MAX);
    let session = Session {
        global: Global {
            socket: Some(socket),
            json: true,
            ..Global::default()
        },
        args: SessionArgs { patience: None },
        lines,
        is_stop_deferred: Arc::default(),
        // The node reports its limits itself.
        watches_limits: Arc::new(true.into()),
        is_stopping: watch::Sender::new(false),
    };
    let events = async {
        while let Some(Some(line)) = queue.recv().await {
            on_event(&serde_json::from_str(&line).unwrap_or_default());
        }
    };
    let ends_at_once = async {
        stop.await;
        session.is_stopping.send_replace(true);
        !session.is_stop_deferred.load(Ordering::Relaxed)
    };
    run_to_end(async {
        tokio::select! {
            done = body(&session) => done,
            true = ends_at_once => Ok(()),
            () = events => Ok(()),
        }
    })
}

impl Session {
    /// Connects to the node. See [`SessionArgs::connect`].
    pub(super) async fn connect(&self) -> Result<Client, Failure> {
        let client = self.args.connect(&self.global, self.patience()).await?;
        if !self.watches_limits.swap(true, Ordering::Relaxed) {
            super::slowed::watch(&client, super::slowed::BOTH);
        }
        Ok(client)
    }

    /// Prints an event: with `--json` as one line with `fields`, otherwise as `text`, if any.
    ///
    /// Traffic matters more than its report, so a closed or blocked output only loses events.
    pub(super) fn event(&self, name: &str, fields: Value, text: &str) {
        let line = if self.global.json {
            event_line(name, fields)
        } else {
            super::naming::shown(text.trim_end()).into_owned()
        };
        if !line.is_empty() {
            drop(self.lines.try_send(Some(line + "\n")));
        }
    }

    /// Lets the subcommand shut down by itself. From this call on, the first signal completes the
    /// returned future, and only the second one ends the session.
    pub(super) fn defer_stop(&self) -> impl Future<Output = ()> + use<> {
        self.is_stop_deferred.store(true, Ordering::Relaxed);
        let mut is_stopping = self.is_stopping.subscribe();
        async move { drop(is_stopping.wait_for(|&is_stopping| is_stopping).await) }
    }

    /// How long to wait for the node to come back.
    pub(super) fn patience(&self) -> Duration {
        self.args.duration()
    }

    /// Returns when the subcommand must end at once. Stores the first signal in `first`.
    async fn wait_for_stop(&self, signals: &mut Signals, first: &mut Option<Signal>) {
        *first = Some(signals.next().await);
        if self.is_stop_deferred.load(Ordering::Relaxed) {
            self.is_stopping.send_replace(true);
            signals.next().await;
        }
    }
}

fn event_line(name: &str, mut fields: Value) -> String {
    if !fields.is_object() {
        fields = json!({});
    }
    fields["event"] = name.into();
    fields.to_string()
}

fn write_lines(mut queue: mpsc::Receiver<Option<String>>, mut to: File) {
    while let Some(Some(line)) = queue.blocking_recv() {
        drop(to.write_all(opus_text::terminal::lines(&line).as_bytes()));
    }
}
