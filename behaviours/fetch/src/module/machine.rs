//! The state machine, which finds sources, downloads items and serves them.

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use opus_core::{
    BoundedMap, Bucket, Deadline, Input, Lane, Machine, NodeId, Offence, Output, Rng, Time, Timers,
};
use rand::seq::IteratorRandom;

use super::{
    download::Download,
    store::ItemStore,
    wire::{ITEM_BYTES_MAX, Message},
};
use crate::{Digest, PART_BYTES};

/// Maximum number of neighbours in one query for an item.
const QUERIED_MAX: usize = 32;
/// Maximum number of peers from the directory that are dialled for an item.
const DIALLED_MAX: usize = 8;
/// Interval between two progress checks of a download.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A source that sends no part for this time is replaced.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(4);
/// A download without a source fails once it is this old.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);
/// Deadline for a download, even if parts keep trickling in.
const DEADLINE: Duration = Duration::from_secs(120);
/// Delay between the first connection and the publication of all items.
const PUBLISH_DELAY: Duration = Duration::from_secs(5);
/// Interval between two publications of an item. Directory records live three times as long.
const PUBLISH_INTERVAL: Duration = Duration::from_secs(300);

/// Number of parts that an idle peer may request in one burst.
const BURST: u32 = 64;

/// Maximum number of concurrent downloads. Overflow: [`Event::Missing`] at once.
const DOWNLOADS_MAX: usize = 8;
/// Maximum number of tracked peers. Overflow: messages from further peers are ignored.
const PEERS_MAX: usize = 16_384;
/// Parts served per second and peer. Overflow: the request is ignored, and the peer repeats it.
const PARTS_PER_S: u32 = 256;

/// Resource limits of a [`Fetch`].
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Maximum number of stored items. Overflow: the least recently used item is evicted, with
    /// [`Event::Dropped`].
    pub items_max: usize,
    /// Maximum total size of the stored items, in bytes. Overflow: as for `items_max`.
    pub bytes_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            items_max: 64,
            bytes_max: 64 << 20,
        }
    }
}

/// A command from the local node.
#[derive(Clone, Debug)]
pub enum Command {
    /// Stores an item and serves it to peers. Empty items and items over [`ITEM_BYTES_MAX`] are
    /// ignored.
    Hold(Bytes),
    /// Fetch an item. Answered by [`Event::Got`] or [`Event::Missing`].
    Want(Digest),
    /// Delivers the peers that the directory lists for an item. The node knows their addresses.
    Found(Digest, Vec<NodeId>),
    /// Whether fetched items are passed on to other nodes; initially they are. Items of
    /// [`Command::Hold`] always are, since their application depends on this node.
    PassOn(bool),
}

/// An event for the local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// A requested item, verified against its digest.
    Got(Digest, Bytes),
    /// A requested item could not be fetched.
    Missing(Digest),
    /// Asks the node to look the item up in the directory.
    Seek(Digest),
    /// Asks the node to record in the directory that it has the item.
    Publish(Digest),
    /// An item was evicted from the store.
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
enum Timer {
    Check(Digest),
    Publish(Digest),
}

/// Rate limits for one peer's requests.
#[derive(Clone, Debug)]
struct PeerQuota {
    requests: Bucket,
    parts: Bucket,
}

/// The fetch protocol of one node; see the crate documentation.
#[derive(Debug)]
pub struct Fetch {
    rng: Rng,
    timers: Timers<Timer>,
    outputs: VecDeque<Output<Message, Event>>,
    peers: BoundedMap<NodeId, PeerQuota>,
    store: ItemStore,
    downloads: BoundedMap<Digest, Download>,
    /// See [`Command::PassOn`].
    passes_on: bool,
}

impl Fetch {
    /// Creates a machine without items or peers.
    pub fn new(config: Config, rng: Rng) -> Self {
        Self {
            rng,
            timers: Timers::new(config.items_max.max(1) + DOWNLOADS_MAX),
            outputs: VecDeque::new(),
            peers: BoundedMap::new(PEERS_MAX),
            store: ItemStore::new(config.items_max, config.bytes_max),
            downloads: BoundedMap::new(DOWNLOADS_MAX),
            passes_on: true,
        }
    }

    /// Size of a stored item, in bytes.
    pub fn size(&self, digest: &Digest) -> Option<usize> {
        self.store.size(digest)
    }

    /// Digests of the stored items.
    pub fn held(&self) -> impl Iterator<Item = &Digest> {
        self.store.digests()
    }

    fn offers(&self, digest: &Digest) -> bool {
        self.passes_on || self.store.is_given(digest)
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    fn send(&mut self, to: NodeId, message: Message) {
        let lane = match message {
            Message::Part(..) => Lane::Bulk,
            Message::Who(_) | Message::Has(..) | Message::Get(..) => Lane::Control,
        };
        self.outputs.push_back(Output::Send { to, message, lane });
    }

    /// Stores an item. `given` is set if it comes from the local node.
    fn hold(&mut self, now: Time, bytes: Bytes, given: bool) {
        if bytes.is_empty() || bytes.len() > ITEM_BYTES_MAX {
            return;
        }
        let digest = Digest::of(&bytes);
        for evicted in self.store.put(now, digest, bytes, given) {
            self.timers.clear(Timer::Publish(evicted));
            self.emit(Event::Dropped(evicted));
        }
        self.timers
            .set(Timer::Publish(digest), now + PUBLISH_INTERVAL);
        if self.offers(&digest) {
            self.emit(Event::Publish(digest));
        }
    }

    fn want(&mut self, now: Time, digest: Digest) {
        if let Some(bytes) = self.store.get(now, &digest) {
            self.emit(Event::Got(digest, bytes));
        } else if self.downloads.contains_key(&digest) {
            // The event that ends the running download answers this request too.
        } else if self.downloads.insert(digest, Download::new(now)).is_err() {
            self.emit(Event::Missing(digest));
        } else {
            self.query_neighbours(digest);
            self.timers.set(Timer::Check(digest), now + CHECK_INTERVAL);
            self.emit(Event::Seek(digest));
        }
    }

    fn query_neighbours(&mut self, digest: Digest) {
        let neighbours = self.peers.keys().copied();
        for peer in neighbours.sample(&mut self.rng, QUERIED_MAX) {
            self.send(peer, Message::Who(digest));
        }
    }

    fn found(&mut self, digest: Digest, peers: Vec<NodeId>) {
        let Some(download) = self.downloads.get_mut(&digest) else {
            return;
        };
        let room = DIALLED_MAX.saturating_sub(download.dialled.len());
        let new = peers
            .into_iter()
            .filter(|peer| download.dialled.insert(*peer));
        for peer in new.take(room).collect::<Vec<_>>() {
            self.outputs.push_back(Output::Dial(peer));
            if self.peers.contains_key(&peer) {
                self.send(peer, Message::Who(digest));
            }
        }
    }

    /// Restarts the download with the next source, if there is one.
    fn next_source(&mut self, now: Time, digest: Digest) {
        let Some(download) = self.downloads.get_mut(&digest) else {
            return;
        };
        if let Some(source) = download.next_source(now) {
            // Hold the connection for the duration of the download.
            if download.dialled.insert(source) {
                self.outputs.push_back(Output::Dial(source));
            }
            self.request_parts(digest, false);
        }
    }

    fn request_parts(&mut self, digest: Digest, again: bool) {
        let Some(download) = self.downloads.get_mut(&digest) else {
            return;
        };
        if let Some(from) = download.source() {
            for part in download.next_parts(again) {
                self.send(from, Message::Get(digest, part));
            }
        }
    }

    /// Checks the progress of a download: repeats requests, changes the source or gives up.
    fn check_progress(&mut self, now: Time, digest: Digest) {
        let Some(download) = self.downloads.get(&digest) else {
            return;
        };
        let idle = now - download.last_progress();
        let is_late = now - download.started >= DEADLINE;
        if is_late || download.source().is_none() && idle >= SEARCH_TIMEOUT {
            self.end(digest);
            self.emit(Event::Missing(digest));
            return;
        }
        if download.source().is_none() || idle >= SOURCE_TIMEOUT {
            self.next_source(now, digest);
            // A neighbour may have obtained the item in the meantime.
            self.query_neighbours(digest);
        } else if idle >= CHECK_INTERVAL {
            self.request_parts(digest, true);
        }
        self.timers.set(Timer::Check(digest), now + CHECK_INTERVAL);
    }

    /// Ends a download, and releases the peers that no other download needs.
    fn end(&mut self, digest: Digest) {
        self.timers.clear(Timer::Check(digest));
        let download = self.downloads.remove(&digest);
        for peer in download.into_iter().flat_map(|download| download.dialled) {
            if !self.downloads.values().any(|it| it.dialled.contains(&peer)) {
                self.outputs.push_back(Output::Release(peer));
            }
        }
    }

    fn on_part(&mut self, now: Time, from: NodeId, digest: Digest, at: u32, part: Bytes) {
        let download = self.downloads.get_mut(&digest);
        let Some(whole) = download.and_then(|download| download.on_part(now, from, at, part))
        else {
            self.request_parts(digest, false);
            return;
        };
        if Digest::of(&whole) == digest {
            self.end(digest);
            self.hold(now, whole.clone(), false);
            self.emit(Event::Got(digest, whole));
        } else {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
            self.next_source(now, digest);
        }
    }

    fn on_message(&mut self, now: Time, from: NodeId, message: Message) {
        let is_offered = match &message {
            Message::Who(digest) | Message::Get(digest, _) => self.offers(digest),
            Message::Has(..) | Message::Part(..) => false,
        };
        let Some(quota) = self.peers.get_mut(&from) else {
            return;
        };
        if matches!(message, Message::Who(_) | Message::Get(..)) && !quota.requests.take(now) {
            self.outputs
                .push_back(Output::Penalise(from, Offence::Flood));
            return;
        }
        match message {
            Message::Who(_) | Message::Get(..) if !is_offered => {}
            Message::Who(digest) => {
                let size = self.store.size(&digest);
                if let Some(size) = size.and_then(|size| u32::try_from(size).ok()) {
                    self.send(from, Message::Has(digest, size));
                }
            }
            Message::Has(digest, bytes) => {
                if let Some(download) = self.downloads.get_mut(&digest) {
                    download.add_source(from, bytes as usize);
                    if download.source().is_none() {
                        self.next_source(now, digest);
                    }
                }
            }
            Message::Get(digest, at) => {
                let begin = at as usize * PART_BYTES;
                let fits = self.store.size(&digest).is_some_and(|size| begin < size);
                if fits
                    && quota.parts.take(now)
                    && let Some(bytes) = self.store.get(now, &digest)
                {
                    let end = bytes.len().min(begin + PART_BYTES);
                    self.send(from, Message::Part(digest, at, bytes.slice(begin..end)));
                    self.emit(Event::Served {
                        digest,
                        to: from,
                        bytes: end - begin,
                        is_given: self.store.is_given(&digest),
                    });
                }
            }
            Message::Part(digest, at, part) => self.on_part(now, from, digest, at, part),
        }
    }

    fn on_connected(&mut self, now: Time, peer: NodeId) {
        let quota = PeerQuota {
            requests: Bucket::new(4 * PARTS_PER_S, 8 * PARTS_PER_S),
            // The burst covers the largest item.
            parts: Bucket::new(PARTS_PER_S, BURST),
        };
        if self.peers.is_empty() {
            // Publications made without any connection were lost.
            for digest in self.store.digests() {
                self.timers
                    .set(Timer::Publish(*digest), now + PUBLISH_DELAY);
            }
        }
        if self.peers.insert(peer, quota).is_err() {
            return;
        }
        for digest in self.downloads.keys().copied().collect::<Vec<_>>() {
            self.send(peer, Message::Who(digest));
        }
    }

    fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        self.peers.remove(&peer);
        let downloads = self.downloads.iter_mut();
        let interrupted = downloads
            .filter_map(|(digest, download)| download.on_disconnected(peer).then_some(*digest));
        for digest in interrupted.collect::<Vec<_>>() {
            self.next_source(now, digest);
        }
    }
}

impl Machine for Fetch {
    const PROTOCOL: &'static str = opus_core::protocol!("module");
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
            Input::Disconnected(peer) => self.on_disconnected(now, peer),
            // Other sources may still answer. If not, the progress check ends the download.
            Input::DialFailed(_) => {}
            Input::Received { from, message } => self.on_message(now, from, message),
        }
    }

    fn handle_timeout(&mut self, now: Time) {
        while let Some(timer) = self.timers.pop_due(now) {
            match timer {
                Timer::Check(digest) => self.check_progress(now, digest),
                Timer::Publish(digest) => {
                    self.timers.set(timer, now + PUBLISH_INTERVAL);
                    if self.offers(&digest) {
                        self.emit(Event::Publish(digest));
                    }
                }
            }
        }
    }

    fn poll_timeout(&self) -> Option<Deadline> {
        self.timers.next(|timer| match timer {
            Timer::Check(_) => "download check",
            Timer::Publish(_) => "publish",
        })
    }

    fn poll_output(&mut self) -> Option<Output<Message, Event>> {
        self.outputs.pop_front()
    }
}
