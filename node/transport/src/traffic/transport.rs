//! Puts every substream of the direct transports behind the meter, where TCP and QUIC meet.
//!
//! libp2p's own protocols offer no hook for pacing, so a substream takes its priority from the
//! protocol name that it writes during negotiation. Connections through a circuit are not wrapped
//! again: the substream to their relay is metered.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use futures::{AsyncRead, AsyncWrite, FutureExt, future::BoxFuture};
use libp2p::{
    PeerId,
    core::{
        Transport,
        muxing::{StreamMuxer, StreamMuxerBox, StreamMuxerEvent, StreamMuxerExt, SubstreamBox},
        transport::Boxed,
    },
    ping, relay,
};
use opus_core::{Machine, NodeId};
use opus_fetch::{Spread, module::Fetch};
use opus_swarm::{
    frames,
    meter::{Priority, Route, Transport::Yamux, Zone},
};

use super::{
    Payload, SendReason, Traffic,
    ports::{Ports, Pulse},
    stale::{QuicConnections, Tester},
    stream::Metered,
    timed::ConnectionAccounts,
};
use crate::net::{
    expiry::LocalExpiry,
    keep::LIVENESS_PROTOCOL,
    layers,
    protocols::{DIRECT_PROTOCOL, STATE_PROTOCOL, TUNNEL_PROTOCOL},
};

/// Longest write of `fetch` that is a request, and not a part of a program.
const FETCH_REQUEST_MAX: usize = 512;
/// Longest control message that counts as a heartbeat.
const HEARTBEAT_MAX: usize = 256;
/// Longest read or write of this node's own circuit that counts as control, and not as a tunnel.
const CIRCUIT_CONTROL_MAX: usize = 1_024;

/// Data from which a substream is worth the handshake of QUIC, which costs as much.
const BUSY_BYTES: usize = 8 << 10;

/// The part of another node's circuit that counts as control: its handshake, and then heartbeats.
/// If these waited with the work for others, a busy relay would break up its members' cells.
const UPKEEP_BYTES_PER_S: u32 = 500;
const UPKEEP_BURST_BYTES: u32 = 8 << 10;

/// Meters all connections of `transport`, which must not lead through circuits.
/// `ports` watches those over QUIC. `probes_mtu`: whether its QUIC probes the MTU of new paths.
pub fn metered(
    transport: Boxed<(PeerId, StreamMuxerBox)>,
    traffic: Traffic,
    ports: Ports,
    probes_mtu: bool,
) -> Boxed<(PeerId, StreamMuxerBox)> {
    let quic = QuicConnections::default();
    let wrapped = transport.and_then(move |(peer, inner), endpoint| async move {
        // Protocols ignore a connection from a new port, so it need not wait.
        if !opus_swarm::is_dial_back(&endpoint) {
            quic.close_stale(peer).await;
        }
        let route = traffic.route_of(endpoint.get_remote_address());
        traffic.meter().count_handshake(route, probes_mtu);
        let (pulse, death) = ports.watch(endpoint.get_remote_address()).unzip();
        let muxer = Muxer {
            tester: pulse.clone().map(|pulse| quic.register(peer, pulse)),
            pulse,
            death,
            inner,
            traffic,
            route,
            peer: opus_swarm::node_id(&peer),
        };
        Ok::<_, io::Error>((peer, StreamMuxerBox::new(muxer)))
    });
    wrapped.boxed()
}

struct Muxer {
    inner: StreamMuxerBox,
    traffic: Traffic,
    route: Route,
    peer: Option<NodeId>,
    pulse: Option<Arc<Pulse>>,
    /// Ends when the peer's process is known to be dead.
    death: Option<BoxFuture<'static, ()>>,
    tester: Option<Tester>,
}

struct Substream {
    inner: Metered<SubstreamBox>,
    kind: StreamKind,
    /// Over TCP between two machines: the data since the peer was last noted as busy.
    tcp_bytes: Option<usize>,
    /// Present for a circuit of other nodes.
    upkeep: Option<Box<CircuitUpkeep>>,
    traffic: Traffic,
    peer: Option<NodeId>,
    pulse: Option<Arc<Pulse>>,
}

/// The protocol of a substream, which determines its priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamKind {
    /// Not known yet.
    Negotiating {
        is_inbound: bool,
    },
    Frames,
    /// Bytes of local programs that bypass the overlay: tunnels and direct messages.
    Tunnel,
    Fetch,
    /// The messages of stores. Their heartbeats are control, and their data that of local programs.
    Store,
    /// A circuit that this node relays for two others.
    Circuit,
    /// A circuit between this node and another one. Its encryption hides the protocols within.
    OwnCircuit,
    Ping,
    Control,
}

impl StreamKind {
    /// The kind of a substream after it has written `bytes` of multistream-select: messages of a
    /// length byte and a line. The dialler writes its proposal, and the listener echoes it.
    fn negotiate(mut bytes: &[u8], is_inbound: bool) -> Self {
        while let Some((&length, rest)) = bytes.split_first() {
            let Some((line, rest)) = rest.split_at_checked(length.into()) else {
                return Self::Control;
            };
            match line {
                b"/multistream/1.0.0\n" | b"na\n" => bytes = rest,
                _ => return Self::of(line.trim_ascii_end(), is_inbound),
            }
        }
        Self::Negotiating { is_inbound }
    }

    fn of(protocol: &[u8], is_inbound: bool) -> Self {
        // A relay accepts `hop` from the source of a circuit, and opens `stop` to its destination.
        let (circuit, own_circuit) = if is_inbound {
            (relay::HOP_PROTOCOL_NAME, relay::STOP_PROTOCOL_NAME)
        } else {
            (relay::STOP_PROTOCOL_NAME, relay::HOP_PROTOCOL_NAME)
        };
        match str::from_utf8(protocol) {
            Ok(frames::PROTOCOL) => Self::Frames,
            Ok(TUNNEL_PROTOCOL | DIRECT_PROTOCOL) => Self::Tunnel,
            Ok(Fetch::PROTOCOL | Spread::PROTOCOL) => Self::Fetch,
            Ok(STATE_PROTOCOL) => Self::Store,
            Ok(name) if name == circuit.as_ref() => Self::Circuit,
            Ok(name) if name == own_circuit.as_ref() => Self::OwnCircuit,
            Ok(name) if name == ping::PROTOCOL_NAME.as_ref() => Self::Ping,
            Ok(LIVENESS_PROTOCOL) => Self::Ping,
            Ok(_) | Err(_) => Self::Control,
        }
    }

    /// Whether programs wait for what the substream carries.
    const fn is_payload(self) -> bool {
        matches!(self, Self::Frames | Self::Tunnel)
    }

    /// The priority of the next read, after one of `previous` bytes.
    fn read_priority(self, previous: usize) -> Priority {
        match self {
            Self::OwnCircuit | Self::Store if previous > CIRCUIT_CONTROL_MAX => Priority::Local,
            Self::Frames | Self::Tunnel | Self::Fetch => Priority::Local,
            Self::Circuit => Priority::Others,
            Self::Negotiating { .. }
            | Self::Ping
            | Self::Control
            | Self::OwnCircuit
            | Self::Store => Priority::Control,
        }
    }

    fn write_priority(self, bytes: usize) -> Priority {
        match self {
            // The frame channel has waited for the frames' own priority before it took them.
            Self::Frames => Priority::Committed,
            Self::Store if bytes <= HEARTBEAT_MAX => Priority::Control,
            Self::Tunnel | Self::Store => Priority::Local,
            Self::Fetch if bytes <= FETCH_REQUEST_MAX => Priority::Local,
            Self::Fetch | Self::Circuit => Priority::Others,
            Self::OwnCircuit if bytes > CIRCUIT_CONTROL_MAX => Priority::Local,
            Self::Control | Self::OwnCircuit if bytes > HEARTBEAT_MAX => Priority::Control,
            Self::Negotiating { .. } | Self::Ping | Self::Control | Self::OwnCircuit => {
                Priority::Heartbeat
            }
        }
    }

    /// Priority of the write that has revealed this kind. It never waits for payload, since the
    /// timeout of the negotiation would break the protocol's channel.
    fn negotiation_priority(self) -> Priority {
        match self {
            Self::Negotiating { .. } | Self::Ping | Self::Frames => Priority::Heartbeat,
            Self::Tunnel
            | Self::Fetch
            | Self::Store
            | Self::Circuit
            | Self::OwnCircuit
            | Self::Control => Priority::Control,
        }
    }
}

/// The allowance of one direction of a circuit; see [`UPKEEP_BYTES_PER_S`].
#[derive(Debug)]
struct CircuitUpkeep {
    clock: opus_swarm::Clock,
    allowance: opus_core::Bucket,
}

impl Default for CircuitUpkeep {
    fn default() -> Self {
        Self {
            clock: opus_swarm::Clock::new(),
            allowance: opus_core::Bucket::new(UPKEEP_BYTES_PER_S, UPKEEP_BURST_BYTES),
        }
    }
}

impl CircuitUpkeep {
    fn covers(&self, bytes: usize) -> bool {
        i64::try_from(bytes).is_ok_and(|bytes| bytes <= self.allowance.tokens(self.clock.now()))
    }

    fn count(&mut self, bytes: usize) {
        self.allowance
            .take_many(self.clock.now(), u32::try_from(bytes).unwrap_or(u32::MAX));
    }
}

impl Muxer {
    fn wrap(&self, stream: SubstreamBox, is_inbound: bool) -> LocalExpiry<Substream> {
        let is_tcp = self.route.transport == Yamux && self.route.zone != Zone::Loopback;
        LocalExpiry::new(Substream {
            tcp_bytes: is_tcp.then_some(0),
            inner: Metered::new(stream, &self.traffic, self.route, Priority::Control),
            kind: StreamKind::Negotiating { is_inbound },
            upkeep: None,
            traffic: self.traffic.clone(),
            peer: self.peer,
            pulse: self.pulse.clone(),
        })
    }
}

impl StreamMuxer for Muxer {
    type Substream = LocalExpiry<Substream>;
    type Error = io::Error;

    fn poll_inbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Self::Substream>> {
        let stream = ready!(self.inner.poll_inbound_unpin(cx))?;
        Poll::Ready(Ok(self.wrap(stream, true)))
    }

    fn poll_outbound(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<Self::Substream>> {
        let stream = ready!(self.inner.poll_outbound_unpin(cx))?;
        Poll::Ready(Ok(self.wrap(stream, false)))
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner.poll_close_unpin(cx)
    }

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<StreamMuxerEvent>> {
        let Self {
            inner,
            death,
            tester,
            ..
        } = &mut *self;
        let has_refused = death.take_if(|it| it.poll_unpin(cx).is_ready()).is_some();
        if has_refused && let Some(tester) = tester {
            tester.test_others();
        }
        if has_refused
            || tester
                .as_mut()
                .is_some_and(|it| it.poll_failure(cx, inner).is_ready())
        {
            // Substreams that other tasks hold would keep the connection until its idle timeout.
            drop(inner.poll_close_unpin(cx));
            let why = "the peer's process has ended";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionReset, why)));
        }
        self.inner.poll_unpin(cx)
    }
}

impl Substream {
    fn count_data(&mut self, bytes: usize) {
        let (Some(sum), Some(peer)) = (&mut self.tcp_bytes, self.peer) else {
            return;
        };
        if self.kind.read_priority(bytes) != Priority::Local {
            return;
        }

        *sum += bytes;
        if *sum >= BUSY_BYTES {
            *sum = 0;
            self.traffic.note_busy_over_tcp(peer);
        }
    }
}

impl AsyncRead for Substream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        let read = ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        self.inner.reads = self.kind.read_priority(read);
        self.count_data(read);
        if let Some(pulse) = &self.pulse {
            pulse.on_read(self.kind.is_payload());
        }
        Poll::Ready(Ok(read))
    }
}

impl AsyncWrite for Substream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        let (kind, priority) = if let StreamKind::Negotiating { is_inbound } = self.kind {
            let kind = StreamKind::negotiate(buf, is_inbound);
            (kind, kind.negotiation_priority())
        } else if self
            .upkeep
            .as_ref()
            .is_some_and(|upkeep| upkeep.covers(buf.len()))
        {
            (self.kind, Priority::Control)
        } else if self.kind == StreamKind::Fetch && self.traffic.is_deploying() {
            (self.kind, Priority::Local)
        } else {
            (self.kind, self.kind.write_priority(buf.len()))
        };
        if kind == StreamKind::Circuit && self.traffic.refuses_circuits() {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        self.inner.writes = priority;
        let written = ready!(Pin::new(&mut self.inner).poll_write(cx, buf))?;
        self.count_data(written);
        if kind == StreamKind::Circuit {
            self.upkeep.get_or_insert_default().count(written);
        }
        if self.kind == StreamKind::Circuit {
            self.traffic.note(Payload {
                overlay: None,
                why: SendReason::Circuit,
                to: self.peer,
                is_own: false,
                bytes: written as u64,
            });
        }
        if let Some(pulse) = self.pulse.as_ref().filter(|_| kind.is_payload()) {
            pulse.on_payload_written();
        }
        if std::mem::replace(&mut self.kind, kind) != kind {
            self.inner.reads = kind.read_priority(0);
        }
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        layers::offer(|| {
            Some(ConnectionAccounts {
                pulse: self.pulse.clone()?,
                traffic: self.traffic.clone(),
                route: self.inner.route(),
            })
        });

        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_close(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_close(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn messages(lines: &[&str]) -> Vec<u8> {
        let message = |line: &&str| {
            let length = u8::try_from(line.len() + 1).unwrap();
            [&[length], line.as_bytes(), b"\n"].concat()
        };
        lines.iter().flat_map(message).collect()
    }

    #[test]
    fn negotiation_reveals_the_kind() {
        const HEADER: &str = "/multistream/1.0.0";
        const HOP: &str = "/libp2p/circuit/relay/0.2.0/hop";
        const STOP: &str = "/libp2p/circuit/relay/0.2.0/stop";
        let undecided = StreamKind::Negotiating { is_inbound: true };
        let cases: [(&[&str], bool, StreamKind); 7] = [
            (&[HEADER, "na"], true, undecided),
            (
                &[HEADER, frames::PROTOCOL, TUNNEL_PROTOCOL],
                false,
                StreamKind::Frames,
            ),
            (&[Fetch::PROTOCOL], true, StreamKind::Fetch),
            (&[HOP], true, StreamKind::Circuit),
            (&[HEADER, STOP], false, StreamKind::Circuit),
            // This node's own circuits, through another relay.
            (&[HEADER, HOP], false, StreamKind::OwnCircuit),
            (&[STOP], true, StreamKind::OwnCircuit),
        ];
        for (lines, is_inbound, kind) in cases {
            let negotiated = StreamKind::negotiate(&messages(lines), is_inbound);
            assert_eq!(negotiated, kind, "{lines:?}");
        }
        assert_eq!(
            StreamKind::negotiate(&[200, 1, 2], true),
            StreamKind::Control
        );
    }

    /// As control, entries would starve membership, and the hosts that are behind circuits.
    #[test]
    fn data_of_a_store_waits_like_that_on_a_circuit_but_its_heartbeats_do_not() {
        let store = StreamKind::of(STATE_PROTOCOL.as_bytes(), false);
        let circuit = StreamKind::OwnCircuit;

        assert_eq!(
            store.write_priority(16 << 10),
            circuit.write_priority(16 << 10)
        );
        assert_eq!(store.read_priority(16 << 10), Priority::Local);
        assert_eq!(store.write_priority(150), Priority::Control);
        assert_eq!(store.read_priority(150), Priority::Control);
    }

    #[tokio::test(start_paused = true)]
    async fn circuit_upkeep_covers_heartbeats_but_no_stream() {
        let mut upkeep = CircuitUpkeep::default();
        assert!(upkeep.covers(8 << 10));

        upkeep.count(8 << 10);
        tokio::time::advance(std::time::Duration::from_secs(1)).await;

        assert!(upkeep.covers(200));
        assert!(!upkeep.covers(1_000));
    }
}
