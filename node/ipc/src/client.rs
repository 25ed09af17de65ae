//! The client side: calls, streams, and attachments that survive reconnects.
//!
//! A [`Client`] holds one connection. If it is lost, the next call reconnects with exponential
//! backoff for up to [`Config::patience`]. A call in flight fails with [`CallError::Lost`] and is
//! never retried, because the node may have executed it. An [`Attachment`] reattaches
//! automatically, and its [`Frames`] resume after the last received frame (feature `resume`).
//!
//! A [`Sender`] and a [`Receiver`] go further: across restarts of either node, each message of a
//! complete application arrives, or the receiver reports a gap.

mod attachment;
mod batch;
mod calls;
mod connection;
mod dial;
mod forward;
mod items;
mod receive;
mod received;
mod receiver;
mod retry;
mod sealed;
mod send;
mod sender;
mod spec;
mod state;
mod stream;
mod tracker;

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Backoff, Malformed};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    time::Instant,
};

pub use self::{
    attachment::Attachment,
    batch::Batch,
    dial::{Dial, Dialling, DiallingSocket, Io, Local, Paths},
    forward::TunnelEvents,
    items::Items,
    receive::{Frames, Messages},
    receiver::Receiver,
    retry::retry,
    send::SendOptions,
    sender::{SendTotals, Sender},
    stream::Mismatch,
    tracker::{Arrival, Counts, Warning},
};
use self::{
    connection::{Connection, Opened, PendingCall},
    dial::Once,
};
use crate::{
    body::{Body, Raw},
    message::{
        Code, Fault, Hello, Welcome,
        frame::{Named, common, params as encoded},
    },
    method::{Call, Method, Watch},
    wire::ReadError,
};

/// The oldest node that the client works with is the one that it was released with.
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Default initial credit of a stream in protocol version 1.
const CREDIT: u32 = 64;

/// Client settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// The program's name, for the node's log and `status`.
    pub app: String,
    /// Delay before the first redial. It doubles with each attempt.
    pub pause: Duration,
    /// Maximum delay between dials.
    pub pause_max: Duration,
    /// Maximum time to keep redialling, or to wait for a spec to reach the node.
    pub patience: Duration,
    /// Whether to connect to a node that is older than this crate, which may ignore parameters
    /// and lack methods. For programs that only inspect or stop the node.
    pub any_version: bool,
}

impl Config {
    /// Returns the defaults: a backoff from 0.1 to 2 s, for up to a minute.
    pub fn new(app: impl Into<String>) -> Self {
        Self {
            app: app.into(),
            pause: Duration::from_millis(100),
            pause_max: Duration::from_secs(2),
            patience: Duration::from_secs(60),
            any_version: false,
        }
    }
}

/// An error from connecting to a node.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The endpoint is unreachable.
    #[error("no node answers at {at}: {error}")]
    NoNode {
        /// The endpoint.
        at: String,
        /// The last attempt's error.
        error: std::io::Error,
    },
    /// The node refused the connection.
    #[error("the node refused the connection: {0}")]
    Refused(Fault),
    /// The node is older than this crate. No call was made.
    #[error(
        "the node runs version {version}, and this program needs {VERSION} or later; \
         restart the node, after upgrading opus-node if necessary"
    )]
    OlderNode {
        /// The node's version.
        version: String,
    },
    /// The other end does not speak the protocol.
    #[error("the other end does not speak opus-ipc/1: {0}")]
    Protocol(ReadError),
}

/// An error from a call.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// The node returned a fault.
    #[error(transparent)]
    Fault(#[from] Fault),
    /// The connection closed during the call. The node may or may not have executed it.
    #[error(
        "the connection to the node was lost{}",
        .0.as_ref().map_or_default(|fault| format!(": {fault}"))
    )]
    Lost(Option<Fault>),
    /// Reconnecting failed within [`Config::patience`].
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The reply does not match the method's result type.
    #[error("invalid reply from the node: {0}")]
    Malformed(#[from] Malformed),
}

impl CallError {
    /// Returns the fault that the node sent, if any.
    pub fn fault(&self) -> Option<&Fault> {
        match self {
            Self::Fault(fault) | Self::Connect(ConnectError::Refused(fault)) => Some(fault),
            Self::Lost(fault) => fault.as_ref(),
            Self::Connect(_) | Self::Malformed(_) => None,
        }
    }

    /// Whether the error may be due to a restart of the node, or to a spec that is on its way.
    /// [`Client::may_retry`] also rules out a retired application.
    pub fn is_transient(&self) -> bool {
        let Self::Fault(fault) = self else {
            return matches!(self, Self::Lost(_));
        };
        matches!(fault.code, Code::Unavailable | Code::NotFound | Code::Busy)
    }
}

/// A connection to a node. Clones share it, and dropping the last clone closes it.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    dial: Box<dyn Dial>,
    config: Config,
    /// Locked while dialling, so that concurrent calls share one attempt.
    link: tokio::sync::Mutex<Redial>,
    /// The most recent connection, for callers that must not wait for a dial.
    latest: Mutex<Arc<Connection>>,
    /// Maximum time to wait for a restarting node.
    patience: Mutex<Duration>,
}

/// The connection, and the attempts to replace it once it is lost.
#[derive(Debug)]
struct Redial {
    connection: Arc<Connection>,
    /// The times of the first and the latest failed dial. They outlast a cancelled call, so that a
    /// caller that polls with a timeout runs out of patience too.
    failed: Option<(Instant, Instant)>,
}

impl Client {
    /// Connects to the first of `paths` that accepts. Fails at once if none does.
    pub async fn connect(paths: &[PathBuf], app: &str) -> Result<Self, ConnectError> {
        let dial = Paths::new(paths.to_vec());
        Self::with(Box::new(dial), Config::new(app)).await
    }

    /// Like [`Client::connect`], with [`Config::any_version`].
    pub async fn connect_any_version(paths: &[PathBuf], app: &str) -> Result<Self, ConnectError> {
        let mut config = Config::new(app);
        config.any_version = true;
        Self::with(Box::new(Paths::new(paths.to_vec())), config).await
    }

    /// Uses a transport that is already open. Such a client cannot reconnect.
    pub async fn over<T>(io: T, app: &str) -> Result<Self, ConnectError>
    where
        T: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        let mut config = Config::new(app);
        config.patience = Duration::ZERO;
        Self::with(Box::new(Once::new(io)), config).await
    }

    /// Connects through a custom transport.
    pub async fn with(dial: Box<dyn Dial>, config: Config) -> Result<Self, ConnectError> {
        let link = dial_once(&*dial, &config).await?;
        Ok(Self {
            inner: Arc::new(Inner {
                dial,
                patience: Mutex::new(config.patience),
                config,
                latest: Mutex::new(Arc::clone(&link)),
                link: tokio::sync::Mutex::new(Redial {
                    connection: link,
                    failed: None,
                }),
            }),
        })
    }

    /// Returns the node's WELCOME from the most recent connection.
    pub fn welcome(&self) -> Welcome {
        lock(&self.inner.latest).welcome.clone()
    }

    /// Whether the node announced `feature` on the most recent connection.
    pub fn has_feature(&self, feature: &str) -> bool {
        let latest = lock(&self.inner.latest);
        latest.welcome.features.iter().any(|name| name == feature)
    }

    /// Sets how long calls wait for a restarting node, for this client and its clones. The first
    /// attach still waits [`Config::patience`] for its spec.
    pub fn set_patience(&self, patience: Duration) {
        *lock(&self.inner.patience) = patience;
    }

    /// Waits until the most recent connection is lost. The next call reconnects.
    pub async fn lost(&self) {
        let latest = Arc::clone(&lock(&self.inner.latest));
        latest.until_closed().await;
    }

    /// Calls a method and waits for its result.
    pub async fn call<M: Call>(&self, params: &M) -> Result<M::Answer, CallError> {
        let link = self.link().await?;
        call_on(&link, params, None).await
    }

    /// Starts a call without waiting for its reply. Calls reach the node in the order in which they
    /// start, so a program can pipeline batches.
    pub async fn begin<M: Call>(&self, params: &M) -> Result<Answer<M::Answer>, CallError> {
        let link = self.link().await?;
        begin_on(&link, params).await
    }

    /// Like [`Client::call`], but the node fails the call with `deadline` after `limit`.
    pub async fn call_within<M: Call>(
        &self,
        params: &M,
        limit: Duration,
    ) -> Result<M::Answer, CallError> {
        let link = self.link().await?;
        let limit = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        call_on(&link, params, Some(limit)).await
    }

    /// Opens a stream. If the node refuses it, [`Items::next`] returns the fault.
    pub async fn watch<M: Watch>(&self, params: &M) -> Result<Items<M::Item>, CallError> {
        let link = self.link().await?;
        let items = watch_on(&link, params)?;
        Ok(items.keeping(self.clone()))
    }

    /// Calls a method by name, with an encoded map of parameters.
    pub async fn call_raw(&self, method: &str, params: Raw) -> Result<Raw, CallError> {
        let link = self.link().await?;
        link.call(named(method), params).await
    }

    /// Opens a stream by name, with an encoded map of parameters.
    pub async fn watch_raw(&self, method: &str, params: Raw) -> Result<Items<Raw>, CallError> {
        let link = self.link().await?;
        let opened = open_on(&link, named(method), params)?;
        let items = Items::new(link, opened, |item| Ok(Raw(item.clone())));
        Ok(items.keeping(self.clone()))
    }

    fn patience(&self) -> Duration {
        *lock(&self.inner.patience)
    }

    /// Returns the connection, reconnecting with backoff if it was lost.
    async fn link(&self) -> Result<Arc<Connection>, CallError> {
        let Inner { dial, config, .. } = &*self.inner;
        let mut link = self.inner.link.lock().await;
        if !link.connection.is_closed() {
            return Ok(Arc::clone(&link.connection));
        }
        link.failed
            .take_if(|(_, latest)| latest.elapsed() > config.pause_max.saturating_mul(2));
        let mut pause = config.pause;
        loop {
            let error = match dial_once(&**dial, config).await {
                Ok(new) => {
                    *lock(&self.inner.latest) = Arc::clone(&new);
                    (link.connection, link.failed) = (Arc::clone(&new), None);
                    return Ok(new);
                }
                Err(error) => error,
            };
            let now = Instant::now();
            let first = link.failed.map_or(now, |(first, _)| first);
            let left = self.patience().saturating_sub(now - first);
            link.failed = (!left.is_zero()).then_some((first, now));
            if left.is_zero() {
                return Err(error.into());
            }
            tracing::debug!(%error, ?pause, "reconnecting");
            tokio::time::sleep(pause.min(left)).await;
            pause = Backoff::new(config.pause, config.pause_max).after(pause);
        }
    }
}

/// The pending reply to a call. Dropping it cancels the call.
#[derive(Debug)]
pub struct Answer<A> {
    pending: PendingCall,
    read: fn(&Bytes) -> Result<A, Malformed>,
}

impl<A> Answer<A> {
    /// Waits for the reply.
    pub async fn wait(self) -> Result<A, CallError> {
        Ok((self.read)(&self.pending.answer().await?.0)?)
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.link.get_mut().connection.close(None);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder of this lock panics")
}

async fn dial_once(dial: &dyn Dial, config: &Config) -> Result<Arc<Connection>, ConnectError> {
    let io = dial.dial().await.map_err(|error| ConnectError::NoNode {
        at: dial.name(),
        error,
    })?;
    let link = Connection::open(io, &Hello::new(&config.app)).await?;

    let version = link.welcome.version.clone();
    if !config.any_version && numbers(&version) < numbers(VERSION) {
        link.close(None);
        return Err(ConnectError::OlderNode { version });
    }
    Ok(link)
}

/// The major, minor and patch number of a version.
fn numbers(version: &str) -> Vec<u64> {
    let parts = version.split(|letter: char| !letter.is_ascii_digit());
    parts.flat_map(str::parse::<u64>).take(3).collect()
}

async fn begin_on<M: Call>(
    link: &Arc<Connection>,
    params: &M,
) -> Result<Answer<M::Answer>, CallError> {
    let method = Named::Known(M::METHOD);
    Ok(Answer {
        pending: link.begin(method, encoded(params, None)).await?,
        read: M::Answer::read,
    })
}

async fn call_on<M: Call>(
    link: &Arc<Connection>,
    params: &M,
    deadline_ms: Option<u64>,
) -> Result<M::Answer, CallError> {
    let result = link
        .call(Named::Known(M::METHOD), encoded(params, deadline_ms))
        .await?;
    Ok(M::Answer::read(&result.0)?)
}

fn watch_on<M: Watch>(link: &Arc<Connection>, params: &M) -> Result<Items<M::Item>, CallError> {
    let opened = open_on(link, Named::Known(M::METHOD), encoded(params, None))?;
    Ok(Items::new(Arc::clone(link), opened, M::Item::read))
}

fn open_on(link: &Arc<Connection>, method: Named, params: Raw) -> Result<Opened, CallError> {
    let asked = common(&params.0).ok().and_then(|common| common.credit);
    let most = u32::try_from(link.welcome.limits.credit).unwrap_or(u32::MAX);
    let window = asked
        .map_or(CREDIT, |n| u32::try_from(n).unwrap_or(u32::MAX))
        .min(most);
    link.stream(method, params, window)
}

fn named(method: &str) -> Named {
    Method::parse(method).map_or_else(|| Named::Unknown(method.to_owned()), Named::Known)
}
