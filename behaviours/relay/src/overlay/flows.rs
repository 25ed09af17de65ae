//! The flows of one source in an overlay.

use ed25519_dalek::VerifyingKey;
use opus_core::{NodeId, OverlayId, Time};

use crate::{
    command::Event, complete::Complete, config::Config, context::Ctx, flow::FlowId,
    header::flow_tag, sink::LocalSink, source::LocalSource, stats::FlowStats, timed::Timed,
};

/// Number of slots for the current and the former source.
pub(crate) const STREAMS: usize = 2;

/// A flow of either class.
#[derive(Debug)]
pub(crate) enum Flow {
    Timed(Box<Timed>),
    Complete(Box<Complete>),
}

impl Flow {
    /// Attaches the `local` source to its flow with this `number`.
    pub(super) fn begin(&mut self, ctx: &mut Ctx<'_>, local: &LocalSource, number: usize) {
        let seq_first = local.first[number];
        let statement = local.statement.filter(|_| number == 0);
        match self {
            Self::Timed(flow) => flow.begin(seq_first),
            Self::Complete(flow) => flow.begin(ctx, seq_first, statement),
        }
    }

    /// Attaches a local sink. It receives nothing before [`Self::distribute`].
    pub(super) fn add_sink(&mut self, ctx: &mut Ctx<'_>, sink: &mut LocalSink) {
        match self {
            Self::Timed(flow) => {
                flow.resume_tree(ctx);
                flow.add_sink(ctx, sink);
            }
            Self::Complete(flow) => flow.add_sink(ctx, sink),
        }
    }

    /// Passes held frames to the sinks that wait for them.
    pub(super) fn distribute(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        match self {
            Self::Timed(flow) => {
                flow.serve_kept(ctx, sinks);
            }
            Self::Complete(flow) => flow.distribute(ctx, sinks),
        }
    }

    pub(super) fn stats_mut(&mut self) -> &mut FlowStats {
        match self {
            Self::Timed(flow) => &mut flow.stats,
            Self::Complete(flow) => &mut flow.stats,
        }
    }

    /// The next sequence number that its source will use.
    pub(super) fn seq_next(&self) -> u64 {
        match self {
            Self::Timed(flow) => flow.snapshot(false).progress.next,
            Self::Complete(flow) => flow.snapshot().progress.next,
        }
    }
}

/// The flows of one source.
#[derive(Debug)]
pub(crate) struct SourceFlows {
    pub(crate) source: NodeId,
    /// The source's node.
    pub(super) node: NodeId,
    /// Its public key, from the first signed frame on.
    pub(super) key: Option<Box<VerifyingKey>>,
    /// Expiry time, if this is a former source or a delisted sender.
    pub(crate) retired: Option<Time>,
    /// The local program that sends these flows, while it is attached.
    pub(crate) local: Option<LocalSource>,
    /// Whether a local program sends these flows, or did so.
    pub(crate) is_own: bool,
    pub(crate) flows: [Option<Flow>; Config::FLOWS as usize],
    /// The top of each flow in its last [`Event::Progress`].
    reported: [u64; Config::FLOWS as usize],
}

impl SourceFlows {
    pub(super) fn new(source: NodeId) -> Self {
        Self {
            source,
            node: source,
            key: None,
            retired: None,
            local: None,
            is_own: false,
            flows: Default::default(),
            reported: Default::default(),
        }
    }

    /// Attaches the local program. Each flow starts at its first number, or continues.
    pub(super) fn begin(&mut self, ctx: &mut Ctx<'_>, mut local: LocalSource) {
        if let Some(attached) = &self.local {
            local.continues = attached.continues;
            local.is_midstream = attached.is_midstream;
        }
        for (number, flow) in self.flows.iter_mut().enumerate() {
            if let Some(flow) = flow {
                flow.begin(ctx, &local, number);
            }
        }
        self.local = Some(local);
        self.is_own = true;
    }

    /// The key with which the source's node signs; `None` if its id is none.
    pub(super) fn public_key(&mut self, ctx: &Ctx<'_>) -> Option<&VerifyingKey> {
        if self.key.is_none() {
            self.key = ctx.config.keys.public_key(self.node).map(Box::new);
        }
        self.key.as_deref()
    }

    /// Reports the flows that have advanced. Pieces tell nothing about the parent.
    pub(super) fn report_progress(&mut self, ctx: &mut Ctx<'_>, overlay: OverlayId) {
        for (flow, reported) in self.flows.iter().zip(&mut self.reported) {
            let (flow, top, in_time, bytes) = match flow {
                Some(Flow::Timed(flow)) if flow.has_pieces() => continue,
                Some(Flow::Complete(flow)) if flow.has_pieces() => continue,
                Some(Flow::Timed(flow)) => {
                    let in_time = flow.stats.frames.saturating_sub(flow.stats.late);
                    (
                        flow.name.tag,
                        flow.top_received(),
                        Some(in_time),
                        flow.stats.bytes,
                    )
                }
                Some(Flow::Complete(flow)) => {
                    let stats = flow.snapshot();
                    (
                        flow.tag(),
                        stats.progress.next.saturating_sub(1),
                        None,
                        stats.bytes,
                    )
                }
                None => continue,
            };
            if std::mem::replace(reported, top) != top && bytes > 0 {
                ctx.out.emit(Event::Progress {
                    overlay,
                    flow,
                    top,
                    in_time,
                    bytes,
                });
            }
        }
    }

    /// Its flows, each with its next unused sequence number.
    pub(crate) fn sequences(&self, overlay: OverlayId) -> impl Iterator<Item = (FlowId, u64)> {
        let source = self.source;
        (0..).zip(&self.flows).filter_map(move |(flow, state)| {
            let id = FlowId {
                overlay,
                source,
                flow,
            };
            Some((id, state.as_ref()?.seq_next()))
        })
    }

    /// The tags of all its flows.
    pub(crate) fn tags(&self, overlay: OverlayId) -> [u64; Config::FLOWS as usize] {
        std::array::from_fn(|flow| {
            flow_tag(overlay, self.source, u8::try_from(flow).expect("below 16"))
        })
    }
}

/// Closes the flows of one source. `sinks` remember their positions, in case it returns.
pub(super) fn close_stream(ctx: &mut Ctx<'_>, stream: &mut SourceFlows, sinks: &mut [LocalSink]) {
    for flow in stream.flows.iter_mut().flatten() {
        for sink in &mut *sinks {
            match flow {
                Flow::Timed(flow) => flow.release_sink(sink),
                Flow::Complete(flow) => flow.release_sink(sink),
            }
        }
        match flow {
            Flow::Timed(flow) => flow.close(ctx),
            Flow::Complete(flow) => flow.close(ctx),
        }
    }
}
