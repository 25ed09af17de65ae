//! Inputs that hosts handle on any thread, and the recorded outputs that the driver applies later.

use std::{collections::VecDeque, ops::Range};

use opus_core::{Input, NodeId, Output, Time, cache::Upcoming};

use super::{EventFilter, Host, drain::Fired, index_among};

/// Number of hint depths; see [`opus_core::cache`].
const DEPTHS: u8 = 5;

/// One input for one host.
pub(super) struct HostJob<H: Host> {
    pub(super) node: usize,
    pub(super) host: Box<H>,
    /// The node's local time at the input.
    pub(super) now: Time,
    /// The input, or `None` for a timeout.
    pub(super) input: Option<Input<H::Command, H::Message>>,
    pub(super) keeps_event: EventFilter<H::Event>,
}

impl<H: Host> HostJob<H> {
    const fn upcoming(&self) -> Upcoming<'_, H::Message> {
        match &self.input {
            None => Upcoming::Timeout,
            Some(Input::Command(_)) => Upcoming::Command,
            Some(Input::Received { message, .. }) => Upcoming::Message(message),
            Some(Input::Connected(_) | Input::Disconnected(_) | Input::DialFailed(_)) => {
                Upcoming::Connection
            }
        }
    }
}

/// The result of a job.
pub(super) struct Reply<H> {
    pub(super) node: usize,
    pub(super) host: Box<H>,
    /// The timer that fired, if the job was a timeout and a timer was due.
    pub(super) fired: Option<Fired>,
    /// Number of entries in [`Batch::outputs`] that belong to this job.
    pub(super) outputs: usize,
    pub(super) rest: Rest,
}

/// The part of a drain that remains after the recorded outputs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rest {
    /// The host is drained and has this deadline.
    Arm(Option<Time>),
    /// The host has frames for this peer. Pulling them needs the state of the link.
    Wake(NodeId),
    /// The last output causes another input at once, so later outputs are still in the host.
    Drain,
}

/// An output, and the position of its encoded message in [`Batch::bytes`]. Events are boxed,
/// because they are rare and several times as large as the other outputs.
pub(super) type Recorded<H> = (
    Output<<H as Host>::Message, Box<<H as Host>::Event>>,
    Range<usize>,
);

/// Jobs for distinct hosts, which one thread runs in order. The buffers are reused.
pub(super) struct Batch<H: Host> {
    /// Number of nodes in the network.
    nodes: usize,
    pub(super) jobs: Vec<HostJob<H>>,
    pub(super) replies: VecDeque<Reply<H>>,
    pub(super) outputs: VecDeque<Recorded<H>>,
    pub(super) bytes: Vec<u8>,
}

impl<H: Host> Batch<H> {
    pub(super) const fn new(nodes: usize) -> Self {
        Self {
            nodes,
            jobs: Vec::new(),
            replies: VecDeque::new(),
            outputs: VecDeque::new(),
            bytes: Vec::new(),
        }
    }

    /// Turns all jobs into replies.
    pub(super) fn run(&mut self) {
        assert!(self.replies.is_empty() && self.outputs.is_empty());
        self.bytes.clear();
        let mut jobs = std::mem::take(&mut self.jobs);
        for depth in 0..DEPTHS {
            for job in &jobs {
                job.host.prefetch(depth, &job.upcoming());
            }
        }
        for job in jobs.drain(..) {
            let reply = self.run_job(job);
            self.replies.push_back(reply);
        }
        self.jobs = jobs;
    }

    /// Iterates over sender and receiver of the recorded messages.
    pub(super) fn sends(&self) -> impl Iterator<Item = (usize, usize)> {
        let replies = self.replies.iter();
        let senders = replies.flat_map(|reply| std::iter::repeat_n(reply.node, reply.outputs));
        senders
            .zip(&self.outputs)
            .filter_map(|(from, (output, _))| {
                let Output::Send { to, .. } = output else {
                    return None;
                };
                Some((from, index_among(*to, self.nodes)?))
            })
    }

    fn run_job(&mut self, job: HostJob<H>) -> Reply<H> {
        let (mut host, before) = (job.host, self.outputs.len());
        let mut fired = None;
        let mutated = if let Some(input) = job.input {
            host.handle(job.now, input);
            true
        } else {
            fired = Fired::of(&mut *host, job.now);
            fired.is_some()
        };
        let rest = mutated
            .then(|| self.record(job.node, &mut host, job.keeps_event))
            .flatten();
        Reply {
            node: job.node,
            rest: rest.unwrap_or_else(|| Rest::Arm(host.poll_timeout().map(|next| next.at))),
            host,
            fired,
            outputs: self.outputs.len() - before,
        }
    }

    /// Records the outputs of a host. Returns `None` if the host is fully drained.
    fn record(&mut self, node: usize, host: &mut H, keeps: EventFilter<H::Event>) -> Option<Rest> {
        while let Some(output) = host.poll_output() {
            let start = self.bytes.len();
            if let Output::Send { message, .. } = &output {
                H::encode_into(message, &mut self.bytes);
            } else if matches!(&output, Output::Event(event) if !keeps(event)) {
                continue;
            }
            let is_invalid = |peer| index_among(peer, self.nodes).is_none_or(|peer| peer == node);
            let fails_at_once = matches!(output, Output::Dial(peer) if is_invalid(peer));
            let output = map_event(output, Box::new);
            self.outputs.push_back((output, start..self.bytes.len()));
            if fails_at_once {
                return Some(Rest::Drain);
            }
        }
        host.poll_wake().map(Rest::Wake)
    }
}

/// Converts the event of an output, if it has one.
pub(super) fn map_event<M, E, F>(output: Output<M, E>, map: impl FnOnce(E) -> F) -> Output<M, F> {
    match output {
        Output::Send { to, message, lane } => Output::Send { to, message, lane },
        Output::Dial(peer) => Output::Dial(peer),
        Output::Release(peer) => Output::Release(peer),
        Output::Penalise(peer, offence) => Output::Penalise(peer, offence),
        Output::Event(event) => Output::Event(map(event)),
    }
}
