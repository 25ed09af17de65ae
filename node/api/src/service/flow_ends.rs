//! Where the complete flows of local programs ended, kept across restarts of the node.
//!
//! [`FlowEndTable`] decides. This file shares it between programs, and writes it to the disk.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::{
    state::{FileKind, Loaded, StateDir},
    wall_clock::since_1970,
};
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::After;
use opus_relay::{FlowEndTable, FlowSender, Predecessor};
use opus_transport::task::lock;
use tokio::task::{JoinHandle, spawn_blocking};

/// The result of [`FlowEndTable::encode`].
const KIND: FileKind = FileKind {
    name: "flows",
    tag: *b"FLOW",
    version: 1,
    bytes_max: FlowEndTable::BYTES_MAX,
};

/// The ends of flow 0 of each local sender. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct FlowEnds {
    table: Arc<Mutex<FlowEndTable>>,
    /// Locked during a write. `None`: there is no file that this release may write.
    dir: Arc<Mutex<Option<StateDir>>>,
}

/// Records the frames of one program. Dropping it ends the program's stream.
#[derive(Debug)]
pub(super) struct Recorder {
    ends: FlowEnds,
    sender: FlowSender,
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

        let table = FlowEndTable::restore(now_ms(), &payload);
        let has_crashed = table.has_crashed();
        let ends = Self {
            table: Arc::new(Mutex::new(table)),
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
            let sender = FlowSender {
                overlay,
                source: after.src,
            };
            let after = Predecessor {
                seq: after.seq,
                age: Duration::from_millis(after.age_ms),
            };
            self.update(|table| table.resume(now_ms(), sender, after));
        }

        lock(&self.table).predecessors(now_ms(), overlay)
    }

    pub(super) fn recorder(&self, overlay: OverlayId, source: NodeId) -> Recorder {
        Recorder {
            ends: self.clone(),
            sender: FlowSender { overlay, source },
        }
    }

    /// Changes the table, and starts to save the file if `change` returns `true`.
    fn update(&self, change: impl FnOnce(&mut FlowEndTable) -> bool) -> Option<JoinHandle<()>> {
        let must_save = change(&mut lock(&self.table));

        let ends = must_save.then(|| self.clone());
        // A node without files must not wait for another thread, because its clock may be paused.
        let has_file = |ends: &Self| ends.dir.try_lock().map_or(true, |dir| dir.is_some());
        ends.filter(has_file)
            .map(|ends| spawn_blocking(move || ends.save()))
    }

    fn save(&self) {
        let dir = lock(&self.dir);
        let Some(dir) = &*dir else { return };
        let payload = lock(&self.table).encode();
        if let Err(error) = dir.save(&KIND, &payload) {
            tracing::warn!(%error, "failed to save the ends of flows");
        }
    }
}

impl Recorder {
    /// Whether the file shows that the program is sending.
    pub(super) fn is_open(&self) -> bool {
        lock(&self.ends.table).is_open(self.sender)
    }

    /// Records that the node has accepted the frames up to `seq`. At the start and the end of a
    /// stream, it returns once that is on disk.
    pub(super) async fn on_sent(&self, seq: u64, is_end: bool) {
        let change = |table: &mut FlowEndTable| table.on_sent(now_ms(), self.sender, seq, is_end);
        if let Some(saved) = self.ends.update(change) {
            drop(saved.await);
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.ends.update(|table| table.close(self.sender));
    }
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
