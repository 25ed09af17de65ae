//! The node's sessions, and the task that keeps each of them on a path.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::{FutureExt, StreamExt, stream::FuturesUnordered};
use opus_core::NodeId;
use opus_transport::task::spawn;
use opus_tunnel::{Cut, Paths, Side, Via};
use tokio::{sync::watch, time::sleep};

use super::{
    muxer::{Closer, Muxer},
    unordered,
};
use crate::runtime::{Handle, Level};

/// Time for the peers to learn that this node stops.
const CLOSING_TIME: Duration = Duration::from_millis(50);

/// The running sessions: for each peer, at most one on each side.
#[derive(Debug, Default)]
pub(super) struct Sessions(Mutex<BTreeMap<(NodeId, Side), RunningSession>>);

#[derive(Debug)]
struct RunningSession {
    closer: Closer,
    path: watch::Receiver<Via>,
}

impl Sessions {
    /// Adds a session, and ends its predecessor, which the peer has lost.
    pub(super) fn insert(&self, peer: NodeId, muxer: &Muxer, path: watch::Receiver<Via>) {
        let key = (peer, muxer.with(|session| session.side()));
        let closer = Closer(muxer.clone());
        if let Some(old) = self.running().insert(key, RunningSession { closer, path }) {
            old.closer.0.with(|session| session.close(Cut::Restarted));
        }
    }

    pub(super) fn get(&self, peer: NodeId, side: Side, id: u64) -> Option<Muxer> {
        let muxer = self.running().get(&(peer, side))?.closer.0.clone();
        let is_it = muxer.with(|session| session.id() == id && session.end().is_none());
        is_it.then_some(muxer)
    }

    pub(super) fn len(&self) -> usize {
        self.running().len()
    }

    /// The peer and the path of each session that has clients of this node.
    pub(super) fn used(&self) -> Vec<(NodeId, Via)> {
        let running = self.running();
        let used = running.iter().filter(|((_, side), it)| {
            *side == Side::Dialler && it.closer.0.with(|session| session.clients() > 0)
        });
        used.map(|((peer, _), it)| (*peer, *it.path.borrow()))
            .collect()
    }

    /// Ends all sessions, so that their peers do not wait for a path.
    pub(super) async fn close(&self) {
        let had_any = !std::mem::take(&mut *self.running()).is_empty();
        if had_any {
            sleep(CLOSING_TIME).await;
        }
    }

    /// Ends the sessions of other nodes' clients.
    pub(super) fn close_inbound(&self) {
        self.running().retain(|(_, side), _| *side == Side::Dialler);
    }

    fn running(&self) -> MutexGuard<'_, BTreeMap<(NodeId, Side), RunningSession>> {
        let mut running = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        running.retain(|_, it| it.path.has_changed().is_ok());
        running
    }
}

/// Carries out the decisions of [`Paths`] until the session ends, and publishes its path.
pub(super) async fn supervise(
    handle: Handle,
    peer: NodeId,
    muxer: Muxer,
    path: watch::Sender<Via>,
) {
    let _closer = Closer(muxer.clone());
    let mut paths = Paths::default();
    let mut opening = FuturesUnordered::new();
    while let Ok(view) = handle.ask(move |core| core.paths().view(peer)).await {
        // The clients would otherwise wait two minutes for a path.
        if handle
            .gatekeeper()
            .is_some_and(|it| it.read().excludes(peer))
        {
            muxer.with(|session| session.close(Cut::Expelled));
        }
        paths.set_outlook(view.outlook);
        let actions =
            muxer.with(|it| paths.poll(muxer.now(), it, &view.connections, view.refused_at));
        if let Some(cut) = muxer.with(|session| session.end()) {
            let level = if cut == Cut::Unused {
                Level::Debug
            } else {
                Level::Info
            };
            let msg = format!(
                "the tunnel with {} ended: {cut}",
                opus_swarm::peer_id(&peer)
            );
            handle.event_log().record(level, "peer", msg);
            break;
        }
        path.send_if_modified(|via| std::mem::replace(via, paths.via()) != paths.via());
        if !actions.is_empty() {
            tracing::debug!(?peer, ?actions, "changing the paths of a tunnel");
            let requests = handle.ask(move |core| core.paths().apply(peer, actions));
            for (slot, on, socket) in requests.await.unwrap_or_default() {
                opening.push(socket.map(move |socket| (slot, on, socket)));
            }
        }
        let (slot, on, socket) = tokio::select! {
            Some(opened) = opening.next() => opened,
            () = muxer.changed() => continue,
            () = sleep(paths.interval(muxer.now())) => continue,
        };
        // Without a socket, the connection has closed, or is too slow.
        if let Ok(socket) = socket
            && let Some(attachment) =
                muxer.with(|session| paths.on_opened(muxer.now(), session, slot, on))
        {
            let traffic = handle.traffic().clone();
            spawn(unordered::run_with(
                traffic,
                muxer.clone(),
                attachment,
                socket,
            ));
        }
    }
}
