//! The protocol: who has it, give it, here it is.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::{
    BoundedMap, Bucket, Deadline, Input, Lane, Machine, NodeId, Offence, Output, Rng, Time, Timers,
};
use rand::seq::IteratorRandom;

use crate::{
    quest::Quest,
    shelf::Shelf,
    wire::{Digest, ITEM_BYTES_MAX, Message, PART_BYTES},
};

/// Neighbours that are asked at once for an item.
const ASKED_MAX: usize = 32;
/// Contacts of the directory that are dialled for an item.
const DIALLED_MAX: usize = 8;
/// Between two looks at an item on its way.
const LOOK: Duration = Duration::from_secs(1);
/// A source that gives nothing for so long is left for the next one.
const SILENT: Duration = Duration::from_secs(4);
/// An item that nobody has said to have for so long is missing.
const MISSING: Duration = Duration::from_secs(15);
/// Nor is one awaited that has not come in this time, whoever gives parts of it now and then.
const DEADLINE: Duration = Duration::from_secs(120);
/// A node that has found its first neighbour writes into the directory after this.
const SETTLED: Duration = Duration::from_secs(5);
/// Between two records in the directory: those live three times as long.
const PUBLISH: Duration = Duration::from_secs(300);

/// Parts that one peer is given at once after a rest.
const BURST: u32 = 64;

/// What a [`Fetch`] may use.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Items kept. Overflow: the one that was of use longest ago goes, and [`Event::Dropped`]
    /// tells.
    pub items_max: usize,
    /// Bytes of all of them; the same.
    pub bytes_max: usize,
    /// Items that are fetched at a time. Overflow: a further one is missing at once.
    pub quests_max: usize,
    /// Peers that are listened to. Overflow: further ones are not.
    pub peers_max: usize,
    /// Parts that one peer is given a second. Beyond: it asks again.
    pub parts_per_s: u32,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            items_max: 64,
            bytes_max: 64 << 20,
            quests_max: 8,
            peers_max: 16_384,
            parts_per_s: 256,
        }
    }
}

/// A wish of our own node.
#[derive(Clone, Debug)]
pub enum Command {
    /// Keep this item, and give it to whoever asks. Nothing larger than [`ITEM_BYTES_MAX`].
    Hold(Bytes),
    /// Fetch an item. Answered by [`Event::Got`] or [`Event::Missing`].
    Want(Digest),
    /// The directory says that these have it, and the node knows where they are.
    Found(Digest, Vec<NodeId>),
    /// Whether fetched items are passed on to other nodes; initially they are. Items of
    /// [`Command::Hold`] always are, since their application depends on this node.
    PassOn(bool),
}

/// What this machine tells its own node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// An item that was wanted. Its bytes have this digest.
    Got(Digest, Bytes),
    /// Nobody gave an item that was wanted.
    Missing(Digest),
    /// Look an item up in the directory.
    Seek(Digest),
    /// Write into the directory that this node has an item.
    Publish(Digest),
    /// An item had to make room.
    Dropped(Digest),
    /// A part of an item was sent.
    Served {
        /// The item.
        digest: Digest,
        /// The receiver.
        to: NodeId,
        /// Size of the part, bytes.
        bytes: usize,
        /// Whether the item came from [`Command::Hold`].
        is_given: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Look(Digest),
    Publish(Digest),
}

/// What a peer may ask of us.
#[derive(Clone, Debug)]
struct Link {
    words: Bucket,
    parts: Bucket,
}

/// See the crate.
#[derive(Debug)]
pub struct Fetch {
    config: Config,
    rng: Rng,
    timers: Timers<Name>,
    outputs: VecDeque<Output<Message, Event>>,
    links: BoundedMap<NodeId, Link>,
    shelf: Shelf,
    quests: BoundedMap<Digest, Quest>,
    /// See [`Command::PassOn`].
    passes_on: bool,
}

impl Fetch {
    /// One that has nothing and knows nobody.
    pub fn new(config: Config, rng: Rng) -> Self {
        Self {
            config,
            rng,
            timers: Timers::new(config.items_max.max(1) + config.quests_max),
            outputs: VecDeque::new(),
            links: BoundedMap::new(config.peers_max),
            shelf: Shelf::new(config.items_max, config.bytes_max),
            quests: BoundedMap::new(config.quests_max),
            passes_on: true,
        }
    }

    /// Bytes of an item, if this node has it.
    pub fn size(&self, digest: &Digest) -> Option<usize> {
        self.shelf.size(digest)
    }

    /// What this node has.
    pub fn held(&self) -> impl Iterator<Item = &Digest> {
        self.shelf.digests()
    }

    fn offers(&self, digest: &Digest) -> bool {
        self.passes_on || self.shelf.is_given(digest)
    }

    fn tell(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn say(&mut self, to: NodeId, message: Message) {
        let lane = match message {
            Message::Part(..) => Lane::Bulk,
            Message::Who(_) | Message::Has(..) | Message::Get(..) => Lane::Control,
        };
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    /// `given`: by our own node, and not fetched.
    fn hold(&mut self, now: Time, bytes: Bytes, given: bool) {
        if bytes.is_empty() || bytes.len() > ITEM_BYTES_MAX {
            return;
        }
        let digest = Digest::of(&bytes);
        for gone in self.shelf.put(now, digest, bytes, given) {
            self.timers.clear(Name::Publish(gone));
            self.tell(Event::Dropped(gone));
        }
        self.timers.set(Name::Publish(digest), now + PUBLISH);
        if self.offers(&digest) {
            self.tell(Event::Publish(digest));
        }
    }

    fn want(&mut self, now: Time, digest: Digest) {
        if let Some(bytes) = self.shelf.take(now, &digest) {
            self.tell(Event::Got(digest, bytes));
        } else if self.quests.contains_key(&digest) {
            // Who wanted it first is answered at the same time.
        } else if self.quests.insert(digest, Quest::new(now)).is_err() {
            self.tell(Event::Missing(digest));
        } else {
            self.ask_around(digest);
            self.timers.set(Name::Look(digest), now + LOOK);
            self.tell(Event::Seek(digest));
        }
    }

    fn ask_around(&mut self, digest: Digest) {
        let neighbours = self.links.keys().copied();
        for peer in neighbours.sample(&mut self.rng, ASKED_MAX) {
            self.say(peer, Message::Who(digest));
        }
    }

    fn found(&mut self, digest: Digest, peers: Vec<NodeId>) {
        let Some(quest) = self.quests.get_mut(&digest) else {
            return;
        };
        let room = DIALLED_MAX.saturating_sub(quest.dialled.len());
        let new = peers.into_iter().filter(|peer| quest.dialled.insert(*peer));
        for peer in new.take(room).collect::<Vec<_>>() {
            self.outputs.push_back(Output::Dial(peer));
            if self.links.contains_key(&peer) {
                self.say(peer, Message::Who(digest));
            }
        }
    }

    /// Begins with the next source, if there is one.
    fn turn(&mut self, now: Time, digest: Digest) {
        let Some(quest) = self.quests.get_mut(&digest) else {
            return;
        };
        if let Some(source) = quest.turn(now) {
            // It shall not part from us meanwhile.
            if quest.dialled.insert(source) {
                self.outputs.push_back(Output::Dial(source));
            }
            self.ask(digest, false);
        }
    }

    fn ask(&mut self, digest: Digest, again: bool) {
        let Some(quest) = self.quests.get_mut(&digest) else {
            return;
        };
        if let Some(from) = quest.from() {
            for part in quest.next(again) {
                self.say(from, Message::Get(digest, part));
            }
        }
    }

    /// Looks how an item comes on.
    fn look(&mut self, now: Time, digest: Digest) {
        let Some(quest) = self.quests.get(&digest) else {
            return;
        };
        let idle = now - quest.moved();
        let is_late = now - quest.began >= DEADLINE;
        if is_late || quest.from().is_none() && idle >= MISSING {
            self.end(digest);
            self.tell(Event::Missing(digest));
            return;
        }
        if quest.from().is_none() || idle >= SILENT {
            self.turn(now, digest);
            // Somebody may have it by now.
            self.ask_around(digest);
        } else if idle >= LOOK {
            self.ask(digest, true);
        }
        self.timers.set(Name::Look(digest), now + LOOK);
    }

    /// Lets go of whom only this item needed.
    fn end(&mut self, digest: Digest) {
        self.timers.clear(Name::Look(digest));
        let quest = self.quests.remove(&digest);
        for peer in quest.into_iter().flat_map(|quest| quest.dialled) {
            if !self.quests.values().any(|it| it.dialled.contains(&peer)) {
                self.outputs.push_back(Output::Release(peer));
            }
        }
    }

    fn on_part(&mut self, now: Time, from: NodeId, digest: Digest, at: u32, part: Bytes) {
        let quest = self.quests.get_mut(&digest);
        let Some(whole) = quest.and_then(|quest| quest.take(now, from, at, part)) else {
            self.ask(digest, false);
            return;
        };
        if Digest::of(&whole) == digest {
            self.end(digest);
            self.hold(now, whole.clone(), false);
            self.tell(Event::Got(digest, whole));
        } else {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
            self.turn(now, digest);
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        let is_offered = match &message {
            Message::Who(digest) | Message::Get(digest, _) => self.offers(digest),
            Message::Has(..) | Message::Part(..) => false,
        };
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };
        if matches!(message, Message::Who(_) | Message::Get(..)) && !link.words.take(now) {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Flood));
            return;
        }
        match message {
            Message::Who(_) | Message::Get(..) if !is_offered => {}
            Message::Who(digest) => {
                let size = self.shelf.size(&digest);
                if let Some(size) = size.and_then(|size| u32::try_from(size).ok()) {
                    self.say(from, Message::Has(digest, size));
                }
            }
            Message::Has(digest, bytes) => {
                if let Some(quest) = self.quests.get_mut(&digest) {
                    quest.offered(from, bytes as usize);
                    if quest.from().is_none() {
                        self.turn(now, digest);
                    }
                }
            }
            Message::Get(digest, at) => {
                let begin = at as usize * PART_BYTES;
                let fits = self.shelf.size(&digest).is_some_and(|size| begin < size);
                if fits
                    && link.parts.take(now)
                    && let Some(bytes) = self.shelf.take(now, &digest)
                {
                    let end = bytes.len().min(begin + PART_BYTES);
                    self.say(from, Message::Part(digest, at, bytes.slice(begin..end)));
                    self.tell(Event::Served {
                        digest,
                        to: from,
                        bytes: end - begin,
                        is_given: self.shelf.is_given(&digest),
                    });
                }
            }
            Message::Part(digest, at, part) => self.on_part(now, from, digest, at, part),
        }
    }

    fn on_connected(&mut self, now: Time, peer: NodeId) {
        let parts = self.config.parts_per_s;
        let link = Link {
            words: Bucket::new(4 * parts, 8 * parts),
            // The largest item comes without a pause.
            parts: Bucket::new(parts, BURST),
        };
        if self.links.is_empty() {
            // What was written without neighbours reached nobody.
            for digest in self.shelf.digests() {
                self.timers.set(Name::Publish(*digest), now + SETTLED);
            }
        }
        if self.links.insert(peer, link).is_err() {
            return;
        }
        for digest in self.quests.keys().copied().collect::<Vec<_>>() {
            self.say(peer, Message::Who(digest));
        }
    }

    fn on_gone(&mut self, now: Time, peer: NodeId) {
        self.links.remove(&peer);
        let quests = self.quests.iter_mut();
        let bereft = quests.filter_map(|(digest, quest)| quest.lost(peer).then_some(*digest));
        for digest in bereft.collect::<Vec<_>>() {
            self.turn(now, digest);
        }
    }
}

impl Machine for Fetch {
    const PROTOCOL: &'static str = "/opus/fetch/1";
    type Command = Command;
    type Message = Message;
    type Event = Event;

    fn handle(&mut self, now: Time, input: Input<Command, Message>) {
        match input {
            Input::Command(Command::Hold(bytes)) => self.hold(now, bytes, true),
            Input::Command(Command::Want(digest)) => self.want(now, digest),
            Input::Command(Command::Found(digest, peers)) => self.found(digest, peers),
            Input::Command(Command::PassOn(passes_on)) => self.passes_on = passes_on,
            Input::Connected(peer) => self.on_connected(now, peer),
            Input::Disconnected(peer) => self.on_gone(now, peer),
            // Others are asked, and the look at the item ends what comes to nothing.
            Input::DialFailed(_) => {}
            Input::Received { from, message } => self.on_message(now, from, message),
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(name) = self.timers.pop_due(now) {
            match name {
                Name::Look(digest) => self.look(now, digest),
                Name::Publish(digest) => {
                    self.timers.set(name, now + PUBLISH);
                    if self.offers(&digest) {
                        self.tell(Event::Publish(digest));
                    }
                }
            }
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|name| match name {
            Name::Look(_) => "look",
            Name::Publish(_) => "publish",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}
