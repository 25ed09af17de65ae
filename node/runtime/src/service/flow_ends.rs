//! Where the complete flows of local programs ended, kept across restarts of the node.
//!
//! After a restart, the relay states this end to the receivers; see [`Predecessor`]. The file is
//! written when a program starts and stops sending, so a crash in between leaves the end unknown.
//! A returning program that resends its frames knows better, and passes [`After`].

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::{
    state::{FileKind, Loaded, StateDir},
    wall_clock::since_1970,
};
use opus_core::{
    NodeId, OverlayId,
    codec::{self, Limits},
};
use opus_ipc::message::After;
use opus_relay::Predecessor;
use opus_transport::task::lock;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};

/// Maximum stored flows. Overflow: the oldest is dropped, and its source then states nothing.
const FLOWS_MAX: usize = 1_024;

/// A CBOR array of [`FlowRecord`].
const KIND: FileKind = FileKind {
    name: "flows",
    tag: *b"FLOW",
    version: 1,
    bytes_max: FLOWS_MAX * 256,
};

/// The ends of flow 0 of each local sender. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct FlowEnds {
    records: Arc<Mutex<Vec<FlowRecord>>>,
    /// Locked during a write. `None`: there is no file that this release may write.
    dir: Arc<Mutex<Option<StateDir>>>,
}

/// Records the frames of one program. Dropping it ends the program's stream.
#[derive(Debug)]
pub(super) struct Recorder {
    ends: FlowEnds,
    overlay: OverlayId,
    source: NodeId,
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

impl FlowEnds {
    /// Reads the ends of earlier runs. Blocks. Without a readable file there are none.
    pub(super) fn open(dir: &StateDir) -> Self {
        let payload = match dir.load(&KIND) {
            Ok(Loaded::Good(payload)) => payload,
            Ok(Loaded::Absent) => Vec::new(),
            // The previous copy would state ends that are too early, which hides gaps.
            Ok(Loaded::Recovered { defect, .. }) => {
                tracing::warn!(%defect, "the file of flows was corrupt; receivers may miss a gap");
                Vec::new()
            }
            Ok(Loaded::Newer(_)) | Err(_) => {
                tracing::warn!("cannot read the file of flows; receivers may miss a gap");
                return Self::default();
            }
        };
        let limits = Limits {
            bytes: KIND.bytes_max,
            items: KIND.bytes_max,
            ..Limits::STRICT
        };
        let mut records: Vec<FlowRecord> = codec::decode(&payload, limits).unwrap_or_default();
        records.truncate(FLOWS_MAX);
        for record in records.iter_mut().filter(|record| record.is_open) {
            record.last.seq = Predecessor::unknown_after(record.last.seq, Duration::ZERO).seq;
            // The stored time is that of the first frame. The last one may have been sent just now.
            record.last.unix_ms = now_ms();
            record.is_open = false;
            record.has_crashed = true;
        }
        let has_crashed = records.iter().any(|record| record.has_crashed);
        let ends = Self {
            records: Arc::new(Mutex::new(records)),
            dir: Arc::new(Mutex::new(Some(dir.clone()))),
        };
        if has_crashed {
            // After another crash, an open stream must be one of this run.
            ends.save();
        }
        ends
    }

    /// What the local senders of `overlay` state, given the `after` of one that is about to attach.
    pub(super) fn predecessors(
        &self,
        overlay: OverlayId,
        after: Option<After>,
    ) -> Vec<(NodeId, Predecessor)> {
        if let Some(after) = after {
            self.update(overlay, after.src, |record| record.resume(after));
        }
        let records = lock(&self.records);
        let earlier = records
            .iter()
            .filter(|it| it.overlay == overlay && !it.is_current);
        let stated = |record: &FlowRecord| {
            let FlowEnd { seq, unix_ms } = record.last;
            let age = Duration::from_millis(now_ms().saturating_sub(unix_ms));
            (record.source, Predecessor { seq, age })
        };
        earlier.map(stated).collect()
    }

    pub(super) fn recorder(&self, overlay: OverlayId, source: NodeId) -> Recorder {
        Recorder {
            ends: self.clone(),
            overlay,
            source,
        }
    }

    /// Changes a record, and starts to save the file if `change` returns `true`.
    fn update(
        &self,
        overlay: OverlayId,
        source: NodeId,
        change: impl FnOnce(&mut FlowRecord) -> bool,
    ) -> Option<JoinHandle<()>> {
        let mut records = lock(&self.records);
        let is_wanted = |it: &&mut FlowRecord| it.overlay == overlay && it.source == source;
        let must_save = if let Some(record) = records.iter_mut().find(is_wanted) {
            change(record)
        } else {
            let mut record = FlowRecord::new(overlay, source);
            let is_changed = change(&mut record);
            if is_changed && records.len() >= FLOWS_MAX {
                records.sort_by_key(|it| it.last.unix_ms);
                records.remove(0);
            }
            records.extend(is_changed.then_some(record));
            is_changed
        };
        let ends = must_save.then(|| self.clone());
        // A node without files must not wait for another thread, because its clock may be paused.
        let has_file = |ends: &Self| ends.dir.try_lock().map_or(true, |dir| dir.is_some());
        ends.filter(has_file)
            .map(|ends| spawn_blocking(move || ends.save()))
    }

    fn save(&self) {
        let dir = lock(&self.dir);
        let Some(dir) = &*dir else { return };
        let payload = codec::encode(&*lock(&self.records));
        if let Err(error) = dir.save(&KIND, &payload) {
            tracing::warn!(%error, "failed to save the ends of flows");
        }
    }
}

impl Recorder {
    /// Whether the file shows that the program is sending.
    pub(super) fn is_open(&self) -> bool {
        let records = lock(&self.ends.records);
        let is_own = |it: &&FlowRecord| it.overlay == self.overlay && it.source == self.source;
        records.iter().find(is_own).is_some_and(|it| it.is_open)
    }

    /// Records that the node has accepted the frames up to `seq`. At the start and the end of a
    /// stream, it returns once that is on disk.
    pub(super) async fn on_sent(&self, seq: u64, is_end: bool) {
        let change = |record: &mut FlowRecord| record.on_sent(seq, is_end);
        if let Some(saved) = self.ends.update(self.overlay, self.source, change) {
            drop(saved.await);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.ends
            .update(self.overlay, self.source, FlowRecord::close);
    }
}

impl FlowRecord {
    fn new(overlay: OverlayId, source: NodeId) -> Self {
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

    /// Returns whether the stream has started or ended.
    fn on_sent(&mut self, seq: u64, is_end: bool) -> bool {
        let is_start = !std::mem::replace(&mut self.is_open, !is_end);
        if is_start {
            self.before = self.last;
        }
        self.last = FlowEnd {
            seq,
            unix_ms: now_ms(),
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
    fn resume(&mut self, after: After) -> bool {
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
        self.last = if resends_all {
            self.before
        } else {
            FlowEnd {
                seq: after.seq,
                unix_ms: now_ms().saturating_sub(after.age_ms),
            }
        };
        true
    }
}

/// Whether `seq` is the number before the first one of an incarnation.
pub(super) const fn precedes_first_frame(seq: u64) -> bool {
    seq.trailing_zeros() >= 40
}

fn now_ms() -> u64 {
    since_1970().as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const OVERLAY: OverlayId = OverlayId(7);
    const SOURCE: NodeId = NodeId([1; 32]);
    const BOOT: u64 = 1 << 40;

    /// The end that a node states after a restart, if a program returns with `after`.
    async fn stated(sent: &[(u64, bool)], after: Option<u64>) -> u64 {
        let temp = tempfile::tempdir().unwrap();
        let dir = StateDir::open(temp.path()).unwrap();
        let recorder = FlowEnds::open(&dir).recorder(OVERLAY, SOURCE);
        for &(seq, is_end) in sent {
            recorder.on_sent(seq, is_end).await;
        }
        let after = after.map(|seq| After {
            src: SOURCE,
            seq,
            age_ms: 0,
        });
        FlowEnds::open(&dir).predecessors(OVERLAY, after)[0].1.seq
    }

    #[tokio::test]
    async fn states_the_end_or_what_a_program_resends() {
        let ended = (BOOT + 9, true);
        let crashed = [ended, (2 * BOOT + 1, false), (2 * BOOT + 5, false)];
        assert_eq!(stated(&[ended], None).await, BOOT + 9);
        assert_eq!(stated(&crashed, None).await, 3 * BOOT - 1);
        assert_eq!(stated(&crashed, Some(2 * BOOT + 3)).await, 2 * BOOT + 3);
        assert_eq!(stated(&crashed, Some(2 * BOOT)).await, BOOT + 9);
        assert_eq!(stated(&crashed, Some(0)).await, BOOT + 9);
        assert_eq!(stated(&[ended], Some(0)).await, BOOT + 9);
        assert_eq!(stated(&crashed, Some(BOOT + 4)).await, 3 * BOOT - 1);
    }
}
