//! Probe requests: finds members that are close by their coordinates but far over the mesh.
//!
//! Probes are expensive. A pair is measured only if its coordinates suggest that it needs an edge,
//! and no shorter pair next to it would serve it too. Rows contain no addresses, so the request
//! travels over the mesh and the other end measures.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{Backoff, Time};
use opus_model::Position;

use super::{
    measured::MeasuredPeers,
    rule,
    table::{LinkStateTable, PathCache},
    wire::{ROUTE_MAX, ShortId},
};

/// Maximum number of requests sent per tick.
const REQUESTS_PER_TICK: usize = 2;

/// Maximum number of requests granted per tick.
const GRANTS_PER_TICK: u8 = 4;

/// Pause between the requests to a member that is still unmeasured. A request can be lost or
/// refused, and the measurement can fail.
const RETRY: Backoff = Backoff::from_secs(20, 300);

/// Ticks between two searches while no edge changes. Coordinates may still drift.
const SEARCH_TICKS: u32 = 6;

/// Estimates up to this percentage of the length threshold qualify, because they are imprecise.
const THRESHOLD_PERCENT: u64 = 110;

/// Rate limits and backoff for the probe requests of one member.
#[derive(Debug, Default)]
pub(super) struct ProbeRequests {
    grants_left: u8,
    /// Whether a disconnect has caused measurements since the last tick.
    has_reprobed: bool,
    /// Unmeasured members with a request in either direction during the last ten minutes. The
    /// limits per tick bound the size.
    recent: BTreeMap<ShortId, ProbeBackoff>,
    /// Table shape and tick of the last search that exhausted all candidates.
    exhausted: (u64, u32),
}

/// The member's state that a search for candidates depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeSearch {
    pub(super) now: Time,
    pub(super) tick: u32,
    pub(super) me: ShortId,
    pub(super) position: Position,
    pub(super) k_milli: u32,
    pub(super) threshold_us: u32,
}

#[derive(Clone, Copy, Debug)]
struct ProbeBackoff {
    until: Time,
    pause: Duration,
}

impl ProbeRequests {
    pub(super) const fn on_tick(&mut self) {
        self.grants_left = GRANTS_PER_TICK;
        self.has_reprobed = false;
    }

    /// Whether a disconnect may cause measurements: once per tick. A peer may answer probes and
    /// fail every dial. Both can take no time, and would loop.
    pub(super) const fn allows_reprobe(&mut self) -> bool {
        !std::mem::replace(&mut self.has_reprobed, true)
    }

    /// Selects the members to send requests to, and returns the routes to them.
    pub(super) fn select(
        &mut self,
        search: &ProbeSearch,
        table: &mut LinkStateTable,
        measured: &MeasuredPeers,
    ) -> Vec<Vec<ShortId>> {
        let mut routes = Vec::new();
        let (shape, tick) = self.exhausted;
        if shape == table.shape() && search.tick < tick + SEARCH_TICKS {
            return routes;
        }
        let now = search.now;
        let limit_us = u64::from(search.threshold_us) * THRESHOLD_PERCENT / 100;
        let measured: BTreeSet<ShortId> = measured.iter().map(|(id, _)| id.folded()).collect();
        self.recent
            .retain(|id, backoff| !measured.contains(id) && backoff.until + RETRY.max > now);

        let paths = table.paths().clone();
        let is_waiting = |id: &ShortId| self.recent.get(id).is_some_and(|it| it.until > now);
        let mut close: Vec<(u32, ShortId)> = paths
            .iter()
            .filter(|(id, _)| *id != search.me && !measured.contains(id) && !is_waiting(id))
            .filter_map(|(id, _)| {
                let estimate_us = search.position.estimate_us(table.position(id)?);
                (u64::from(estimate_us) <= limit_us).then_some((estimate_us, id))
            })
            .collect();
        close.sort_unstable();

        let mut cache = PathCache::default();
        for (estimate_us, id) in close {
            let path_us = cache.us(table, id, estimate_us);
            if path_us.is_some_and(|us| us <= rule::allowed_us(search.k_milli, estimate_us)) {
                continue;
            }
            if routes.len() == REQUESTS_PER_TICK {
                return routes;
            }
            let route = paths.route(id);
            if route.len() <= ROUTE_MAX && !search.has_shorter_pair(table, id, estimate_us) {
                self.back_off(now, id);
                routes.push(route);
            }
        }
        self.exhausted = (table.shape(), search.tick);
        routes
    }

    /// Whether the request of `origin` is within this tick's limit.
    pub(super) fn grant(&mut self, now: Time, origin: ShortId) -> bool {
        if self.grants_left == 0 {
            return false;
        }
        self.grants_left -= 1;
        self.back_off(now, origin);
        true
    }

    fn back_off(&mut self, now: Time, id: ShortId) {
        let pause = self
            .recent
            .get(&id)
            .map_or(RETRY.min, |last| RETRY.after(last.pause));
        let until = now + pause;
        self.recent.insert(id, ProbeBackoff { until, pause });
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.recent.len()
    }
}

impl ProbeSearch {
    /// Whether the neighbourhoods of this member and `other` contain a shorter pair whose edge
    /// would connect the two within the bound.
    fn has_shorter_pair(&self, table: &LinkStateTable, other: ShortId, estimate_us: u32) -> bool {
        let allowed_us = rule::allowed_us(self.k_milli, estimate_us);
        let position = |id: ShortId| {
            if id == self.me {
                Some(self.position)
            } else {
                table.position(id)
            }
        };
        let Some(other_at) = position(other) else {
            return false;
        };
        let located = |id| Some((id, position(id)?));
        let near: Vec<(ShortId, Position)> =
            table.neighbourhood(self.me).filter_map(located).collect();
        table
            .neighbourhood(other)
            .filter_map(located)
            .any(|(b, b_at)| {
                near.iter().any(|&(a, a_at)| {
                    let edge_us = a_at.estimate_us(b_at);
                    let head_us = if a == self.me {
                        0
                    } else {
                        self.position.estimate_us(a_at)
                    };
                    let tail_us = if b == other {
                        0
                    } else {
                        other_at.estimate_us(b_at)
                    };
                    let detour_us = edge_us.saturating_add(head_us).saturating_add(tail_us);
                    a != b && edge_us < estimate_us && detour_us <= allowed_us
                })
            })
    }
}
