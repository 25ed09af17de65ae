//! Fault injection: crashes, restarts, cuts, degraded links and clock skew.

use std::time::Duration;

use opus_core::Time;
use opus_net::{BadConditions, Conditions, CutId, Fate, FaultError, Shape, ShapeError, ShapeId};

use super::{
    Driver, Host,
    connections::CLOSE_BYTES,
    state::{Index, Scheduled},
};
use crate::trace::TraceKind;

impl<H: Host> Driver<H> {
    /// Kills the host of `node`. Its peers see the connection close after a one-way delay. If
    /// `silent`, the machine loses power and peers notice only by timeout. Returns false if the
    /// host was not running.
    pub fn crash(&mut self, node: usize, silent: bool) -> bool {
        if self.nodes[node].host.take().is_none() {
            return false;
        }
        self.trace_event(node, TraceKind::Crashed, None, &[]);
        self.end_stall(node);
        self.nodes[node].armed = None;
        self.nodes[node].wanted.clear();
        self.nodes[node].silent = silent;
        while let Some(&dial) = self.dialling.range((node, 0)..(node + 1, 0)).next() {
            self.dialling.remove(&dial);
        }
        for (peer, connection, _) in std::mem::take(&mut self.nodes[node].links).iter() {
            self.drop_held(node, peer);
            self.release_relay(node, peer, connection);
            let at = self.noticed_at(node, peer, silent);
            self.schedule(
                at,
                Scheduled::Closed {
                    node: Index::of(peer),
                    peer: Index::of(node),
                    connection,
                },
            );
        }
        self.network.crash(node);
        true
    }

    /// Returns the time at which `peer` notices the crash, which is after all earlier messages.
    fn noticed_at(&mut self, node: usize, peer: usize, silent: bool) -> Time {
        let silence = self.now + self.options.silence;
        if silent {
            return silence;
        }
        match self
            .network
            .send_in_order(self.now, node, peer, CLOSE_BYTES)
        {
            Fate::Deliver(at) | Fate::Twice(at, _) => at,
            Fate::Held | Fate::Lost => silence,
        }
    }

    /// Starts `host` on a crashed node. Returns false if the node is running.
    pub fn restart(&mut self, node: usize, host: H) -> bool {
        if self.is_running(node) {
            return false;
        }
        self.network.restart(node);
        self.nodes[node].silent = false;
        self.start(node, host);
        true
    }

    /// Cuts `side` off from all other nodes in both directions. Errors: [`FaultError`].
    pub fn partition(&mut self, side: &[usize]) -> Result<CutId, FaultError> {
        let cut = self.network.partition(side)?;
        self.watch_silence();
        Ok(cut)
    }

    /// Cuts the links from each of `from` to each of `to`, in that direction only. Errors:
    /// [`FaultError`].
    pub fn cut_one_way(&mut self, from: &[usize], to: &[usize]) -> Result<CutId, FaultError> {
        let cut = self.network.cut_one_way(from, to)?;
        self.watch_silence();
        Ok(cut)
    }

    /// Cuts both directions between each of `one` and each of `other`. Errors: [`FaultError`].
    pub fn cut(&mut self, one: &[usize], other: &[usize]) -> Result<CutId, FaultError> {
        let cut = self.network.cut(one, other)?;
        self.watch_silence();
        Ok(cut)
    }

    /// Cuts the directed links given as (from, to). Errors: [`FaultError`].
    pub fn cut_ways(&mut self, directed_links: &[(usize, usize)]) -> Result<CutId, FaultError> {
        let cut = self.network.cut_ways(directed_links)?;
        self.watch_silence();
        Ok(cut)
    }

    /// Ends all cuts.
    pub fn repair_all(&mut self) {
        self.network.repair_all();
        self.after_repair();
    }

    /// Ends one cut. Returns false if it is not active.
    pub fn repair(&mut self, cut: CutId) -> bool {
        let repaired = self.network.repair(cut);
        self.after_repair();
        repaired
    }

    /// Replaces the default link conditions. On error, the state is unchanged.
    pub fn set_conditions(&mut self, conditions: Conditions) -> Result<(), BadConditions> {
        self.network.set_conditions(conditions)
    }

    /// Overrides the conditions of the links from each of `from` to each of `to`. Errors:
    /// [`ShapeError`].
    pub fn shape(
        &mut self,
        from: &[usize],
        to: &[usize],
        shape: Shape,
    ) -> Result<ShapeId, ShapeError> {
        self.network.shape(from, to, shape)
    }

    /// Removes an override. Returns false if it is not active.
    pub fn unshape(&mut self, shape: ShapeId) -> bool {
        self.network.unshape(shape)
    }

    /// Moves a node's clock forward by `ahead` and sets its drift to `ppm`, clamped to
    /// ±[`super::SKEW_PPM_MAX`]. The clock stays monotonic. It belongs to the machine, so the skew
    /// survives a restart.
    pub fn skew(&mut self, node: usize, ahead: Duration, ppm: i32) {
        let now = self.now;
        self.nodes[node].clock.set(now, ahead, ppm);
        self.arm(node);
    }

    /// Whether a cut separates two nodes in either direction.
    pub fn is_cut(&self, one: usize, other: usize) -> bool {
        let up = self.network.is_up(one) && self.network.is_up(other);
        up && !self.is_open_both_ways(one, other)
    }

    fn after_repair(&mut self) {
        self.forget_silences();
        self.release_held();
    }

    /// Clears the silence timers of pairs that are no longer cut or paused.
    pub(super) fn forget_silences(&mut self) {
        let mut silent = std::mem::take(&mut self.silent_since);
        silent.retain(|&(one, other), _| {
            let stalled = self.nodes[one].stalled || self.nodes[other].stalled;
            stalled || self.is_cut(one, other)
        });
        self.silent_since = silent;
    }

    /// Starts the silence timer of every connection that crosses a cut.
    fn watch_silence(&mut self) {
        for one in 0..self.nodes.len() {
            self.watch_silence_of(one, Self::is_cut);
        }
    }

    /// Starts the silence timer of each connection of `one` for which `silent` is true.
    pub(super) fn watch_silence_of(
        &mut self,
        one: usize,
        silent: impl Fn(&Self, usize, usize) -> bool,
    ) {
        let (now, at) = (self.now, self.now + self.options.silence);
        let links = self.nodes[one].links.iter();
        let over: Vec<(usize, u32)> = links
            .map(|(other, connection, _)| (other, connection))
            .filter(|&(other, _)| silent(self, one, other))
            .collect();
        for (other, connection) in over {
            self.silent_since.entry((one, other)).or_insert(now);
            self.schedule(
                at,
                Scheduled::Silence {
                    one: Index::of(one),
                    other: Index::of(other),
                    connection,
                },
            );
        }
    }
}
