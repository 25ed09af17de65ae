//! A site manager and its exchange as one machine.

use std::collections::VecDeque;

use opus_apps::Permit;
use opus_core::{
    Contact, Deadline, Input, Limits, Machine, Malformed, NodeId, Output, OverlayId, Seed, Time,
    Wire,
};
use serde::{Deserialize, Serialize};

use super::{id, overlay};
use crate::{
    Command, Config, Event, Role, RootAnnouncement, Site,
    access::{self, Exchange},
    machine::tests::declared,
    wire::{JoinRequest, Message},
};

#[derive(Debug)]
pub(super) struct TestNode {
    pub(super) site: Site,
    /// The last root announcement that it sent.
    pub(super) announced: Option<RootAnnouncement>,
    /// The number of keys that it has sent.
    pub(super) grants_sent: usize,
    exchange: Exchange,
    /// Whether its announcements lose their proofs, as if a modified node forwarded them.
    drops_proofs: bool,
    outputs: VecDeque<Output<TestMessage, Event>>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum TestMessage {
    Site(Message),
    Access(access::Message),
}

impl TestNode {
    pub(super) fn new(index: u8, drops_proofs: bool) -> Self {
        let mut config = Config::default();
        config.access.secret = [index; 32];
        config.secret = [index; 32];
        let seed = Seed::new(index.into());
        Self {
            site: Site::new(config, Contact::bare(id(index)), 1, seed),
            announced: None,
            grants_sent: 0,
            exchange: Exchange::default(),
            drops_proofs,
            outputs: VecDeque::new(),
        }
    }

    pub(super) fn root(&self, overlay: OverlayId) -> Option<NodeId> {
        let row = self.site.apps().find(|row| row.app.overlay == overlay)?;
        row.root.map(|root| root.id)
    }

    /// Passes outputs between the two machines. Connections are never released.
    fn pump(&mut self, now: Time) {
        while let Some(mut output) = self.site.poll_output() {
            if let Output::Event(Event::Access(command)) = output {
                self.exchange.handle(now, Input::Command(command));
                continue;
            }
            if let Output::Send { message, .. } = &mut output
                && let Message::Have {
                    root: Some(root), ..
                } = message
            {
                self.announced = Some(root.clone());
                root.proof.take_if(|_| self.drops_proofs);
            }
            self.outputs
                .push_back(output.map_message(TestMessage::Site));
        }
        while let Some(output) = self.exchange.poll_output() {
            match output {
                Output::Event(event) => {
                    let command = Command::Access(access::Input::Received(event));
                    self.handle(now, Input::Command(command));
                }
                Output::Send { to, message, lane } => {
                    if let access::Message::Keys(keys) = &message
                        && matches!(keys.step, access::KeyStep::Grant(_))
                    {
                        self.grants_sent += 1;
                    }
                    let message = TestMessage::Access(message);
                    self.outputs.push_back(Output::Send { to, message, lane });
                }
                Output::Penalise(peer, offence) => {
                    self.outputs.push_back(Output::Penalise(peer, offence));
                }
                Output::Dial(peer) => self.outputs.push_back(Output::Dial(peer)),
                Output::Release(_) => {}
            }
        }
    }
}

impl Machine for TestNode {
    const PROTOCOL: &'static str = opus_core::protocol!("test");
    type Command = Command;
    type Message = TestMessage;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, TestMessage>) {
        match input {
            Input::Command(command) => self.site.handle(now, Input::Command(command)),
            Input::Received { from, message } => match message {
                TestMessage::Site(message) => {
                    self.site.handle(now, Input::Received { from, message });
                }
                TestMessage::Access(message) => {
                    self.exchange.handle(now, Input::Received { from, message });
                }
            },
            Input::Connected(peer) => {
                self.site.handle(now, Input::Connected(peer));
                self.exchange.handle(now, Input::Connected(peer));
            }
            Input::Disconnected(_) | Input::DialFailed(_) => {
                unreachable!("all nodes stay connected")
            }
        }
        self.pump(now);
    }

    fn handle_timeout(&mut self, now: Time) {
        self.site.handle_timeout(now);
        self.exchange.handle_timeout(now);
        self.pump(now);
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let deadlines = [self.site.poll_timeout(), self.exchange.poll_timeout()];
        deadlines.into_iter().flatten().min_by_key(|it| it.at)
    }

    fn poll_output(&mut self) -> Option<Output<TestMessage, Event>> {
        self.outputs.pop_front()
    }
}

impl Wire for TestMessage {
    const LIMITS: Limits = Limits {
        depth: Limits::DEPTH_MAX,
        ..Message::LIMITS
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Site(message) => message.check(),
            Self::Access(message) => message.check(),
        }
    }
}

/// A join of node 3, as a modified node sends it.
pub(super) fn join(role: Role, permit: Option<Permit>) -> Message {
    Message::Join(JoinRequest {
        overlay: overlay(),
        role,
        contact: Contact::bare(id(3)),
        generation: 1,
        uplink: None,
        stranded: false,
        permit: permit.map(Box::new),
        programs: crate::Programs {
            listens: true,
            ..declared(role)
        },
    })
}
