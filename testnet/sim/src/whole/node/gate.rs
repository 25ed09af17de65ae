//! Runs [`Admission`] on each connection of a node in a closed network, and spreads the roster.
//!
//! The id of a simulated node is its index, but certificates need real keys. The gate therefore
//! translates between the two.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, MutexGuard},
};

use opus_apps::{AppRef, RosterView, owner_of};
use opus_core::{Deadline, Input, Limits, Machine, NodeId, Output, Seed, Time};
use opus_member::{
    Admission, Hello, HelloReply, Invitation, NetworkKey, RosterCommand, RosterGossip,
    RosterMessage, SharedAdmission, Statement, Ticket,
};
use opus_site::{Command, DirectoryCommand};
use opus_stack::{MachineCommand, Node, NodeEvent};
use opus_tunnel::Carrier;
use serde::{Deserialize, Serialize};

use super::PlantedDefect;
use crate::{
    driver::{id_of, node_of},
    programs::NETWORK,
};

/// The protocol's limits, with a level for [`GateMessage`].
pub(super) const LIMITS: Limits = Limits {
    depth: opus_member::LIMITS.depth + 1,
    ..opus_member::LIMITS
};
/// The node that invites all others.
const FOUNDER: usize = 0;
/// The wall clock stands still, since only the expiry of codes depends on it.
const NOW_S: u64 = 0;

/// The keys of a closed network and of its nodes.
#[derive(Debug)]
pub(crate) struct NetworkKeys {
    pub(crate) network: NetworkKey,
    /// The public key of each node.
    pub(crate) ids: Vec<NodeId>,
    secrets: Vec<[u8; 32]>,
}

/// One node's membership, and the exchanges on its connections.
#[derive(Debug)]
pub(crate) struct Gate {
    admission: Arc<GateAdmission>,
    roster: RosterGossip,
    /// The revision of the roster that the site has.
    revision: Option<(u64, u64)>,
    keys: Arc<NetworkKeys>,
    charter: AppRef,
    /// One entry for each connection.
    exchanges: BTreeMap<NodeId, GateExchange>,
    defect: Option<PlantedDefect>,
}

/// The files of a gate.
#[derive(Clone, Debug)]
pub(crate) struct StoredGate {
    admission: Vec<u8>,
    roster: Vec<u8>,
}

#[derive(Debug)]
struct GateAdmission(Mutex<Admission>);

pub(super) type GossipInput = Input<RosterCommand, RosterMessage>;

/// A message of `/opus/member/1`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum GateMessage {
    Hello(Hello),
    Reply(HelloReply),
}

#[derive(Debug)]
struct GateExchange {
    carrier: Carrier,
    stage: ExchangeStage,
}

#[derive(Debug)]
enum ExchangeStage {
    Greeted,
    Answered {
        hello: Box<Hello>,
        sent: Box<HelloReply>,
    },
    Admitted {
        inviter: NodeId,
    },
    Refused,
}

impl NetworkKeys {
    pub(crate) fn new(seed: Seed, nodes: usize) -> Self {
        let secret = |node| seed.derive("member key", node).bytes();
        let secrets: Vec<_> = (0..nodes as u64).map(secret).collect();
        Self {
            network: NetworkKey::new(NETWORK, seed.derive("network key", 0).bytes()),
            ids: secrets.iter().map(owner_of).map(NodeId).collect(),
            secrets,
        }
    }

    fn id(&self, peer: NodeId) -> NodeId {
        self.ids[node_of(peer)]
    }

    /// The inverse of [`Self::id`].
    fn peer(&self, id: NodeId) -> NodeId {
        let node = self.ids.iter().position(|&known| known == id);
        id_of(node.expect("the roster has only nodes of the run"))
    }

    fn ticket(&self) -> Ticket {
        Ticket {
            inviter: self.ids[FOUNDER],
            secret: [1; 16],
        }
    }

    /// Makes the founder an inviter, with one code for all other nodes.
    fn found(&self, founder: &mut Admission) {
        founder.learn(&self.network.first_charter());
        let appointed = founder.appoint(NOW_S, self.network.permit(self.ids[FOUNDER]));
        appointed.expect("the network key has signed the permit");

        let invitation = Invitation {
            digest: self.ticket().digest(),
            label: None,
            uses_left: u32::try_from(self.ids.len() - 1).expect("the network is small"),
            expires_s: NOW_S + 1,
            is_cancelled: false,
            is_guest: false,
        };
        founder.invite(NOW_S, invitation).expect("it is an inviter");
    }
}

impl Gate {
    /// `stored`: the result of [`Self::store`] when the node last stopped.
    pub(crate) fn new(
        keys: &Arc<NetworkKeys>,
        node: usize,
        stored: Option<&StoredGate>,
        seed: Seed,
        defect: Option<PlantedDefect>,
    ) -> Self {
        let network = keys.network.network();
        let ticket = (node != FOUNDER).then(|| keys.ticket());
        let mut admission = Admission::new(network.clone(), keys.secrets[node], ticket);
        if let Some(stored) = stored {
            let restored = admission.restore(&stored.admission);
            restored
                .and_then(|()| admission.restore_roster(&stored.roster))
                .expect("the node has encoded it");
        } else if node == FOUNDER {
            keys.found(&mut admission);
        }

        let admission = Arc::new(GateAdmission(admission.into()));
        let shared: Arc<GateAdmission> = Arc::clone(&admission);
        Self {
            roster: RosterGossip::new(keys.ids[node], shared, seed.derive("roster", 0).rng()),
            admission,
            revision: None,
            keys: Arc::clone(keys),
            charter: network.charter(),
            exchanges: BTreeMap::new(),
            defect,
        }
    }

    pub(crate) fn admission(&self) -> MutexGuard<'_, Admission> {
        self.admission.lock()
    }

    pub(crate) fn store(&self) -> StoredGate {
        let admission = self.admission();
        StoredGate {
            admission: admission.encode(),
            roster: admission.encode_roster(),
        }
    }

    /// Takes a statement of the network's key, and spreads it.
    pub(crate) fn amend(&mut self, now: Time, statement: Statement) {
        let accepted = self.admission().accept(NOW_S, statement, None);
        accepted.expect("the key has signed it");
        self.gossip(now, Input::Command(RosterCommand::Spread));
    }

    pub(super) fn gossip(&mut self, now: Time, mut input: GossipInput) {
        if let Input::Connected(peer)
        | Input::Disconnected(peer)
        | Input::Received { from: peer, .. } = &mut input
        {
            *peer = self.keys.id(*peer);
        }
        self.roster.handle(now, input);
    }

    pub(super) fn handle_timeout(&mut self, now: Time) {
        self.roster.handle_timeout(now);
    }

    pub(super) fn poll_timeout(&self) -> Option<Deadline> {
        self.roster.poll_timeout()
    }

    pub(super) fn poll_output(&mut self) -> Option<Output<RosterMessage, NodeEvent>> {
        Some(match self.roster.poll_output()? {
            Output::Send { to, message, lane } => Output::Send {
                to: self.keys.peer(to),
                message,
                lane,
            },
            Output::Penalise(peer, offence) => Output::Penalise(self.keys.peer(peer), offence),
            Output::Dial(_) | Output::Release(_) => unreachable!("the gossip never dials"),
            Output::Event(never) => match never {},
        })
    }

    /// Spreads new statements, and gives the site the groups and the expelled nodes.
    pub(super) fn sync_roster(&mut self, now: Time, stack: &mut Node) {
        let revision = Some(self.admission().view_revision());
        if std::mem::replace(&mut self.revision, revision) == revision {
            return;
        }
        self.gossip(now, Input::Command(RosterCommand::Spread));

        let real = self.admission().view();
        let peers = |ids: BTreeSet<NodeId>| ids.into_iter().map(|id| self.keys.peer(id)).collect();
        let groups = real.groups.into_iter();
        let mut view = RosterView {
            is_closed: true,
            expelled: peers(real.expelled),
            groups: groups.map(|(group, ids)| (group, peers(ids))).collect(),
            ..RosterView::default()
        };
        if self.defect == Some(PlantedDefect::KeepsFormerGroupMembers) {
            for (group, former) in &stack.site().roster().groups {
                view.groups.entry(group.clone()).or_default().extend(former);
            }
        }

        let roster = Command::Directory(DirectoryCommand::Roster(view.into()));
        stack.handle(now, Input::Command(MachineCommand::Site(roster)));
    }

    /// Returns the first message, unless a hole punch has only changed the carrier.
    pub(super) fn on_connected(&mut self, peer: NodeId, carrier: Carrier) -> Option<GateMessage> {
        if let Some(exchange) = self.exchanges.get_mut(&peer) {
            exchange.carrier = carrier;
            return None;
        }

        let stage = ExchangeStage::Greeted;
        self.exchanges.insert(peer, GateExchange { carrier, stage });
        Some(GateMessage::Hello(
            self.admission().hello(self.keys.id(peer)),
        ))
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.exchanges.remove(&peer);
    }

    /// Returns the reply.
    pub(super) fn on_hello(&mut self, peer: NodeId, hello: Hello) -> GateMessage {
        let reply = self.admission().answer(NOW_S, self.keys.id(peer), &hello);
        let exchange = self.exchanges.get_mut(&peer).expect("it is connected");
        exchange.stage = ExchangeStage::Answered {
            hello: Box::new(hello),
            sent: Box::new(reply.clone()),
        };
        GateMessage::Reply(reply)
    }

    /// Returns the connection's carrier if the peer is admitted.
    pub(super) fn on_reply(&mut self, peer: NodeId, reply: HelloReply) -> Option<Carrier> {
        let exchange = self.exchanges.get_mut(&peer)?;
        let stage = std::mem::replace(&mut exchange.stage, ExchangeStage::Refused);
        let ExchangeStage::Answered { hello, sent } = stage else {
            return None;
        };

        let id = self.keys.id(peer);
        let inviter = self
            .admission
            .lock()
            .conclude(NOW_S, id, &hello, &sent, reply)
            .ok()?;
        exchange.stage = ExchangeStage::Admitted { inviter };
        Some(exchange.carrier)
    }

    /// Passes the newer charter between the site, which spreads it, and the admission.
    pub(super) fn sync_charter(&mut self, now: Time, stack: &mut Node) {
        let enforced = self.admission().version();
        match stack.site().app(&self.charter) {
            Ok(row) if row.app.spec.version == enforced => {}
            Ok(row) if row.app.spec.version > enforced => {
                self.admission().learn(&row.app.signed.encode());
            }
            Ok(_) | Err(_) => {
                if let Some(signed) = self.admission().charter() {
                    let restore = Command::Directory(DirectoryCommand::RestoreSpec(signed.into()));
                    stack.handle(now, Input::Command(MachineCommand::Site(restore)));
                }
            }
        }
    }

    pub(super) fn admits(&self, peer: NodeId) -> bool {
        let stage = self.exchanges.get(&peer).map(|exchange| &exchange.stage);
        matches!(stage, Some(ExchangeStage::Admitted { .. }))
    }

    /// The connected peers that were refused, or have been expelled since.
    pub(super) fn unwelcome_peers(&self) -> Vec<NodeId> {
        let is_unwelcome = |(peer, exchange): &(&NodeId, &GateExchange)| match exchange.stage {
            ExchangeStage::Greeted | ExchangeStage::Answered { .. } => false,
            ExchangeStage::Admitted { inviter } => {
                self.admission()
                    .check(self.keys.id(**peer), inviter)
                    .is_err()
                    && self.defect != Some(PlantedDefect::KeepsExpelledPeers)
            }
            ExchangeStage::Refused => true,
        };
        let unwelcome = self.exchanges.iter().filter(is_unwelcome);
        unwelcome.map(|(&peer, _)| peer).collect()
    }
}

impl GateAdmission {
    fn lock(&self) -> MutexGuard<'_, Admission> {
        self.0.lock().expect("a panic ends the run")
    }
}

impl SharedAdmission for GateAdmission {
    fn with(&self, change: &mut dyn FnMut(&mut Admission, u64)) {
        change(&mut self.lock(), NOW_S);
    }
}
