//! Cache hints for the machines of a node.

use opus_core::cache::{Upcoming, prefetch};

use super::Node;
use crate::envelope::{DicastEnvelope, Envelope};

impl<E: Envelope> Node<E> {
    /// Starts loading the state that an input will need; see [`opus_core::cache`]. Covers the
    /// machines of large simulations: probe, dicast and trader.
    pub fn prefetch(&self, depth: u8, upcoming: &Upcoming<'_, E>) {
        let machines = &self.machines;
        let (probe, dicast) = match upcoming {
            Upcoming::Timeout => (None, Some(Upcoming::Timeout)),
            Upcoming::Command => (None, Some(Upcoming::Command)),
            Upcoming::Connection => (Some(Upcoming::Connection), Some(Upcoming::Connection)),
            Upcoming::Message(message) => match message.hierarchy() {
                Some(DicastEnvelope::Probe(message)) => (Some(Upcoming::Message(message)), None),
                Some(DicastEnvelope::Dicast(message)) => {
                    (None, Some(Upcoming::Message(&**message)))
                }
                None => (None, None),
            },
        };
        match depth {
            0 => {
                prefetch(self);
                if let Upcoming::Message(message) = upcoming {
                    message.prefetch();
                }
            }
            1 => {
                machines.dicast.as_deref().inspect(|it| prefetch(*it));
                machines.market.as_deref().inspect(|it| prefetch(*it));
                probe.inspect(|it| machines.probe.prefetch_tables(it));
            }
            _ => {
                // Only a message for the trader has no part for dicast or the probe.
                let may_trade =
                    matches!(upcoming, Upcoming::Timeout) || (probe.is_none() && dicast.is_none());
                if let Some(market) = machines.market.as_ref().filter(|_| depth == 2 && may_trade) {
                    market.trader.prefetch_tables();
                }
                if let (Some(machine), Some(upcoming)) = (&machines.dicast, &dicast) {
                    machine.prefetch(depth - 1, upcoming);
                }
            }
        }
    }
}
