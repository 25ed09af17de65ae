//! Bounded table of measured paths.

use std::time::Duration;

use opus_core::{FlatMap, NodeId, Time};

use crate::path::Path;

/// At most `capacity` paths. Overflow: the least recently used is dropped.
#[derive(Clone, Debug)]
pub(crate) struct PathTable {
    capacity: usize,
    paths: FlatMap<NodeId, Path>,
}

impl PathTable {
    /// Creates an empty table. The capacity is at least one.
    pub(crate) fn new(capacity: usize) -> Self {
        Self {
            capacity: capacity.max(1),
            paths: FlatMap::new(),
        }
    }

    /// Returns the path to `peer`, creating it if necessary, and marks it as used.
    pub(crate) fn touch(&mut self, now: Time, peer: NodeId) -> &mut Path {
        if !self.paths.contains_key(&peer) && self.paths.len() >= self.capacity {
            self.forget_oldest();
        }
        let path = self.paths.get_or_insert_with(peer, Path::default);
        path.touched_at = now;
        path
    }

    pub(crate) fn get(&self, peer: NodeId) -> Option<&Path> {
        self.paths.get(&peer)
    }

    /// Unlike [`Self::touch`], neither creates the path nor marks it as used.
    pub(crate) fn get_mut(&mut self, peer: NodeId) -> Option<&mut Path> {
        self.paths.get_mut(&peer)
    }

    /// Drops paths unused for `idle`, unless they are `wanted` or record a datagram suspension.
    pub(crate) fn sweep(&mut self, now: Time, idle: Duration, wanted: impl Fn(NodeId) -> bool) {
        let keeps = |peer: &NodeId, path: &Path| {
            now.since(path.touched_at) < idle || path.no_datagrams_until > now || wanted(*peer)
        };
        self.paths.retain(|peer, path| keeps(peer, path));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.paths.is_empty()
    }

    /// All paths in ascending order of peer.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, &Path)> {
        self.paths.iter().map(|(&peer, path)| (peer, path))
    }

    /// A linear scan is cheap enough, since only a few new peers are measured per second.
    fn forget_oldest(&mut self) {
        let oldest = self.paths.iter().min_by_key(|(_, path)| path.touched_at);
        if let Some((&peer, _)) = oldest {
            self.paths.remove(&peer);
        }
    }

    pub(crate) fn prefetch(&self) {
        self.paths.prefetch();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_drops_the_least_recently_used_path() {
        let [a, b, c] = [1, 2, 3].map(NodeId::from_index);
        let mut table = PathTable::new(2);
        table.touch(Time(1), a);
        table.touch(Time(2), b);
        table.touch(Time(3), a);
        table.touch(Time(4), c);
        let left: Vec<NodeId> = table.iter().map(|(peer, _)| peer).collect();
        assert_eq!(left, [a, c]);
    }
}
