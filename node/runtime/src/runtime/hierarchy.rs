//! Starts dicast, supplies it with seed contacts, and publishes the site summary.
//!
//! Seeds are the bootstrap addresses and the connected peers that support dicast, whether mDNS,
//! Kademlia or an inbound dial found them. dicast starts with the first such peer. If none appears
//! in time, it starts as a tree of one node, which can merge with others later.

use std::time::Duration;

use libp2p::PeerId;
use opus_core::{Contact, Machine, NodeId, Rng};
use opus_dicast::{Command, Dicast, Event};
use opus_relay::Forward;
use opus_stack::{MachineCommand, wiring::SiteTracker};
use opus_transport::net::{addr::peer_of, record};
use rand::seq::IteratorRandom;

use super::{
    ctx::{COMMAND_ID, RuntimeCtx},
    event_log::Level,
};

/// Wait for neighbours if no peers are configured or remembered. mDNS replies within a second.
const WAIT_ALONE: Duration = Duration::from_secs(1);
/// Wait for the bootstrap nodes and the peers remembered from the previous run.
const WAIT_FOR_KNOWN: Duration = Duration::from_secs(5);
/// Maximum number of contacts in one command; dicast keeps sixteen.
const CONTACTS_MAX: usize = 8;

/// The node's side of its dicast membership.
#[derive(Debug)]
pub(super) struct Hierarchy {
    rng: Rng,
    started: bool,
    site: SiteTracker,
}

impl Hierarchy {
    pub(super) fn new(rng: Rng) -> Self {
        Self {
            rng,
            started: false,
            site: SiteTracker::default(),
        }
    }

    /// Starts dicast, unless it has started or the node is draining.
    pub(super) fn start(&mut self, ctx: &mut RuntimeCtx) {
        if ctx.draining || std::mem::replace(&mut self.started, true) {
            return;
        }
        let mut seeds = self.sample_contacts(ctx);
        let named = ctx.options.bootstrap.iter().filter_map(peer_of);
        let named: Vec<PeerId> = named.collect();
        for contact in named.iter().filter_map(|peer| ctx.contact_of(peer)) {
            if seeds.iter().all(|seed| seed.id != contact.id) {
                seeds.push(contact);
            }
        }
        seeds.truncate(CONTACTS_MAX);
        if let Some(site) = &ctx.options.site {
            let label = Some(record::label_of(&ctx.options.network, site));
            ctx.dicast_command(Command::Label {
                id: COMMAND_ID,
                label,
            });
        }
        ctx.dicast_command(Command::Start {
            id: COMMAND_ID,
            seeds,
        });
    }

    /// Handles a connected peer that turns out to support dicast.
    pub(super) fn on_neighbour(&mut self, ctx: &mut RuntimeCtx, peer: &PeerId) {
        if !self.started {
            self.start(ctx);
        } else if let Some(contact) = ctx.contact_of(peer) {
            let contacts = vec![contact];
            ctx.dicast_command(Command::Found {
                id: COMMAND_ID,
                name: None,
                contacts,
            });
        }
    }

    /// Offers some connected peers to dicast as seeds.
    pub(super) fn offer_seeds(&mut self, ctx: &mut RuntimeCtx) {
        let contacts = self.sample_contacts(ctx);
        if !contacts.is_empty() {
            let (id, name) = (COMMAND_ID, None);
            ctx.dicast_command(Command::Found { id, name, contacts });
        }
    }

    /// The site manager's command for a dicast event that changes the cell.
    pub(super) fn cell_command(&mut self, event: &Event) -> Option<MachineCommand> {
        self.site.on_dicast_event(event)
    }

    /// Reports changes of the cell that no dicast event covers to the site manager.
    pub(super) fn poll_cell(&mut self, ctx: &mut RuntimeCtx) {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        if let Some(command) = self.site.poll_cell(dicast) {
            ctx.command(command);
        }
    }

    /// Publishes the changed values of the site summary.
    pub(super) fn publish_summary(&mut self, ctx: &mut RuntimeCtx) {
        if ctx.draining || !ctx.is_in_cluster() {
            return;
        }
        let flows = ctx.data.inspect(Forward::flows);
        let flows = flows.iter().map(|(_, stats)| stats);
        let opus = &ctx.swarm.behaviour().opus;
        let (site, trader) = (opus.site.machine(), opus.trader.machine());
        for command in self
            .site
            .poll_summary(site, flows, trader, opus.dicast.machine())
        {
            ctx.command(command);
        }
    }

    /// Transfers the node's agent roles and leaves the hierarchy.
    pub(super) fn leave(&mut self, ctx: &mut RuntimeCtx) {
        self.started = true;
        ctx.dicast_command(Command::Leave);
    }

    /// A random sample of the connected peers that support dicast.
    fn sample_contacts(&mut self, ctx: &RuntimeCtx) -> Vec<Contact> {
        let dicast_peers = ctx.peers.dicast_peers();
        let chosen = dicast_peers.sample(&mut self.rng, CONTACTS_MAX);
        let contacts = chosen.iter().filter_map(|peer| ctx.contact_of(peer));
        contacts.collect()
    }
}

/// How long to wait for a neighbour before starting a tree of one node.
pub(super) fn join_delay(ctx: &RuntimeCtx) -> Duration {
    let options = &ctx.options;
    if options.bootstrap.is_empty() && options.known.is_empty() {
        WAIT_ALONE
    } else {
        WAIT_FOR_KNOWN
    }
}

/// Whether a peer's identify protocols include dicast.
pub(super) fn supports_dicast(protocols: &[libp2p::StreamProtocol]) -> bool {
    let mut names = protocols.iter();
    names.any(|name| name.as_ref() == Dicast::PROTOCOL)
}

pub(super) fn log_joined(ctx: &RuntimeCtx, cluster: u64) {
    let msg = format!("joined cluster {cluster:016x}");
    ctx.log.record(Level::Info, "dicast", msg);
}

pub(super) fn log_left(ctx: &RuntimeCtx) {
    let msg = if ctx.draining {
        "left the tree"
    } else {
        "lost cluster membership; searching for another cluster"
    };
    ctx.log.record(Level::Info, "dicast", msg);
}

pub(super) fn log_removed_agent(ctx: &RuntimeCtx, agent: NodeId) {
    let peer = opus_swarm::peer_id(&agent);
    let msg = format!("{peer} was removed as a cluster's agent for misreporting");
    ctx.log.record(Level::Warn, "dicast", msg);
}

pub(super) fn log_root(ctx: &RuntimeCtx, cluster: u64) {
    let msg = format!("the root cluster is {cluster:016x}");
    ctx.log.record(Level::Debug, "dicast", msg);
}
