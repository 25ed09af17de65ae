//! The spools of a flow: its files' places on the disk, and the jobs in progress.

use std::collections::{BTreeSet, VecDeque};

use crate::context::Ctx;

/// Writes in progress from which the node takes no further frames.
const WRITES_MAX: usize = 128;

/// The spools of one flow, and the jobs in progress.
#[derive(Debug, Default)]
pub(super) struct Spools {
    /// Oldest first. Earlier ones remain until their frames are acknowledged.
    pub(super) all: VecDeque<Spool>,
    pub(super) cached: VecDeque<u64>,
    pub(super) reading: BTreeSet<u64>,
    /// Whether the latest file has no spool because no other member would read it.
    pub(super) is_needless: bool,
    /// Whether there are several sinks and children, of which one could hold up the others.
    pub(super) has_several_readers: bool,
}

#[derive(Debug)]
pub(super) struct Spool {
    pub(super) id: u64,
    /// The first frame of its file, and one past the last one written.
    pub(super) first: u64,
    pub(super) end: u64,
    /// The reserved bytes that are left; `None` once it takes no more frames.
    pub(super) free: Option<u64>,
    /// Writes in progress.
    pub(super) writes: usize,
}

impl Spools {
    /// Lets the current spool take no more frames.
    pub(super) fn end_writing(&mut self) {
        self.all.iter_mut().for_each(|spool| spool.free = None);
    }

    pub(super) fn on_write_ended(&mut self, id: u64) {
        if let Some(spool) = self.all.iter_mut().find(|spool| spool.id == id) {
            spool.writes = spool.writes.saturating_sub(1);
        }
    }

    pub(super) fn is_behind(&self) -> bool {
        self.all
            .back()
            .is_some_and(|spool| spool.writes >= WRITES_MAX)
    }

    /// One past the last frame in the spools of the files before `first`.
    pub(super) fn end_before(&self, first: u64) -> u64 {
        let earlier = self.all.iter().filter(|spool| spool.first < first);
        earlier.map(|spool| spool.end).max().unwrap_or(0)
    }

    /// Deletes the ended spools that have no frame from `first` on.
    pub(super) fn delete_before(&mut self, ctx: &mut Ctx<'_>, first: u64) {
        while let Some(spool) = self
            .all
            .front()
            .filter(|spool| spool.free.is_none() && spool.end <= first)
        {
            ctx.out.disk.delete(spool.id);
            self.all.pop_front();
        }
        self.reading.retain(|&seq| seq >= first);
    }
}
