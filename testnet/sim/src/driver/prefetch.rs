//! Cache hints for the driver's own state, a few events before it is needed.

use opus_core::{
    Time,
    cache::{Upcoming, prefetch},
};

use super::{Driver, Host, packets::Content, state::Scheduled};

/// Distance in events between the hints of successive depths. An event outlasts a cache miss.
const EVENTS_APART: usize = 2;

impl<H: Host> Driver<H> {
    /// Pops the next event, and starts loading the state needed to lend the hosts of later events.
    pub(super) fn pop_and_prefetch(&mut self, until: Time) -> Option<(Time, Scheduled)> {
        self.queue.pop_and_preview(until, |entries| {
            for (_, what) in entries {
                what.nodes().for_each(|node| prefetch(&self.nodes[node]));
                if let Scheduled::Arrival { packet, .. } = *what {
                    prefetch(self.packets.get(packet));
                }
            }
            for node in entries.iter().flat_map(|(_, what)| what.nodes()) {
                self.nodes[node].links.prefetch();
            }
        })
    }

    /// Starts loading the state for the next events of the window.
    pub(super) fn prefetch_window(&self) {
        const DEPTHS: u8 = 3;
        for depth in 0..DEPTHS {
            let ahead = usize::from(DEPTHS - depth) * EVENTS_APART;
            let Some(&(_, what, lent)) = self.window.taken.get(ahead) else {
                continue;
            };
            let mut upcoming = Upcoming::Connection;
            if let Scheduled::Arrival { packet, .. } = what {
                let packet = self.packets.get(packet);
                if depth == 1 {
                    prefetch(packet.bytes.as_slice());
                }
                if let Content::Message(message) = &packet.content {
                    upcoming = Upcoming::Message(message);
                }
            } else if matches!(what, Scheduled::Timeout { .. }) {
                upcoming = Upcoming::Timeout;
            }
            if !lent {
                let hosts = what.nodes().filter_map(|node| self.host(node));
                hosts.for_each(|host| host.prefetch(depth, &upcoming));
            }
        }
    }
}
