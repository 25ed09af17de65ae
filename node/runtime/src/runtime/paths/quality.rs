//! Passes the measurements of paths to tunnels and plans, and dials the paths that they want.

use libp2p::{PeerId, core::Endpoint};
use opus_core::NodeId;
use opus_probe::TransportSample;
use opus_site::plans::LinkTransport;
use opus_swarm::{node_id, peer_id};
use opus_tunnel::{Carrier, PathOutlook};

use super::{PathControl, RedialStep, relay_at};

/// Circuits among which a detour is chosen.
const DETOURS_MAX: usize = 3;

impl PathControl<'_> {
    /// Dials QUIC to the distant peers with which data passes over TCP, or soon may. Both ends see
    /// that data, so two homes dial together, and punch a hole.
    pub(in crate::runtime) fn upgrade_to_quic(&mut self) {
        let now = self.ctx.now();
        let mut nodes = self.ctx.guard.traffic().take_busy_over_tcp();
        for &node in &nodes {
            self.leave_tcp(node);
        }

        nodes.extend(self.ctx.site().monitored());
        nodes.extend(self.addresses.next_relay().as_ref().and_then(node_id));

        for node in nodes {
            let peer = peer_id(&node);
            if !self.is_direct(node)
                || !self
                    .ctx
                    .peers
                    .get(&peer)
                    .is_some_and(|link| link.wants_quic(now))
            {
                continue;
            }

            self.add(node, Carrier::Quic);
            // A dial that the rate limit has held back is repeated with the next data.
            if self.redials.last.contains_key(&(peer, RedialStep::Add))
                && let Some(link) = self.ctx.peers.get_mut(&peer)
            {
                link.upgrade.on_dialled(now);
            }
        }
    }

    /// Protocols rank TCP to a private address as high as QUIC, but a VPN is no local path.
    fn leave_tcp(&mut self, peer: NodeId) {
        let connections = self.view(peer).connections;

        if let [first, others @ ..] = &connections[..]
            && first.carrier == Carrier::Tcp
            && others.iter().any(|other| other.carrier == Carrier::Quic)
        {
            self.ctx.swarm.close_connection(first.id);
        }
    }

    pub(in crate::runtime) fn report_to_plans(&mut self) {
        for peer in self.ctx.site().monitored() {
            let sample = self.sample(peer);
            let has_circuit = !self.relays_in_use(peer).is_empty();

            self.ctx.site_command(opus_site::Command::Path {
                peer,
                sample,
                has_circuit,
            });
        }
    }

    pub(super) fn outlook(&self, peer: NodeId) -> PathOutlook {
        let id = peer_id(&peer);
        let is_lossy = |other| self.ctx.is_lossy(other);
        let in_use = self.relays_in_use(peer);
        let relays = self
            .ctx
            .peers
            .iter()
            .filter(|&(&other, state)| state.is_relay && other != id);

        PathOutlook {
            is_direct_lossy: is_lossy(id),
            is_relay_lossy: !in_use.is_empty() && in_use.into_iter().all(is_lossy),
            has_line_queue: self
                .ctx
                .data
                .inspect(|forward| forward.has_line_queue(self.ctx.now())),
            relay_rtt: relays.filter_map(|(_, state)| state.ping_min).min(),
        }
    }

    /// Dials through the relays that lead no circuit to `peer` yet. The fastest handshake wins.
    pub(super) fn add_circuit(&mut self, peer: NodeId) {
        let in_use = self.relays_in_use(peer);
        if in_use.len() >= DETOURS_MAX {
            return;
        }

        let relays = self.relays_of(peer).into_iter();
        let free = relays.filter(|(relay, _)| !in_use.contains(relay));
        let circuits = free.map(|(_, circuit)| circuit).collect();

        self.dial(
            peer_id(&peer),
            RedialStep::Circuit,
            circuits,
            Endpoint::Dialer,
        );
    }

    pub(super) fn close_lossy_circuits(&mut self, peer: NodeId) {
        let (lossy, good): (Vec<_>, Vec<_>) = self
            .streams()
            .connections(peer)
            .filter_map(|(id, end)| Some((id, relay_at(end)?)))
            .partition(|&(_, relay)| self.ctx.is_lossy(relay));

        if !good.is_empty() {
            for (id, _) in lossy {
                self.ctx.swarm.close_connection(id);
            }
        }
    }

    fn relays_in_use(&self, peer: NodeId) -> Vec<PeerId> {
        self.streams()
            .connections(peer)
            .filter_map(|(_, end)| relay_at(end))
            .collect()
    }

    /// The measurement of the connection that carries frames to `peer`.
    fn sample(&self, peer: NodeId) -> Option<(LinkTransport, TransportSample)> {
        let (_, end) = self.streams().connections(peer).next()?;
        let (traffic, id) = (self.ctx.guard.traffic(), peer_id(&peer));
        let (transport, path) = match self.carrier_of(peer, end) {
            Carrier::Quic | Carrier::LocalQuic => {
                (LinkTransport::Quic, traffic.quic_paths().towards(id)?)
            }
            Carrier::Tcp => {
                let path = traffic.tcp_paths().towards(self.ctx.now(), id)?;
                (LinkTransport::Tcp, path)
            }
            Carrier::Loopback | Carrier::Circuit => return None,
        };

        let sample = TransportSample {
            rtt: path.rtt,
            loss: path.loss.unwrap_or(0.0),
        };
        Some((transport, sample))
    }
}
