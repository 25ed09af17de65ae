//! How the node is connected to the network, and for how long that has been so: what `status` calls
//! degraded.

use std::time::Duration;

use opus_core::Time;
use opus_dicast::{Scope, aggregate::KeyId};

use super::{Core, Level, bootstrap::Failure};
use crate::net::twins;

/// A state that lasts shorter is part of a normal start, or of a recovery.
const PATIENCE: Duration = Duration::from_secs(30);
/// A network that misses more than one in so many of its nodes may be split.
const MISSING_SHARE: u64 = 20;

/// Since when something has been wrong.
#[derive(Debug, Default)]
pub(super) struct Vigil {
    /// Whether a peer has been connected since the start.
    joined: bool,
    /// Why the last dial of a bootstrap address failed.
    pub(super) bootstrap_failure: Option<Failure>,
    /// When a neighbour last proved that this identity runs twice.
    twin: Option<Time>,
    outside: Option<Time>,
    alone: Option<Time>,
    missing: Option<(Time, u64, u64)>,
}

/// What is wrong with a node's place in the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ailment {
    /// It has no seat in the tree, though peers are connected.
    Outside,
    /// No other node is connected, or in its tree.
    Alone,
    /// So many known nodes are missing, of so many.
    Missing(u64, u64),
}

impl Core {
    /// Notes how it stands. To be called about once a second.
    pub(super) fn look_at_health(&mut self) {
        let now = self.now();
        let members = self.dicast().view(now, KeyId::MEMBERS, Scope::Root);
        let (count, missing) = members.map_or((0, 0), |it| (it.count, it.missing_max));
        let outside = !self.is_seated();
        let alone = self.links.is_empty() || count <= 1;
        let vigil = &mut self.vigil;
        vigil.joined |= !self.links.is_empty();
        let since = |before: Option<Time>, is_so: bool| is_so.then(|| before.unwrap_or(now));
        vigil.outside = since(vigil.outside, outside);
        vigil.alone = since(vigil.alone, alone);
        let before = vigil.missing.map(|(at, ..)| at);
        let all = count + missing;
        let is_split = missing > 0 && missing * MISSING_SHARE >= all;
        vigil.missing = since(before, is_split).map(|at| (at, missing, all));
    }

    pub(super) fn on_twins(&mut self, event: twins::Event) {
        match event {
            twins::Event::Own => {
                let is_known = self.twin().is_some();
                self.vigil.twin = Some(self.now());
                if let Some((cause, fix)) = self.twin().filter(|_| !is_known) {
                    self.tellers
                        .tell(Level::Warn, "life", format!("{cause}; {fix}"));
                }
            }
            twins::Event::Peer(peer) => {
                let msg = format!("the identity of peer {peer} runs twice");
                self.tellers.tell(Level::Info, "peer", msg);
            }
        }
    }

    /// Cause and remedy, while neighbours report another process with this node's identity.
    pub fn twin(&self) -> Option<(&'static str, &'static str)> {
        let is_recent = self.now() - self.vigil.twin? < 2 * twins::REPEAT;
        is_recent.then_some((
            "this identity runs twice: another node has a copy of identity.key",
            "on the copy, stop the node, delete identity.key from its data directory, and start it",
        ))
    }

    /// What has been wrong for long enough to be told. A bootstrap address that fails at the start
    /// is told at once: most likely it is wrong.
    pub fn ailment(&self) -> Option<Ailment> {
        let now = self.now();
        if !self.vigil.joined && self.vigil.bootstrap_failure.is_some() {
            return Some(Ailment::Alone);
        }
        let lasts = |since: Option<Time>| since.is_some_and(|at| now - at >= PATIENCE);
        let vigil = &self.vigil;
        if lasts(vigil.alone) {
            Some(Ailment::Alone)
        } else if lasts(vigil.outside) {
            Some(Ailment::Outside)
        } else {
            let (since, missing, all) = vigil.missing?;
            lasts(Some(since)).then_some(Ailment::Missing(missing, all))
        }
    }
}
