//! Hides the address of the device of `reach on` from the swarm.
//!
//! A listener reports the addresses of all interfaces. The node would advertise this one, and
//! peers would then dial it through the very tunnels that need their connection.

use std::{
    collections::BTreeSet,
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use libp2p::{
    Multiaddr,
    core::{
        Transport,
        transport::{DialOpts, ListenerId, TransportError, TransportEvent},
    },
};

use super::{
    addr::{DEVICE, Reach, ip_of, reach_of},
    connections::Connections,
};

pub fn without_device(inner: Connections) -> Connections {
    let hidden = BTreeSet::new();
    DeviceFilter { inner, hidden }.boxed()
}

struct DeviceFilter {
    inner: Connections,
    /// The device is gone by the time at which its addresses expire.
    hidden: BTreeSet<Multiaddr>,
}

fn is_on_device(address: &Multiaddr) -> bool {
    reach_of(address) == Some(Reach::Private)
        && (if_addrs::get_if_addrs().into_iter().flatten())
            .any(|it| it.name == DEVICE && Some(it.ip()) == ip_of(address))
}

impl Transport for DeviceFilter {
    type Output = <Connections as Transport>::Output;
    type Error = io::Error;
    type ListenerUpgrade = <Connections as Transport>::ListenerUpgrade;
    type Dial = <Connections as Transport>::Dial;

    fn listen_on(
        &mut self,
        id: ListenerId,
        at: Multiaddr,
    ) -> Result<(), TransportError<io::Error>> {
        self.inner.listen_on(id, at)
    }

    fn remove_listener(&mut self, id: ListenerId) -> bool {
        self.inner.remove_listener(id)
    }

    fn dial(
        &mut self,
        to: Multiaddr,
        opts: DialOpts,
    ) -> Result<Self::Dial, TransportError<io::Error>> {
        self.inner.dial(to, opts)
    }

    fn poll(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<TransportEvent<Self::ListenerUpgrade, io::Error>> {
        loop {
            let event = ready!(Pin::new(&mut self.inner).poll(cx));
            if let TransportEvent::NewAddress { listen_addr, .. } = &event
                && is_on_device(listen_addr)
            {
                self.hidden.insert(listen_addr.clone());
            } else if let TransportEvent::AddressExpired { listen_addr, .. } = &event
                && self.hidden.remove(listen_addr)
            {
                // Nobody has seen it.
            } else {
                return Poll::Ready(event);
            }
        }
    }
}
