//! Helpers: nodes that strangers can dial, and that forward frames between members that cannot
//! reach each other.
//!
//! Behind most home routers a node accepts no connection from strangers. Two such nodes exchange
//! control messages through a circuit relay, but no frames. A *helper* joins their overlay without
//! a program of its own: the tree leads through it.
//!
//! [`Help`] is the conversation: it asks candidates in turn until one agrees, and passes the
//! requests of others to the [`Site`](crate::Site). The site decides: which overlays need a helper
//! (`seek.rs`), and which ones this node helps (`lend.rs`).
//!
//! It deliberately does not find helpers: the node names them with [`Command::Helpers`].
//!
//! Weaknesses. A helper receives the key of the frame tags, as each member does. A peer that asks
//! for help with useless overlays takes a volunteer's places for a minute each.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{
    BoundedMap, Bucket, Contact, Deadline, Input, Lane, Machine, NodeId, Offence, Output,
    OverlayId, Rng, Time, Timers,
};
use rand::seq::IteratorRandom;

mod lend;
mod seek;
#[cfg(test)]
mod tests;
mod wire;

pub use self::wire::{Call, Message, Why};
pub(crate) use self::{lend::Lending, seek::Seeking};

/// Overlays for which help is sought at a time: as many as a node can be in. Overflow: the request
/// is dropped, and the site repeats it.
const SEEKS_MAX: usize = 64;
/// Helpers that the node names. Overflow: the last ones are dropped.
const HELPERS_MAX: usize = 16;
/// Candidates of one round that only refusals named. Overflow: ignored.
const NAMED_MAX: usize = 16;
/// Time for a dial, for the way of the helper to the root, and for the answer.
const PATIENCE: Duration = Duration::from_secs(25);
/// Connected peers. Overflow: further ones are not heard.
const PEERS_MAX: usize = 16_384;
/// Messages of one peer at once, and a second. A node behind a router sends one request for each
/// overlay, and repeats it after 5 s.
const MESSAGES_BURST: u32 = 128;
const MESSAGES_PER_S: u32 = 8;

/// Reachability of this node, and its capacity as a helper.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// Whether it is proven that strangers can dial this node.
    pub public: bool,
    /// Overlays that it helps at a time; 0: none. Without effect unless `public`.
    pub overlays_max: usize,
}

/// Commands of the node and its site manager.
#[derive(Clone, Debug)]
pub enum Command {
    /// From the node, at each change. At first it is not public.
    Reach(Reach),
    /// From the node, at each change: connected peers that are proven public and support this
    /// protocol, in the order in which they are asked. The relays of this node come first.
    Helpers(Vec<Contact>),
    /// From the site: an overlay needs a helper. Repeated while it does; each repetition asks the
    /// next candidate unless an answer is due.
    Seek(Box<Call>),
    /// From the site: the overlay needs no helper any more.
    Stop(OverlayId),
    /// From the site: the answer to [`Event::Asked`].
    Answer {
        /// The peer that asked.
        to: NodeId,
        /// The overlay.
        overlay: OverlayId,
        /// `None`: this node has a place in the tree, and a slot for the peer.
        refusal: Option<Why>,
    },
}

/// Events for the site manager.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A peer asks this node for help.
    Asked {
        /// The peer.
        from: NodeId,
        /// The overlay.
        call: Box<Call>,
        /// Overlays that this node helps at a time.
        overlays_max: usize,
    },
    /// A helper has a place in the tree, and a slot for this node.
    Found {
        /// The overlay.
        overlay: OverlayId,
        /// The helper.
        helper: Contact,
    },
    /// A candidate refused; the next one is asked.
    Refused {
        /// The overlay.
        overlay: OverlayId,
        /// The candidate.
        helper: NodeId,
        /// Its reason.
        why: Why,
    },
}

/// Requests for one overlay.
#[derive(Debug)]
struct Seek {
    call: Box<Call>,
    /// Candidates of this round; at most [`HELPERS_MAX`] and [`NAMED_MAX`].
    queue: VecDeque<Contact>,
    tried: BTreeSet<NodeId>,
    /// The candidate whose answer is due.
    asked: Option<Contact>,
    /// Candidates of this round that refusals named.
    named: usize,
}

/// See the module.
#[derive(Debug)]
pub struct Help {
    rng: Rng,
    /// When the patience with each asked candidate ends.
    timers: Timers<OverlayId>,
    /// Drained after each mutation; holds what one mutation makes.
    outputs: VecDeque<Output<Message, Event>>,
    me: NodeId,
    reach: Reach,
    helpers: Vec<Contact>,
    links: BoundedMap<NodeId, Bucket>,
    /// At most [`SEEKS_MAX`].
    seeks: BTreeMap<OverlayId, Seek>,
}

impl Help {
    /// Node `me`, which is not public and knows no helper yet.
    pub fn new(me: NodeId, rng: Rng) -> Self {
        Self {
            rng,
            timers: Timers::new(SEEKS_MAX),
            outputs: VecDeque::new(),
            me,
            reach: Reach::default(),
            helpers: Vec::new(),
            links: BoundedMap::new(PEERS_MAX),
            seeks: BTreeMap::new(),
        }
    }

    fn on_command(&mut self, now: Time, command: Command) {
        match command {
            Command::Reach(reach) => self.on_reach(reach),
            Command::Helpers(mut helpers) => {
                helpers.truncate(HELPERS_MAX);
                self.helpers = helpers;
                let idle = |seek: &Seek| seek.asked.is_none() && seek.tried.is_empty();
                let idle = self.seeks.iter().filter(|(_, seek)| idle(seek));
                let idle: Vec<OverlayId> = idle.map(|(&overlay, _)| overlay).collect();
                for overlay in idle {
                    self.go_on(now, overlay);
                }
            }
            Command::Seek(call) => self.on_seek(now, call),
            Command::Stop(overlay) => self.stop(overlay),
            Command::Answer {
                to,
                overlay,
                refusal,
            } => self.answer(to, overlay, refusal),
        }
    }

    fn on_reach(&mut self, reach: Reach) {
        self.reach = reach;
        if reach.public {
            // Members can dial the roots at this node.
            let me = self.me;
            let own = self
                .seeks
                .iter()
                .filter(|(_, seek)| seek.call.root.id == me);
            let own: Vec<OverlayId> = own.map(|(&overlay, _)| overlay).collect();
            for overlay in own {
                self.stop(overlay);
            }
        }
    }

    fn on_seek(&mut self, now: Time, call: Box<Call>) {
        let overlay = call.overlay;
        let is_needless = self.reach.public && call.root.id == self.me;
        let is_full = self.seeks.len() >= SEEKS_MAX && !self.seeks.contains_key(&overlay);
        if is_needless || is_full {
            return;
        }
        if let Some(seek) = self.seeks.get_mut(&overlay) {
            seek.call = call;
        } else {
            let seek = Seek {
                call,
                queue: VecDeque::new(),
                tried: BTreeSet::new(),
                asked: None,
                named: 0,
            };
            self.seeks.insert(overlay, seek);
        }
        self.go_on(now, overlay);
    }

    /// Asks the next candidate, unless an answer is due. After the last one a new round begins.
    fn go_on(&mut self, now: Time, overlay: OverlayId) {
        let Some(seek) = self.seeks.get_mut(&overlay) else {
            return;
        };
        if seek.asked.is_some() {
            return;
        }
        if seek.queue.is_empty() {
            seek.tried.clear();
            seek.named = 0;
            seek.queue.extend(self.helpers.iter().cloned());
        }
        self.ask_next(now, overlay);
    }

    fn ask_next(&mut self, now: Time, overlay: OverlayId) {
        let Some(seek) = self.seeks.get_mut(&overlay) else {
            return;
        };
        let me = self.me;
        let next = std::iter::from_fn(|| seek.queue.pop_front())
            .find(|next| next.id != me && seek.tried.insert(next.id));
        let Some(next) = next else {
            return;
        };
        let id = next.id;
        seek.asked = Some(next);
        self.timers.set(overlay, now + PATIENCE);
        self.outputs.push_back(Output::Dial(id));
        if self.links.contains_key(&id) {
            self.ask(id, overlay);
        }
    }

    fn ask(&mut self, to: NodeId, overlay: OverlayId) {
        if let Some(seek) = self.seeks.get(&overlay) {
            let call = seek.call.clone();
            self.send(to, Message::Ask { call });
        }
    }

    fn send(&mut self, to: NodeId, message: Message) {
        let lane = Lane::Control;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    fn stop(&mut self, overlay: OverlayId) {
        self.end_question(overlay);
        self.seeks.remove(&overlay);
    }

    /// The asked candidate has answered, or never will. Gives it.
    fn end_question(&mut self, overlay: OverlayId) -> Option<Contact> {
        let asked = self.seeks.get_mut(&overlay)?.asked.take()?;
        self.timers.clear(overlay);
        let mut others = self.seeks.values().filter_map(|seek| seek.asked.as_ref());
        if others.all(|other| other.id != asked.id) {
            self.outputs.push_back(Output::Release(asked.id));
        }
        Some(asked)
    }

    /// The overlays for which an answer of `peer` is due.
    fn asked_of(&self, peer: NodeId) -> Vec<OverlayId> {
        let waits = |seek: &Seek| seek.asked.as_ref().is_some_and(|asked| asked.id == peer);
        let waiting = self.seeks.iter().filter(|(_, seek)| waits(seek));
        waiting.map(|(&overlay, _)| overlay).collect()
    }

    fn on_connected(&mut self, peer: NodeId) {
        if self.links.contains_key(&peer) {
            return;
        }
        let allowance = Bucket::new(MESSAGES_PER_S, MESSAGES_BURST);
        if self.links.insert(peer, allowance).is_ok() {
            for overlay in self.asked_of(peer) {
                self.ask(peer, overlay);
            }
        }
    }

    fn on_gone(&mut self, now: Time, peer: NodeId) {
        self.links.remove(&peer);
        for overlay in self.asked_of(peer) {
            self.end_question(overlay);
            self.ask_next(now, overlay);
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        match message {
            Message::Ask { call } => self.on_ask(from, call),
            Message::Yes { overlay } => {
                if self.asked_of(from).contains(&overlay)
                    && let Some(helper) = self.end_question(overlay)
                {
                    let found = Event::Found { overlay, helper };
                    self.outputs.push_back(Output::Event(found));
                }
            }
            Message::No {
                overlay,
                why,
                others,
            } => {
                if self.asked_of(from).contains(&overlay) {
                    self.on_refused(now, from, overlay, why, others);
                }
            }
        }
    }

    fn on_ask(&mut self, from: NodeId, call: Box<Call>) {
        let Reach {
            public,
            overlays_max,
        } = self.reach;
        if !public || overlays_max == 0 {
            self.answer(from, call.overlay, Some(Why::Private));
            return;
        }
        let asked = Event::Asked {
            from,
            call,
            overlays_max,
        };
        self.outputs.push_back(Output::Event(asked));
    }

    fn on_refused(
        &mut self,
        now: Time,
        helper: NodeId,
        overlay: OverlayId,
        why: Why,
        others: Vec<Contact>,
    ) {
        self.end_question(overlay);
        if let Some(seek) = self.seeks.get_mut(&overlay) {
            let room = NAMED_MAX - seek.named;
            let fresh = others
                .into_iter()
                .filter(|other| !seek.tried.contains(&other.id));
            let fresh: Vec<Contact> = fresh.take(room).collect();
            seek.named += fresh.len();
            seek.queue.extend(fresh);
        }
        let refused = Event::Refused {
            overlay,
            helper,
            why,
        };
        self.outputs.push_back(Output::Event(refused));
        self.ask_next(now, overlay);
    }

    fn answer(&mut self, to: NodeId, overlay: OverlayId, refusal: Option<Why>) {
        let message = match refusal {
            None => Message::Yes { overlay },
            Some(why) => {
                let others = self.helpers.iter().filter(|other| other.id != to);
                let others = others.sample(&mut self.rng, wire::OTHERS_MAX);
                Message::No {
                    overlay,
                    why,
                    others: others.into_iter().cloned().collect(),
                }
            }
        };
        self.send(to, message);
    }
}

impl Machine for Help {
    const PROTOCOL: &'static str = "/opus/help/1";
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        match input {
            Input::Command(command) => self.on_command(now, command),
            Input::Connected(peer) => self.on_connected(peer),
            Input::Disconnected(peer) | Input::DialFailed(peer) => self.on_gone(now, peer),
            Input::Received { from, message } => {
                let allowance = self.links.get_mut(&from);
                let is_admitted = allowance.is_some_and(|it| it.take(now));
                if is_admitted {
                    self.on_message(now, from, message);
                } else {
                    let flood = Output::Penalise(from, Offence::Flood);
                    self.outputs.push_back(flood);
                }
            }
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(overlay) = self.timers.pop_due(now) {
            self.end_question(overlay);
            self.ask_next(now, overlay);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|_| "answer of a helper")
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}
