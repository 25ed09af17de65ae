//! A client that holds a connection through a tunnel, and the process that echoes its lines.
//!
//! [`opus_chaos`] judges the client's observations: `wrong-bytes`, `silent-cut`, `needless-reset`
//! and `stalled`. The process runs under [`Standby`], with the leases that the market gives its
//! node. It always finds a place, so a stop that cuts the client is a needless reset.

use std::task::Poll;

use opus_chaos::{App, ConnectionEvent, Observation};
use opus_core::Time;
use opus_fetch::{Standby, StandbyFacts};
use opus_site::routes::Target;
use opus_tunnel::{Session, Side};

use super::{
    network::WholeNetwork,
    node::{SessionKey, TunnelEnds},
    owners::ConnectionPlan,
};
use crate::driver::id_of;

/// One in this many lines is long.
const LONG_ONE_IN: u64 = 32;
/// Words of eight bytes in a long line. It exceeds the 16 KiB that the urgent lane takes at once.
const LONG_WORDS: usize = 2_200;

/// Both ends of the held connection.
#[derive(Debug)]
pub(super) struct EchoConnection {
    plan: ConnectionPlan,
    client: Option<EchoClient>,
    process: Option<EchoProcess>,
}

#[derive(Debug)]
struct EchoClient {
    socket: ChannelSocket,
    is_open: bool,
    /// Numbers of lines.
    sent: u64,
    echoed: u64,
}

#[derive(Debug)]
struct EchoProcess {
    socket: ChannelSocket,
    standby: Standby,
}

/// A program's end of a channel. Its buffers are bounded by the lines of a run.
#[derive(Debug)]
struct ChannelSocket {
    session: u64,
    channel: u32,
    unsent: Vec<u8>,
    received: Vec<u8>,
}

impl EchoConnection {
    pub(super) const fn new(plan: ConnectionPlan) -> Self {
        Self {
            plan,
            client: None,
            process: None,
        }
    }

    /// Polls the sessions and the programs at both ends.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) {
        let ConnectionPlan { client, replica } = self.plan;
        let service = network.overlay(App::Service);

        if let Some(host) = network.active(replica) {
            let is_leased = host
                .trader()
                .tenants()
                .any(|(bidder, slots)| bidder.app == service && slots > 0);
            let key = SessionKey {
                peer: id_of(client),
                side: Side::Listener,
            };
            network.driver.mutate(replica, |host, now| {
                host.tunnels.poll(now);
                host.tunnels
                    .with(now, key, |session| self.echo(now, session, is_leased));
            });
        }

        if network.active(client).is_some() {
            let events = network.driver.mutate(client, |host, now| {
                host.tunnels.poll(now);
                self.poll_client(now, &mut host.tunnels, Target::first_of(service))
            });
            for event in events.into_iter().flatten() {
                network.record(Observation::Connection(client, event));
            }
        }
    }

    fn echo(&mut self, now: Time, session: &mut Session, is_leased: bool) {
        while let Some(opened) = session.poll_opened() {
            session.reply(opened.channel, Ok(()));
            self.process = Some(EchoProcess {
                socket: ChannelSocket::new(session, opened.channel),
                standby: Standby::new(now),
            });
        }

        let stopped = self
            .process
            .take_if(|process| !process.poll(now, session, is_leased));
        if let Some(process) = stopped {
            process.socket.close(session);
        }
    }

    fn poll_client(
        &mut self,
        now: Time,
        tunnels: &mut TunnelEnds,
        target: Target,
    ) -> Vec<ConnectionEvent> {
        let key = SessionKey {
            peer: id_of(self.plan.replica),
            side: Side::Dialler,
        };
        let Some(client) = &mut self.client else {
            tunnels.dial(now, key);
            let open = |session: &mut Session| EchoClient::open(now, session, target);
            self.client = tunnels.with(now, key, open).flatten();
            return vec![ConnectionEvent::Requested];
        };

        let mut events = Vec::new();
        let poll =
            |session: &mut Session| client.poll(now, session, self.plan.replica, &mut events);
        if let Err(end) = tunnels
            .with(now, key, poll)
            .unwrap_or(Err(ConnectionEvent::Reset))
        {
            // An attempt may fail during any fault.
            if client.is_open {
                events.push(end);
            }
            tunnels.with(now, key, |session| client.socket.close(session));
            self.client = None;
        }
        events
    }
}

impl EchoClient {
    fn open(now: Time, session: &mut Session, target: Target) -> Option<Self> {
        let channel = session.open(now, target, None)?;
        Some(Self {
            socket: ChannelSocket::new(session, channel),
            is_open: false,
            sent: 0,
            echoed: 0,
        })
    }

    /// Sends a line, and compares those that have returned. Errors: the connection has ended.
    fn poll(
        &mut self,
        now: Time,
        session: &mut Session,
        replica: usize,
        events: &mut Vec<ConnectionEvent>,
    ) -> Result<(), ConnectionEvent> {
        if !self.is_open {
            let Poll::Ready(reply) = session.poll_reply(self.socket.channel) else {
                return Ok(());
            };
            reply.map_err(|_| ConnectionEvent::Reset)?;
            self.is_open = true;
            events.push(ConnectionEvent::Opened(replica));
        }

        self.socket.read(session)?;
        loop {
            let expected = line(self.echoed);
            let Some(returned) = self.socket.received.get(..expected.len()) else {
                break;
            };
            events.push(ConnectionEvent::Echoed(
                (returned == expected).then_some(self.echoed),
            ));
            self.socket.received.drain(..expected.len());
            self.echoed += 1;
        }

        self.socket.unsent.extend(line(self.sent));
        self.sent += 1;
        self.socket.write(now, session);
        Ok(())
    }
}

impl EchoProcess {
    /// Returns whether it still serves its client.
    fn poll(&mut self, now: Time, session: &mut Session, is_leased: bool) -> bool {
        if self.socket.read(session).is_err() {
            return false;
        }
        self.socket.unsent.append(&mut self.socket.received);
        self.socket.write(now, session);

        if is_leased {
            self.standby.on_leased(now);
            return true;
        }
        let facts = StandbyFacts {
            requests: 1,
            is_busy: session.clients() > 0,
            is_place_wanted: false,
        };
        self.standby.poll(now, facts, || true).is_none()
    }
}

impl ChannelSocket {
    const fn new(session: &Session, channel: u32) -> Self {
        Self {
            session: session.id(),
            channel,
            unsent: Vec::new(),
            received: Vec::new(),
        }
    }

    /// Errors: the channel has ended, or another session has replaced its own.
    fn read(&mut self, session: &mut Session) -> Result<(), ConnectionEvent> {
        if self.session != session.id() {
            return Err(ConnectionEvent::Reset);
        }

        let mut buffer = [0; 4_096];
        while let Poll::Ready(read) = session.read(self.channel, &mut buffer) {
            match read {
                Ok(0) => return Err(ConnectionEvent::Closed),
                Ok(count) => self.received.extend_from_slice(&buffer[..count]),
                Err(_) => return Err(ConnectionEvent::Reset),
            }
        }
        Ok(())
    }

    /// An error shows at the next read.
    fn write(&mut self, now: Time, session: &mut Session) {
        while !self.unsent.is_empty()
            && let Poll::Ready(Ok(count)) = session.write(now, self.channel, &self.unsent)
        {
            self.unsent.drain(..count);
        }
    }

    fn close(&self, session: &mut Session) {
        if self.session == session.id() {
            session.remove(self.channel);
        }
    }
}

/// The bytes of a line follow from its number, so that any loss or repetition shows.
fn line(number: u64) -> Vec<u8> {
    let is_long = (number + 1).is_multiple_of(LONG_ONE_IN);
    number
        .to_be_bytes()
        .repeat(if is_long { LONG_WORDS } else { 1 })
}
