//! The transfer of one release or one `send`: translates between a [`Crowd`] and the wire,
//! verifies pieces, and passes them to the disk.
//!
//! The crowd decides which piece to request from which holder, and which pieces to offer. The
//! release is its one listed flow, with the origin as the source. The wire has no partnerships, so
//! each reachable holder counts as a neighbour that has greeted this node.

mod link;

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{NodeId, Rng, Seed, Time};
use opus_crowd::{
    Announcement, Bulk, Crowd, FlowNote, PartnerStep, PieceId, Standing, StoredPiece,
};
use rand::RngExt as _;

use self::link::{HolderLink, PartResult};
use crate::{
    Digest,
    manifest::{PIECE_BYTES, Piece},
    wire::{PART_BYTES, TransferStep},
};

/// Maximum bytes requested from one hosting node, whose queue drops parts beyond twice as many. At
/// a round trip of 100 ms, this gives 80 Mbit/s.
pub const WINDOW_BYTES_MAX: usize = 4 * PIECE_BYTES;
/// A smaller piece counts with this size, which limits the number of messages in that queue.
const REQUEST_BYTES_MIN: usize = 8 << 10;
/// Time between two lists of offers for each piece in them, which limits them to 4 kB/s.
const ASK_INTERVAL_PER_PIECE: Duration = Duration::from_micros(30);
/// The same for each holder, which limits a node to eight lists a second.
const ASK_INTERVAL_PER_HOLDER: Duration = Duration::from_millis(125);
/// Maximum bytes that wait for the disk. Overflow: requests stay unsent.
const UNWRITTEN_BYTES_MAX: usize = 2 * WINDOW_BYTES_MAX;
/// A piece that the store has not confirmed in this time is missing again.
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// Time for holders that start together to meet. One without a partner then counts as alone.
const MEETING_TIME: Duration = Duration::from_secs(2);
/// Maximum number of links, and of remembered liars. Overflow: ignored.
const PEERS_MAX: usize = 32;
/// The tag of the crowd's only flow.
const FLOW: u64 = 0;

/// One holder's part in a transfer. After each call, drain [`PieceTransfer::poll_output`].
#[derive(Debug)]
pub struct PieceTransfer {
    me: NodeId,
    origin: NodeId,
    rng: Rng,
    outputs: VecDeque<TransferOutput>,
    /// Maximum bytes requested from one holder.
    window_bytes: usize,
    crowd: Crowd,
    /// The size of a release's index is 0 until it has arrived.
    pieces: Vec<Piece>,
    missing: usize,
    bytes: u64,
    last_progress: Time,
    is_alone: bool,
    /// The crowd's partners. Empty while no piece is missing.
    links: BTreeMap<NodeId, HolderLink>,
    liars: BTreeSet<NodeId>,
    unwritten: BTreeMap<usize, UnwrittenPiece>,
}

/// A request to the driver of a [`PieceTransfer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransferOutput {
    /// Send this step.
    Send(NodeId, TransferStep),
    /// Read this piece for this holder, and call [`PieceTransfer::send_piece`].
    Read(NodeId, usize),
    /// Store this verified piece, and call [`PieceTransfer::on_written`].
    Write(usize, Bytes),
    /// This holder has sent wrong bytes for this piece, and gets no more requests.
    Forged(NodeId, usize),
}

/// A verified piece on its way to the disk. The crowd learns of it once it can be served.
#[derive(Debug)]
struct UnwrittenPiece {
    from: NodeId,
    arrived: Time,
}

impl PieceTransfer {
    /// Creates a transfer without pieces. `window_bytes` is the most that one link may queue.
    pub fn new(now: Time, me: NodeId, origin: NodeId, window_bytes: usize, seed: Seed) -> Self {
        Self {
            me,
            origin,
            rng: seed.derive("inventories", 0).rng(),
            outputs: VecDeque::new(),
            window_bytes,
            crowd: Crowd::new(now, me, Bulk::File, seed.rng()),
            pieces: Vec::new(),
            missing: 0,
            bytes: 0,
            last_progress: now,
            is_alone: false,
            links: BTreeMap::new(),
            liars: BTreeSet::new(),
            unwritten: BTreeMap::new(),
        }
    }

    /// Restarts the transfer with these pieces, each with whether it is on disk.
    pub fn set_inventory(&mut self, now: Time, inventory: &[(Piece, bool)]) {
        let seed = Seed::new(self.rng.random());
        *self = Self {
            pieces: inventory.iter().map(|&(piece, _)| piece).collect(),
            missing: inventory.len(),
            liars: std::mem::take(&mut self.liars),
            ..Self::new(now, self.me, self.origin, self.window_bytes, seed)
        };

        let size_of = |piece: &Piece| u32::try_from(piece.bytes).unwrap_or(u32::MAX);
        let sizes = self.pieces.iter().map(size_of).collect();
        self.crowd.open_flow(now, FLOW, self.origin);
        self.crowd.set_sizes(FLOW, sizes);
        self.crowd.want(now, FLOW, 0..inventory.len() as u64);

        for (number, &(_, is_stored)) in inventory.iter().enumerate() {
            if is_stored {
                self.on_stored(now, None, number);
            }
        }
    }

    /// Requests early pieces first, until the next inventory. That suits the disks of a sole
    /// receiver. Several would compete for the same pieces.
    pub fn prefer_order(&mut self) {
        self.crowd.prefer_order(FLOW);
    }

    /// Fires the crowd's timers, and asks the other `holders` for their offers while pieces are
    /// missing. `reach` returns whether one is connected.
    pub fn poll(&mut self, now: Time, holders: &[NodeId], reach: impl FnMut(NodeId) -> bool) {
        self.expire(now);
        self.is_alone = holders == [self.origin] && now - self.crowd.joined() >= MEETING_TIME;

        let is_needless = |&(peer, link): &(&NodeId, &HolderLink)| {
            self.missing == 0 || (!holders.contains(peer) && link.sent.is_empty())
        };
        let needless = self.links.iter().filter(is_needless);
        for peer in needless.map(|(&peer, _)| peer).collect::<Vec<_>>() {
            self.on_disconnected(now, peer);
        }

        if self.missing == 0 {
            self.last_progress = now;
        } else {
            self.ask(now, holders, reach);
        }

        self.crowd.handle_timeout(now);
        self.drain(now);
    }

    /// Handles a step from a node that may take part.
    pub fn on_step(&mut self, now: Time, from: NodeId, step: TransferStep) {
        match step {
            TransferStep::Ask(is_alone) => self.on_ask(now, from, is_alone),
            TransferStep::Get(number, is_alone) => self.on_get(now, from, number, is_alone),
            TransferStep::Offers(bitmap) => self.on_offers(now, from, &bitmap),
            TransferStep::Lacks(number) => self.on_lacks(now, from, number),
            TransferStep::Part(number, offset, part) => {
                self.on_part(now, from, number, offset, &part);
            }
        }
        self.drain(now);
    }

    /// Forgets all that was on its way to or from `peer`.
    pub fn on_disconnected(&mut self, now: Time, peer: NodeId) {
        if self.links.remove(&peer).is_some() {
            self.crowd.set_neighbours(now, self.links.keys().copied());
        }
        self.crowd.on_disconnected(now, peer);
    }

    /// The next request to the driver.
    pub fn poll_output(&mut self) -> Option<TransferOutput> {
        self.outputs.pop_front()
    }

    /// The number of pieces that are not on disk.
    pub const fn missing(&self) -> usize {
        self.missing
    }

    /// The size of the pieces that are on disk.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// When a part last arrived, or nothing was missing.
    pub const fn last_progress(&self) -> Time {
        self.last_progress
    }

    pub(crate) fn digest(&self, number: usize) -> Digest {
        self.pieces[number].digest
    }

    /// Answers a [`TransferOutput::Read`]. Without bytes, the request is refused.
    pub fn send_piece(&mut self, to: NodeId, number: usize, bytes: Option<Bytes>) {
        let Some(bytes) = bytes else {
            return self.send(to, TransferStep::Lacks(number));
        };
        for offset in (0..=bytes.len()).step_by(PART_BYTES) {
            let part = bytes.slice(offset..bytes.len().min(offset + PART_BYTES));
            self.send(to, TransferStep::Part(number, offset, part));
        }
    }

    /// Confirms a [`TransferOutput::Write`].
    pub fn on_written(&mut self, now: Time, number: usize) {
        let from = self.unwritten.remove(&number).map(|piece| piece.from);
        if self.crowd.lacks(piece_id(number)) {
            self.on_stored(now, from, number);
        }
        self.drain(now);
    }

    /// Fetches a missing or damaged piece before all others.
    pub(crate) fn need(&mut self, now: Time, digest: Digest) {
        let Some(number) = self.pieces.iter().position(|piece| piece.digest == digest) else {
            return;
        };

        let id = piece_id(number);
        if !self.crowd.lacks(id) {
            self.crowd.forget(FLOW, &(id.number..id.number + 1));
            self.missing += 1;
            self.bytes -= self.pieces[number].bytes as u64;
        }
        self.crowd.hasten(now, id);
        self.drain(now);
    }

    fn on_stored(&mut self, now: Time, from: Option<NodeId>, number: usize) {
        let piece = StoredPiece {
            id: piece_id(number),
            bytes: self.pieces[number].bytes,
            published: now,
        };
        self.crowd.on_piece(now, from, piece);

        self.missing -= 1;
        self.bytes += piece.bytes as u64;
        self.last_progress = now;
    }

    /// Reports the pieces that a link or the disk has lost.
    fn expire(&mut self, now: Time) {
        for (&peer, link) in &mut self.links {
            for number in link.take_lost(now) {
                self.crowd.on_useless(now, peer, piece_id(number));
            }
        }

        self.unwritten.retain(|&number, piece| {
            let is_lost = now - piece.arrived >= WRITE_TIMEOUT;
            if is_lost {
                self.crowd.on_useless(now, piece.from, piece_id(number));
            }
            !is_lost
        });
    }

    fn ask(&mut self, now: Time, holders: &[NodeId], mut reach: impl FnMut(NodeId) -> bool) {
        let interval = ASK_INTERVAL_PER_PIECE * u32::try_from(self.pieces.len()).unwrap_or(0)
            + ASK_INTERVAL_PER_HOLDER * u32::try_from(holders.len()).unwrap_or(0);

        for &holder in holders {
            let has_room = self.links.len() < PEERS_MAX || self.links.contains_key(&holder);
            if has_room && !self.liars.contains(&holder) && reach(holder) {
                let link = self.open_link(now, holder);
                if link.next_ask <= now {
                    link.next_ask = now + interval;
                    self.send(holder, TransferStep::Ask(self.is_alone));
                }
            }
        }
    }

    fn open_link(&mut self, now: Time, peer: NodeId) -> &mut HolderLink {
        if !self.links.contains_key(&peer) {
            let neighbours = self.links.keys().copied().chain([peer]);
            self.crowd.set_neighbours(now, neighbours);

            let greeting = PartnerStep::Greeting {
                age: Duration::ZERO,
                is_reply: true,
            };
            self.tell_crowd(now, peer, greeting, FlowNote::default());
        }
        self.links.entry(peer).or_default()
    }

    fn on_ask(&mut self, now: Time, from: NodeId, is_alone: bool) {
        let offers = self.crowd.grantable(now, FLOW, is_alone);
        let mut bitmap = vec![0_u8; self.pieces.len().div_ceil(8)];
        for number in (0..self.pieces.len()).filter(|&number| offers.contains(number as u64)) {
            bitmap[number / 8] |= 1 << (number % 8);
        }
        self.send(from, TransferStep::Offers(bitmap.into()));
    }

    fn on_get(&mut self, now: Time, from: NodeId, number: usize, is_alone: bool) {
        if self.crowd.grant(now, from, is_alone, piece_id(number)) {
            self.outputs.push_back(TransferOutput::Read(from, number));
        } else {
            self.send(from, TransferStep::Lacks(number));
        }
    }

    fn on_offers(&mut self, now: Time, from: NodeId, bitmap: &[u8]) {
        if !self.links.contains_key(&from) {
            return;
        }

        let numbers = 0..self.pieces.len().min(8 * bitmap.len());
        let offered = numbers.filter(|number| bitmap[number / 8] & (1 << (number % 8)) != 0);
        let announcement = Announcement {
            offers: offered.map(|number| number as u64).collect(),
            ..Announcement::default()
        };
        let note = FlowNote {
            announcement: Some(announcement),
            ..FlowNote::default()
        };
        self.tell_crowd(now, from, PartnerStep::Continuing, note);
    }

    fn on_lacks(&mut self, now: Time, from: NodeId, number: usize) {
        let link = self.links.get_mut(&from);
        if link.and_then(|link| link.sent.remove(&number)).is_some() {
            let note = FlowNote {
                refusals: vec![number as u64],
                ..FlowNote::default()
            };
            self.tell_crowd(now, from, PartnerStep::Continuing, note);
        }
    }

    fn on_part(&mut self, now: Time, from: NodeId, number: usize, offset: usize, part: &[u8]) {
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };

        match link.on_part(now, number, offset, part) {
            PartResult::Unrequested => {}
            PartResult::Incomplete => self.last_progress = now,
            PartResult::Gap => self.crowd.on_useless(now, from, piece_id(number)),
            PartResult::Piece(bytes) => self.on_piece(now, from, number, bytes),
        }
    }

    fn on_piece(&mut self, now: Time, from: NodeId, number: usize, bytes: Vec<u8>) {
        let piece = self.pieces[number];
        let is_forged = Digest::of(&bytes) != piece.digest;
        // A wrong size would exceed the room on disk. It is the fault of the manifest's origin.
        let is_misfit = piece.bytes != 0 && bytes.len() != piece.bytes;
        if is_forged || (is_misfit && from == self.origin) {
            self.outputs.push_back(TransferOutput::Forged(from, number));
        }

        if is_forged || is_misfit {
            self.on_disconnected(now, from);
            if self.liars.len() < PEERS_MAX {
                self.liars.insert(from);
            }
        } else if self.crowd.lacks(piece_id(number)) && !self.unwritten.contains_key(&number) {
            self.unwritten
                .insert(number, UnwrittenPiece { from, arrived: now });
            self.outputs
                .push_back(TransferOutput::Write(number, bytes.into()));
        }
    }

    /// Passes `note` to the crowd as a message from `peer`.
    fn tell_crowd(&mut self, now: Time, peer: NodeId, step: PartnerStep, note: FlowNote) {
        let message = opus_crowd::Message {
            serial: 0,
            step,
            standing: Standing {
                serves: true,
                ..Standing::default()
            },
            notes: vec![FlowNote { flow: FLOW, ..note }],
        };
        self.crowd.on_message(now, peer, false, message);
    }

    /// Takes the crowd's requests, and sends those for which there is room.
    fn drain(&mut self, now: Time) {
        // The roster settles the connections, and holders ask for announcements.
        while let Some(output) = self.crowd.poll_output() {
            if let opus_crowd::Output::Message(peer) = output
                && let Some(message) = self.crowd.poll_message(now, peer)
                && let Some(link) = self.links.get_mut(&peer)
            {
                for number in message.notes.into_iter().flat_map(|note| note.requests) {
                    link.queue(usize::try_from(number).expect("only listed pieces are wanted"));
                }
            }
        }

        if cost(&self.pieces, self.unwritten.keys()) < UNWRITTEN_BYTES_MAX {
            for peer in self.links.keys().copied().collect::<Vec<_>>() {
                self.send_requests(now, peer);
            }
        }
    }

    fn send_requests(&mut self, now: Time, peer: NodeId) {
        let link = self.links.get_mut(&peer).expect("the caller has listed it");
        while !link.unsent.is_empty()
            && cost(&self.pieces, link.sent.keys()) < self.window_bytes
            && let Some(number) = link.unsent.pop_front()
        {
            let is_on_its_way =
                link.sent.contains_key(&number) || self.unwritten.contains_key(&number);
            if self.crowd.lacks(piece_id(number)) && !is_on_its_way {
                link.on_sent(now, number);
                let get = TransferStep::Get(number, self.is_alone);
                self.outputs.push_back(TransferOutput::Send(peer, get));
            }
        }
    }

    fn send(&mut self, to: NodeId, step: TransferStep) {
        self.outputs.push_back(TransferOutput::Send(to, step));
    }
}

const fn piece_id(number: usize) -> PieceId {
    PieceId {
        flow: FLOW,
        number: number as u64,
    }
}

/// The room that the pieces with these `numbers` take in a queue, bytes.
fn cost<'a>(pieces: &[Piece], numbers: impl Iterator<Item = &'a usize>) -> usize {
    numbers
        .map(|&number| pieces[number].bytes.max(REQUEST_BYTES_MIN))
        .sum()
}
