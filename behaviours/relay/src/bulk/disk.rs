//! The driver's disk, as the forwarding core sees it. A *spool* holds the pieces of one file.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use crate::flow::FlowRef;

/// The longest spooled file. The headers of its frames take 40 MB of memory.
pub const SPOOLED_BYTES_MAX: u64 = 16 << 30;

/// Work for the driver's disk. Jobs take effect in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskJob {
    /// Stores a record, and answers with [`DiskResult::Written`] or [`DiskResult::WriteFailed`].
    Write {
        /// The spool, which the first record creates.
        spool: u64,
        /// The record's key. Keys come in any order, and may repeat.
        seq: u64,
        /// The record.
        bytes: Bytes,
    },
    /// Loads a record, and answers with [`DiskResult::Read`].
    Read {
        /// The spool.
        spool: u64,
        /// The record's key.
        seq: u64,
    },
    /// Deletes a spool.
    Delete {
        /// The spool.
        spool: u64,
    },
}

/// The outcome of a [`DiskJob`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskResult {
    /// The record can be read.
    Written {
        /// The spool.
        spool: u64,
        /// The record's key.
        seq: u64,
    },
    /// The record was not stored, so the file stays in memory from here on.
    WriteFailed {
        /// The spool.
        spool: u64,
        /// The record's key.
        seq: u64,
    },
    /// The answer to a read.
    Read {
        /// The spool.
        spool: u64,
        /// The record's key.
        seq: u64,
        /// `None` if the record is unreadable or damaged.
        bytes: Option<Bytes>,
    },
}

impl DiskResult {
    pub(crate) const fn spool(&self) -> u64 {
        let (Self::Written { spool, .. }
        | Self::WriteFailed { spool, .. }
        | Self::Read { spool, .. }) = self;
        *spool
    }
}

/// The room on disk, and the jobs that the driver has yet to take.
#[derive(Debug, Default)]
pub(crate) struct Disk {
    pub(crate) room: u64,
    /// The flow and the reserved bytes of each spool.
    spools: BTreeMap<u64, (FlowRef, u64)>,
    last_spool: u64,
    /// Bounded by each flow's limits on reads and writes in progress.
    pub(crate) jobs: VecDeque<DiskJob>,
}

impl Disk {
    /// Returns a new spool for the flow `at`, if `bytes` fit.
    pub(crate) fn reserve(&mut self, at: FlowRef, bytes: u64) -> Option<u64> {
        let reserved: u64 = self.spools.values().map(|&(_, bytes)| bytes).sum();
        if bytes > self.room.saturating_sub(reserved) {
            return None;
        }

        self.last_spool += 1;
        self.spools.insert(self.last_spool, (at, bytes));
        Some(self.last_spool)
    }

    pub(crate) fn delete(&mut self, spool: u64) {
        self.spools.remove(&spool);
        self.jobs.push_back(DiskJob::Delete { spool });
    }

    pub(crate) fn owner(&self, spool: u64) -> Option<FlowRef> {
        self.spools.get(&spool).map(|&(at, _)| at)
    }
}

/// A disk in memory, for simulations and tests.
///
/// Simulated files are mostly zeros, so it omits the longest run of them in each record.
#[derive(Debug, Default)]
pub struct MemoryDisk {
    records: BTreeMap<(u64, u64), SparseRecord>,
}

#[derive(Debug)]
struct SparseRecord {
    head: Vec<u8>,
    zeros: usize,
    tail: Vec<u8>,
}

impl MemoryDisk {
    /// Runs `job` at once.
    pub fn run(&mut self, job: DiskJob) -> Option<DiskResult> {
        match job {
            DiskJob::Write { spool, seq, bytes } => {
                self.records.insert((spool, seq), SparseRecord::of(&bytes));
                Some(DiskResult::Written { spool, seq })
            }
            DiskJob::Read { spool, seq } => {
                let bytes = self.records.get(&(spool, seq)).map(SparseRecord::bytes);
                Some(DiskResult::Read { spool, seq, bytes })
            }
            DiskJob::Delete { spool } => {
                self.records.retain(|&(of, _), _| of != spool);
                None
            }
        }
    }

    /// Whether no spool has a record.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }
}

impl SparseRecord {
    /// Looks only for the run that covers the middle.
    fn of(bytes: &[u8]) -> Self {
        let (front, back) = bytes.split_at(bytes.len() / 2);
        let head = front
            .iter()
            .rposition(|&byte| byte != 0)
            .map_or(0, |at| at + 1);
        let tail = back
            .iter()
            .position(|&byte| byte != 0)
            .unwrap_or(back.len());
        Self {
            head: front[..head].to_vec(),
            zeros: front.len() - head + tail,
            tail: back[tail..].to_vec(),
        }
    }

    fn bytes(&self) -> Bytes {
        [&self.head[..], &vec![0; self.zeros], &self.tail]
            .concat()
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservations_share_the_room_until_deleted() {
        let at = FlowRef {
            overlay: 0,
            stream: 0,
            flow: 0,
        };
        let mut disk = Disk {
            room: 100,
            ..Disk::default()
        };

        let first = disk.reserve(at, 60).unwrap();
        assert_eq!(disk.reserve(at, 60), None);
        disk.delete(first);
        assert!(disk.reserve(at, 60).is_some_and(|second| second != first));
    }

    #[test]
    fn sparse_record_keeps_its_bytes() {
        for bytes in [&[][..], &[0; 5], &[1, 0, 0, 0, 0, 2], &[1, 2, 3]] {
            assert_eq!(SparseRecord::of(bytes).bytes(), bytes);
        }
    }
}
