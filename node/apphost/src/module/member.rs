//! The [`World`] at a real node: an attachment to the application, its clients and a state file.

use std::{
    io::{self, Write as _},
    net::TcpListener,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use opus_apps::{AppKind, Spec};
use opus_core::codec;
use opus_ipc::{
    client::{Attachment, Client},
    message::{AppAttach, AppReport, AppShow, As, LeaseState, Port, Proto, WorkReport},
};
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::{interval, sleep},
};

use super::{
    clients::Clients,
    world::{Input, STATE_BYTES_MAX, World},
};
use crate::sys::process_cpu_time;

/// Maximum queued inputs. Overflow: the node buffers frames, or drops late ones.
const INPUTS_MAX: usize = 64;

/// Guest memory for each slot, bytes. The rest of a slot's memory is for this process and the
/// compiled code.
const MEMORY_PER_SLOT: usize = 96 << 20;

/// Fraction of a core for each slot.
const CORE_PER_SLOT: f64 = 0.1;

/// Interval between two `app.report` calls.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Options for attaching a program.
#[derive(Clone, Debug)]
pub(super) struct AttachOptions {
    /// The node's socket.
    pub(super) socket: PathBuf,
    /// The application, as `name` or `name.owner`.
    pub(super) app: String,
    /// The lease that the program runs under.
    pub(super) lease: Option<Vec<u8>>,
    /// Initial number of slots.
    pub(super) slots: usize,
    /// Path of the state file.
    pub(super) state: PathBuf,
}

/// A program's connection to its node.
#[derive(Debug)]
pub(super) struct Member {
    runtime: Handle,
    attachment: Arc<Attachment>,
    clients: Clients,
    inputs: mpsc::Receiver<Input>,
    end: watch::Receiver<bool>,
    slots: Arc<AtomicUsize>,
    state: PathBuf,
}

impl Member {
    /// Attaches to the application in the role that its kind requires: replica of a service, peer
    /// of a multi-sender application, or else sink. A service inherits its listener as standard
    /// input.
    pub(super) async fn attach(options: AttachOptions) -> anyhow::Result<Self> {
        let client = Client::connect(&[options.socket], "opus-apphost").await?;
        let app = options.app.clone();
        let view = client.call(&AppShow { app }).await?;
        let spec = Spec::from_cbor(&codec::encode(&view.spec))?;
        let port = (spec.kind == AppKind::Service)
            .then(opus_ipc::inherited_listener)
            .transpose()?;
        let number = port.as_ref().map(TcpListener::local_addr).transpose()?;
        let attach = AppAttach {
            app: options.app,
            role: match spec.kind {
                AppKind::Service => As::Replica,
                AppKind::MultiSender => As::Peer,
                AppKind::Multicast | AppKind::Unicast => As::Sink,
            },
            lease: options.lease,
            ports: number.map(|address| {
                let port = address.port();
                let proto = Proto::Tcp;
                vec![Port { proto, port }]
            }),
            resume: None,
        };
        let attachment = Arc::new(client.attach(attach).await?);
        let clients = Clients::new(Duration::from_millis(spec.sla.latency_ms.into()));
        let slots = Arc::new(AtomicUsize::new(options.slots.max(1)));
        let (program, inputs) = mpsc::channel(INPUTS_MAX);
        if let Some(port) = port {
            port.set_nonblocking(true)?;
            let port = tokio::net::TcpListener::from_std(port)?;
            tokio::spawn(clients.clone().accept(port, program.clone()));
            let (attachment, clients) = (Arc::clone(&attachment), clients.clone());
            tokio::spawn(report(client, attachment, clients, Arc::clone(&slots)));
        }
        tokio::spawn(forward_frames(Arc::clone(&attachment), program));
        tokio::spawn(track_slots(Arc::clone(&attachment), Arc::clone(&slots)));
        Ok(Self {
            runtime: Handle::current(),
            attachment,
            clients,
            inputs,
            end: watch_sigterm()?,
            slots,
            state: options.state,
        })
    }

    /// The clients of a service.
    pub(super) fn clients(&self) -> Clients {
        self.clients.clone()
    }

    /// Becomes `true` when the program is asked to exit.
    pub(super) fn ending(&self) -> watch::Receiver<bool> {
        self.end.clone()
    }
}

/// Returns a flag that becomes `true` on SIGTERM.
fn watch_sigterm() -> io::Result<watch::Receiver<bool>> {
    let (asked, end) = watch::channel(false);
    let mut term = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        term.recv().await;
        asked.send_replace(true);
        asked.closed().await;
    });
    Ok(end)
}

/// Forwards frames to the program until the stream ends.
async fn forward_frames(attachment: Arc<Attachment>, program: mpsc::Sender<Input>) {
    let credit = u32::try_from(INPUTS_MAX).unwrap_or(u32::MAX);
    let mut frames = attachment.frames(None, credit);
    while let Some(frame) = frames.next().await {
        match frame {
            Ok(frame) => {
                if program.send(Input::Frame(frame.data)).await.is_err() {
                    return;
                }
            }
            // The next call reopens the stream. The node terminates us if the lease is over.
            Err(_) => sleep(REPORT_INTERVAL).await,
        }
    }
}

/// Tracks the leased slots, which determine the memory limit.
async fn track_slots(attachment: Arc<Attachment>, slots: Arc<AtomicUsize>) {
    let Ok(mut leases) = attachment.leases().await else {
        return;
    };
    let mut held = std::collections::BTreeMap::new();
    while let Some(Ok(item)) = leases.next().await {
        match item.state {
            LeaseState::Active => {
                held.insert(item.lease.id, item.lease.slots);
            }
            // The remaining slots are reported as active again.
            LeaseState::Draining => {}
            LeaseState::Ended => {
                held.remove(&item.lease.id);
            }
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "whole slots, and a cast from float saturates"
        )]
        let sum = held.values().sum::<f64>() as usize;
        slots.store(sum.max(1), Ordering::Relaxed);
    }
}

/// Reports served requests and CPU load to the node.
#[expect(clippy::infinite_loop, reason = "until the process ends")]
async fn report(
    client: Client,
    attachment: Arc<Attachment>,
    clients: Clients,
    slots: Arc<AtomicUsize>,
) {
    let mut before = process_cpu_time();
    let mut seconds = interval(REPORT_INTERVAL);
    loop {
        seconds.tick().await;
        let [in_time, served] = clients.served();
        let now = process_cpu_time();
        let capacity =
            REPORT_INTERVAL.as_secs_f64() * CORE_PER_SLOT * slots.load(Ordering::Relaxed) as f64;
        let load = now
            .saturating_sub(std::mem::replace(&mut before, now))
            .as_secs_f64()
            / capacity;
        let work = WorkReport {
            period_ms: 1_000,
            served,
            in_time: in_time.min(served),
            hist: None,
            load: Some(load.min(1.0)),
        };
        let report = AppReport::work(attachment.attached().att, work);
        if client.call(&report).await.is_err() {
            sleep(REPORT_INTERVAL).await;
        }
    }
}

impl World for Member {
    fn receive(&mut self, wait: Option<Duration>) -> Input {
        let Self {
            runtime,
            inputs,
            end,
            ..
        } = self;
        let time = async {
            match wait {
                Some(wait) => sleep(wait).await,
                None => std::future::pending().await,
            }
        };
        runtime.block_on(async {
            tokio::select! {
                biased;
                _ = end.wait_for(|end| *end) => Input::End,
                Some(inputs) = inputs.recv() => inputs,
                () = time => Input::Timeout,
            }
        })
    }

    fn send(&mut self, frame: Bytes) -> bool {
        let sent = self.attachment.send(vec![frame], false);
        self.runtime.block_on(sent).is_ok()
    }

    fn answer(&mut self, client: i64, answer: Bytes) -> bool {
        self.clients.answer(client, answer)
    }

    fn load(&mut self) -> Vec<u8> {
        opus_text::file::read(&self.state, STATE_BYTES_MAX).unwrap_or_else(|error| {
            // The file is missing until the first `store`.
            if error.kind() != io::ErrorKind::NotFound {
                self.log(&format!("ignoring the stored state: {error}"));
            }
            Vec::new()
        })
    }

    fn store(&mut self, state: &[u8]) -> bool {
        state.len() <= STATE_BYTES_MAX && opus_keys::replace_file(&self.state, state, 0o666).is_ok()
    }

    fn log(&mut self, line: &str) {
        let line = opus_text::terminal::lines(line);
        // A closed log must not stop the program.
        drop(writeln!(io::stdout(), "{line}"));
    }

    fn memory(&self) -> usize {
        MEMORY_PER_SLOT.saturating_mul(self.slots.load(Ordering::Relaxed))
    }
}
