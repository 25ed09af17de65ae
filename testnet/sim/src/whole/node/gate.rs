//! Runs [`Admission`] on each connection of a node in a closed network.
//!
//! The id of a simulated node is its index, but certificates need real keys. The gate therefore
//! translates between the two.

use std::{collections::BTreeMap, sync::Arc};

use opus_apps::{AppRef, owner_of};
use opus_core::{Input, Limits, Machine, NodeId, Seed, Time};
use opus_member::{Admission, Hello, HelloReply, Invitation, NetworkKey, Ticket};
use opus_site::{Command, DirectoryCommand};
use opus_stack::{MachineCommand, Node};
use opus_tunnel::Carrier;
use serde::{Deserialize, Serialize};

use super::PlantedDefect;
use crate::{driver::node_of, programs::NETWORK};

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
    pub(crate) admission: Admission,
    keys: Arc<NetworkKeys>,
    charter: AppRef,
    /// One entry for each connection.
    exchanges: BTreeMap<NodeId, GateExchange>,
    defect: Option<PlantedDefect>,
}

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
    /// `stored`: the result of [`Admission::encode`] when the node last stopped.
    pub(crate) fn new(
        keys: &Arc<NetworkKeys>,
        node: usize,
        stored: Option<&[u8]>,
        defect: Option<PlantedDefect>,
    ) -> Self {
        let network = keys.network.network();
        let ticket = (node != FOUNDER).then(|| keys.ticket());
        let mut admission = Admission::new(network.clone(), keys.secrets[node], ticket);
        if let Some(stored) = stored {
            admission.restore(stored).expect("the node has encoded it");
        } else if node == FOUNDER {
            keys.found(&mut admission);
        }

        Self {
            admission,
            keys: Arc::clone(keys),
            charter: network.charter(),
            exchanges: BTreeMap::new(),
            defect,
        }
    }

    /// Returns the first message, unless a hole punch has only changed the carrier.
    pub(super) fn on_connected(&mut self, peer: NodeId, carrier: Carrier) -> Option<GateMessage> {
        if let Some(exchange) = self.exchanges.get_mut(&peer) {
            exchange.carrier = carrier;
            return None;
        }

        let stage = ExchangeStage::Greeted;
        self.exchanges.insert(peer, GateExchange { carrier, stage });
        Some(GateMessage::Hello(self.admission.hello(self.keys.id(peer))))
    }

    pub(super) fn on_disconnected(&mut self, peer: NodeId) {
        self.exchanges.remove(&peer);
    }

    /// Returns the reply.
    pub(super) fn on_hello(&mut self, peer: NodeId, hello: Hello) -> GateMessage {
        let reply = self.admission.answer(NOW_S, self.keys.id(peer), &hello);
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
            .conclude(NOW_S, id, &hello, &sent, reply)
            .ok()?;
        exchange.stage = ExchangeStage::Admitted { inviter };
        Some(exchange.carrier)
    }

    /// Passes the newer charter between the site, which spreads it, and the admission.
    pub(super) fn sync_charter(&mut self, now: Time, stack: &mut Node) {
        let enforced = self.admission.version();
        match stack.site().app(&self.charter) {
            Ok(row) if row.app.spec.version == enforced => {}
            Ok(row) if row.app.spec.version > enforced => {
                self.admission.learn(&row.app.signed.encode());
            }
            Ok(_) | Err(_) => {
                if let Some(signed) = self.admission.charter() {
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
                self.admission.check(self.keys.id(**peer), inviter).is_err()
                    && self.defect != Some(PlantedDefect::KeepsExpelledPeers)
            }
            ExchangeStage::Refused => true,
        };
        let unwelcome = self.exchanges.iter().filter(is_unwelcome);
        unwelcome.map(|(&peer, _)| peer).collect()
    }
}
