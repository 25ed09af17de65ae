//! The UDP socket over which a session's datagrams bypass its connections.

use std::{
    future::poll_fn,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    task::{Context, Poll, ready},
};

use opus_swarm::meter::{Direction, Gate, Priority, Transport};
use opus_transport::{task::spawn, traffic::Traffic};
use opus_tunnel::{PacketOffer, Session, SessionTask};
use rand::{TryRng, rngs::SysRng};
use socket2::SockRef;
use tokio::{io::ReadBuf, net::UdpSocket, task::AbortHandle};

use super::muxer::Muxer;

/// Size of a read, bytes: more than the largest packet.
const READ_BYTES: usize = 2 << 10;
/// The socket's buffers, for bursts, bytes. The kernel may lower it.
const BUFFER_BYTES: usize = 1 << 20;

/// The task of a socket, which ends when this is dropped.
pub(super) struct PacketSocket {
    pub(super) peer: IpAddr,
    muxer: Muxer,
    task: AbortHandle,
}

impl PacketSocket {
    /// Opens a socket that exchanges packets only with `peer`, and offers it in the session.
    pub(super) async fn open(muxer: Muxer, traffic: &Traffic, peer: IpAddr) -> io::Result<Self> {
        let any: IpAddr = match peer {
            IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
        drop(SockRef::from(&socket).set_recv_buffer_size(BUFFER_BYTES));
        let mut offer = PacketOffer {
            port: socket.local_addr()?.port(),
            key: [0; 32],
        };
        SysRng
            .try_fill_bytes(&mut offer.key)
            .map_err(io::Error::other)?;
        muxer.with(|session| session.offer_packets(muxer.now(), Some(offer)));
        let route = traffic.route_to(peer, Transport::Udp);
        let mut driver = PacketDriver {
            muxer: muxer.clone(),
            socket,
            peer,
            up: traffic.meter().gate(route, Direction::Up),
            down: traffic.meter().gate(route, Direction::Down),
        };
        let task = spawn(poll_fn(move |cx| driver.poll(cx))).abort_handle();
        Ok(Self { peer, muxer, task })
    }
}

impl Drop for PacketSocket {
    fn drop(&mut self) {
        self.task.abort();
        self.muxer
            .with(|session| session.offer_packets(self.muxer.now(), None));
    }
}

struct PacketDriver {
    muxer: Muxer,
    socket: UdpSocket,
    peer: IpAddr,
    up: Gate,
    down: Gate,
}

impl PacketDriver {
    /// Errors: the socket has failed. Datagrams then return to the substreams.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; READ_BYTES];
        loop {
            while let Some((packet, port)) =
                self.muxer
                    .with_task(cx, SessionTask::Packets, Session::poll_packet)
            {
                // A packet that cannot leave at once is dropped.
                let to = SocketAddr::new(self.peer, port).into();
                if self.up.poll_grant(cx, Priority::Local).is_ready()
                    && SockRef::from(&self.socket).send_to(&packet, &to).is_ok()
                {
                    self.up.count(packet.len());
                    self.up.pause();
                }
            }
            let mut buffer = ReadBuf::new(&mut bytes);
            let from = ready!(self.socket.poll_recv_from(cx, &mut buffer))?;
            let packet = buffer.filled_mut();
            let is_granted = self.down.poll_grant(cx, Priority::Local).is_ready();
            self.down.count(packet.len());
            self.down.pause();
            if is_granted && from.ip() == self.peer {
                self.muxer
                    .with(|it| it.on_packet(self.muxer.now(), from.port(), packet));
            }
        }
    }
}
