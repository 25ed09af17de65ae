//! Decides where the complete flows of local programs ended, across restarts of the node.
//!
//! After a restart, the relay states this end to the receivers; see [`Predecessor`]. The table is
//! stored when a program starts and stops sending, so a crash in between leaves the end unknown.
//! A returning program that resends its frames knows better; see [`FlowEndTable::resume`].

use std::time::Duration;

use opus_core::{
    NodeId, OverlayId,
    codec::{self, Limits},
};
use serde::{Deserialize, Serialize};

use crate::predecessor::Predecessor;

/// Maximum stored flows. Overflow: the oldest is dropped, and its source then states nothing.
const FLOWS_MAX: usize = 1_024;

/// The ends of flow 0 of each local sender. Times are milliseconds since the Unix epoch.
///
/// Each change returns whether the driver must store the table.
#[derive(Clone, Debug, Default)]
pub struct FlowEndTable {
    records: Vec<FlowRecord>,
}

/// A local sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowSender {
    /// Its application.
    pub overlay: OverlayId,
    /// Its id.
    pub source: NodeId,
}

impl FlowEndTable {
    /// Maximum size of the result of [`Self::encode`].
    pub const BYTES_MAX: usize = FLOWS_MAX * 256;

    /// Reads the table of an earlier run. Invalid bytes give an empty one.
    pub fn restore(now_ms: u64, stored: &[u8]) -> Self {
        let limits = Limits {
            bytes: Self::BYTES_MAX,
            items: Self::BYTES_MAX,
            ..Limits::STRICT
        };
        let mut records: Vec<FlowRecord> = codec::decode(stored, limits).unwrap_or_default();
        records.truncate(FLOWS_MAX);

        for record in records.iter_mut().filter(|record| record.is_open) {
            record.last.seq = Predecessor::unknown_after(record.last.seq, Duration::ZERO).seq;
            // The stored time is that of the first frame. The last one may have been sent just now.
            record.last.unix_ms = now_ms;
            record.is_open = false;
            record.has_crashed = true;
        }
        Self { records }
    }

    /// Records that the node has accepted the frames up to `seq`.
    pub fn on_sent(&mut self, now_ms: u64, sender: FlowSender, seq: u64, is_end: bool) -> bool {
        self.update(sender, |record| record.on_sent(now_ms, seq, is_end))
    }

    /// Records that a returning program resends all frames that follow `after`.
    pub fn resume(&mut self, now_ms: u64, sender: FlowSender, after: Predecessor) -> bool {
        self.update(sender, |record| record.resume(now_ms, after))
    }

    /// Records that a program has detached.
    pub fn close(&mut self, sender: FlowSender) -> bool {
        self.update(sender, FlowRecord::close)
    }

    /// The statements of the senders of `overlay` that have sent nothing since the node started.
    pub fn predecessors(&self, now_ms: u64, overlay: OverlayId) -> Vec<(NodeId, Predecessor)> {
        let is_earlier = |record: &&FlowRecord| record.overlay == overlay && !record.is_current;
        let stated = |record: &FlowRecord| {
            let FlowEnd { seq, unix_ms } = record.last;
            let age = Duration::from_millis(now_ms.saturating_sub(unix_ms));
            (record.source, Predecessor { seq, age })
        };
        self.records.iter().filter(is_earlier).map(stated).collect()
    }

    /// Whether the table shows that the program is sending.
    pub fn is_open(&self, sender: FlowSender) -> bool {
        let record = self.records.iter().find(|record| record.is_of(sender));
        record.is_some_and(|record| record.is_open)
    }

    /// Whether [`Self::restore`] has found an open stream. The driver must then store the table.
    pub fn has_crashed(&self) -> bool {
        self.records.iter().any(|record| record.has_crashed)
    }

    /// The bytes to store: a CBOR array of records.
    pub fn encode(&self) -> Vec<u8> {
        codec::encode(&self.records)
    }

    fn update(&mut self, sender: FlowSender, change: impl FnOnce(&mut FlowRecord) -> bool) -> bool {
        if let Some(record) = self.records.iter_mut().find(|record| record.is_of(sender)) {
            return change(record);
        }

        let mut record = FlowRecord::new(sender);
        if !change(&mut record) {
            return false;
        }

        if self.records.len() >= FLOWS_MAX {
            self.records.sort_by_key(|record| record.last.unix_ms);
            self.records.remove(0);
        }
        self.records.push(record);
        true
    }
}

/// Whether `seq` is the number before the first one of an incarnation.
pub const fn precedes_first_frame(seq: u64) -> bool {
    seq.trailing_zeros() >= 40
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct FlowRecord {
    overlay: OverlayId,
    source: NodeId,
    /// The last frame before those of the latest program.
    before: FlowEnd,
    last: FlowEnd,
    /// Whether frames may follow `last`.
    is_open: bool,
    /// Whether `last` was sent since the node started.
    #[serde(skip)]
    is_current: bool,
    /// Whether the stream was open when the node last stopped.
    #[serde(skip)]
    has_crashed: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct FlowEnd {
    seq: u64,
    unix_ms: u64,
}

impl FlowRecord {
    fn new(FlowSender { overlay, source }: FlowSender) -> Self {
        Self {
            overlay,
            source,
            before: FlowEnd::default(),
            last: FlowEnd::default(),
            is_open: false,
            is_current: false,
            has_crashed: false,
        }
    }

    fn is_of(&self, sender: FlowSender) -> bool {
        self.overlay == sender.overlay && self.source == sender.source
    }

    /// Returns whether the stream has started or ended.
    fn on_sent(&mut self, now_ms: u64, seq: u64, is_end: bool) -> bool {
        let is_start = !std::mem::replace(&mut self.is_open, !is_end);
        if is_start {
            self.before = self.last;
        }
        self.last = FlowEnd {
            seq,
            unix_ms: now_ms,
        };
        self.is_current = true;
        is_start || is_end
    }

    /// Returns whether the stream was open.
    fn close(&mut self) -> bool {
        if self.is_open && precedes_first_frame(self.last.seq) {
            self.last = self.before;
        }
        std::mem::take(&mut self.is_open)
    }

    /// Moves the end back to `after`, unless another program sent since. Returns whether it did.
    fn resume(&mut self, now_ms: u64, after: Predecessor) -> bool {
        let resends_all = precedes_first_frame(after.seq) || after.seq == self.before.seq;
        // A program without any reply can only have sent frames that the crash left open.
        let is_latest = if after.seq == 0 {
            self.has_crashed
        } else {
            after.seq >= self.before.seq
        };
        if self.is_current || !is_latest {
            return false;
        }

        let age_ms = u64::try_from(after.age.as_millis()).unwrap_or(u64::MAX);
        self.last = if resends_all {
            self.before
        } else {
            FlowEnd {
                seq: after.seq,
                unix_ms: now_ms.saturating_sub(age_ms),
            }
        };
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT: u64 = 1 << 40;

    fn sender(overlay: u64) -> FlowSender {
        FlowSender {
            overlay: OverlayId(overlay),
            source: NodeId([1; 32]),
        }
    }

    fn end(seq: u64, age_ms: u64) -> Predecessor {
        let age = Duration::from_millis(age_ms);
        Predecessor { seq, age }
    }

    #[test]
    fn restarted_node_states_the_end_or_what_is_resent() {
        let ended = end(BOOT + 9, 90);
        let unknown = end(3 * BOOT - 1, 0);
        let frames = [2 * BOOT, 2 * BOOT + 5];
        for (sent, is_closed, after, expected) in [
            (&frames[..0], false, None, ended),
            (&frames[..0], false, Some(0), ended),
            (&frames[..1], true, None, ended),
            (&frames[..], true, None, end(2 * BOOT + 5, 80)),
            (&frames[..], false, None, unknown),
            (&frames[..], false, Some(2 * BOOT + 3), end(2 * BOOT + 3, 7)),
            (&frames[..], false, Some(2 * BOOT), ended),
            (&frames[..], false, Some(BOOT + 9), ended),
            (&frames[..], false, Some(0), ended),
            (&frames[..], false, Some(BOOT + 4), unknown),
        ] {
            let mut table = FlowEndTable::default();
            assert!(table.on_sent(10, sender(0), BOOT + 9, true));
            for &seq in sent {
                assert_eq!(table.on_sent(20, sender(0), seq, false), seq == frames[0]);
            }
            if is_closed {
                assert!(table.close(sender(0)));
            }
            assert_eq!(table.predecessors(30, OverlayId(0)), []);

            let mut table = FlowEndTable::restore(100, &table.encode());
            if let Some(seq) = after {
                table.resume(100, sender(0), end(seq, 7));
            }
            let stated = table.predecessors(100, OverlayId(0));
            assert_eq!(stated, [(sender(0).source, expected)], "{sent:?} {after:?}");
        }
    }

    #[test]
    fn full_table_drops_the_oldest_flow() {
        let mut table = FlowEndTable::default();
        for number in 0..=FLOWS_MAX as u64 {
            table.on_sent(number, sender(number), BOOT + 1, false);
        }

        assert!(!table.close(sender(0)));
        assert!(table.is_open(sender(1)));
    }
}
