//! Carries out the decisions of each [`PeerPath`], and opens substreams on the best connection.

use libp2p::PeerId;
use opus_core::{Contact, NodeId};
use opus_swarm::{peer_id, streams::Requested};
use opus_tunnel::{Carrier, PeerAction, PeerPath};

use super::{CIRCUITS_MAX, PathControl, RedialStep, relay_at};

/// A protocol whose substreams use the best connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkProtocol {
    Direct,
    GatewayReport,
    Store,
    Survey,
}

/// The connection of such a substream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkPath {
    pub carrier: Carrier,
    pub relay: Option<PeerId>,
}

impl PathControl<'_> {
    /// Opens a substream, if `peer` is connected.
    pub(crate) fn open_link(
        &mut self,
        peer: NodeId,
        protocol: LinkProtocol,
    ) -> Option<(LinkPath, Requested)> {
        let (best, end) = self.streams().connections(peer).next()?;
        let path = LinkPath {
            carrier: self.carrier_of(peer, end),
            relay: relay_at(end),
        };

        let opus = &mut self.ctx.behaviour().opus;
        let streams = match protocol {
            LinkProtocol::Direct => &mut opus.direct,
            LinkProtocol::GatewayReport => &mut opus.gateways,
            LinkProtocol::Store => &mut opus.state,
            LinkProtocol::Survey => &mut opus.survey,
        };
        Some((path, streams.open_on(peer, best)))
    }

    /// Carries out [`opus_site::Event::Unreachable`].
    pub(in crate::runtime) fn on_silence(&mut self, peer: NodeId) {
        let now = self.ctx.now();
        let path = self.redials.needed.entry(peer);
        path.or_insert_with(|| PeerPath::new(now)).on_silence(now);

        self.need(peer);
    }

    /// Dials the known addresses of `peer` for a new user. The limit on searches does not apply.
    pub(crate) fn dial_known(&mut self, peer: NodeId) {
        let now = self.ctx.now();
        if !self.is_connected(peer)
            && self
                .redials
                .begin(now, peer_id(&peer), RedialStep::Introduce)
        {
            self.ctx.prepare_dial(&Contact::bare(peer));
            self.ctx.behaviour().opus.tunnels.dial(peer);
        }
    }

    /// Seeks a connection to `peer`, or a direct one in place of a circuit.
    pub(in crate::runtime) fn need(&mut self, peer: NodeId) {
        let now = self.ctx.now();
        let carriers: Vec<Carrier> = self
            .streams()
            .connections(peer)
            .map(|(_, end)| self.carrier_of(peer, end))
            .collect();

        let path = self.redials.needed.entry(peer);
        for action in path
            .or_insert_with(|| PeerPath::new(now))
            .poll(now, &carriers)
        {
            match action {
                PeerAction::Check => self.ctx.behaviour().links.peers.check(peer_id(&peer)),
                PeerAction::Reserve => self.addresses.reserve_for_detour(self.ctx, peer_id(&peer)),
                PeerAction::Search => self.search(peer),
                // A session may use any circuit, so one closes only to make room.
                PeerAction::Punch if carriers.len() < CIRCUITS_MAX => self.dial_peer(peer),
                PeerAction::Punch => self.punch(peer, None),
            }
        }
    }
}
