//! Helpers: publicly reachable nodes that forward frames between members that cannot reach each
//! other.
//!
//! Most home routers block incoming connections. Two nodes behind such routers can exchange control
//! messages through a circuit relay, but not frames. A *helper* joins their overlay without a local
//! program, so that the tree can pass through it.
//!
//! [`Help`] runs the protocol. It asks candidates in turn until one agrees, and passes incoming
//! requests to the [`Site`](crate::Site). The site decides which overlays need a helper and which
//! ones this node helps (`membership/helper.rs`).
//!
//! The machine does not discover helpers. The node supplies them with [`Command::Helpers`].
//!
//! Limitations: like every member, a helper receives the key of the frame tags. A peer can occupy a
//! helper's capacity with useless overlays, for a minute each.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use opus_core::{
    BoundedMap, Bucket, Contact, Deadline, Input, Lane, Machine, NodeId, Offence, Output,
    OverlayId, Rng, Time, Timers,
};
use rand::seq::IteratorRandom;

#[cfg(test)]
mod tests;
mod wire;

pub(crate) use self::wire::MEMBERS_MAX;
pub use self::wire::{HelpRequest, Message, Refusal};

/// Maximum number of concurrent searches, one for each overlay that a node can be in. Overflow: the
/// request is dropped, and the site repeats it.
const SEARCHES_MAX: usize = 64;
/// Maximum number of helpers supplied by the node. Overflow: the last ones are dropped.
const HELPERS_MAX: usize = 16;
/// Maximum number of candidates per round taken from refusals. Overflow: ignored.
const NAMED_MAX: usize = 16;
/// Timeout of a request. It covers the dial, the helper's attachment to the tree, and the reply.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(25);
/// Maximum number of connected peers. Overflow: messages from further peers are dropped.
const PEERS_MAX: usize = 16_384;
/// Burst size and rate limit of messages, per peer. A node behind a router sends one request for
/// each overlay, and repeats it after 5 s.
const MESSAGES_BURST: u32 = 128;
const MESSAGES_PER_S: u32 = 8;

/// Reachability of this node, and its capacity as a helper.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reachability {
    /// Whether the node is confirmed to accept incoming connections.
    pub public: bool,
    /// Maximum number of overlays that it helps at once. Has no effect unless `public` is set.
    pub overlays_max: usize,
}

/// A request from a home that a helper had no room for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TurnedAway {
    /// The time of the request.
    pub at: Time,
    /// Its overlay.
    pub overlay: OverlayId,
    /// [`Refusal::Full`] or [`Refusal::Busy`].
    pub why: Refusal,
}

/// Commands from the node and its site manager.
#[derive(Clone, Debug)]
pub enum Command {
    /// From the node: its reachability changed. A node starts as not public.
    Reach(Reachability),
    /// From the node: the connected public peers that support this protocol, in order of
    /// preference. This node's circuit relays come first.
    Helpers(Vec<Contact>),
    /// From the site: an overlay needs a helper. The site repeats this command, and each repetition
    /// asks the next candidate unless a reply is pending.
    Search(Box<HelpRequest>),
    /// From the site: a plan leads through this node, so it has good paths to the root and to here.
    /// It is asked first.
    Prefer(NodeId),
    /// From the site: the overlay no longer needs a helper.
    Stop(OverlayId),
    /// From the site: the reply to [`Event::Asked`].
    Answer {
        /// The requesting peer.
        to: NodeId,
        /// The overlay.
        overlay: OverlayId,
        /// The reason for a refusal, or `None` if this node is in the tree and has a child slot for
        /// the peer.
        refusal: Option<Refusal>,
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
        call: Box<HelpRequest>,
        /// Maximum number of overlays that this node helps at once.
        overlays_max: usize,
    },
    /// A helper is in the tree and has a child slot for this node.
    Found {
        /// The overlay.
        overlay: OverlayId,
        /// The helper.
        helper: Contact,
    },
    /// A candidate refused, and the search continues with the next one.
    Refused {
        /// The overlay.
        overlay: OverlayId,
        /// The candidate.
        helper: NodeId,
        /// Its reason.
        why: Refusal,
    },
}

/// The search for a helper for one overlay.
#[derive(Debug)]
struct HelperSearch {
    call: Box<HelpRequest>,
    /// Remaining candidates of this round, at most [`HELPERS_MAX`] plus [`NAMED_MAX`].
    queue: VecDeque<Contact>,
    tried: BTreeSet<NodeId>,
    /// The candidate whose reply is pending.
    asked: Option<Contact>,
    /// Number of candidates in this round that were taken from refusals.
    named: usize,
}

/// The state machine of the helper protocol. See the [module documentation](self).
#[derive(Debug)]
pub struct Help {
    rng: Rng,
    /// The request timeout of each search.
    timers: Timers<OverlayId>,
    /// Drained after each input, which bounds its length.
    outputs: VecDeque<Output<Message, Event>>,
    me: NodeId,
    reach: Reachability,
    helpers: Vec<Contact>,
    preferred: Option<NodeId>,
    links: BoundedMap<NodeId, Bucket>,
    /// At most [`SEARCHES_MAX`].
    searches: BTreeMap<OverlayId, HelperSearch>,
}

impl Help {
    /// Creates the machine of node `me`, which starts as not public and without helpers.
    pub fn new(me: NodeId, rng: Rng) -> Self {
        Self {
            rng,
            timers: Timers::new(SEARCHES_MAX),
            outputs: VecDeque::new(),
            me,
            reach: Reachability::default(),
            helpers: Vec::new(),
            preferred: None,
            links: BoundedMap::new(PEERS_MAX),
            searches: BTreeMap::new(),
        }
    }

    fn on_command(&mut self, now: Time, command: Command) {
        match command {
            Command::Reach(reach) => self.on_reach(reach),
            Command::Helpers(mut helpers) => {
                helpers.truncate(HELPERS_MAX);
                self.helpers = helpers;
                let idle =
                    |search: &HelperSearch| search.asked.is_none() && search.tried.is_empty();
                let idle = self.searches.iter().filter(|(_, search)| idle(search));
                let idle: Vec<OverlayId> = idle.map(|(&overlay, _)| overlay).collect();
                for overlay in idle {
                    self.continue_search(now, overlay);
                }
            }
            Command::Search(call) => self.on_search(now, call),
            Command::Prefer(peer) => self.preferred = Some(peer),
            Command::Stop(overlay) => self.stop(overlay),
            Command::Answer {
                to,
                overlay,
                refusal,
            } => self.answer(to, overlay, refusal),
        }
    }

    fn on_reach(&mut self, reach: Reachability) {
        self.reach = reach;
        if reach.public {
            // Members can dial this node directly, so the overlays that it roots need no helper.
            let me = self.me;
            let own = self
                .searches
                .iter()
                .filter(|(_, search)| search.call.root.id == me);
            let own: Vec<OverlayId> = own.map(|(&overlay, _)| overlay).collect();
            for overlay in own {
                self.stop(overlay);
            }
        }
    }

    fn on_search(&mut self, now: Time, call: Box<HelpRequest>) {
        let overlay = call.overlay;
        let is_needless = self.reach.public && call.root.id == self.me;
        let is_full = self.searches.len() >= SEARCHES_MAX && !self.searches.contains_key(&overlay);
        if is_needless || is_full {
            return;
        }
        if let Some(search) = self.searches.get_mut(&overlay) {
            search.call = call;
        } else {
            let search = HelperSearch {
                call,
                queue: VecDeque::new(),
                tried: BTreeSet::new(),
                asked: None,
                named: 0,
            };
            self.searches.insert(overlay, search);
        }
        self.continue_search(now, overlay);
    }

    /// Asks the next candidate unless a reply is pending. Starts a new round after the last
    /// candidate.
    fn continue_search(&mut self, now: Time, overlay: OverlayId) {
        let Some(search) = self.searches.get_mut(&overlay) else {
            return;
        };
        if search.asked.is_some() {
            return;
        }
        if search.queue.is_empty() {
            search.tried.clear();
            search.named = 0;
            search.queue.extend(self.helpers.iter().cloned());
        }

        // The root may be the very node to which the path is dead. A home may need it as a host.
        let root = search.call.root.id;
        let is_dialable = search.call.is_dialable;
        search.queue.make_contiguous().sort_by_key(|helper| {
            (
                is_dialable && helper.id == root,
                Some(helper.id) != self.preferred,
            )
        });

        self.ask_next(now, overlay);
    }

    fn ask_next(&mut self, now: Time, overlay: OverlayId) {
        let Some(search) = self.searches.get_mut(&overlay) else {
            return;
        };
        let me = self.me;
        let next = std::iter::from_fn(|| search.queue.pop_front())
            .find(|next| next.id != me && search.tried.insert(next.id));
        let Some(next) = next else {
            return;
        };
        let id = next.id;
        search.asked = Some(next);
        self.timers.set(overlay, now + REQUEST_TIMEOUT);
        self.outputs.push_back(Output::Dial(id));
        if self.links.contains_key(&id) {
            self.ask(id, overlay);
        }
    }

    fn ask(&mut self, to: NodeId, overlay: OverlayId) {
        if let Some(search) = self.searches.get(&overlay) {
            let call = search.call.clone();
            self.send(to, Message::Ask { call });
        }
    }

    fn send(&mut self, to: NodeId, message: Message) {
        let lane = Lane::Control;
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    fn stop(&mut self, overlay: OverlayId) {
        self.finish_request(overlay);
        self.searches.remove(&overlay);
    }

    /// Ends the pending request after a reply or failure, and returns the candidate.
    fn finish_request(&mut self, overlay: OverlayId) -> Option<Contact> {
        let asked = self.searches.get_mut(&overlay)?.asked.take()?;
        self.timers.clear(overlay);
        let mut others = self
            .searches
            .values()
            .filter_map(|search| search.asked.as_ref());
        if others.all(|other| other.id != asked.id) {
            self.outputs.push_back(Output::Release(asked.id));
        }
        Some(asked)
    }

    /// Returns the overlays for which a reply from `peer` is pending.
    fn pending_at(&self, peer: NodeId) -> Vec<OverlayId> {
        let waits =
            |search: &HelperSearch| search.asked.as_ref().is_some_and(|asked| asked.id == peer);
        let waiting = self.searches.iter().filter(|(_, search)| waits(search));
        waiting.map(|(&overlay, _)| overlay).collect()
    }

    fn on_connected(&mut self, peer: NodeId) {
        if self.links.contains_key(&peer) {
            return;
        }
        let allowance = Bucket::new(MESSAGES_PER_S, MESSAGES_BURST);
        if self.links.insert(peer, allowance).is_ok() {
            for overlay in self.pending_at(peer) {
                self.ask(peer, overlay);
            }
        }
    }

    fn on_gone(&mut self, now: Time, peer: NodeId) {
        self.links.remove(&peer);
        for overlay in self.pending_at(peer) {
            self.finish_request(overlay);
            self.ask_next(now, overlay);
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        match message {
            Message::Ask { call } => self.on_ask(from, *call),
            Message::Yes { overlay } => {
                if self.pending_at(from).contains(&overlay)
                    && let Some(helper) = self.finish_request(overlay)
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
                if self.pending_at(from).contains(&overlay) {
                    self.on_refused(now, from, overlay, why, others);
                }
            }
        }
    }

    fn on_ask(&mut self, from: NodeId, call: HelpRequest) {
        let Reachability {
            public,
            overlays_max,
        } = self.reach;
        if !public || overlays_max == 0 {
            self.answer(from, call.overlay, Some(Refusal::Private));
            return;
        }
        let asked = Event::Asked {
            from,
            call: Box::new(call),
            overlays_max,
        };
        self.outputs.push_back(Output::Event(asked));
    }

    fn on_refused(
        &mut self,
        now: Time,
        helper: NodeId,
        overlay: OverlayId,
        why: Refusal,
        others: Vec<Contact>,
    ) {
        self.finish_request(overlay);
        if let Some(search) = self.searches.get_mut(&overlay) {
            let room = NAMED_MAX - search.named;
            let fresh = others
                .into_iter()
                .filter(|other| !search.tried.contains(&other.id));
            let fresh: Vec<Contact> = fresh.take(room).collect();
            search.named += fresh.len();
            search.queue.extend(fresh);
        }
        let refused = Event::Refused {
            overlay,
            helper,
            why,
        };
        self.outputs.push_back(Output::Event(refused));
        self.ask_next(now, overlay);
    }

    fn answer(&mut self, to: NodeId, overlay: OverlayId, refusal: Option<Refusal>) {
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
    const PROTOCOL: &'static str = opus_core::protocol!("help");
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
            self.finish_request(overlay);
            self.ask_next(now, overlay);
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|_| "helper reply")
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}
