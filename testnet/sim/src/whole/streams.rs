//! The programs that send and receive frames. They outlive their nodes, and attach again.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_chaos::{App, FrameId, Observation, Plan};
use opus_core::{NodeId, Time};
use opus_relay::{Delivery, FlowEndTable, FlowSender, Predecessor};
use opus_site::{AttachOptions, Command, Event, Role};
use opus_stack::NodeEvent;

use super::network::WholeNetwork;
use crate::{
    driver::id_of,
    programs::{LOST_BEFORE, taken},
};

/// The declared length of a file, which its source never reaches.
const FILE_BYTES: u64 = 16 << 20;

/// The programs of all applications. A replica of the service only attaches here.
#[derive(Debug)]
pub(super) struct StreamPrograms(Vec<StreamProgram>);

#[derive(Debug)]
struct StreamProgram {
    app: App,
    node: usize,
    role: Role,
    state: ProgramState,
    /// Of a sender: the number of its next frame.
    next: u64,
    /// Of a sender: the time and the sequence number of its last frame.
    last: Option<(Time, u64)>,
    /// Of a sender: its node's record of the flow.
    ends: StoredFlowEnds,
    /// Of a receiver: when it first attached.
    since: Option<Time>,
    /// Of a receiver: the last sequence number from each source.
    positions: BTreeMap<NodeId, u64>,
}

/// A node's table of flow ends, and its file.
#[derive(Debug, Default)]
struct StoredFlowEnds {
    table: FlowEndTable,
    file: Vec<u8>,
    /// The run of the node that has read the file.
    boots: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProgramState {
    /// It attaches as soon as its node accepts that.
    Detached,
    Attaching(u32),
    Attached(u32),
    /// A receiver that has ended.
    Left,
}

impl StreamPrograms {
    pub(super) fn new(plan: &Plan) -> Self {
        let mut programs = Vec::new();
        let mut add = |app, nodes: &[usize], role| {
            programs.extend(nodes.iter().map(|&it| StreamProgram::new(app, it, role)));
        };
        for stream in &plan.streams {
            add(stream.app, &stream.senders, Role::Source);
            add(stream.app, &stream.receivers, Role::Sink);
        }
        add(App::Service, &plan.replicas, Role::Peer);
        Self(programs)
    }

    /// Attaches the detached programs, and sends one frame from each sender.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>) {
        for program in &mut self.0 {
            if network.active(program.node).is_none() {
                continue;
            }
            match program.state {
                ProgramState::Detached => program.attach(network),
                ProgramState::Attached(_) if program.role == Role::Source => program.send(network),
                ProgramState::Attached(_) | ProgramState::Attaching(_) | ProgramState::Left => {}
            }
        }
    }

    pub(super) fn on_event(&mut self, network: &mut WholeNetwork<'_>, event: &NodeEvent) {
        if let NodeEvent::Delivery(delivery) = event {
            self.on_delivery(network, delivery);
        } else if let NodeEvent::Site(Event::Attached { att, .. }) = *event {
            self.on_attached(network, att);
        } else if let NodeEvent::Site(Event::Ended { att, .. }) = *event {
            self.on_detached(att);
        } else if let NodeEvent::Site(Event::Refused { id, .. }) = *event {
            self.on_detached(u32::try_from(id).unwrap_or(0));
        }
    }

    fn on_attached(&mut self, network: &mut WholeNetwork<'_>, att: u32) {
        let Some(program) = self.find(att) else {
            return;
        };
        program.state = ProgramState::Attached(att);
        if network.has_file && (program.app, program.role) == (App::Complete, Role::Source) {
            let overlay = network.overlay(program.app);
            network.driver.mutate(program.node, |host, now| {
                host.set_disk_room(u64::MAX);
                host.begin_file(now, overlay, FILE_BYTES);
            });
        }
        if program.role == Role::Sink && program.since.is_none() {
            program.since = Some(network.driver.now());
            let (app, node) = (program.app, program.node);
            network.record(Observation::Attached { app, node });
        }
    }

    /// Handles an attachment that was refused or has ended.
    fn on_detached(&mut self, att: u32) {
        if let Some(program) = self.find(att) {
            program.state = ProgramState::Detached;
        }
    }

    pub(super) fn on_node_stopped(&mut self, node: usize) {
        for program in &mut self.0 {
            if program.node == node && program.state != ProgramState::Left {
                program.state = ProgramState::Detached;
            }
        }
    }

    fn on_delivery(&mut self, network: &mut WholeNetwork<'_>, delivery: &Delivery) {
        let Some(program) = self.find(delivery.att) else {
            return;
        };
        let (app, node) = (program.app, program.node);
        if program.role == Role::Sink {
            program.positions.insert(delivery.flow.source, delivery.seq);
            let frame = FrameId::parse(&delivery.data);
            if delivery.flags & LOST_BEFORE != 0 {
                let sender = frame.map(|frame| frame.sender);
                network.record(Observation::Gap { app, node, sender });
            }
            network.record(Observation::Received { app, node, frame });
        }
        network.driver.command(node, taken(delivery));
    }

    /// Ends the receiver at `node`. With `is_replaced`, a new one attaches.
    pub(super) fn end_receiver(
        &mut self,
        network: &mut WholeNetwork<'_>,
        app: App,
        node: usize,
        is_replaced: bool,
    ) {
        let mut programs = self.0.iter_mut();
        let receiver =
            programs.find(|it| it.app == app && it.node == node && it.role == Role::Sink);
        let receiver = receiver.expect("the plan names a receiver");
        if let Some(att) = receiver.att() {
            network.command(node, Command::Detach { att });
        }
        *receiver = StreamProgram::new(app, node, Role::Sink);
        if !is_replaced {
            receiver.state = ProgramState::Left;
        }
    }

    fn find(&mut self, att: u32) -> Option<&mut StreamProgram> {
        self.0.iter_mut().find(|it| it.att() == Some(att))
    }
}

impl StreamProgram {
    fn new(app: App, node: usize, role: Role) -> Self {
        Self {
            app,
            node,
            role,
            state: ProgramState::Detached,
            next: 0,
            last: None,
            ends: StoredFlowEnds::default(),
            since: None,
            positions: BTreeMap::new(),
        }
    }

    fn attach(&mut self, network: &mut WholeNetwork<'_>) {
        let now = network.driver.now();
        if let Some((at, seq)) = self.last {
            let age = now.since(at);
            self.state_predecessor(network, Predecessor { seq, age });
        }
        self.ends.boots = network.boots(self.node);

        let options = AttachOptions {
            positions: self.positions.clone().into_iter().collect(),
            since: now.since(self.since.unwrap_or(now)),
            ..AttachOptions::default()
        };
        let att = network.attach(self.node, self.app, self.role, options);
        self.state = ProgramState::Attaching(att);
    }

    /// Lets the node decide where the flow ended, for a sender that continues `after` that frame.
    fn state_predecessor(&mut self, network: &mut WholeNetwork<'_>, after: Predecessor) {
        let now_ms = wall_clock_ms(network);
        let sender = self.sender(network);
        let ends = &mut self.ends;
        if ends.boots == network.boots(self.node) {
            ends.table.close(sender);
        } else {
            ends.table = FlowEndTable::restore(now_ms, &ends.file);
        }
        ends.table.resume(now_ms, sender, after);
        ends.file = ends.table.encode();

        for (source, predecessor) in ends.table.predecessors(now_ms, sender.overlay) {
            network.driver.mutate(self.node, |host, now| {
                host.set_predecessor(now, sender.overlay, source, predecessor);
            });
        }
    }

    /// Offers the next frame. If the node refuses it, the next tick offers it again.
    fn send(&mut self, network: &mut WholeNetwork<'_>) {
        let frame = FrameId {
            app: self.app,
            sender: self.node,
            number: self.next,
        };
        let overlay = network.overlay(self.app);
        let payloads = [Bytes::from(frame.payload())];
        let sent = network.driver.mutate(self.node, |host, now| {
            host.publish(now, overlay, 0, &payloads, false)
        });
        if let Some(Ok(sent)) = sent {
            let sender = self.sender(network);
            if self
                .ends
                .table
                .on_sent(wall_clock_ms(network), sender, sent.seq, false)
            {
                self.ends.file = self.ends.table.encode();
            }

            self.last = Some((network.driver.now(), sent.seq));
            self.next += 1;
            network.record(Observation::Sent(frame));
        }
    }

    fn sender(&self, network: &WholeNetwork<'_>) -> FlowSender {
        FlowSender {
            overlay: network.overlay(self.app),
            source: id_of(self.node),
        }
    }

    const fn att(&self) -> Option<u32> {
        match self.state {
            ProgramState::Attaching(att) | ProgramState::Attached(att) => Some(att),
            ProgramState::Detached | ProgramState::Left => None,
        }
    }
}

const fn wall_clock_ms(network: &WholeNetwork<'_>) -> u64 {
    network.driver.now().as_micros() / 1_000
}
