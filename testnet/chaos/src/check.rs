//! Judges a history by the promises of the documentation.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt,
    ops::Range,
    time::Duration,
};

use opus_core::Time;

use crate::{
    history::{DEADLINE, FrameId, History, KEEP, Observation},
    plan::{App, Plan, StreamPlan},
};

mod connections;

/// Time for which a frame may be on its way in the calm.
const TRANSIT: Duration = Duration::from_secs(3);

/// A broken promise. Drivers add their own, such as `panic`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Breach {
    /// Short name of the promise. Shrinking preserves it.
    pub promise: &'static str,
    /// Time of the observation.
    pub at: Time,
    /// The node at which it was observed.
    pub node: usize,
    /// What was observed.
    pub evidence: String,
}

impl Breach {
    /// Creates a breach from its fields.
    pub const fn new(promise: &'static str, at: Time, node: usize, evidence: String) -> Self {
        Self {
            promise,
            at,
            node,
            evidence,
        }
    }
}

impl fmt::Display for Breach {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {:?}, ", self.promise, self.at)?;
        write!(f, "node {}: {}", self.node, self.evidence)
    }
}

/// Checks the promises that hold during faults too, and returns the breaches in order of time.
///
/// `slack` is the longest time between an event and its record.
///
/// | promise | breach |
/// |---|---|
/// | `corrupt` | a payload that no sender of the application sent |
/// | `duplicate`, `reordered` | a repeated or overtaken frame that its sender did not resend |
/// | `silent-gap` | frames of the complete class are missing, and no gap was reported |
/// | `lost-within-keep` | a reported gap, although the sender's node still kept the frames |
/// | `false-gap` | a reported gap in the complete class, although no frame is missing or in doubt |
/// | `late` | a timed frame arrived after its deadline |
/// | `spec-regressed` | a node went back to an older version of a spec, without a restore |
/// | `wrong-bytes` | a connection lost, repeated, reordered or changed bytes |
/// | `needless-reset` | a connection was reset, although the nodes of both ends kept running |
/// | `silent-cut` | a connection ended without a reset |
pub fn check_safety(plan: &Plan, history: &History, slack: Duration) -> Vec<Breach> {
    let facts = Facts::of(history);
    let mut breaches = connections::check_safety(history, &facts.outages, slack);
    let mut versions = BTreeMap::new();
    // A node that is restored may go back once after each stop.
    let mut may_regress = BTreeSet::new();
    for (at, record) in history {
        if let Observation::Down(stopped) = *record
            && plan.restores(stopped)
        {
            may_regress.extend(App::ALL.map(|app| (app, stopped)));
        }
        if let Observation::Version { app, node, version } = *record
            && let Some(before) = versions.insert((app, node), version)
            && version < before
            && !may_regress.remove(&(app, node))
        {
            let evidence = format!("{app:?} went from version {before} to {version}");
            breaches.push(Breach::new("spec-regressed", *at, node, evidence));
        }
        if let Observation::Received { app, node, frame } = *record
            && !frame.is_some_and(|it| it.app == app && facts.sent.contains_key(&it))
        {
            let evidence = format!("{app:?} delivered {frame:?}");
            breaches.push(Breach::new("corrupt", *at, node, evidence));
        }
    }
    for receiver in &facts.receivers {
        for stream in plan.streams.iter().filter(|it| it.app == receiver.app) {
            let flows = facts.flows(stream, receiver, slack);
            for flow in &flows {
                flow.check(&mut breaches);
            }
            for &(at, sender) in receiver.gaps.iter().filter(|_| stream.is_complete) {
                let is_named = |flow: &&Flow<'_>| sender.is_none_or(|it| it == flow.sender);
                let mut named = flows.iter().filter(is_named);
                if !named.any(|it| it.lacks_frame(at) || it.has_unknown_end(at)) {
                    let evidence = format!("{:?} from {sender:?} lacks no frame", stream.app);
                    breaches.push(Breach::new("false-gap", at, receiver.node, evidence));
                }
            }
        }
    }
    breaches.sort_by_key(|breach| breach.at);
    breaches
}

/// Returns a `silent-tail` for each receiver of the complete class that has neither the last frames
/// of a sender nor a report of their loss. It must become empty while the senders are silent.
pub fn check_tails(plan: &Plan, history: &History, slack: Duration) -> Vec<Breach> {
    let facts = Facts::of(history);
    let mut breaches = Vec::new();
    for stream in plan.streams.iter().filter(|it| it.is_complete) {
        let receivers = facts.receivers.iter().filter(|it| it.app == stream.app);
        let newest: BTreeMap<_, _> = receivers.map(|it| (it.node, it)).collect();
        for receiver in newest.into_values() {
            let flows = facts.flows(stream, receiver, slack);
            breaches.extend(flows.iter().filter_map(Flow::check_tail));
        }
    }
    breaches
}

/// Returns what did not work from `since` until the end of the history. The network has recovered
/// once this is empty for a window of several seconds in the calm.
///
/// | promise | breach |
/// |---|---|
/// | `count` | a live node did not report the number of live nodes |
/// | `spec-spread` | a live node lacks the newest version that was deployed or that another has |
/// | `flows` | a receiver lacks a frame of the window that is over 3 s old, or half of all |
/// | `served` | a client was not served, or made no request |
/// | `stalled` | a long-lived connection had no echo in the last 3 s |
pub fn check_recovery(plan: &Plan, history: &History, since: Time) -> Vec<Breach> {
    let mut live: BTreeSet<usize> = (0..plan.nodes.len()).collect();
    let mut deployed = BTreeMap::new();
    for (_, record) in history {
        if let Observation::Down(node) = *record {
            live.remove(&node);
            // The node may have neither stored nor spread its specs yet.
            deployed.retain(|_, at| *at != node);
        } else if let Observation::Deployed { app, node, version } = *record {
            deployed.insert((app, version), node);
        } else if let Observation::Up(node) = *record {
            live.insert(node);
        }
    }
    let end = history.last().map_or(since, |&(at, _)| at);
    let window = RecoveryWindow::of(&history[history.partition_point(|(at, _)| *at < since)..]);
    let mut breaches = Vec::new();
    let mut report = |promise, node, text| breaches.push(Breach::new(promise, since, node, text));
    for &node in &live {
        let counts = window.counts.get(&node).cloned().unwrap_or_default();
        if counts != [live.len()].into() {
            report("count", node, format!("{counts:?} of {} nodes", live.len()));
        }
        for app in App::ALL {
            let version = |node: &usize| window.versions.get(&(app, *node)).copied().unwrap_or(0);
            let due = deployed.keys().filter(|it| it.0 == app).map(|it| it.1);
            let newest = live.iter().map(version).chain(due).fold(1, u64::max);
            if version(&node) < newest {
                report("spec-spread", node, format!("lacks {app:?} {newest}"));
            }
        }
    }
    for stream in &plan.streams {
        let app = stream.app;
        for &sender in &stream.senders {
            let mut sent = window.sent.clone();
            sent.retain(|frame, _| frame.app == app && frame.sender == sender);
            for &node in &stream.receivers {
                let has = |frame: &FrameId| window.received.contains(&(node, *frame));
                let (got, due) = (sent.keys().filter(|it| has(it)).count(), sent.len());
                let is_overdue = sent.iter().any(|(it, &at)| !has(it) && at + TRANSIT < end);
                if is_overdue || 2 * got <= due {
                    let evidence = format!("{got} of {due} new frames of {app:?} from {sender}");
                    report("flows", node, evidence);
                }
            }
        }
    }
    for node in connections::stalled(history, end) {
        report("stalled", node, "no echo on its connection".to_owned());
    }
    for &node in &plan.clients {
        let results = window.requests.get(&node).cloned().unwrap_or_default();
        if results != [true].into() {
            report("served", node, format!("requests served: {results:?}"));
        }
    }
    breaches
}

/// A whole history, indexed for the checks of frames.
#[derive(Default)]
struct Facts {
    /// The times at which each frame was sent.
    sent: BTreeMap<FrameId, Vec<Time>>,
    receivers: Vec<ReceiverLog>,
    outages: Vec<Outage>,
    /// When a node's clock jumped, and how far.
    jumps: Vec<(Time, Duration)>,
}

/// The records of one receiving program.
struct ReceiverLog {
    app: App,
    node: usize,
    attached: Time,
    frames: Vec<(Time, FrameId)>,
    /// Reported gaps, with their sender if it is known.
    gaps: Vec<(Time, Option<usize>)>,
    /// The times of warnings that its last frames may be missing.
    doubts: Vec<Time>,
}

/// A period in which a node did not run.
struct Outage {
    node: usize,
    during: Range<Time>,
    is_restart: bool,
}

impl Facts {
    fn of(history: &History) -> Self {
        let mut facts = Self::default();
        for &(at, ref record) in history {
            match *record {
                Observation::Sent(frame) => facts.sent.entry(frame).or_default().push(at),
                Observation::Attached { app, node } => facts.receivers.push(ReceiverLog {
                    app,
                    node,
                    attached: at,
                    frames: Vec::new(),
                    gaps: Vec::new(),
                    doubts: Vec::new(),
                }),
                Observation::Received { app, node, frame } => {
                    let frames = &mut facts.receiver(app, node).frames;
                    frames.extend(frame.map(|frame| (at, frame)));
                }
                Observation::Gap { app, node, sender } => {
                    facts.receiver(app, node).gaps.push((at, sender));
                }
                Observation::Unconfirmed { app, node } => facts.receiver(app, node).doubts.push(at),
                Observation::Down(node) | Observation::Paused(node) => facts.outages.push(Outage {
                    node,
                    during: at..Time::MAX,
                    is_restart: matches!(record, Observation::Down(_)),
                }),
                Observation::Up(node) => {
                    for outage in facts.outages.iter_mut().filter(|it| it.node == node) {
                        outage.during.end = outage.during.end.min(at);
                    }
                }
                Observation::Jumped(ahead) => facts.jumps.push((at, ahead)),
                Observation::Request { .. }
                | Observation::Connection(..)
                | Observation::Deployed { .. }
                | Observation::Version { .. }
                | Observation::Count { .. } => {}
            }
        }
        facts
    }

    fn flows<'a>(
        &'a self,
        stream: &'a StreamPlan,
        receiver: &'a ReceiverLog,
        slack: Duration,
    ) -> Vec<Flow<'a>> {
        let flow = |&sender| Flow {
            facts: self,
            stream,
            receiver,
            sender,
            slack,
        };
        stream.senders.iter().map(flow).collect()
    }

    fn receiver(&mut self, app: App, node: usize) -> &mut ReceiverLog {
        let mut receivers = self.receivers.iter_mut();
        let newest = receivers.rfind(|it| it.app == app && it.node == node);
        newest.expect("the driver records `Attached` first")
    }
}

/// The frames of one sender at one receiver.
struct Flow<'a> {
    facts: &'a Facts,
    stream: &'a StreamPlan,
    receiver: &'a ReceiverLog,
    sender: usize,
    slack: Duration,
}

impl Flow<'_> {
    fn check(&self, breaches: &mut Vec<Breach>) {
        let all: BTreeSet<u64> = self.arrivals().map(|(_, frame)| frame.number).collect();
        let mut copies: BTreeMap<u64, usize> = BTreeMap::new();
        // The frame after the highest one so far, and the time since which it is awaited.
        let (mut next, mut awaited) = (0, self.receiver.attached);
        for (at, FrameId { app, number, .. }) in self.arrivals() {
            let mut report = |promise, what: String| {
                let evidence = format!("{app:?} from {}: {what}", self.sender);
                breaches.push(Breach::new(promise, at, self.receiver.node, evidence));
            };
            let sent = self.sent(number);
            let count = copies.entry(number).or_default();
            *count += 1;
            if *count > sent.len() {
                report("duplicate", format!("frame {number}"));
            } else if number < next && sent.len() == 1 {
                report("reordered", format!("frame {number} after {}", next - 1));
            }
            if self.stream.is_complete {
                let mut missing =
                    (next..number).filter(|it| !all.contains(it) && self.is_owed(*it));
                if let Some(first) = missing.next()
                    && let last = missing.next_back().unwrap_or(first)
                    && let Some(promise) = self.judge_gap(first, last, awaited..at)
                {
                    let sent = self.sent(first)[0];
                    report(promise, format!("frames {first} to {last}, from {sent:?}"));
                }
            } else if self.is_late(sent, at) {
                report("late", format!("frame {number} of {sent:?}"));
            }
            if number >= next {
                (next, awaited) = (number + 1, at);
            }
        }
    }

    fn check_tail(&self) -> Option<Breach> {
        let highest = self.arrivals().min_by_key(|(_, it)| Reverse(it.number));
        let next = highest.map_or(0, |(_, it)| it.number + 1);
        let awaited = highest.map_or(self.receiver.attached, |(at, _)| at);
        let first = self.sent_from(next).find(|&it| self.is_owed(it))?;
        let (app, sent) = (self.stream.app, self.sent(first)[0]);
        let evidence = format!("{app:?} from {}: frames from {first} on", self.sender);
        let breach = Breach::new("silent-tail", sent, self.receiver.node, evidence);
        (!self.is_reported(awaited..Time::MAX)).then_some(breach)
    }

    /// Whether a gap that is reported at `at` can refer to a frame that never arrives.
    fn lacks_frame(&self, at: Time) -> bool {
        let earlier = self.arrivals().filter(|&(then, _)| then + self.slack < at);
        let next = earlier.map(|(_, frame)| frame.number + 1).max();
        // Before its first frame, a receiver misses nothing that is older than itself.
        let is_due = |&sent: &Time| next.is_some() || sent + self.slack >= self.receiver.attached;
        self.sent_from(next.unwrap_or(0)).any(|number| {
            let sent = self.sent(number);
            let has_arrived = self.arrivals().any(|(_, it)| it.number == number);
            !has_arrived && sent[0] <= at && sent.iter().any(is_due)
        })
    }

    /// Whether the sender's node has restarted twice since the last frame that arrived before `at`.
    /// A source names only the end of its previous incarnation, so the receiver must assume a gap.
    fn has_unknown_end(&self, at: Time) -> bool {
        let last = self.arrivals().filter(|&(then, _)| then < at).last();
        let since = last.map_or(self.receiver.attached, |(_, it)| self.sent(it.number)[0]);
        let outages = self.outages(self.sender, since..at);
        outages.filter(|it| it.is_restart).count() >= 2
    }

    fn is_reported(&self, awaited: Range<Time>) -> bool {
        let doubts = self.receiver.doubts.iter().map(|&at| (at, None));
        let mut reports = self.receiver.gaps.iter().copied().chain(doubts);
        reports.any(|(at, sender)| {
            let is_meanwhile =
                awaited.start.since(at) <= self.slack && at.since(awaited.end) <= self.slack;
            is_meanwhile && sender.is_none_or(|it| it == self.sender)
        })
    }

    /// The promise that missing frames break, if any. The receiver waited for them in `awaited`.
    fn judge_gap(&self, first: u64, last: u64, awaited: Range<Time>) -> Option<&'static str> {
        if !self.is_reported(awaited.clone()) {
            return Some("silent-gap");
        }
        // Kept frames are in memory, so a restart of their sender's node may lose them.
        let mut outages = self.outages(self.sender, self.sent(first)[0]..awaited.end);
        // A frame ages by the clock of the node that holds it.
        let held = self.sent(last)[0]..awaited.end;
        let jumps = self.facts.jumps.iter().filter(|(at, _)| held.contains(at));
        let jumped: Duration = jumps.map(|&(_, ahead)| ahead).sum();
        let is_kept = held.end + self.slack + jumped < held.start + KEEP;
        (is_kept && !outages.any(|it| it.is_restart)).then_some("lost-within-keep")
    }

    /// A frame may wait in the socket between a program and a node that does not run.
    fn is_late(&self, sent: &[Time], at: Time) -> bool {
        let has_waited = |node| self.outages(node, sent[0]..at).next().is_some();
        let is_late = sent.iter().all(|&it| at > it + DEADLINE + self.slack);
        is_late && !has_waited(self.sender) && !has_waited(self.receiver.node)
    }

    fn is_owed(&self, number: u64) -> bool {
        let sent = self.sent(number).first();
        sent.is_some_and(|&at| at > self.receiver.attached + self.slack)
    }

    fn arrivals(&self) -> impl Iterator<Item = (Time, FrameId)> {
        let frames = self.receiver.frames.iter().copied();
        frames.filter(|(_, it)| it.sender == self.sender && !self.sent(it.number).is_empty())
    }

    /// The numbers of the sent frames, from `first` on.
    fn sent_from(&self, first: u64) -> impl Iterator<Item = u64> {
        (first..u64::MAX).take_while(|&it| !self.sent(it).is_empty())
    }

    fn sent(&self, number: u64) -> &[Time] {
        let frame = FrameId {
            app: self.stream.app,
            sender: self.sender,
            number,
        };
        self.facts.sent.get(&frame).map_or(&[], Vec::as_slice)
    }

    fn outages(&self, node: usize, period: Range<Time>) -> impl Iterator<Item = &Outage> {
        self.facts.outages.iter().filter(move |it| {
            let has_begun = it.during.start <= period.end;
            it.node == node && has_begun && period.start <= it.during.end + self.slack
        })
    }
}

/// The end of a history, indexed for the checks of recovery.
#[derive(Default)]
struct RecoveryWindow {
    sent: BTreeMap<FrameId, Time>,
    /// Frames with the node that received them.
    received: BTreeSet<(usize, FrameId)>,
    /// The different results at each client.
    requests: BTreeMap<usize, BTreeSet<bool>>,
    /// The different counts at each node.
    counts: BTreeMap<usize, BTreeSet<usize>>,
    versions: BTreeMap<(App, usize), u64>,
}

impl RecoveryWindow {
    fn of(history: &History) -> Self {
        let mut window = Self::default();
        for (at, record) in history {
            match *record {
                Observation::Sent(frame) => window.sent.extend([(frame, *at)]),
                Observation::Received { node, frame, .. } => {
                    window.received.extend(frame.map(|frame| (node, frame)));
                }
                Observation::Request { node, is_served } => {
                    window.requests.entry(node).or_default().insert(is_served);
                }
                Observation::Count { node, count } => {
                    window.counts.entry(node).or_default().insert(count);
                }
                Observation::Version { app, node, version } => {
                    window.versions.insert((app, node), version);
                }
                Observation::Attached { .. }
                | Observation::Connection(..)
                | Observation::Gap { .. }
                | Observation::Unconfirmed { .. }
                | Observation::Deployed { .. }
                | Observation::Down(_)
                | Observation::Paused(_)
                | Observation::Jumped(_)
                | Observation::Up(_) => {}
            }
        }
        window
    }
}

#[cfg(test)]
mod tests;
