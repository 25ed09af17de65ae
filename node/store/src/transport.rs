//! Requests to other nodes, and what a copy knows of its members.

use std::{
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use opus_core::NodeId;
use tokio::{sync::watch, time::timeout};

pub(crate) use self::member::Links;
use crate::{
    app::StoreId,
    environment::{Environment, LinkError, StoreLane, lock},
    peers::{Peers, is_outdated},
    raft::CopyId,
    storage::Disk,
    trust::Trust,
    wire::{self, Answer, Ask, Header, Reply, Stamp, unavailable, unknown},
};

mod appends;
mod member;

/// Appends or pages without a reply. A write then need not wait for the previous one's round trip.
const PIPELINE_DEPTH: usize = 8;

/// The link of one copy to the other members.
pub(crate) struct Transport {
    pub(crate) env: Arc<dyn Environment>,
    pub(crate) store: StoreId,
    pub(crate) disk: Arc<Disk>,
    pub(crate) peers: Mutex<Peers>,
    /// The highest commit that a member is known to wait for.
    awaited: watch::Sender<u64>,
    /// The first entry that the log keeps.
    kept_from: watch::Sender<u64>,
    trust: Mutex<Trust>,
    opened_with: Stamp,
    /// A higher stamp that a member has seen of this copy's earlier file.
    outdated_by: OnceLock<Stamp>,
}

/// Sends a request now, and awaits its reply.
pub(crate) fn request(
    env: &dyn Environment,
    store: StoreId,
    peer: NodeId,
    lane: StoreLane,
    ask: &Ask,
) -> BoxFuture<'static, Reply> {
    let request = wire::encode(&(store, ask));
    exchange(env, peer, lane, request, Duration::ZERO)
}

fn exchange(
    env: &dyn Environment,
    peer: NodeId,
    lane: StoreLane,
    request: Bytes,
    round_trip: Duration,
) -> BoxFuture<'static, Reply> {
    let near = Duration::from_millis(match lane {
        StoreLane::Urgent => 2_500,
        StoreLane::Calls => 8_000,
        // Installing a large snapshot takes long. The urgent lane notices a dead connection.
        StoreLane::Log => 90_000,
    });
    // The peer may have to ask a majority.
    let patience = near + 2 * round_trip;
    // A broken link fails its requests sooner. This catches a peer that only answers others.
    let reply = timeout(patience * 5 / 4, env.send(peer, lane, request, patience));

    Box::pin(async move {
        match reply.await.unwrap_or(Err(LinkError::Lost)) {
            Ok(reply) => wire::decode::<Reply>(&reply).map_err(unknown)?,
            Err(error @ LinkError::Lost) => Err(unknown(error)),
            Err(error @ LinkError::NotSent) => Err(unavailable(error)),
        }
    })
}

impl Transport {
    pub(crate) fn new(env: Arc<dyn Environment>, store: StoreId, disk: Arc<Disk>) -> Self {
        let [low, high, ..] = env.random().to_le_bytes();
        Self {
            opened_with: Stamp(disk.syncs(), u16::from_le_bytes([low, high])),
            trust: Mutex::new(Trust::of(disk.doubt())),
            env,
            store,
            disk,
            peers: Mutex::default(),
            awaited: watch::Sender::default(),
            kept_from: watch::Sender::default(),
            outdated_by: OnceLock::new(),
        }
    }

    pub(crate) fn request(
        &self,
        peer: NodeId,
        lane: StoreLane,
        ask: &Ask,
    ) -> BoxFuture<'static, Reply> {
        let round_trip = lock(&self.peers).round_trip(&[peer]);
        let request = wire::encode(&(self.store, ask));
        exchange(&*self.env, peer, lane, request, round_trip)
    }

    /// Lets the members learn at once that the entry `index` is committed.
    pub(crate) fn hurry(&self, index: u64) {
        raise(&self.awaited, index);
    }

    /// Fails the appends of entries up to `last`. openraft keeps these while it sends them, so a
    /// member that is slower than the writes would let the log grow for ever.
    pub(crate) fn give_up(&self, last: u64) {
        raise(&self.kept_from, last + 1);
    }

    pub(crate) fn stamp(&self) -> Stamp {
        Stamp(self.disk.syncs(), self.opened_with.1)
    }

    pub(crate) fn outdated_by(&self) -> Option<Stamp> {
        self.outdated_by.get().copied()
    }

    pub(crate) fn trust(&self) -> Trust {
        *lock(&self.trust)
    }

    /// Has no effect if a new doubt has come in between.
    pub(crate) fn change_trust(&self, from: Trust, to: Trust) {
        let mut trust = lock(&self.trust);
        if *trust == from && self.outdated_by().is_none() {
            *trust = to;
        }
    }

    pub(crate) fn mark_diverged(&self) {
        *lock(&self.trust) = Trust::Diverged;
    }

    /// Errors: the reply of a copy that takes no part in Raft.
    pub(crate) fn require_voice(&self) -> Result<(), Box<Reply>> {
        match self.trust() {
            Trust::Full | Trust::Behind(_) => Ok(()),
            Trust::Diverged => Err(Box::new(Ok(Answer::Diverged))),
            trust @ Trust::Restored => Err(Box::new(Err(unavailable(
                trust.problem().unwrap_or_default(),
            )))),
        }
    }

    /// Checks the header of a Raft message. Errors: the reply to send instead.
    pub(crate) fn admit(&self, node: NodeId, header: Header) -> Result<(), Box<Reply>> {
        let Header(from, to, stamp, seen, round_trip_ms) = header;
        let heard = self.hear(node, from, Some(stamp));
        // A follower asks too rarely to notice a change.
        lock(&self.peers).time(node, Duration::from_millis(round_trip_ms.into()));
        if to != self.disk.id() {
            return Err(Box::new(Ok(Answer::Stranger(self.disk.id()))));
        }

        self.check_own(seen);
        self.require_voice()?;
        heard.map_err(|highest| Box::new(Ok(Answer::Outdated(highest))))
    }

    /// See [`Peers::hear`].
    pub(crate) fn hear(
        &self,
        node: NodeId,
        copy: CopyId,
        stamp: Option<Stamp>,
    ) -> Result<(), Stamp> {
        lock(&self.peers).hear(self.env.now(), node, copy, stamp)
    }

    /// See [`Peers::time`].
    pub(crate) fn time(&self, node: NodeId, sent_at: Duration) {
        lock(&self.peers).time(node, self.env.now().saturating_sub(sent_at));
    }

    fn check_own(&self, seen: Option<Stamp>) {
        if let Some(seen) = seen.filter(|&seen| is_outdated(self.opened_with, seen)) {
            self.change_trust(Trust::Full, Trust::Restored);
            self.outdated_by.get_or_init(|| seen);
        }
    }
}

fn raise(index: &watch::Sender<u64>, to: u64) {
    index.send_if_modified(|index| std::mem::replace(index, to.max(*index)) < to);
}
