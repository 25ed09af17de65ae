//! The [`Wiring`] of a simulated node with all machines.

use std::collections::BTreeSet;

use opus_apps::App;
use opus_core::{Contact, NodeId, OverlayId, Rng, Time};
use opus_relay::{FlowId, FlowStats};
use opus_site::{Traffic, lending::Connectivity};

use super::machines::Machines;
use crate::wiring::{
    Grants, KnownPeers, MachineCommand, MachineRefs, POLL_INTERVAL, WiredNode, Wiring,
};

/// The facts that the daemon gets from its configuration and from libp2p.
#[derive(Clone, Debug, Default)]
pub struct Surroundings {
    /// The bootstrap peers, which the driver connects.
    pub bootstrap: Vec<NodeId>,
    /// Whether the node remembers peers from its previous run.
    pub has_other_addresses: bool,
    /// The node's reachability. Only the connected ones of its helpers count.
    pub connectivity: Connectivity,
    /// The applications that cannot run at this node, and so get no lease.
    pub unrunnable: BTreeSet<OverlayId>,
}

/// The wiring, and the inputs that no machine holds.
#[derive(Debug)]
pub(super) struct WiringState {
    pub(super) wiring: Wiring,
    pub(super) surroundings: Surroundings,
    /// Bounded by the driver's connections.
    pub(super) connected: BTreeSet<NodeId>,
    /// Bytes of all frames sent.
    pub(super) uploaded: u64,
    pub(super) due: Time,
}

struct Wired<'a> {
    now: Time,
    machines: &'a mut Machines,
    surroundings: &'a Surroundings,
    connected: &'a BTreeSet<NodeId>,
    uploaded: u64,
}

impl WiringState {
    pub(super) fn new(surroundings: Surroundings, rng: Rng) -> Self {
        Self {
            wiring: Wiring::new(None, rng),
            surroundings,
            connected: BTreeSet::new(),
            uploaded: 0,
            due: Time::ZERO,
        }
    }

    pub(super) fn with<T>(
        &mut self,
        now: Time,
        machines: &mut Machines,
        act: impl FnOnce(&mut Wiring, &mut dyn WiredNode) -> T,
    ) -> T {
        let mut node = Wired {
            now,
            machines,
            surroundings: &self.surroundings,
            connected: &self.connected,
            uploaded: self.uploaded,
        };
        act(&mut self.wiring, &mut node)
    }

    pub(super) fn handle_timeout(&mut self, now: Time, machines: &mut Machines) {
        if self.due <= now {
            self.due = now + POLL_INTERVAL;
            let mut connectivity = self.surroundings.connectivity.clone();
            (connectivity.helpers).retain(|it| self.connected.contains(&it.id));
            self.with(now, machines, |it, node| it.poll(node, &connectivity));
        }
    }

    /// Records that `peer` has gained or lost its connection, direct or through a circuit relay.
    pub(super) fn on_connection(
        &mut self,
        now: Time,
        machines: &mut Machines,
        peer: NodeId,
        is_up: bool,
    ) {
        if !is_up {
            self.connected.remove(&peer);
        } else if self.connected.insert(peer) {
            let peer = Contact::bare(peer);
            self.with(now, machines, |it, node| it.on_neighbour(node, peer));
        }
    }
}

impl WiredNode for Wired<'_> {
    fn now(&self) -> Time {
        self.now
    }

    fn machines(&self) -> MachineRefs<'_> {
        let (Some(dicast), Some(market)) = (&self.machines.dicast, &self.machines.market) else {
            unreachable!("only a node with all machines is wired");
        };
        MachineRefs {
            probe: &self.machines.probe,
            dicast,
            trader: &market.trader,
            site: &self.machines.overlays().site,
        }
    }

    fn command(&mut self, command: MachineCommand) {
        self.machines.command(self.now, command);
    }

    fn flows(&self) -> Vec<(FlowId, FlowStats)> {
        self.machines.overlays().relay.flows()
    }

    fn traffic(&self) -> (Traffic, u64) {
        (Traffic::of(&self.machines.overlays().relay), self.uploaded)
    }

    /// A simulated network has no grant authority.
    fn grants(&self) -> Grants<'_> {
        Grants {
            authority: None,
            network: "",
            now_s: self.now.since(Time::ZERO).as_secs(),
        }
    }

    fn runs(&self, app: &App) -> bool {
        !self.surroundings.unrunnable.contains(&app.overlay)
    }

    fn known_peers(&self) -> KnownPeers {
        let me = self.machines().dicast.id();
        let bootstrap = self.surroundings.bootstrap.iter().filter(|it| **it != me);
        KnownPeers {
            neighbours: self.connected.iter().copied().map(Contact::bare).collect(),
            bootstrap: bootstrap.copied().map(Contact::bare).collect(),
            has_other_addresses: self.surroundings.has_other_addresses,
        }
    }
}
