//! Policies, sinks that start with kept frames, and groups, on the test network.

use std::time::Duration;

use bytes::Bytes;
use opus_core::NodeId;
use opus_relay::{
    Behind, Command, Delivery, Event, FlowId, Policy, SendError, SendOptions, SentBatch, SinkStart,
};

use super::{BOOT, Net, OVERLAY, att, number};

pub(crate) const PATIENCE: Duration = Duration::from_secs(2);
pub(crate) const KEEP_FOR: Duration = Duration::from_secs(60);
pub(crate) const GAP: u8 = 2;

pub(crate) const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

pub(crate) fn policy(behind: Behind, keep_kib: u64) -> Policy {
    Policy::new(behind, PATIENCE, keep_kib << 10, KEEP_FOR)
}

/// A payload of `bytes` that starts with the number `n`.
pub(crate) fn sized(n: u64, bytes: usize) -> Bytes {
    let mut data = n.to_le_bytes().to_vec();
    data.resize(bytes, 0);
    data.into()
}

pub(crate) fn range(numbers: std::ops::Range<u64>) -> Vec<u64> {
    numbers.collect()
}

impl Net {
    /// Sets the tree to `parents`, then attaches the source at node 0 and the `sinks`.
    pub(crate) fn start(
        &mut self,
        parents: &[Option<usize>],
        sinks: impl IntoIterator<Item = usize>,
    ) {
        self.tree(parents);
        self.source(0, BOOT | 1);
        for node in sinks {
            self.sink(node, None);
        }
    }

    pub(crate) fn policy(&mut self, policy: Policy) {
        for node in 0..self.nodes.len() {
            let overlay = OVERLAY;
            self.command(node, Command::Policy { overlay, policy });
        }
    }

    /// Attaches the sink of `node` now, with `last` earlier messages.
    pub(crate) fn sink_with_last(&mut self, node: usize, last: u32) {
        let start = SinkStart {
            whole: false,
            confirms: false,
            since: self.now,
            earlier: ms(0),
            last,
            resume: Vec::new(),
        };
        self.sink_from(node, start);
    }

    /// Adds the sink of `node`, whose program attached `earlier` than now.
    pub(crate) fn sink_attached_ago(&mut self, node: usize, earlier: Duration) {
        let start = SinkStart {
            since: self.now,
            earlier,
            ..SinkStart::default()
        };
        self.sink_from(node, start);
    }

    pub(crate) fn sink_from(&mut self, node: usize, start: SinkStart) {
        let (overlay, att) = (OVERLAY, att(node));
        self.command(
            node,
            Command::SinkFrom {
                overlay,
                att,
                start,
            },
        );
    }

    /// A start after the last frame that the sink of `node` has from each source.
    pub(crate) fn resumption(&self, node: usize) -> SinkStart {
        let mut resume: Vec<(NodeId, u64)> = Vec::new();
        for got in self.deliveries(node) {
            resume.retain(|(source, _)| *source != got.flow.source);
            resume.push((got.flow.source, got.seq));
        }
        SinkStart {
            whole: false,
            confirms: false,
            since: self.now,
            earlier: ms(0),
            last: 0,
            resume,
        }
    }

    /// Makes `child` a child of `parent`, and informs all nodes of their edges.
    pub(crate) fn attach(&mut self, child: usize, parent: usize) {
        self.set_parent(child, parent);
        self.edges(parent);
        for node in 0..self.nodes.len() {
            self.edges(node);
        }
    }

    /// Lists `senders` at `node`.
    pub(crate) fn list(&mut self, node: usize, senders: &[NodeId]) {
        let command = Command::Senders {
            nodes: [].into(),
            overlay: OVERLAY,
            senders: senders.to_vec(),
            copies: 1,
        };
        self.command(node, command);
    }

    pub(crate) fn start_sender(&mut self, node: usize, source: NodeId) {
        let command = Command::Sender {
            overlay: OVERLAY,
            source,
            seq_first: BOOT | 1,
        };
        self.command(node, command);
    }

    pub(crate) fn send_as(
        &mut self,
        node: usize,
        source: NodeId,
        data: Bytes,
        options: SendOptions,
    ) -> Result<SentBatch, SendError> {
        let flow = FlowId {
            overlay: OVERLAY,
            source,
            flow: 0,
        };
        let sent = self.nodes[node]
            .forward
            .send_as(self.now, flow, &[data], options);
        self.drain(node);
        sent
    }

    /// Sends frames of `bytes` from node 0, one per millisecond. Returns the longest wait for the
    /// window.
    pub(crate) fn feed(&mut self, numbers: std::ops::Range<u64>, bytes: usize) -> Duration {
        let mut longest = Duration::ZERO;
        for n in numbers {
            let began = self.now;
            while self.send(0, &[sized(n, bytes)]).is_err() {
                self.run_for(ms(10));
                assert!(
                    self.now - began < KEEP_FOR,
                    "the source is blocked for good"
                );
            }
            longest = longest.max(self.now - began);
            self.run_for(ms(1));
        }
        longest
    }

    /// Lets a stuck sink of `node` consume all its deliveries again.
    pub(crate) fn unstick(&mut self, node: usize) {
        self.nodes[node].stuck.clear();
        let taken = Command::Taken {
            att: att(node),
            frames: u32::MAX,
            bytes: 0,
        };
        self.command(node, taken);
    }

    pub(crate) fn deliveries(&self, node: usize) -> impl Iterator<Item = &Delivery> {
        let got = self.nodes[node].got.get(&att(node));
        got.into_iter().flatten().map(|(_, delivery)| delivery)
    }

    /// The payload numbers that the sink of `node` has from `source`.
    pub(crate) fn numbers_of(&self, node: usize, source: NodeId) -> Vec<u64> {
        let of = self
            .deliveries(node)
            .filter(|got| got.flow.source == source);
        of.map(|got| number(&got.data)).collect()
    }

    /// The number of gaps reported to the sink of `node`.
    pub(crate) fn gaps(&self, node: usize) -> usize {
        self.deliveries(node)
            .filter(|got| got.flags & GAP != 0)
            .count()
    }

    /// Asserts that the sink of `node` has ascending numbers up to `last`, with flag 2 exactly
    /// where some are missing.
    pub(crate) fn assert_gaps_are_reported(&self, node: usize, last: u64) {
        let mut next = 0;
        for got in self.deliveries(node) {
            let n = number(&got.data);
            assert!(n >= next, "{n} is out of order at {node}");
            assert_eq!(got.flags & GAP != 0, n > next, "at {n} of node {node}");
            next = n + 1;
        }
        assert_eq!(next, last + 1, "node {node}");
    }

    pub(crate) fn has_event(&self, node: usize, event: &Event) -> bool {
        self.nodes[node].events.contains(event)
    }

    /// The number of losses that `node` has reported.
    pub(crate) fn losses(&self, node: usize) -> usize {
        let is_loss = |event: &&Event| matches!(event, Event::Lost { .. });
        self.nodes[node].events.iter().filter(is_loss).count()
    }

    /// The most bytes that any node holds in its rings.
    pub(crate) fn ring_bytes_max(&self) -> usize {
        let held = self.nodes.iter().map(|node| node.forward.ring_bytes());
        held.max().expect("a network has nodes")
    }

    pub(crate) fn assert_no_offence(&self) {
        let events = self.nodes.iter().flat_map(|node| &node.events);
        let mut offences = events.filter(|event| matches!(event, Event::Offence { .. }));
        assert_eq!(offences.next(), None);
    }
}
