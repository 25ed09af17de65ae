//! The node's seat in dicast's tree: when it is sought, whom it may lead to, and what it is told.
//!
//! dicast knows no addresses and measures nothing; this is the glue between it, the address book,
//! the probe and what libp2p found out. Contacts that may lead to the tree are the operator's
//! bootstrap addresses and connected peers that speak dicast, however they were found: by mDNS,
//! Kademlia or a dial of theirs. Nothing is decided here but when to begin: with the first such
//! peer, or after a wait, as a tree of one that others join or that joins them.

use std::time::Duration;

use libp2p::PeerId;
use opus_core::{Contact, Machine, NodeId, Rng};
use opus_dicast::{Command, Dicast, Event};
use opus_relay::Forward;
use opus_stack::{MachineCommand, wiring::SiteTracker};
use rand::seq::IteratorRandom;

use super::{
    ctx::{COMMAND_ID, Ctx},
    event_log::Level,
};
use crate::net::{addr::peer_of, record};

/// How long a node that named nobody waits for neighbours: mDNS answers within a second.
const WAIT_ALONE: Duration = Duration::from_secs(1);
/// How long a node waits for those whom its operator named, or whom it knew in its last life.
const WAIT_NAMED: Duration = Duration::from_secs(5);
/// Most contacts told at once; dicast keeps sixteen.
const CONTACTS_MAX: usize = 8;

/// See the module.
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

    /// Looks for the tree, if that has not begun.
    pub(super) fn start(&mut self, ctx: &mut Ctx) {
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

    /// A connected peer turns out to speak dicast.
    pub(super) fn on_neighbour(&mut self, ctx: &mut Ctx, peer: &PeerId) {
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

    /// Names connected peers to dicast, which may lead to a tree.
    pub(super) fn offer_seeds(&mut self, ctx: &mut Ctx) {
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

    /// Tells the site manager what no event of dicast says about our cell.
    pub(super) fn poll_cell(&mut self, ctx: &mut Ctx) {
        let dicast = ctx.swarm.behaviour().opus.dicast.machine();
        if let Some(command) = self.site.poll_cell(dicast) {
            ctx.command(command);
        }
    }

    /// Tells the tree what has changed of this site.
    pub(super) fn publish_summary(&mut self, ctx: &mut Ctx) {
        if ctx.draining || !ctx.is_seated() {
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

    /// Gives posts away and leaves the tree.
    pub(super) fn leave(&mut self, ctx: &mut Ctx) {
        self.started = true;
        ctx.dicast_command(Command::Leave);
    }

    /// Some of the connected peers that speak dicast.
    fn sample_contacts(&mut self, ctx: &Ctx) -> Vec<Contact> {
        let dicast_peers = ctx.peers.dicast_peers();
        let chosen = dicast_peers.sample(&mut self.rng, CONTACTS_MAX);
        let contacts = chosen.iter().filter_map(|peer| ctx.contact_of(peer));
        contacts.collect()
    }
}

/// How long to wait for a neighbour before the node is a tree of its own.
pub(super) fn join_delay(ctx: &Ctx) -> Duration {
    let options = &ctx.options;
    if options.bootstrap.is_empty() && options.known.is_empty() {
        WAIT_ALONE
    } else {
        WAIT_NAMED
    }
}

/// Whether these protocols, as identify tells them, are those of a node in a tree.
pub(super) fn supports_dicast(protocols: &[libp2p::StreamProtocol]) -> bool {
    let mut names = protocols.iter();
    names.any(|name| name.as_ref() == Dicast::PROTOCOL)
}

pub(super) fn log_joined(ctx: &Ctx, cluster: u64) {
    let msg = format!("a seat in cluster {cluster:016x}");
    ctx.log.tell(Level::Info, "dicast", msg);
}

pub(super) fn log_left(ctx: &Ctx) {
    let msg = if ctx.draining {
        "left the tree"
    } else {
        "the seat is lost; looking for another"
    };
    ctx.log.tell(Level::Info, "dicast", msg);
}

pub(super) fn log_removed_agent(ctx: &Ctx, agent: NodeId) {
    let peer = opus_swarm::peer_id(&agent);
    let msg = format!("{peer} lied as the agent of a cluster, and lost its post");
    ctx.log.tell(Level::Warn, "dicast", msg);
}

pub(super) fn log_root(ctx: &Ctx, cluster: u64) {
    let msg = format!("the cluster at the top is {cluster:016x}");
    ctx.log.tell(Level::Debug, "dicast", msg);
}
