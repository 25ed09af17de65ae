//! The send windows of all channels that start at this node.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{NodeId, OverlayId, Time};
use tokio::sync::{Notify, futures::Notified};

use super::{
    window::SendWindow,
    wire::{Ack, Channel, DirectFrame},
};

/// Maximum channels. Overflow: the empty ones are forgotten, so their numbers jump forward. If all
/// have frames, the sender waits.
const CHANNELS_MAX: usize = 4_096;
/// Maximum bytes in all windows. Overflow: only empty windows accept a frame, up to twice as much,
/// so that stalled recipients do not stop the others.
const BYTES_MAX: usize = 16 << 20;
/// Bytes after which a channel yields to the next one of its link.
const TURN_BYTES: usize = 64 << 10;

/// The windows, and the signal that one of them has moved.
#[derive(Debug)]
pub(super) struct SharedOutgoing {
    outgoing: Mutex<Outgoing>,
    progress: Notify,
}

/// The windows by the recipient's node and channel.
#[derive(Debug)]
pub(super) struct Outgoing {
    windows: BTreeMap<NodeId, BTreeMap<Channel, SendWindow>>,
    channels: usize,
    bytes: usize,
    /// The lowest sequence number that no channel has used. Seals rely on unique numbers.
    seq_unused: u64,
}

/// Positions in the channels of one program: node, channel and next sequence number.
#[derive(Debug)]
pub struct FlushMarks(Vec<(NodeId, Channel, u64)>);

impl SharedOutgoing {
    /// `boots`: earlier starts of this node, which used lower sequence numbers.
    pub(super) fn new(boots: u32) -> Self {
        Self {
            outgoing: Mutex::new(Outgoing {
                windows: BTreeMap::new(),
                channels: 0,
                bytes: 0,
                seq_unused: (u64::from(boots) << 40) | 1,
            }),
            progress: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Outgoing> {
        self.outgoing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes when a window moves after this call.
    pub(super) fn progress(&self) -> Notified<'_> {
        self.progress.notified()
    }

    /// Handles a reply from `node`.
    pub(super) fn on_ack(&self, now: Time, node: NodeId, ack: &Ack) {
        let mut guard = self.lock();
        let outgoing = &mut *guard;
        let windows = outgoing.windows.get_mut(&node);
        let Some(window) = windows.and_then(|windows| windows.get_mut(&ack.channel)) else {
            return;
        };
        let before = window.bytes();
        window.on_ack(now, ack);
        if window.bytes() < before {
            outgoing.bytes -= before - window.bytes();
            self.progress.notify_waiters();
        }
    }

    /// Drops the expired frames for `node`. Returns whether other frames remain.
    pub(super) fn expire(&self, now: Time, node: NodeId) -> bool {
        let mut outgoing = self.lock();
        let (mut before, mut after) = (0, 0);
        for (_, window) in outgoing.windows_mut(node) {
            before += window.bytes();
            window.expire(now);
            after += window.bytes();
        }
        if after < before {
            outgoing.bytes -= before - after;
            self.progress.notify_waiters();
        }
        after > 0
    }
}

impl Outgoing {
    /// The number that the next frame of a channel will get.
    pub(super) fn next_seq(&mut self, node: NodeId, channel: Channel) -> u64 {
        let unused = self.seq_unused;
        self.window(node, channel)
            .map_or(unused, |window| window.next_seq())
    }

    /// Appends a frame to its window. Returns `false` if there is no space.
    pub(super) fn push(
        &mut self,
        now: Time,
        node: NodeId,
        channel: Channel,
        flags: u8,
        payload: &Bytes,
    ) -> bool {
        let total = self.bytes;
        let Some(window) = self.window(node, channel) else {
            return false;
        };
        let before = window.bytes();
        let limit = if before == 0 {
            2 * BYTES_MAX
        } else {
            BYTES_MAX
        };
        if total >= limit || !window.push(now, flags, payload) {
            return false;
        }
        let (added, next) = (window.bytes() - before, window.next_seq());
        self.bytes += added;
        self.seq_unused = self.seq_unused.max(next);
        true
    }

    /// Takes the frames to write to `node` now, a turn from each channel.
    pub(super) fn poll_frames(&mut self, now: Time, node: NodeId) -> Vec<DirectFrame> {
        let mut frames = Vec::new();
        for (channel, window) in self.windows_mut(node) {
            let mut bytes = 0;
            while bytes < TURN_BYTES
                && let Some(frame) = window.poll_frame(now, *channel)
            {
                bytes += frame.payload.len();
                frames.push(frame);
            }
        }
        frames
    }

    /// Starts all channels to `node` again at their oldest frame.
    pub(super) fn rewind(&mut self, node: NodeId) {
        for (_, window) in self.windows_mut(node) {
            window.rewind();
        }
    }

    /// Time for which a channel has had frames without any progress.
    pub(super) fn stalled_for(&self, now: Time, node: NodeId, channel: Channel) -> Duration {
        let window = self.windows.get(&node).and_then(|it| it.get(&channel));
        let since = window.and_then(SendWindow::progress_at);
        since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// The ends of the channels of a program that have frames.
    pub(super) fn marks(&self, overlay: OverlayId, from: NodeId) -> FlushMarks {
        let mut marks = Vec::new();
        for (node, windows) in &self.windows {
            for (channel, window) in windows {
                if (channel.overlay, channel.from) == (overlay, from) && !window.is_empty() {
                    marks.push((*node, *channel, window.next_seq()));
                }
            }
        }
        FlushMarks(marks)
    }

    /// The latest progress among the channels that have frames before their mark.
    pub(super) fn latest_progress(&self, marks: &FlushMarks) -> Option<Time> {
        let progress = marks.0.iter().filter_map(|(node, channel, end)| {
            let window = self.windows.get(node)?.get(channel)?;
            window.progress_at().filter(|_| window.base() < *end)
        });
        progress.max()
    }

    fn windows_mut(&mut self, node: NodeId) -> impl Iterator<Item = (&Channel, &mut SendWindow)> {
        self.windows.get_mut(&node).into_iter().flatten()
    }

    /// The window of a channel, which is created if the table has space.
    fn window(&mut self, node: NodeId, channel: Channel) -> Option<&mut SendWindow> {
        let known = self.windows.get(&node);
        if !known.is_some_and(|windows| windows.contains_key(&channel)) {
            if self.channels >= CHANNELS_MAX {
                self.forget_empty();
            }
            if self.channels >= CHANNELS_MAX {
                return None;
            }
            self.channels += 1;
        }
        let window = self.windows.entry(node).or_default().entry(channel);
        Some(window.or_insert(SendWindow::new(self.seq_unused)))
    }

    fn forget_empty(&mut self) {
        self.windows.retain(|_, windows| {
            windows.retain(|_, window| !window.is_empty());
            !windows.is_empty()
        });
        self.channels = self.windows.values().map(BTreeMap::len).sum();
    }
}

#[cfg(test)]
mod tests {
    use super::{super::wire::AckOutcome, *};

    const NODE: NodeId = NodeId([9; 32]);

    fn channel(overlay: usize) -> Channel {
        Channel {
            overlay: OverlayId(overlay as u64),
            from: NodeId([1; 32]),
            to: NodeId([2; 32]),
            flow: 0,
        }
    }

    #[test]
    fn forgotten_channel_never_repeats_a_sequence_number() {
        let shared = SharedOutgoing::new(3);
        let (channel_0, now) = (channel(0), Time::ZERO);
        let seq = shared.lock().next_seq(NODE, channel_0);
        assert!(shared.lock().push(now, NODE, channel_0, 0, &Bytes::new()));
        let ack = Ack {
            channel: channel_0,
            seq,
            outcome: AckOutcome::Accepted,
        };
        shared.on_ack(now, NODE, &ack);
        let mut outgoing = shared.lock();
        for overlay in 1..=CHANNELS_MAX {
            outgoing.next_seq(NODE, channel(overlay));
        }
        assert_eq!(outgoing.channels, 1);
        assert!(outgoing.next_seq(NODE, channel_0) > seq);
    }

    #[test]
    fn stalled_channels_leave_space_for_a_new_one() {
        let shared = SharedOutgoing::new(0);
        let mut outgoing = shared.lock();
        let payload = Bytes::from(vec![0; 64 << 10]);
        for overlay in 0..40 {
            while outgoing.push(Time::ZERO, NODE, channel(overlay), 0, &payload) {}
        }
        assert!(outgoing.bytes < 2 * BYTES_MAX);
        assert!(outgoing.push(Time::ZERO, NODE, channel(40), 0, &payload));
    }
}
