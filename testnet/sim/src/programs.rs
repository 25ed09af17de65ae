//! The simulated programs of one application: a publisher and one receiver per node.
//!
//! They behave like IPC clients. An attachment to an unknown application is retried every second,
//! and a frame waits while the send window is full.

use std::time::Duration;

use bytes::Bytes;
use opus_apps as spec;
use opus_apps::{AppKind, AppRef, SignedApp, Spec};
use opus_core::{Input, Machine, NodeId, OverlayId, Seed, Time};
use opus_relay::Delivery;
use opus_site::{Command, Event, MemberState, Role};
use opus_stack::{MachineCommand, NodeEvent, OverlayNode};

use crate::{
    checks::Violation,
    driver::{Driver, node_of},
    rounding::thousandths,
    scenario::{App, KNOB_MAX},
    sink::SinkTracker,
};

/// Name of the network that all simulated nodes join.
pub(crate) const NETWORK: &str = "main";
/// Delay before a refused attachment is retried.
pub(crate) const RETRY: Duration = Duration::from_secs(1);
/// Delivery flag: this sink lost frames before this one.
pub(crate) const LOST_BEFORE: u8 = 2;
/// Maximum frames per publish call.
const BATCH_MAX: u64 = 64;
/// Attachment numbers reserved per application. No run attaches this often.
const ATTACHMENTS_PER_APP: u32 = 1 << 24;

/// The publisher and the sinks of one application.
#[derive(Debug)]
pub(crate) struct Programs {
    /// The node that hosts the source and the root.
    pub(crate) root: usize,
    app: AppRef,
    spec: Spec,
    secret: [u8; 32],
    complete: bool,
    pub(crate) payload: usize,
    pub(crate) overlay: OverlayId,
    /// The most recently assigned attachment number.
    atts: u32,
    source: Option<u32>,
    /// The sink of each node, or `None` if the node has none or is down.
    pub(crate) sinks: Vec<Option<SinkTracker>>,
    /// Frames that the source should have sent by now.
    due: u64,
    /// Frames sent.
    pub(crate) sent: u64,
    /// Number of the first frame that counts as due.
    pub(crate) counted_from: u64,
    /// Sequence of frame 0.
    seq_first: Option<u64>,
    /// Calls that found the window full.
    pub(crate) blocked: u64,
    /// Frames delivered to sinks that no longer exist.
    delivered_to_former_sinks: u64,
    /// Frames delivered twice, over all sinks.
    pub(crate) duplicates: u64,
    /// Gaps reported, over all sinks.
    pub(crate) gaps_told: u64,
}

/// An attachment to retry later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Retry {
    /// Attach the source.
    Source,
    /// Attach the sink of this node.
    Sink(usize),
}

impl Programs {
    /// Creates the programs of application `number`, whose source runs on the node with that index.
    /// The owner's key derives from `seed`. Panics on values out of range.
    pub(crate) fn new(app: &App, number: usize, nodes: usize, seed: &Seed) -> Self {
        let secret = seed.derive("owner", 0).bytes();
        let kind = if app.k.is_some() {
            AppKind::MultiSender
        } else {
            AppKind::Multicast
        };
        let name = match number {
            0 => "scenario".to_owned(),
            _ => format!("scenario-{number}"),
        };
        let mut app_spec = Spec::new(&name, kind, 1).expect("the name is valid");
        app_spec.sla.reliability = app.reliability;
        app_spec.sla.deadline_ms = app.deadline_ms;
        app_spec.sla.knob_milli = Some(milli(app.k.unwrap_or(app.alpha)));
        app_spec.sla.curve.scale = app.worth;
        let owner = spec::owner_of(&secret);
        Self {
            root: number,
            app: AppRef::new(&app_spec.name, owner),
            overlay: spec::overlay_of(&app_spec.name, &owner),
            spec: app_spec,
            secret,
            complete: app.reliability >= 1.0,
            payload: app.payload,
            atts: u32::try_from(number).map_or(0, |number| number * ATTACHMENTS_PER_APP),
            source: None,
            sinks: vec![None; nodes],
            due: 0,
            sent: 0,
            counted_from: app.counted_from(),
            seq_first: None,
            blocked: 0,
            delivered_to_former_sinks: 0,
            duplicates: 0,
            gaps_told: 0,
        }
    }

    /// Whether an event belongs to this application's programs.
    pub(crate) fn owns(&self, event: &NodeEvent) -> bool {
        let ours = |att: u32| att / ATTACHMENTS_PER_APP == self.atts / ATTACHMENTS_PER_APP;
        match event {
            NodeEvent::Delivery(delivery) => ours(delivery.att),
            NodeEvent::Site(Event::Ended { att, .. }) => ours(*att),
            NodeEvent::Site(Event::Refused { id, .. }) => u32::try_from(*id).is_ok_and(ours),
            NodeEvent::Site(Event::Member { overlay, .. }) => *overlay == self.overlay,
            NodeEvent::Site(_)
            | NodeEvent::Relay(_)
            | NodeEvent::Dicast(_)
            | NodeEvent::Trader(_) => false,
        }
    }

    /// Deploys the application at the root's node.
    pub(crate) fn deploy(&self, driver: &mut Driver<OverlayNode>) {
        let signed = SignedApp::sign(&self.spec, NETWORK, &self.secret);
        let deploy = Command::Deploy {
            id: 1,
            signed: signed.expect("the scenario was checked").encode(),
            dry_run: false,
        };
        driver.command(self.root, MachineCommand::Site(deploy));
        // Grant the application's full utility curve.
        let worth = Command::Utility {
            overlay: self.overlay,
            curve: Box::new(self.spec.sla.curve.clone()),
        };
        driver.command(self.root, MachineCommand::Site(worth));
    }

    /// Changes the knob by deploying a new version of the application.
    pub(crate) fn tune(&mut self, driver: &mut Driver<OverlayNode>, alpha: f64) {
        self.spec.version += 1;
        self.spec.sla.knob_milli = Some(milli(alpha));
        self.deploy(driver);
    }

    /// Attaches the publisher.
    pub(crate) fn attach_source(&mut self, driver: &mut Driver<OverlayNode>) {
        let att = self.attach(driver, self.root, Role::Source);
        self.source = Some(att);
    }

    /// Attaches a new sink at `node`, replacing any earlier one.
    pub(crate) fn attach_sink(&mut self, driver: &mut Driver<OverlayNode>, node: usize) {
        if !driver.is_running(node) {
            return;
        }
        let att = self.attach(driver, node, Role::Sink);
        self.forget(node);
        self.sinks[node] = Some(SinkTracker::new(att, self.complete));
    }

    fn attach(&mut self, driver: &mut Driver<OverlayNode>, node: usize, role: Role) -> u32 {
        self.atts += 1;
        let (att, app) = (self.atts, self.app.clone());
        let attach = Command::Attach {
            att,
            app,
            role,
            options: opus_site::AttachOptions::default(),
        };
        driver.command(node, MachineCommand::Site(attach));
        att
    }

    /// Detaches the sink of `node`.
    pub(crate) fn detach_sink(&mut self, driver: &mut Driver<OverlayNode>, node: usize) {
        if let Some(att) = self.sinks[node].as_ref().map(|sink| sink.att) {
            driver.command(node, MachineCommand::Site(Command::Detach { att }));
            self.forget(node);
        }
    }

    /// Removes the sink of `node` and keeps its delivery count.
    pub(crate) fn forget(&mut self, node: usize) {
        if let Some(sink) = self.sinks[node].take() {
            self.delivered_to_former_sinks += sink.given();
        }
    }

    /// Frames delivered to all sinks so far.
    pub(crate) fn given(&self) -> u64 {
        let alive: u64 = self.sinks.iter().flatten().map(SinkTracker::given).sum();
        self.delivered_to_former_sinks + alive
    }

    /// Publishes until `due` frames are sent or the window is full.
    pub(crate) fn publish(&mut self, driver: &mut Driver<OverlayNode>, due: u64) {
        self.due = self.due.max(due);
        while self.source.is_some() && self.sent < self.due {
            let count = (self.due - self.sent).min(BATCH_MAX);
            let numbers = self.sent..self.sent + count;
            let frames: Vec<Bytes> = numbers.map(|number| self.frame(number)).collect();
            let overlay = self.overlay;
            let publish =
                |peer: &mut OverlayNode, now| peer.publish(now, overlay, 0, &frames, false);
            let Some(Ok(taken)) = driver.mutate(self.root, publish) else {
                self.blocked += 1;
                return;
            };
            self.seq_first.get_or_insert(taken.seq);
            self.sent += taken.n as u64;
        }
    }

    fn frame(&self, number: u64) -> Bytes {
        let mut payload = vec![0x6f; self.payload];
        payload[..8].copy_from_slice(&number.to_le_bytes());
        Bytes::from(payload)
    }

    /// Handles an event from a node and appends any violations to `broken`.
    pub(crate) fn on_event(
        &mut self,
        driver: &mut Driver<OverlayNode>,
        node: usize,
        event: NodeEvent,
        broken: &mut Vec<Violation>,
    ) -> Option<Retry> {
        let now = driver.now();
        match event {
            NodeEvent::Delivery(delivery) => {
                broken.extend(self.on_delivery(now, node, &delivery));
                let taken = taken(&delivery);
                driver.mutate(node, |peer, now| peer.handle(now, Input::Command(taken)));
                None
            }
            NodeEvent::Site(Event::Member { member, state, .. }) if node == self.root => {
                self.on_member(member, state);
                None
            }
            NodeEvent::Site(Event::Refused { id, .. }) => self.on_refused(node, id),
            NodeEvent::Site(Event::Ended { att, .. }) => self.on_ended(node, att),
            NodeEvent::Site(_)
            | NodeEvent::Relay(_)
            | NodeEvent::Dicast(_)
            | NodeEvent::Trader(_) => None,
        }
    }

    fn sink_of(&mut self, node: usize, att: u32) -> Option<&mut SinkTracker> {
        self.sinks[node].as_mut().filter(|sink| sink.att == att)
    }

    fn on_delivery(&mut self, now: Time, node: usize, delivery: &Delivery) -> Option<Violation> {
        let (seq, data) = (delivery.seq, &delivery.data);
        let first = self.seq_first.unwrap_or(seq);
        let sink = self.sinks[node]
            .as_mut()
            .filter(|sink| sink.att == delivery.att)?;
        let number = data.first_chunk().map(|head| u64::from_le_bytes(*head));
        let Some(number) = number.filter(|&number| first.checked_add(number) == Some(seq)) else {
            return Some(Violation {
                node,
                sentence: "a frame holds what was sent under its sequence",
                expected: format!("frame {}", seq.wrapping_sub(first)),
                got: format!("{number:?}, {} bytes", data.len()),
            });
        };
        let before = (sink.duplicates, sink.gaps_told);
        let broken = sink.take(now, node, number, delivery.flags & LOST_BEFORE != 0);
        self.duplicates += sink.duplicates - before.0;
        self.gaps_told += sink.gaps_told - before.1;
        broken
    }

    fn on_member(&mut self, member: NodeId, state: MemberState) {
        let next = self.sent;
        let Some(Some(sink)) = self.sinks.get_mut(node_of(member)) else {
            return;
        };
        match state {
            MemberState::Joined => sink.joined(next),
            MemberState::Joining | MemberState::Leaving | MemberState::Gone => sink.left(next),
        }
    }

    fn on_refused(&mut self, node: usize, id: u64) -> Option<Retry> {
        if node == self.root && self.source.is_some_and(|att| u64::from(att) == id) {
            self.source = None;
            return Some(Retry::Source);
        }
        let sink = self.sinks[node].as_ref()?;
        (u64::from(sink.att) == id).then_some(Retry::Sink(node))
    }

    fn on_ended(&mut self, node: usize, att: u32) -> Option<Retry> {
        if node == self.root && self.source == Some(att) {
            self.source = None;
            return Some(Retry::Source);
        }
        self.sink_of(node, att)?;
        self.forget(node);
        Some(Retry::Sink(node))
    }
}

/// The command with which a program acknowledges a delivery.
pub(crate) fn taken(delivery: &Delivery) -> MachineCommand {
    MachineCommand::Relay(opus_relay::Command::Taken {
        att: delivery.att,
        frames: 1,
        bytes: delivery.data.len() as u64,
    })
}

/// Converts a knob to thousandths. Infinity becomes the largest valid knob.
fn milli(factor: f64) -> u32 {
    thousandths(factor.min(KNOB_MAX))
}
