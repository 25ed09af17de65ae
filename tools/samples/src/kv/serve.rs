//! Runs a replica, serving clients over TCP and replicating over Opus.
//!
//! Clients send one command per line: `GET key`, `PUT key value` or `DEL key`. The reply is `VALUE
//! ...`, `NONE`, `OK`, `FULL`, or `BAD` with a reason. A lagging replica replies `STALE`, and an
//! overloaded one `BUSY`. The client should then try another replica.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Limits, codec};
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{AppAttach, AppReport, As, Code, LeaseState, Port, Proto, Step, WorkReport},
};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
    sync::{Semaphore, mpsc},
    time::{Instant, interval, sleep, sleep_until},
};

use super::{Message, Store, TEXT_MAX};

/// Maximum concurrent clients. Further clients wait to be accepted.
const CLIENTS_MAX: usize = 1_024;
/// Interval between load reports and between digests.
const SECOND: Duration = Duration::from_secs(1);
/// Maximum queued messages. On overflow, anti-entropy delivers the dropped writes.
const MESSAGES_MAX: usize = 1_024;
/// The latency target from the spec.
const IN_TIME: Duration = Duration::from_millis(200);
/// Bucket bounds of the latency histogram, in milliseconds.
const STEPS_MS: [f64; 8] = [1.0, 2.0, 5.0, 10.0, 20.0, 50.0, 200.0, 60_000.0];
/// Decoding limits for a message, which must fit a frame's payload.
const MESSAGE_LIMITS: Limits = Limits {
    bytes: 64 << 10,
    depth: 8,
    items: 16_384,
    text_keys: true,
};

/// Replica settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// name or name.owner.
    pub app: String,
    /// Requests per second that one slot serves. Load is reported relative to it.
    pub capacity: u64,
    /// Maximum missed writes before the replica refuses clients.
    pub lag_max: u64,
    /// The lease id, if a node started the replica.
    pub lease: Option<Vec<u8>>,
}

/// The state shared by a replica's tasks.
#[derive(Debug)]
struct Replica {
    store: Mutex<Store>,
    messages: mpsc::Sender<Message>,
    lag_max: u64,
    served: AtomicU64,
    in_time: AtomicU64,
    /// Latency histogram over [`STEPS_MS`].
    steps: [AtomicU64; STEPS_MS.len()],
    slots: AtomicU64,
    /// Requests per second and slot.
    capacity: u64,
    /// Time when all admitted requests will be done.
    free_at: Mutex<Instant>,
}

/// Serves clients of `listener` until the node is gone or, for a leased replica, its slots end.
pub async fn serve(
    client: &Client,
    listener: TcpListener,
    options: Options,
) -> Result<(), CallError> {
    let port = listener.local_addr().map_or(0, |address| address.port());
    let attach = AppAttach {
        app: options.app.clone(),
        role: As::Replica,
        lease: options.lease.clone(),
        ports: Some(vec![Port {
            proto: Proto::Tcp,
            port,
        }]),
        resume: None,
    };
    let attachment = client.attach(attach).await?;
    let (messages, outbox) = mpsc::channel(MESSAGES_MAX);
    let replica = Arc::new(Replica {
        store: Mutex::new(Store::new(attachment.attached().id)),
        messages,
        lag_max: options.lag_max,
        served: AtomicU64::new(0),
        in_time: AtomicU64::new(0),
        steps: Default::default(),
        slots: AtomicU64::new(1),
        capacity: options.capacity.max(1),
        free_at: Mutex::new(Instant::now()),
    });
    let accepting = tokio::spawn(accept(listener, Arc::clone(&replica)));
    let ended = tokio::select! {
        ended = receive_messages(&attachment, &replica) => ended,
        ended = send_messages(&attachment, &replica, outbox) => ended,
        ended = report(client, &attachment, &replica) => ended,
        ended = track_leases(&attachment, &replica, options.lease.is_some()) => ended,
    };
    accepting.abort();
    ended
}

/// Handles messages from other replicas.
async fn receive_messages(attachment: &Attachment, replica: &Replica) -> Result<(), CallError> {
    let mut frames = attachment.frames(Some(0), 256);
    while let Some(frame) = frames.next().await {
        // Skip messages that are malformed or from another version.
        let Ok(message) = codec::decode::<Message>(&frame?.data, MESSAGE_LIMITS) else {
            continue;
        };
        let answers = replica.store().handle(message);
        for answer in answers {
            // The next digest repairs anything dropped here.
            drop(replica.messages.try_send(answer));
        }
    }
    Ok(())
}

/// Sends queued messages and periodic digests to the other replicas.
async fn send_messages(
    attachment: &Attachment,
    replica: &Replica,
    mut messages: mpsc::Receiver<Message>,
) -> Result<(), CallError> {
    let mut compares = interval(SECOND);
    loop {
        let message = tokio::select! {
            message = messages.recv() => match message {
                Some(message) => message,
                None => return Ok(()),
            },
            _ = compares.tick() => replica.store().digest(),
        };
        let sent = attachment.send(vec![Bytes::from(codec::encode(&message))], false);
        match sent.await {
            // The sender limit is reached. The others get this data through anti-entropy.
            Err(error) if error.fault().is_some_and(|fault| fault.code == Code::Busy) => {}
            sent => drop(sent?),
        }
    }
}

/// Reports the load every second, which the node uses to route clients.
async fn report(
    client: &Client,
    attachment: &Attachment,
    replica: &Replica,
) -> Result<(), CallError> {
    let mut seconds = interval(SECOND);
    loop {
        seconds.tick().await;
        let served = replica.served.swap(0, Ordering::Relaxed);
        let in_time = replica.in_time.swap(0, Ordering::Relaxed).min(served);
        let steps = STEPS_MS.iter().zip(&replica.steps);
        let steps = steps.map(|(&ms, answers)| Step(ms, answers.swap(0, Ordering::Relaxed)));
        let able = replica.able();
        let work = WorkReport {
            period_ms: 1_000,
            served,
            in_time,
            hist: Some(steps.collect()),
            load: Some((served as f64 / able as f64).min(1.0)),
        };
        let report = AppReport::work(attachment.attached().att, work);
        client.call(&report).await?;
    }
}

/// Tracks the replica's slots. Returns when a leased replica has none left.
async fn track_leases(
    attachment: &Attachment,
    replica: &Replica,
    is_leased: bool,
) -> Result<(), CallError> {
    let mut leases = attachment.leases().await?;
    let mut held = std::collections::BTreeMap::new();
    while let Some(item) = leases.next().await {
        let item = item?;
        match item.state {
            LeaseState::Active => {
                held.insert(item.lease.id, item.lease.slots);
            }
            // The remaining slots are announced again as active.
            LeaseState::Draining => {}
            LeaseState::Ended => {
                held.remove(&item.lease.id);
            }
        }
        if is_leased && held.is_empty() {
            return Ok(());
        }
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "whole slots, and a cast from float saturates"
        )]
        let slots = held.values().sum::<f64>() as u64;
        replica.slots.store(slots, Ordering::Relaxed);
    }
    Ok(())
}

async fn accept(listener: TcpListener, replica: Arc<Replica>) {
    let places = Arc::new(Semaphore::new(CLIENTS_MAX));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(SECOND / 10).await;
            continue;
        };
        let replica = Arc::clone(&replica);
        tokio::spawn(async move {
            // Errors only mean that the client has gone.
            drop(converse(stream, &replica).await);
            drop(place);
        });
    }
}

async fn converse(mut stream: TcpStream, replica: &Replica) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (read, mut write) = stream.split();
    let mut read = BufReader::new(read);
    let line_max = 2 * TEXT_MAX as u64 + 8;
    loop {
        let mut line = String::new();
        if (&mut read).take(line_max).read_line(&mut line).await? == 0 {
            return Ok(());
        }
        let began = Instant::now();
        if !replica.admit().await {
            write.write_all(b"BUSY\n").await?;
            continue;
        }
        let answer = replica.answer(line.trim_end());
        write.write_all(answer.as_bytes()).await?;
        replica.note(began.elapsed());
    }
}

impl Replica {
    fn store(&self) -> MutexGuard<'_, Store> {
        self.store.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the latency of a request.
    fn note(&self, took: Duration) {
        self.served.fetch_add(1, Ordering::Relaxed);
        if took <= IN_TIME {
            self.in_time.fetch_add(1, Ordering::Relaxed);
        }
        let took_ms = took.as_secs_f64() * 1e3;
        let step = STEPS_MS.iter().position(|&ms| took_ms <= ms);
        if let Some(answers) = step.and_then(|step| self.steps.get(step)) {
            answers.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the total capacity, in requests per second.
    fn able(&self) -> u64 {
        self.capacity * self.slots.load(Ordering::Relaxed).max(1)
    }

    /// Waits for the request's turn, emulating the capacity of the slots. Returns false if the
    /// reply would be late, since serving it would also delay others.
    async fn admit(&self) -> bool {
        let takes = SECOND / u32::try_from(self.able()).unwrap_or(u32::MAX);
        let start = {
            let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
            let start = (*free_at).max(Instant::now());
            if start.saturating_duration_since(Instant::now()) > IN_TIME {
                return false;
            }
            *free_at = start + takes;
            start
        };
        sleep_until(start).await;
        true
    }

    fn answer(&self, line: &str) -> String {
        let mut words = line.splitn(3, ' ');
        let (command, key, value) = (words.next(), words.next(), words.next());
        let Some(key) = key.filter(|key| !key.is_empty() && key.len() <= TEXT_MAX) else {
            return "BAD say GET key, PUT key value or DEL key\n".to_owned();
        };
        let mut store = self.store();
        if store.lag() > self.lag_max {
            return "STALE\n".to_owned();
        }
        let message = match (command, value) {
            (Some("GET"), None) => {
                let value = store.get(key);
                return value.map_or("NONE\n".to_owned(), |value| format!("VALUE {value}\n"));
            }
            (Some("PUT"), Some(value)) if value.len() <= TEXT_MAX => store.put(key, Some(value)),
            (Some("DEL"), None) => store.put(key, None),
            _ => return "BAD say GET key, PUT key value or DEL key\n".to_owned(),
        };
        let Some(message) = message else {
            return "FULL\n".to_owned();
        };
        // Anti-entropy repairs a dropped message.
        drop(self.messages.try_send(message));
        "OK\n".to_owned()
    }
}
