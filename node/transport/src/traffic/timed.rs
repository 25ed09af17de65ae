//! Puts the timed streams and the datagrams of a QUIC connection behind the meter.

use std::{sync::Arc, time::Duration};

use futures::{AsyncWrite, StreamExt};
use opus_swarm::{
    frames::{Arrivals, TimedReader, TimedTransport, TimedWriter},
    meter::{Direction, Priority, Route},
};

use super::{Traffic, ports::Pulse, stream::Metered};
use crate::net::{
    layers,
    quic::{Inbox, QuicHandle},
};

/// The timed transport of the connection that carries `stream`, if both ends have one. It receives
/// at `inbox`, and sends to its counterpart.
pub fn timed_transport(
    stream: &mut (impl AsyncWrite + Unpin),
    inbox: Inbox,
) -> Option<Box<dyn TimedTransport>> {
    let handle: Arc<QuicHandle> = layers::find(stream)?;
    if !handle.has_inboxes() {
        return None;
    }

    // The frame channel has waited for the frames' own priority before it took them.
    let (to, priority) = match inbox {
        Inbox::Frames => (Inbox::Frames, Priority::Committed),
        Inbox::TunnelDialler => (Inbox::TunnelListener, Priority::Local),
        Inbox::TunnelListener => (Inbox::TunnelDialler, Priority::Local),
    };

    Some(Box::new(MeteredHandle {
        handle,
        accounts: layers::find(stream)?,
        inbox,
        to,
        priority,
    }))
}

/// Where the bytes of one QUIC connection are recorded.
#[derive(Clone)]
pub(super) struct ConnectionAccounts {
    pub(super) traffic: Traffic,
    pub(super) route: Route,
    pub(super) pulse: Arc<Pulse>,
}

struct MeteredHandle {
    handle: Arc<QuicHandle>,
    accounts: ConnectionAccounts,
    inbox: Inbox,
    to: Inbox,
    priority: Priority,
}

impl TimedTransport for MeteredHandle {
    fn send_datagram(&mut self, bytes: &[u8]) -> bool {
        if !self.handle.fits_datagram(bytes) {
            return false;
        }

        let ConnectionAccounts {
            traffic,
            route,
            pulse,
        } = &self.accounts;
        let mut gate = traffic.meter().gate(*route, Direction::Up);
        if gate.try_grant(self.priority).is_some() && self.handle.send_datagram(self.to, bytes) {
            gate.count(bytes.len());
            pulse.on_payload_written();
        }

        true
    }

    fn open(&self, lifetime: Duration) -> TimedWriter {
        let ConnectionAccounts {
            traffic,
            route,
            pulse,
        } = &self.accounts;
        pulse.on_payload_written();

        Box::new(Metered::new(
            self.handle.open(self.to, lifetime),
            traffic,
            *route,
            self.priority,
        ))
    }

    fn arrivals(&self) -> Arrivals {
        let ConnectionAccounts {
            traffic,
            route,
            pulse,
        } = self.accounts.clone();
        let metered = move |arrival| -> TimedReader {
            pulse.on_read(true);
            Box::new(Metered::new(arrival, &traffic, route, Priority::Local))
        };

        self.handle.arrivals(self.inbox).map(metered).boxed()
    }
}
