//! The tick of a member: it explores, gossips, and makes at most one move towards its place.

use std::time::Duration;

use opus_core::NodeId;

use crate::{
    Event, Exploration,
    local::{Local, Timer},
    member::Member,
    rtt::APART,
    tree::{self, Candidate, Choice, Seat},
    view::{KNOWN_TICKS, Peer},
    wire::Pressure,
};

/// A standing older than this many ticks is asked for before an offer.
pub(crate) const FRESH_TICKS: u32 = 2;
/// Who measured the way to the root at a bad moment takes a bound that is too wide: at first it is
/// measured so many times, so that the smallest of all counts.
pub(crate) const DIRECT_CHECKS: u8 = 3;
/// A violator ticks early; so many ticks in vain double the period.
const STRAIN_TICKS: u32 = 8;

impl Member {
    /// Time between ticks at present.
    pub(crate) fn tick_period(&self, local: &Local) -> Duration {
        let config = &local.config;
        if self.haste > 0 {
            config.tick_early
        } else if self.violates() && !self.is_frugal() {
            let strained = 1 << (self.strain / STRAIN_TICKS).min(16);
            config.tick.min(config.tick_early * strained)
        } else {
            config.tick
        }
    }

    pub(crate) fn on_tick(&mut self, local: &mut Local) {
        let early = self.haste > 0;
        self.haste = self.haste.saturating_sub(1);
        self.ticks = self.ticks.wrapping_add(1);
        self.idle = self.idle.saturating_add(1);
        if self.violates() {
            self.strain = self.strain.saturating_add(1);
        }
        let period = self.tick_period(local);
        let at = local.now + local.jittered(period);
        self.set_timer(local, Timer::Tick, at);
        let ticks = local.config.view_age_ticks * self.gossip_each();
        let age = local.config.tick * ticks;
        self.view.expire(local.now, age);
        self.pool.expire(local.now, local.config.pool_age);
        let ranked = self.prune(local);
        self.census.on_view(&ranked);
        self.explore(local, &ranked, early);
        if self.parent.is_some() {
            self.gossip(local, &ranked);
        }
        self.asks = local.config.asks_per_tick;
        self.mesh_tick(local);
        self.drift(local);
        if self.parent.is_none()
            && self.search.is_none()
            && self.pending.is_none()
            && !self.is_root(local)
        {
            self.orphan(local, None);
        }
    }

    /// Rule 4: moves to a better parent, or asks how one stands.
    pub(crate) fn drift(&mut self, local: &mut Local) {
        if self.pending.is_some() || self.search.is_some() || !self.rooted(local) {
            return;
        }
        if self.limits.exploration == Exploration::Off {
            return;
        }
        let (Some(parent), Some(direct_us)) = (&self.parent, self.direct_us) else {
            return;
        };
        let pressure = parent.pressure(local);
        let seat = Seat {
            direct_us,
            delay_us: self.delay_us,
            cost_us: match pressure {
                Pressure::None => parent.cost_us(local),
                Pressure::Move | Pressure::Yield | Pressure::Leave => u32::MAX,
            },
            slack_us: match pressure {
                Pressure::None | Pressure::Move => self.slack_us(local),
                Pressure::Yield | Pressure::Leave => i64::MAX,
            },
            alpha_milli: self.alpha_milli,
            gain_milli: local.config.gain_milli,
            may_rise: self.rises > 0,
            must_go: pressure == Pressure::Leave,
        };
        let candidates = self.candidates(local);
        match tree::choose(&seat, &candidates) {
            Choice::Stay => self.try_flip(local),
            Choice::Stuck => {
                let overlay = self.overlay;
                if self.strain >= STRAIN_TICKS && !std::mem::replace(&mut self.stuck, true) {
                    local.event(Event::BoundMissed { overlay });
                }
            }
            Choice::Ask(id) => self.ask(local, id),
            Choice::Offer(id, kind) => {
                let dearer = |c: &Candidate| c.id == id && c.cost_us > seat.cost_us;
                if candidates.iter().any(dearer) {
                    self.rises = self.rises.saturating_sub(1);
                }
                let seen_us = self.view.get(id).and_then(|peer| peer.standing);
                self.offer(local, id, kind, seen_us.map(|seen| seen.delay_us));
            }
        }
    }

    pub(crate) fn candidates(&self, local: &Local) -> Vec<Candidate> {
        let parent = self.parent.as_ref().map(|parent| parent.contact.id);
        self.view
            .iter()
            .filter(|&(id, peer)| {
                Some(id) != parent
                    && !self.children.contains_key(&id)
                    && peer.not_before <= local.now
                    && !peer.mute(local.now)
            })
            .filter_map(|(id, peer)| candidate(local, id, peer))
            .collect()
    }

    pub(crate) fn ask(&mut self, local: &mut Local, id: NodeId) {
        if self.asks > 0 {
            self.asks -= 1;
            self.ask_standing(local, id);
        }
    }

    /// Whether the direct delay should be measured again. A violator soon doubts it: perhaps all
    /// delays have changed.
    pub(crate) fn doubts_direct(&self, local: &Local) -> bool {
        let (checks, at) = local.rtts.checks(self.root.id);
        let age = if self.violates() || checks < DIRECT_CHECKS {
            APART
        } else {
            local.config.rtt_age
        };
        at + age <= local.now
    }

    /// A peer that cannot be reached is in no view.
    pub(crate) fn forget(&mut self, local: &Local, id: NodeId) {
        self.lose_landmark(local, id);
        if id != self.root.id {
            self.view.remove(id);
        }
        self.pool.remove(id);
    }
}

/// `peer` as a candidate, if its round trip is measured and its standing does not forbid it.
fn candidate(local: &Local, id: NodeId, peer: &Peer) -> Option<Candidate> {
    let rtt_us = local.rtt(id)?;
    let cost_us = local.prices.cost_us(id, peer.price, rtt_us);
    let period = local.config.tick;
    let known = peer
        .standing
        .filter(|seen| seen.at + period * KNOWN_TICKS > local.now);
    let Some(seen) = known else {
        return Some(Candidate {
            id,
            rtt_us,
            cost_us,
            delay_us: peer.direct_us.unwrap_or(0),
            fresh: false,
            roomy: true,
        });
    };
    (seen.rooted && !seen.below && seen.cap != Some(0)).then_some(Candidate {
        id,
        rtt_us,
        cost_us,
        delay_us: seen.delay_us,
        fresh: seen.at + period * FRESH_TICKS > local.now,
        roomy: seen.slots > 0,
    })
}
