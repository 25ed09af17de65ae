//! The flows of one source in an overlay.

use opus_core::{NodeId, OverlayId, Time};

use crate::{complete::Complete, config::Config, context::Ctx, header::flow_tag, timed::Timed};

/// A flow of either class.
#[derive(Debug)]
pub(crate) enum Flow {
    Timed(Box<Timed>),
    Complete(Box<Complete>),
}

/// The flows of one source.
#[derive(Debug)]
pub(crate) struct SourceFlows {
    pub(crate) source: NodeId,
    /// Expiry time, if this is a former source.
    pub(crate) retired: Option<Time>,
    pub(crate) flows: [Option<Flow>; Config::FLOWS as usize],
}

impl SourceFlows {
    pub(super) fn new(source: NodeId) -> Self {
        Self {
            source,
            retired: None,
            flows: Default::default(),
        }
    }

    /// The next sequence number that none of its flows has used.
    pub(crate) fn seq_next(&self) -> u64 {
        let next = |flow: &Flow| match flow {
            Flow::Timed(flow) => flow.snapshot(false).progress.next,
            Flow::Complete(flow) => flow.snapshot().progress.next,
        };
        self.flows.iter().flatten().map(next).max().unwrap_or(0)
    }

    /// The tags of all its flows.
    pub(crate) fn tags(&self, overlay: OverlayId) -> [u64; Config::FLOWS as usize] {
        std::array::from_fn(|flow| {
            flow_tag(overlay, self.source, u8::try_from(flow).expect("below 16"))
        })
    }
}

/// Closes the flows of one source.
pub(super) fn close_stream(ctx: &mut Ctx<'_>, stream: &mut SourceFlows) {
    for flow in stream.flows.iter_mut().flatten() {
        match flow {
            Flow::Timed(flow) => flow.close(ctx),
            Flow::Complete(flow) => flow.close(ctx),
        }
    }
}
