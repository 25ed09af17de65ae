//! The local senders and the positions of their flows, as the core's commands and events imply.

use std::collections::{BTreeMap, BTreeSet};

use opus_core::{NodeId, OverlayId};
use opus_model::Class;
use opus_relay::{Command, FlowId, SentBatch};

/// The programs that send through the core. The site manager's attachments bound them.
#[derive(Debug)]
pub(super) struct LocalSenders {
    me: NodeId,
    /// Open overlays of the complete class.
    complete: BTreeSet<OverlayId>,
    /// The flows of each program, by overlay and program id.
    programs: BTreeMap<(OverlayId, NodeId), BTreeMap<u8, FlowPosition>>,
    /// Achievable fraction of frames in time, for overlays that miss their target.
    attainable: BTreeMap<OverlayId, f64>,
}

/// Sequence numbers of a flow; 0 before the first frame.
#[derive(Clone, Copy, Debug, Default)]
struct FlowPosition {
    /// The first frame of the current program.
    first: u64,
    sent: u64,
    /// All joined sinks have the frames up to here.
    stable: u64,
}

impl LocalSenders {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            me,
            complete: BTreeSet::new(),
            programs: BTreeMap::new(),
            attainable: BTreeMap::new(),
        }
    }

    /// Follows a command to the core. Returns whether waiting senders should try again.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the other commands concern no sender"
    )]
    pub(super) fn note(&mut self, command: &Command) -> bool {
        match *command {
            Command::Open { overlay, class, .. } => {
                if class == Class::Complete {
                    self.complete.insert(overlay);
                }
            }
            Command::Source { overlay, .. } => self.insert(overlay, self.me),
            Command::Sender {
                overlay, source, ..
            } => self.insert(overlay, source),
            Command::SourceGone { overlay } => self.remove(overlay, Some(self.me)),
            Command::SenderGone { overlay, source } => self.remove(overlay, Some(source)),
            Command::Close { overlay } => {
                self.complete.remove(&overlay);
                self.remove(overlay, None);
            }
            Command::Senders { .. } | Command::Policy { .. } => {}
            _ => return false,
        }
        true
    }

    pub(super) fn record_sent(&mut self, flow: FlowId, sent: SentBatch) {
        if let Some(position) = self.position_mut(flow) {
            if position.sent == 0 {
                position.first = sent.seq;
            }
            position.sent = sent.seq + sent.n as u64 - 1;
        }
    }

    pub(super) fn set_stable(&mut self, flow: FlowId, seq: u64) {
        if let Some(position) = self.position_mut(flow) {
            position.stable = seq;
        }
    }

    /// Ignored unless the overlay has a local sender.
    pub(super) fn set_attainable(&mut self, overlay: OverlayId, share: Option<f64>) {
        match share.filter(|_| self.has_sender(overlay)) {
            Some(share) => self.attainable.insert(overlay, share),
            None => self.attainable.remove(&overlay),
        };
    }

    pub(super) const fn me(&self) -> NodeId {
        self.me
    }

    /// The overlays with a local sender, in ascending order.
    pub(super) fn overlays(&self) -> Vec<OverlayId> {
        let mut overlays: Vec<_> = self.programs.keys().map(|(overlay, _)| *overlay).collect();
        overlays.dedup();
        overlays
    }

    pub(super) fn attainable(&self, overlay: OverlayId) -> Option<f64> {
        self.attainable.get(&overlay).copied()
    }

    /// The first frame of a flow's present program.
    pub(super) fn first_sent(&self, flow: FlowId) -> Option<u64> {
        let position = self.position(flow)?;
        (position.sent > 0).then_some(position.first)
    }

    /// The last frame of a flow of the complete class.
    pub(super) fn last_sent(&self, flow: FlowId) -> Option<u64> {
        let sent = self.position(flow)?.sent;
        (sent > 0 && self.complete.contains(&flow.overlay)).then_some(sent)
    }

    /// Whether a local program has sent the frame `seq` since it attached.
    pub(super) fn has_sent(&self, flow: FlowId, seq: u64) -> bool {
        let position = self.position(flow);
        position.is_some_and(|it| (it.first..=it.sent).contains(&seq))
    }

    /// The stable position of a flow; `None` if its program does not send here.
    pub(super) fn stable(&self, flow: FlowId) -> Option<u64> {
        self.position(flow).map(|position| position.stable)
    }

    fn position(&self, flow: FlowId) -> Option<FlowPosition> {
        let flows = self.programs.get(&(flow.overlay, flow.source))?;
        Some(flows.get(&flow.flow).copied().unwrap_or_default())
    }

    fn position_mut(&mut self, flow: FlowId) -> Option<&mut FlowPosition> {
        let flows = self.programs.get_mut(&(flow.overlay, flow.source))?;
        Some(flows.entry(flow.flow).or_default())
    }

    fn has_sender(&self, overlay: OverlayId) -> bool {
        self.programs.keys().any(|(of, _)| *of == overlay)
    }

    fn insert(&mut self, overlay: OverlayId, id: NodeId) {
        self.programs.entry((overlay, id)).or_default();
    }

    /// Removes one program of an overlay, or all.
    fn remove(&mut self, overlay: OverlayId, id: Option<NodeId>) {
        let is_removed = |of, program| of == overlay && id.is_none_or(|id| id == program);
        self.programs
            .retain(|&(of, program), _| !is_removed(of, program));
        if !self.has_sender(overlay) {
            self.attainable.remove(&overlay);
        }
    }
}
