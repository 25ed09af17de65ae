//! Probe, dicast and trader of one node as one value: a market among those who are there.
//!
//! As [`opus_stack::Status`] does it for the first two, what one machine tells is carried to the
//! others here. Scenarios of the market run this, thousands of nodes at a time.

use std::sync::Arc;

use opus_core::{
    Contact, Deadline, Input, Limits, Machine, Malformed, NodeId, Output, Seed, Time, Wire,
};
use opus_market::{
    cell as trader,
    cell::{Standing, Trader},
};
use serde::{Deserialize, Serialize};

use crate::{
    outbox::Outbox,
    status::{Status, StatusMessage},
};

/// How often a node looks at most whether its place in the hierarchy is another: no event says all.
/// Each heartbeat of dicast gives it the occasion.
const LOOK: std::time::Duration = std::time::Duration::from_millis(900);

/// See the module.
#[derive(Debug)]
pub struct Trading {
    status: Status,
    trader: Trader,
    standing: Standing,
    /// When we look at our place again.
    look: Time,
    /// Of both halves, machines 0 and 1.
    outbox: Outbox<TradingMessage, TradingEvent, 2>,
}

/// What programs and the driver ask of the node.
#[derive(Clone, Debug)]
pub enum TradingCommand {
    /// Of its dicast.
    Dicast(opus_dicast::Command),
    /// Of its trader.
    Trader(trader::Command),
}

/// What the node tells its programs.
#[derive(Clone, Debug)]
pub enum TradingEvent {
    /// By dicast.
    Dicast(opus_dicast::Event),
    /// By the trader.
    Trader(trader::Event),
}

/// A message of either half. One letter stands for it on the wire.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum TradingMessage {
    /// Of probe or dicast.
    #[serde(rename = "s")]
    Status(StatusMessage),
    /// Of the trader.
    #[serde(rename = "t")]
    Trader(Box<trader::Message>),
}

impl Wire for TradingMessage {
    const LIMITS: Limits = Limits {
        bytes: Limits::STRICT.bytes + <StatusMessage as Wire>::LIMITS.bytes,
        depth: 8,
        items: 64,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Status(message) => message.check(),
            Self::Trader(message) => message.check(),
        }
    }
}

impl Trading {
    /// A node that knows nobody. `boots`: how often it has started.
    pub fn new(
        probe: impl Into<Arc<opus_probe::Config>>,
        dicast: impl Into<Arc<opus_dicast::Config>>,
        trader: trader::Config,
        me: Contact,
        seed: &Seed,
        boots: u64,
    ) -> Self {
        let rng = seed.derive("trader", boots).rng();
        Self {
            trader: Trader::new(trader, me.id, rng),
            status: Status::new(probe, dicast, me, seed, boots),
            standing: Standing::default(),
            look: Time::ZERO,
            outbox: Outbox::new(),
        }
    }

    /// The hierarchy as this node knows it.
    pub const fn status(&self) -> &Status {
        &self.status
    }

    /// What the node does in the market.
    pub const fn trader(&self) -> &Trader {
        &self.trader
    }

    /// Whether the probe wants this peer connected, and nobody else.
    pub fn only_measures(&self, peer: NodeId) -> bool {
        self.status.only_measures(peer) && !self.outbox.wanted(peer)[1]
    }

    /// Tells the trader where we stand, if that has changed.
    fn look(&mut self, now: Time) {
        self.look = now + LOOK;
        let coordinate = self.status.probe().coordinate();
        let standing = crate::standing(self.status.dicast(), &coordinate);
        if self.standing.has_changed(&standing) {
            self.standing.clone_from(&standing);
            let command = trader::Command::Standing(Box::new(standing));
            self.trader.handle(now, Input::Command(command));
        }
    }

    fn pump(&mut self, now: Time) {
        let mut moved = now >= self.look;
        while let Some(output) = self.status.poll_output() {
            if let Some(event) = self.outbox.carry(0, output, TradingMessage::Status) {
                use opus_dicast::Event;
                moved |= matches!(
                    event,
                    Event::Joined(_)
                        | Event::Left
                        | Event::AgentChanged(_)
                        | Event::MemberUp(_)
                        | Event::MemberDown(_)
                );
                self.outbox.tell(TradingEvent::Dicast(event));
            }
        }
        if moved {
            self.look(now);
        }
        while let Some(output) = self.trader.poll_output() {
            let wrap = |message| TradingMessage::Trader(Box::new(message));
            if let Some(event) = self.outbox.carry(1, output, wrap) {
                self.outbox.tell(TradingEvent::Trader(event));
            }
        }
    }
}

impl Machine for Trading {
    const PROTOCOL: &'static str = "/opus/trading/1";
    type Command = TradingCommand;
    type Message = TradingMessage;
    type Event = TradingEvent;

    fn handle(&mut self, now: Time, input: Input<TradingCommand, TradingMessage>) {
        match input {
            Input::Command(TradingCommand::Dicast(command)) => {
                self.status.handle(now, Input::Command(command));
            }
            Input::Command(TradingCommand::Trader(command)) => {
                self.trader.handle(now, Input::Command(command));
            }
            Input::Connected(peer) => {
                self.status.handle(now, Input::Connected(peer));
                self.trader.handle(now, Input::Connected(peer));
            }
            Input::Disconnected(peer) => {
                self.status.handle(now, Input::Disconnected(peer));
                self.trader.handle(now, Input::Disconnected(peer));
            }
            Input::DialFailed(peer) => {
                let [status, trader] = self.outbox.wanted(peer);
                if status {
                    self.status.handle(now, Input::DialFailed(peer));
                }
                if trader {
                    self.trader.handle(now, Input::DialFailed(peer));
                }
            }
            Input::Received { from, message } => match message {
                TradingMessage::Status(message) => {
                    self.status.handle(now, Input::Received { from, message });
                }
                TradingMessage::Trader(message) => {
                    let message = *message;
                    self.trader.handle(now, Input::Received { from, message });
                }
            },
        }
        self.pump(now);
    }

    fn handle_timeout(&mut self, now: Time) {
        // What one half tells the other may be due at once.
        while self.poll_timeout().is_some_and(|due| due.at <= now) {
            self.status.handle_timeout(now);
            self.trader.handle_timeout(now);
            self.pump(now);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        let deadlines = [self.status.poll_timeout(), self.trader.poll_timeout()];
        let due = deadlines.into_iter().flatten();
        due.min_by_key(|deadline| deadline.at)
    }

    fn poll_output(&mut self) -> Option<Output<TradingMessage, TradingEvent>> {
        self.outbox.poll()
    }
}

#[cfg(test)]
mod tests;
