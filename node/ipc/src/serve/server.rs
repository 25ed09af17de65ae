//! Accepts, limits and drains the connections of one node.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, Weak,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::BytesMut;
use tokio::{
    io::{AsyncRead, AsyncWrite, copy_bidirectional, duplex},
    sync::oneshot,
    time::Duration,
};

use super::{
    About, Budget, Config, Conn, Notice, Peer, Roles, Service,
    connection::{drive, hello, turn_away},
    shared::SharedConnection,
    state::Closing,
};
use crate::{
    message::{Code, FromNode, Goaway, LimitsSaid, Role, Welcome, frame::VERSION},
    method::FEATURES,
    tunnel::Tunnel,
    wire::{FRAME_MAX, HELLO_MAX, PAYLOAD_MAX, ReadError, Reader, Refusal},
};

/// Buffer size in each direction between a tunnel and a borrowed transport, bytes.
const PIPE: usize = 64 << 10;

/// Serves connections. Clones share the same state.
#[derive(Clone)]
pub struct Server {
    inner: Arc<Inner>,
}

struct Inner {
    service: Arc<dyn Service>,
    about: About,
    config: Config,
    budget: Budget,
    registry: Mutex<ConnectionRegistry>,
}

/// The open connections, at most `connections_max`. Further connections are refused.
#[derive(Default)]
struct ConnectionRegistry {
    taken: usize,
    /// Connections per user that is not admin.
    per_user: BTreeMap<User, usize>,
    open: BTreeMap<u64, Weak<SharedConnection>>,
    going: Option<Goaway>,
}

impl std::fmt::Debug for Server {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Server")
            .field("about", &self.inner.about)
            .finish_non_exhaustive()
    }
}

impl Server {
    /// Creates a server with the default limits and its own budget.
    pub fn new(service: Arc<dyn Service>, about: About) -> Self {
        Self::with(service, about, Config::default(), Budget::default())
    }

    /// Creates a server with custom limits and a budget that may be shared.
    pub fn with(service: Arc<dyn Service>, about: About, config: Config, budget: Budget) -> Self {
        let registry = Mutex::default();
        Self {
            inner: Arc::new(Inner {
                service,
                about,
                config,
                budget,
                registry,
            }),
        }
    }

    /// Serves one connection until it ends.
    pub async fn serve<IO>(&self, io: IO, peer: Peer)
    where
        IO: AsyncRead + AsyncWrite + Send,
    {
        let mut io = std::pin::pin!(io);
        let Some((heir, buffered)) = self.converse(io.as_mut(), peer).await else {
            return;
        };
        // The transport may be borrowed, so the tunnel's handler gets a pipe to it.
        let (mut ours, theirs) = duplex(PIPE);
        drop(heir.send(Tunnel::new(theirs, buffered)));
        if let Err(error) = copy_bidirectional(&mut io, &mut ours).await {
            tracing::debug!(%error, "tunnel cut");
        }
    }

    /// Serves frames. If a tunnel follows, returns its handler and its first bytes.
    async fn converse<IO>(&self, io: IO, peer: Peer) -> Option<(oneshot::Sender<Tunnel>, BytesMut)>
    where
        IO: AsyncRead + AsyncWrite + Send,
    {
        let (read, mut write) = tokio::io::split(io);
        let limit = Duration::from_millis(self.inner.config.flush_ms_max);
        let permit = match self.enter(&peer) {
            Ok(permit) => permit,
            Err(refusal) => {
                turn_away(&mut write, refusal, limit).await;
                return None;
            }
        };
        let mut reader = Reader::new(read, HELLO_MAX);
        let greeting = match hello(&mut reader).await {
            Ok(greeting) => greeting,
            Err(ReadError::Refused(refusal)) => {
                self.inner.service.notice(Notice::Refused {
                    app: String::new(),
                    pid: peer.pid,
                    code: refusal.code,
                    msg: refusal.msg.clone(),
                });
                turn_away(&mut write, refusal, limit).await;
                return None;
            }
            Err(ReadError::Closed | ReadError::Io(_)) => return None,
        };
        reader.limit(FRAME_MAX);
        let conn = Arc::new(Conn {
            id: permit.id,
            app: greeting.app,
            peer,
        });
        let opened = self.open(&conn);
        let reader = drive(&opened.shared, reader, &mut write).await;
        let heir = opened.shared.state().heir.take();
        drop(opened);
        drop(permit);
        Some((heir?, reader?.into_parts().1))
    }

    /// Accepts connections forever, assigning roles from their kernel credentials.
    #[expect(clippy::infinite_loop, reason = "until its task is dropped")]
    pub async fn accept(&self, listener: tokio::net::UnixListener, roles: Roles) {
        loop {
            match listener.accept().await {
                Ok((stream, _)) => {
                    let server = self.clone();
                    let peer = stream
                        .peer_cred()
                        .ok()
                        .and_then(|cred| roles.peer(cred.uid(), cred.gid(), cred.pid()));
                    tokio::spawn(async move { server.admit(stream, peer).await });
                }
                Err(error) => {
                    // The likely cause is descriptor exhaustion, so wait for connections to close.
                    tracing::warn!(%error, "accept");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    }

    /// Sends GOAWAY to all current and future clients. The caller should call [`Server::close`]
    /// after `drain_ms`.
    pub fn goaway(&self, reason: impl Into<String>, drain_ms: u64) {
        let goaway = Goaway {
            reason: reason.into(),
            drain_ms,
        };
        self.registry().going = Some(goaway.clone());
        for shared in self.all() {
            shared.goaway(&goaway);
        }
    }

    /// Closes all connections after briefly flushing their send buffers.
    pub fn close(&self) {
        for shared in self.all() {
            shared.close(Closing::Flush);
        }
    }

    /// The open connections, each with the bytes that it holds.
    pub fn connections(&self) -> Vec<(Arc<Conn>, usize)> {
        let with_bytes = |shared: Arc<SharedConnection>| {
            let bytes = shared.used.load(Ordering::Relaxed);
            (Arc::clone(&shared.conn), bytes)
        };
        self.all().into_iter().map(with_bytes).collect()
    }

    /// Returns the shared memory budget.
    pub fn budget(&self) -> &Budget {
        &self.inner.budget
    }

    async fn admit(&self, mut stream: tokio::net::UnixStream, peer: Option<Peer>) {
        if let Some(peer) = peer {
            if let Some((heir, buffered)) = self.converse(&mut stream, peer).await {
                drop(heir.send(Tunnel::new(stream, buffered)));
            }
            return;
        }
        let msg = "only the node's user, root and the groups opus-admin and opus may connect; a \
                   component by its OPUS_SOCKET";
        let limit = Duration::from_millis(self.inner.config.flush_ms_max);
        turn_away(&mut stream, Refusal::new(Code::Denied, msg), limit).await;
    }

    fn enter(&self, peer: &Peer) -> Result<ConnectionPermit, Refusal> {
        static NEXT: AtomicU64 = AtomicU64::new(1);
        let Config {
            connections_max,
            connections_per_user_max,
            ..
        } = self.inner.config;
        let mut registry = self.registry();
        if registry.taken >= connections_max {
            let msg = format!("{connections_max} connections are open");
            return Err(Refusal::new(Code::Busy, msg));
        }
        let user = (peer.role != Role::Admin).then_some(User { uid: peer.uid });
        if let Some(user) = user {
            let count = registry.per_user.entry(user).or_default();
            if *count >= connections_per_user_max {
                let msg = format!("{connections_per_user_max} connections of this user are open");
                return Err(Refusal::new(Code::Busy, msg));
            }
            *count += 1;
        }
        registry.taken += 1;
        Ok(ConnectionPermit {
            server: self.clone(),
            id: NEXT.fetch_add(1, Ordering::Relaxed),
            user,
        })
    }

    fn open(&self, conn: &Arc<Conn>) -> Opened {
        let Inner {
            service,
            config,
            budget,
            ..
        } = &*self.inner;
        let shared = SharedConnection::new(
            Arc::clone(conn),
            *config,
            budget.clone(),
            Arc::clone(service),
        );
        budget.enter(&shared);
        shared.send_frame(&FromNode::Welcome(self.welcome(conn.peer.role)));
        let going = {
            let mut registry = self.registry();
            registry.open.insert(conn.id, Arc::downgrade(&shared));
            registry.going.clone()
        };
        if let Some(goaway) = going {
            shared.goaway(&goaway);
        }
        service.opened(conn);
        Opened { shared }
    }

    fn welcome(&self, role: Role) -> Welcome {
        let About {
            node,
            id,
            version,
            network,
        } = &self.inner.about;
        let Config {
            inflight_max,
            streams_max,
            credit_max,
            ..
        } = self.inner.config;
        let features = FEATURES.iter().chain(self.inner.service.extra_features());
        Welcome {
            v: VERSION,
            node: node.clone(),
            id: *id,
            version: version.clone(),
            network: network.clone(),
            role,
            limits: LimitsSaid {
                frame: FRAME_MAX as u64,
                payload: PAYLOAD_MAX as u64,
                inflight: inflight_max as u64,
                streams: streams_max as u64,
                credit: u64::from(credit_max),
            },
            features: features.map(|&name| name.to_owned()).collect(),
        }
    }

    fn all(&self) -> Vec<Arc<SharedConnection>> {
        self.registry()
            .open
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    fn registry(&self) -> MutexGuard<'_, ConnectionRegistry> {
        self.inner
            .registry
            .lock()
            .expect("no holder of this lock panics")
    }
}

/// A user. All clients without a known user id count as one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct User {
    uid: Option<u32>,
}

/// A permit for one connection, released on drop.
struct ConnectionPermit {
    server: Server,
    id: u64,
    /// The user whose quota it counts against. Admins have no quota.
    user: Option<User>,
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut registry = self.server.registry();
        registry.taken -= 1;
        registry.open.remove(&self.id);
        if let Some(user) = self.user {
            let left = registry.per_user.get_mut(&user).map(|count| {
                *count -= 1;
                *count
            });
            if left == Some(0) {
                registry.per_user.remove(&user);
            }
        }
    }
}

/// An open connection. Notifies the service on drop, even if its task is cancelled.
struct Opened {
    shared: Arc<SharedConnection>,
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.shared.close(Closing::Now);
        self.shared.write_off();
        self.shared.budget.leave(self.shared.conn.id);
        self.shared.service.closed(&self.shared.conn);
    }
}
