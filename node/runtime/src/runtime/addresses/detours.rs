//! Brief reservations at circuit relays, by which a peer can bypass a bad path to this node. Public
//! nodes need them too. Hints do not list them, because the peer tries its own neighbours.

use std::{collections::BTreeMap, time::Duration};

use libp2p::{Multiaddr, PeerId, core::transport::ListenerId};
use opus_core::Time;

use crate::runtime::ctx::RuntimeCtx;

/// Relays that are asked at once, and the time after which the next ones follow.
const ROUND_RELAYS: usize = 3;
const ROUND_INTERVAL: Duration = Duration::from_secs(2);

/// Overflow: further relays are not asked.
const RESERVATIONS_MAX: usize = 6;

/// Open circuits outlive a reservation. This exceeds the timeout of a request.
const LIFETIME: Duration = Duration::from_secs(80);

/// After a refusal, the next relays get their turn.
const REFUSED_FOR: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct DetourReservations {
    by_relay: BTreeMap<PeerId, BriefReservation>,
    next_round: Time,
}

#[derive(Debug)]
struct BriefReservation {
    /// `None` once it has ended.
    listener: Option<ListenerId>,
    until: Time,
}

impl DetourReservations {
    /// Asks the first of `relays` that have no reservation, unless the last round was too recent.
    pub(super) fn reserve(
        &mut self,
        ctx: &mut RuntimeCtx,
        relays: impl Iterator<Item = (PeerId, Multiaddr)>,
    ) {
        let now = ctx.now();
        if now < self.next_round {
            return;
        }
        self.next_round = now + ROUND_INTERVAL;

        let free: Vec<_> = relays
            .filter(|(relay, _)| !self.by_relay.contains_key(relay))
            .take(ROUND_RELAYS.min(RESERVATIONS_MAX - self.by_relay.len()))
            .collect();
        for (relay, address) in free {
            match ctx.swarm.listen_on(address) {
                Ok(listener) => {
                    self.by_relay.insert(
                        relay,
                        BriefReservation {
                            listener: Some(listener),
                            until: now + LIFETIME,
                        },
                    );
                }
                Err(error) => tracing::debug!(%relay, %error, "failed to request a reservation"),
            }
        }
    }

    /// Hands a reservation over, so that it lasts.
    pub(super) fn take(&mut self, relay: PeerId) -> Option<ListenerId> {
        self.by_relay.remove(&relay)?.listener
    }

    pub(super) fn on_listener_closed(&mut self, now: Time, listener: ListenerId) {
        for held in self
            .by_relay
            .values_mut()
            .filter(|held| held.listener == Some(listener))
        {
            *held = BriefReservation {
                listener: None,
                until: now + REFUSED_FOR,
            };
        }
    }

    pub(super) fn expire(&mut self, ctx: &mut RuntimeCtx) {
        self.by_relay.retain(|_, held| {
            let is_over = held.until <= ctx.now();
            if is_over && let Some(listener) = held.listener {
                ctx.swarm.remove_listener(listener);
            }

            !is_over
        });
    }
}
