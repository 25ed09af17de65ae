//! The world that a node gives: an attachment to the application, its clients, files.

use std::{
    fs,
    io::{self, Write as _},
    net::TcpListener,
    os::fd::AsFd as _,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use opus_apps::{Kind, Spec};
use opus_core::codec;
use opus_ipc::{
    client::{Attachment, Client},
    message::{AppAttach, AppReport, AppShow, As, LeaseState, Port, Proto},
};
use rustix::time::{ClockId, clock_gettime};
use tokio::{
    runtime::Handle,
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    time::{interval, sleep},
};

use crate::{
    clients::Clients,
    world::{Heard, STATE_BYTES_MAX, World},
};

/// What came and was not heard yet. Overflow: the node keeps it, or drops what is late.
const HEARD_MAX: usize = 64;

/// Of the memory that a slot allows, what the program may have. The rest is for this process, and
/// for the program's code.
const MEMORY_PER_SLOT: usize = 96 << 20;

/// Share of a core that a slot is.
const CORE_PER_SLOT: f64 = 0.1;

/// Between two words to the node on what clients got.
const REPORT: Duration = Duration::from_secs(1);

/// How a program is attached.
#[derive(Clone, Debug)]
pub struct Options {
    /// The node's socket.
    pub socket: PathBuf,
    /// name or name.owner.
    pub app: String,
    /// The lease that it runs in.
    pub lease: Option<Vec<u8>>,
    /// Slots at the start.
    pub slots: usize,
    /// Where its state is kept.
    pub state: PathBuf,
}

/// See the module.
#[derive(Debug)]
pub struct Member {
    runtime: Handle,
    attachment: Arc<Attachment>,
    clients: Clients,
    heard: mpsc::Receiver<Heard>,
    end: watch::Receiver<bool>,
    slots: Arc<AtomicUsize>,
    state: PathBuf,
}

impl Member {
    /// Attaches to the application: as a replica of a service, with the port that came as standard
    /// input; as a peer where all send; as a sink else.
    pub async fn attach(options: Options) -> anyhow::Result<Self> {
        let client = Client::connect(&[options.socket], "opus-apphost").await?;
        let app = options.app.clone();
        let view = client.call(&AppShow { app }).await?;
        let spec = Spec::from_cbor(&codec::encode(&view.spec))?;
        let port = (spec.kind == Kind::Service)
            .then(service_port)
            .transpose()?;
        let number = port.as_ref().map(TcpListener::local_addr).transpose()?;
        let attach = AppAttach {
            app: options.app,
            role: match spec.kind {
                Kind::Service => As::Replica,
                Kind::MultiSender => As::Peer,
                Kind::Multicast | Kind::Unicast => As::Sink,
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
        let (program, heard) = mpsc::channel(HEARD_MAX);
        if let Some(port) = port {
            port.set_nonblocking(true)?;
            let port = tokio::net::TcpListener::from_std(port)?;
            tokio::spawn(clients.clone().accept(port, program.clone()));
            let (attachment, clients) = (Arc::clone(&attachment), clients.clone());
            tokio::spawn(report(client, attachment, clients, Arc::clone(&slots)));
        }
        tokio::spawn(follow(Arc::clone(&attachment), program));
        tokio::spawn(count(Arc::clone(&attachment), Arc::clone(&slots)));
        Ok(Self {
            runtime: Handle::current(),
            attachment,
            clients,
            heard,
            end: asked_to_end()?,
            slots,
            state: options.state,
        })
    }

    /// The clients of a service.
    pub fn clients(&self) -> Clients {
        self.clients.clone()
    }

    /// Whether the program has been asked to end.
    pub fn ending(&self) -> watch::Receiver<bool> {
        self.end.clone()
    }
}

/// The listening socket that the node put in place of standard input.
fn service_port() -> anyhow::Result<TcpListener> {
    let handle = io::stdin().as_fd().try_clone_to_owned()?;
    let listener = TcpListener::from(handle);
    listener
        .local_addr()
        .context("a service has its listening socket as standard input")?;
    Ok(listener)
}

/// Becomes true with SIGTERM.
fn asked_to_end() -> io::Result<watch::Receiver<bool>> {
    let (asked, end) = watch::channel(false);
    let mut term = signal(SignalKind::terminate())?;
    tokio::spawn(async move {
        term.recv().await;
        asked.send_replace(true);
        asked.closed().await;
    });
    Ok(end)
}

/// Hands frames on. When the application is over here, nothing comes any more.
async fn follow(attachment: Arc<Attachment>, program: mpsc::Sender<Heard>) {
    let credit = u32::try_from(HEARD_MAX).unwrap_or(u32::MAX);
    let mut frames = attachment.frames(None, credit);
    while let Some(frame) = frames.next().await {
        match frame {
            Ok(frame) => {
                if program.send(Heard::Frame(frame.data)).await.is_err() {
                    return;
                }
            }
            // The next call begins anew; if the node wants us no more, it ends us.
            Err(_) => sleep(REPORT).await,
        }
    }
}

/// Follows the slots, which bound the memory.
async fn count(attachment: Arc<Attachment>, slots: Arc<AtomicUsize>) {
    let Ok(mut leases) = attachment.leases().await else {
        return;
    };
    let mut held = std::collections::BTreeMap::new();
    while let Some(Ok(item)) = leases.next().await {
        match item.state {
            LeaseState::Active => {
                held.insert(item.lease.id, item.lease.slots);
            }
            // Those that stay are said again.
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

/// Tells the node what clients got, and how busy that made us.
#[expect(clippy::infinite_loop, reason = "until the process ends")]
async fn report(
    client: Client,
    attachment: Arc<Attachment>,
    clients: Clients,
    slots: Arc<AtomicUsize>,
) {
    let used = || {
        let time = clock_gettime(ClockId::ProcessCPUTime);
        Duration::try_from(time).unwrap_or_default()
    };
    let (mut before, mut seconds) = (used(), interval(REPORT));
    loop {
        seconds.tick().await;
        let [in_time, served] = clients.served();
        let now = used();
        let able = REPORT.as_secs_f64() * CORE_PER_SLOT * slots.load(Ordering::Relaxed) as f64;
        let load = now
            .saturating_sub(std::mem::replace(&mut before, now))
            .as_secs_f64()
            / able;
        let report = AppReport {
            att: attachment.attached().att,
            period_ms: 1_000,
            served,
            in_time: in_time.min(served),
            hist: None,
            load: Some(load.min(1.0)),
        };
        if client.call(&report).await.is_err() {
            sleep(REPORT).await;
        }
    }
}

impl World for Member {
    fn hear(&mut self, wait: Option<Duration>) -> Heard {
        let Self {
            runtime,
            heard,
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
                _ = end.wait_for(|end| *end) => Heard::End,
                Some(heard) = heard.recv() => heard,
                () = time => Heard::Nothing,
            }
        })
    }

    fn say(&mut self, frame: Bytes) -> bool {
        let sent = self.attachment.send(vec![frame], false);
        self.runtime.block_on(sent).is_ok()
    }

    fn answer(&mut self, client: i64, answer: Bytes) -> bool {
        self.clients.answer(client, answer)
    }

    fn load(&mut self) -> Vec<u8> {
        // There is none before the first was stored.
        fs::read(&self.state).unwrap_or_default()
    }

    fn store(&mut self, state: &[u8]) -> bool {
        let fresh = self.state.with_extension("new");
        let store = || fs::write(&fresh, state).and_then(|()| fs::rename(&fresh, &self.state));
        state.len() <= STATE_BYTES_MAX && store().is_ok()
    }

    fn log(&mut self, line: &str) {
        // Who closed the log does not want it.
        drop(writeln!(io::stdout(), "{line}"));
    }

    fn memory(&self) -> usize {
        MEMORY_PER_SLOT.saturating_mul(self.slots.load(Ordering::Relaxed))
    }
}
