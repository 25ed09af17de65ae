//! The link-state table: the edges of the members that are nearest over the mesh.
//!
//! Each member originates one row with its own edges, under an increasing sequence number.
//! Distances are computed from the rows and never taken from other members, so they cannot count to
//! infinity. An edge disappears from all paths as soon as either end withdraws it.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;
use opus_model::Position;

use super::{
    graph::{Graph, Rank, ShortestPaths},
    wire::{
        Distance, LinkStateRow, NEWS_EDGES_MAX, NEWS_ROWS_MAX, ROW_EDGES_MAX, ROWS_MAX, ShortId,
        TableUpdate,
    },
};

/// Grace period for an unreachable row, because the rows that connect it may still be in transit.
const UNREACHABLE_GRACE: Duration = Duration::from_secs(20);
/// Interval at which the own row is republished, for members that have missed or evicted it.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// RTT limits that differ by less than a tenth share one shortest-path computation.
const STEP: u32 = 10;
/// Minimum interval between two rows that differ only in the coordinate.
const COORDINATE_INTERVAL: Duration = Duration::from_secs(20);
/// After this time, no predecessor of a row is still in transit.
const SETTLED: Duration = Duration::from_secs(10);
/// A row expires if it is not refreshed for this time.
const EXPIRED: Duration = Duration::from_secs(1_000);

/// One member's link-state table.
#[derive(Debug)]
pub(crate) struct LinkStateTable {
    me: ShortId,
    /// At most [`ROWS_MAX`] after pruning; in between, a quarter more plus one message. Overflow:
    /// the rows farthest over the mesh are evicted.
    rows: BTreeMap<ShortId, StoredRow>,
    /// Incremented whenever a row is stored.
    version: u64,
    /// Whether rows were evicted for lack of space.
    partial: bool,
    /// Incremented whenever an edge changes.
    shape: u64,
    /// Cached, like `reach`, until an edge changes.
    graph: Option<Graph>,
    paths: Option<ShortestPaths>,
}

#[derive(Clone, Debug)]
struct StoredRow {
    seq: u32,
    edges: Vec<Distance>,
    position: Option<Position>,
    at: Time,
    version: u64,
    /// The neighbour that sent the row.
    from: ShortId,
}

impl StoredRow {
    fn row(&self, id: ShortId) -> LinkStateRow {
        LinkStateRow {
            id,
            seq: self.seq,
            edges: self.edges.clone(),
            position: self.position,
        }
    }
}

impl LinkStateTable {
    /// Creates the table of a member without edges.
    pub(crate) fn new(me: ShortId, now: Time) -> Self {
        let own = StoredRow {
            seq: 0,
            edges: Vec::new(),
            position: None,
            at: now,
            version: 1,
            from: me,
        };
        Self {
            me,
            rows: BTreeMap::from([(me, own)]),
            version: 1,
            partial: false,
            shape: 0,
            graph: None,
            paths: None,
        }
    }

    /// Whether the mesh has members whose rows did not fit.
    pub(crate) const fn is_partial(&self) -> bool {
        self.partial
    }

    /// Number of reachable members including this one, as last computed.
    pub(crate) fn reached(&self) -> usize {
        self.paths.as_ref().map_or(1, |paths| paths.iter().count())
    }

    /// The change counter. Neighbours acknowledge updates by this number.
    pub(crate) const fn version(&self) -> u64 {
        self.version
    }

    /// Replaces the own row. Returns whether the row must be sent to the neighbours.
    pub(crate) fn set_own(
        &mut self,
        now: Time,
        mut edges: Vec<Distance>,
        position: Option<Position>,
    ) -> bool {
        edges.sort_unstable_by_key(|&Distance(id, us)| (us, id));
        edges.truncate(ROW_EDGES_MAX);
        let me = self.me;
        let own = self
            .rows
            .get_mut(&me)
            .expect("the own row is never dropped");
        let moved = moved(own.position, position) && own.at + COORDINATE_INTERVAL <= now;
        if own.edges == edges && own.at + REFRESH_INTERVAL > now && !moved {
            return false;
        }
        let row = LinkStateRow {
            id: me,
            seq: own.seq.wrapping_add(1),
            edges,
            position,
        };
        self.put(now, me, row);
        true
    }

    /// Stores a row received from `from`. Returns whether the table changed.
    pub(crate) fn learn(&mut self, now: Time, from: ShortId, row: LinkStateRow) -> bool {
        let newer = |known: &StoredRow| row.seq.wrapping_sub(known.seq).cast_signed() > 0;
        match self.rows.get(&row.id) {
            // The own row, from before a restart or forged: supersede it with a higher number.
            Some(own) if row.id == self.me => {
                if newer(own) || (row.seq == own.seq && row.edges != own.edges) {
                    let own = LinkStateRow {
                        seq: row.seq.wrapping_add(1),
                        ..own.row(row.id)
                    };
                    self.put(now, own.id, own);
                    return true;
                }
                false
            }
            // The member may have restarted its numbers. It supersedes this row once it sees it.
            Some(known)
                if !newer(known) && row.edges != known.edges && known.at + SETTLED < now =>
            {
                self.put(now, self.me, known.row(row.id));
                true
            }
            Some(known) if !newer(known) => false,
            Some(_) | None => {
                self.put(now, from, row);
                true
            }
        }
    }

    /// Prunes the table if it is a quarter over its limit.
    pub(crate) fn prune_if_full(&mut self, now: Time) {
        if self.rows.len() > ROWS_MAX + ROWS_MAX / 4 {
            self.prune(now);
        }
    }

    /// Removes expired, unreachable and surplus rows.
    pub(crate) fn prune(&mut self, now: Time) {
        let paths = self.paths().clone();
        let me = self.me;
        let before = self.rows.len();
        self.rows.retain(|&id, known| {
            let reached = paths.us(id).is_some() || known.at + UNREACHABLE_GRACE > now;
            id == me || (reached && known.at + EXPIRED > now)
        });
        if self.rows.len() > ROWS_MAX {
            let rank = |id: ShortId| (paths.us(id).unwrap_or(u32::MAX), id);
            let mut ranked: Vec<(u32, ShortId)> = self.rows.keys().map(|&id| rank(id)).collect();
            ranked.sort_unstable();
            for (_, id) in ranked.split_off(ROWS_MAX) {
                self.rows.remove(&id);
            }
            self.partial = true;
        } else if self.rows.len() < ROWS_MAX * 3 / 4 {
            self.partial = false;
        }
        if self.rows.len() != before {
            self.reshape();
        }
    }

    /// The coordinate in a member's row.
    pub(crate) fn position(&self, id: ShortId) -> Option<Position> {
        self.rows.get(&id)?.position
    }

    /// A member and its neighbours.
    pub(crate) fn neighbourhood(&self, id: ShortId) -> impl Iterator<Item = ShortId> {
        let ends = self.rows.get(&id).map(|known| known.edges.iter());
        let ends = ends.into_iter().flatten().map(|&Distance(other, _)| other);
        std::iter::once(id).chain(ends)
    }

    /// Distances from this member.
    pub(crate) fn paths(&mut self) -> &ShortestPaths {
        if self.paths.is_none() {
            let me = self.me;
            let paths = self.graph().paths(me, Rank::LAST, u32::MAX);
            self.paths = Some(paths);
        }
        self.paths.as_ref().expect("computed above")
    }

    /// Distances from this member, up to `most_us`, over edges that rank before `below`.
    pub(crate) fn paths_below(&mut self, below: Rank, most_us: u32) -> ShortestPaths {
        let me = self.me;
        self.graph().paths(me, below, most_us)
    }

    /// Whether `to` is within `most_us` over edges that rank before the direct edge of `rtt_us`.
    pub(crate) fn has_path(&mut self, to: ShortId, rtt_us: u32, most_us: u32) -> bool {
        let me = self.me;
        let below = Rank::of(rtt_us, me, to);
        self.graph().has_path(me, to, below, most_us)
    }

    /// A counter of edge changes. Paths stay valid while it is unchanged.
    pub(crate) const fn shape(&self) -> u64 {
        self.shape
    }

    /// The rows changed after version `since`, for the neighbour `to`. Limited to one message.
    pub(crate) fn update_for(&self, to: ShortId, since: u64) -> TableUpdate {
        let is_current = since >= self.version;
        let mut fresh: Vec<(u64, ShortId)> = self
            .rows
            .iter()
            .take_while(|_| !is_current)
            .filter(|(_, known)| known.version > since)
            .map(|(&id, known)| (known.version, id))
            .collect();
        fresh.sort_unstable();
        let (mut rows, mut edges, mut upto) = (Vec::new(), 0, self.version);
        let mut covered = since;
        for (version, id) in fresh {
            let known = &self.rows[&id];
            if known.from != to {
                edges += known.edges.len();
                if rows.len() == NEWS_ROWS_MAX || edges > NEWS_EDGES_MAX {
                    upto = covered;
                    break;
                }
                rows.push(known.row(id));
            }
            covered = version;
        }
        TableUpdate {
            since,
            upto,
            heard: 0,
            rows,
            marks: Vec::new(),
        }
    }

    fn put(&mut self, now: Time, from: ShortId, row: LinkStateRow) {
        let id = row.id;
        self.version += 1;
        let known = StoredRow {
            seq: row.seq,
            edges: row.edges,
            position: row.position,
            at: now,
            version: self.version,
            from,
        };
        let old = self.rows.insert(id, known);
        let same = old.is_some_and(|old| old.edges == self.rows[&id].edges);
        if !same {
            self.reshape();
        }
    }

    fn reshape(&mut self) {
        self.shape += 1;
        self.graph = None;
        self.paths = None;
    }

    fn graph(&mut self) -> &Graph {
        self.graph.get_or_insert_with(|| {
            Graph::new(self.rows.iter().map(|(&id, known)| {
                (
                    id,
                    known.edges.iter().map(|&Distance(other, us)| (other, us)),
                )
            }))
        })
    }
}

/// Caches one shortest-path computation across queries with similar RTT limits.
#[derive(Debug, Default)]
pub(crate) struct PathCache {
    below_us: u32,
    paths: ShortestPaths,
}

impl PathCache {
    /// Length of a path to `to` over edges shorter than `below_us`, or than a limit up to a tenth
    /// lower. Callers must pass `below_us` in ascending order.
    pub(crate) fn us(
        &mut self,
        table: &mut LinkStateTable,
        to: ShortId,
        below_us: u32,
    ) -> Option<u32> {
        if below_us > self.below_us + self.below_us / STEP {
            self.below_us = below_us;
            self.paths = table.paths_below(Rank::before(below_us), u32::MAX);
        }
        self.paths.us(to)
    }
}

/// Whether a coordinate has moved by more than a tenth of its distance from the origin, plus 1 ms.
fn moved(old: Option<Position>, new: Option<Position>) -> bool {
    let Some(new) = new else { return false };
    let Some(old) = old else { return true };
    let Position(point, height, _) = new;
    let apart: u64 = point
        .iter()
        .zip(old.0)
        .map(|(a, b)| u64::from(a.abs_diff(b)))
        .sum();
    let size: u64 = point.iter().map(|a| u64::from(a.unsigned_abs())).sum();
    apart + u64::from(height.abs_diff(old.1)) > size / 10 + 1_000
}

#[cfg(test)]
impl LinkStateTable {
    pub(crate) fn len(&self) -> usize {
        self.rows.values().map(|known| 1 + known.edges.len()).sum()
    }
}
