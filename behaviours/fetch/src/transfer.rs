//! The transfer of one release: translates between a [`Crowd`] and the wire, verifies pieces, and
//! passes them to the disk.
//!
//! The crowd decides which piece to request from which holder, and which pieces to offer. The
//! release is its one listed flow, with the origin as the source. The wire has no partnerships, so
//! each reachable holder of the roster counts as a neighbour that has greeted this node.

mod link;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Contact, NodeId, Offence, Output, OverlayId, Seed, Time};
use opus_crowd::{
    Announcement, Bulk, Crowd, FlowNote, PartnerStep, PieceId, Standing, StoredPiece,
};
use rand::RngExt as _;

use self::link::{HolderLink, PartResult};
use crate::{
    Digest,
    command::{Event, PieceRef},
    ctx::SpreadCtx,
    manifest::{PIECE_BYTES, Piece},
    wire::{PART_BYTES, Subject, TransferStep},
};

/// Maximum bytes requested from one holder, whose queue drops parts beyond twice as many. At a
/// round trip of 100 ms, this gives 80 Mbit/s.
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
/// Maximum number of links, and of remembered liars. Overflow: ignored.
const PEERS_MAX: usize = 32;
/// The tag of the crowd's only flow.
const FLOW: u64 = 0;

#[derive(Debug)]
pub(crate) struct PieceTransfer {
    app: OverlayId,
    manifest: Digest,
    origin: NodeId,
    crowd: Crowd,
    /// The size of the index is 0 until it has arrived.
    pieces: Vec<Piece>,
    pub(crate) missing: usize,
    pub(crate) bytes: u64,
    pub(crate) last_progress: Time,
    /// The crowd's partners. Empty while no piece is missing.
    links: BTreeMap<NodeId, HolderLink>,
    liars: BTreeSet<NodeId>,
    unwritten: BTreeMap<usize, UnwrittenPiece>,
}

/// A verified piece on its way to the disk. The crowd learns of it once it can be served.
#[derive(Debug)]
struct UnwrittenPiece {
    from: NodeId,
    arrived: Time,
}

impl PieceTransfer {
    pub(crate) fn new(
        ctx: &mut SpreadCtx,
        app: OverlayId,
        manifest: Digest,
        origin: NodeId,
    ) -> Self {
        let rng = Seed::new(ctx.rng.random()).rng();
        Self {
            app,
            manifest,
            origin,
            crowd: Crowd::new(ctx.now, ctx.me.id, Bulk::File, rng),
            pieces: Vec::new(),
            missing: 0,
            bytes: 0,
            last_progress: ctx.now,
            links: BTreeMap::new(),
            liars: BTreeSet::new(),
            unwritten: BTreeMap::new(),
        }
    }

    /// Restarts the transfer with these pieces, each with whether it is on disk.
    pub(crate) fn set_inventory(&mut self, ctx: &mut SpreadCtx, inventory: &[(Piece, bool)]) {
        *self = Self {
            pieces: inventory.iter().map(|&(piece, _)| piece).collect(),
            missing: inventory.len(),
            liars: std::mem::take(&mut self.liars),
            ..Self::new(ctx, self.app, self.manifest, self.origin)
        };

        let size_of = |piece: &Piece| u32::try_from(piece.bytes).unwrap_or(u32::MAX);
        let sizes = self.pieces.iter().map(size_of).collect();
        self.crowd.open_flow(ctx.now, FLOW, self.origin);
        self.crowd.set_sizes(FLOW, sizes);
        self.crowd.want(ctx.now, FLOW, 0..inventory.len() as u64);

        for (number, &(_, is_stored)) in inventory.iter().enumerate() {
            if is_stored {
                self.on_stored(ctx.now, None, number);
            }
        }
    }

    /// Fires the crowd's timers, and asks the other holders for their offers while pieces are
    /// missing.
    pub(crate) fn poll(&mut self, ctx: &mut SpreadCtx, holders: &[&Contact]) {
        self.expire(ctx.now);

        let is_needless = |&(peer, link): &(&NodeId, &HolderLink)| {
            let is_listed = holders.iter().any(|holder| holder.id == *peer);
            self.missing == 0
                || !ctx.connected.contains(peer)
                || (!is_listed && link.sent.is_empty())
        };
        let needless = self.links.iter().filter(is_needless);
        for peer in needless.map(|(&peer, _)| peer).collect::<Vec<_>>() {
            self.close_link(ctx.now, peer);
        }

        if self.missing == 0 {
            self.last_progress = ctx.now;
        } else {
            self.ask(ctx, holders);
        }

        self.crowd.handle_timeout(ctx.now);
        self.drain(ctx);
    }

    pub(crate) fn on_step(&mut self, ctx: &mut SpreadCtx, from: NodeId, step: TransferStep) {
        match step {
            TransferStep::Ask => self.on_ask(ctx, from),
            TransferStep::Get(number) => self.on_get(ctx, from, number),
            TransferStep::Offers(bitmap) => self.on_offers(ctx.now, from, &bitmap),
            TransferStep::Lacks(number) => self.on_lacks(ctx.now, from, number),
            TransferStep::Part(number, offset, part) => {
                self.on_part(ctx, from, number, offset, &part);
            }
        }
        self.drain(ctx);
    }

    pub(crate) fn send_piece(
        &self,
        ctx: &mut SpreadCtx,
        to: NodeId,
        number: usize,
        bytes: Option<Bytes>,
    ) {
        let Some(bytes) = bytes else {
            return self.send(ctx, to, TransferStep::Lacks(number));
        };
        for offset in (0..=bytes.len()).step_by(PART_BYTES) {
            let part = bytes.slice(offset..bytes.len().min(offset + PART_BYTES));
            self.send(ctx, to, TransferStep::Part(number, offset, part));
        }
    }

    pub(crate) fn on_written(&mut self, ctx: &mut SpreadCtx, number: usize) {
        let from = self.unwritten.remove(&number).map(|piece| piece.from);
        if self.crowd.lacks(piece_id(number)) {
            self.on_stored(ctx.now, from, number);
        }
        self.drain(ctx);
    }

    /// Fetches a missing or damaged piece before all others.
    pub(crate) fn need(&mut self, ctx: &mut SpreadCtx, digest: Digest) {
        let Some(number) = self.pieces.iter().position(|piece| piece.digest == digest) else {
            return;
        };

        let id = piece_id(number);
        if !self.crowd.lacks(id) {
            self.crowd.forget(FLOW, &(id.number..id.number + 1));
            self.missing += 1;
            self.bytes -= self.pieces[number].bytes as u64;
        }
        self.crowd.hasten(ctx.now, id);
        self.drain(ctx);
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

    fn ask(&mut self, ctx: &mut SpreadCtx, holders: &[&Contact]) {
        let interval = ASK_INTERVAL_PER_PIECE * u32::try_from(self.pieces.len()).unwrap_or(0)
            + ASK_INTERVAL_PER_HOLDER * u32::try_from(holders.len()).unwrap_or(0);

        for holder in holders {
            let has_room = self.links.len() < PEERS_MAX || self.links.contains_key(&holder.id);
            if has_room && !self.liars.contains(&holder.id) && ctx.reach(holder) {
                let link = self.open_link(ctx.now, holder.id);
                if link.next_ask <= ctx.now {
                    link.next_ask = ctx.now + interval;
                    self.send(ctx, holder.id, TransferStep::Ask);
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

    fn close_link(&mut self, now: Time, peer: NodeId) {
        self.links.remove(&peer);
        self.crowd.set_neighbours(now, self.links.keys().copied());
        self.crowd.on_disconnected(now, peer);
    }

    fn on_ask(&mut self, ctx: &mut SpreadCtx, from: NodeId) {
        let offers = self.crowd.grantable(ctx.now, FLOW);
        let mut bitmap = vec![0_u8; self.pieces.len().div_ceil(8)];
        for number in (0..self.pieces.len()).filter(|&number| offers.contains(number as u64)) {
            bitmap[number / 8] |= 1 << (number % 8);
        }
        self.send(ctx, from, TransferStep::Offers(bitmap.into()));
    }

    fn on_get(&mut self, ctx: &mut SpreadCtx, from: NodeId, number: usize) {
        if number < self.pieces.len()
            && ctx.admit_receiver(from)
            && self.crowd.grant(ctx.now, piece_id(number))
        {
            let digest = self.pieces[number].digest;
            ctx.emit(Event::Read(from, self.piece_ref(number), digest));
        } else {
            self.send(ctx, from, TransferStep::Lacks(number));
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

    fn on_part(
        &mut self,
        ctx: &mut SpreadCtx,
        from: NodeId,
        number: usize,
        offset: usize,
        part: &[u8],
    ) {
        let Some(link) = self.links.get_mut(&from) else {
            return;
        };

        match link.on_part(ctx.now, number, offset, part) {
            PartResult::Unrequested => {}
            PartResult::Incomplete => self.last_progress = ctx.now,
            PartResult::Gap => self.crowd.on_useless(ctx.now, from, piece_id(number)),
            PartResult::Piece(bytes) => self.on_piece(ctx, from, number, bytes),
        }
    }

    fn on_piece(&mut self, ctx: &mut SpreadCtx, from: NodeId, number: usize, bytes: Vec<u8>) {
        let piece = self.pieces[number];
        let is_forged = Digest::of(&bytes) != piece.digest;
        if is_forged {
            ctx.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
        }

        // A wrong size is the manifest's fault, but would exceed the room on disk.
        if is_forged || (number != 0 && bytes.len() != piece.bytes) {
            self.close_link(ctx.now, from);
            if self.liars.len() < PEERS_MAX {
                self.liars.insert(from);
            }
        } else if self.crowd.lacks(piece_id(number)) && !self.unwritten.contains_key(&number) {
            let arrived = ctx.now;
            self.unwritten
                .insert(number, UnwrittenPiece { from, arrived });
            ctx.emit(Event::Write(self.piece_ref(number), bytes.into()));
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
    fn drain(&mut self, ctx: &mut SpreadCtx) {
        // The roster settles the connections, and holders ask for announcements.
        while let Some(output) = self.crowd.poll_output() {
            if let opus_crowd::Output::Message(peer) = output
                && let Some(message) = self.crowd.poll_message(ctx.now, peer)
                && let Some(link) = self.links.get_mut(&peer)
            {
                for number in message.notes.into_iter().flat_map(|note| note.requests) {
                    link.queue(usize::try_from(number).expect("only listed pieces are wanted"));
                }
            }
        }

        if cost(&self.pieces, self.unwritten.keys()) < UNWRITTEN_BYTES_MAX {
            for peer in self.links.keys().copied().collect::<Vec<_>>() {
                self.send_requests(ctx, peer);
            }
        }
    }

    fn send_requests(&mut self, ctx: &mut SpreadCtx, peer: NodeId) {
        let link = self.links.get_mut(&peer).expect("the caller has listed it");
        while !link.unsent.is_empty()
            && cost(&self.pieces, link.sent.keys()) < WINDOW_BYTES_MAX
            && let Some(number) = link.unsent.pop_front()
        {
            let is_on_its_way =
                link.sent.contains_key(&number) || self.unwritten.contains_key(&number);
            if self.crowd.lacks(piece_id(number)) && !is_on_its_way {
                link.on_sent(ctx.now, number);
                let get = Subject::Transfer(self.manifest, TransferStep::Get(number));
                ctx.send(peer, self.app, get);
            }
        }
    }

    const fn piece_ref(&self, number: usize) -> PieceRef {
        PieceRef {
            app: self.app,
            manifest: self.manifest,
            number,
        }
    }

    fn send(&self, ctx: &mut SpreadCtx, to: NodeId, step: TransferStep) {
        ctx.send(to, self.app, Subject::Transfer(self.manifest, step));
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
