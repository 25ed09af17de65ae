//! The transfer of one release: the source of each piece, and the pieces to offer.
//!
//! The origin's line is usually the weakest. It therefore withholds each piece that it has just
//! sent, and nodes request from it only pieces that no other source offers.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use opus_core::{Contact, NodeId, Offence, Output, OverlayId, Time};
use rand::RngExt as _;

use crate::{
    Digest,
    command::{Event, PieceRef},
    ctx::SpreadCtx,
    manifest::{PIECE_BYTES, Piece},
    wire::{PART_BYTES, Subject, TransferStep},
};

/// Maximum bytes requested from one source. At a round trip of 100 ms, this gives 80 Mbit/s.
pub const WINDOW_BYTES_MAX: usize = 4 * PIECE_BYTES;
/// A smaller piece counts with this size, which limits the number of requests.
const REQUEST_BYTES_MIN: usize = 8 << 10;
/// A source's window grows while its pieces take less than this time.
const PROMPT: Duration = Duration::from_secs(1);
/// After this time, another source may be asked for the same piece.
const OVERDUE: Duration = Duration::from_secs(8);
/// A source that sends nothing for this time loses its requests.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The origin withholds a piece for this time, in which its receiver gets and offers it.
const WITHHELD: Duration = Duration::from_secs(5);
/// Time between two lists of offers for each piece in them, which limits them to 4 kB/s.
const ASK_INTERVAL_PER_PIECE: Duration = Duration::from_micros(30);
/// The same for each holder, which limits a node to eight lists a second.
const ASK_INTERVAL_PER_HOLDER: Duration = Duration::from_millis(125);
/// Maximum bytes that wait for the disk. Overflow: no further requests.
const UNWRITTEN_BYTES_MAX: usize = 2 * WINDOW_BYTES_MAX;
/// Maximum number of sources, of urgent pieces, and of remembered liars. Overflow: ignored.
const SET_MAX: usize = 32;

#[derive(Debug)]
pub(crate) struct PieceTransfer {
    app: OverlayId,
    manifest: Digest,
    origin: NodeId,
    /// Each piece, and whether it is on disk. The size of the index is 0 until it has arrived.
    pieces: Vec<(Piece, bool)>,
    pub(crate) missing: usize,
    pub(crate) bytes: u64,
    pub(crate) last_progress: Time,
    sources: BTreeMap<NodeId, PieceSource>,
    liars: BTreeSet<NodeId>,
    urgent: BTreeSet<usize>,
    /// Verified pieces on their way to the disk, and their times of arrival.
    unwritten: BTreeMap<usize, Time>,
    /// At the origin: recently requested pieces, and when.
    withheld: BTreeMap<usize, Time>,
}

#[derive(Debug, Default)]
struct PieceSource {
    offers: Bytes,
    /// The numbers that have not been examined since the last offers, modulo the number of pieces.
    unseen: std::ops::Range<usize>,
    /// The time and the received bytes of each request.
    requests: BTreeMap<usize, (Time, Vec<u8>)>,
    window_bytes: usize,
    next_ask: Time,
    /// When it last sent a part or had nothing to send.
    last_part: Time,
    /// Whether its last request was refused or took too long. Its offers then spare the origin
    /// nothing.
    is_failing: bool,
}

impl PieceTransfer {
    pub(crate) const fn new(now: Time, app: OverlayId, manifest: Digest, origin: NodeId) -> Self {
        Self {
            app,
            manifest,
            origin,
            pieces: Vec::new(),
            missing: 0,
            bytes: 0,
            last_progress: now,
            sources: BTreeMap::new(),
            liars: BTreeSet::new(),
            urgent: BTreeSet::new(),
            unwritten: BTreeMap::new(),
            withheld: BTreeMap::new(),
        }
    }

    pub(crate) fn set_inventory(&mut self, now: Time, pieces: Vec<(Piece, bool)>) {
        *self = Self {
            missing: pieces.iter().filter(|it| !it.1).count(),
            bytes: pieces
                .iter()
                .filter(|it| it.1)
                .map(|it| it.0.bytes as u64)
                .sum(),
            pieces,
            liars: std::mem::take(&mut self.liars),
            ..Self::new(now, self.app, self.manifest, self.origin)
        };
    }

    /// Asks the other holders for their offers, while pieces are missing.
    pub(crate) fn poll(&mut self, ctx: &mut SpreadCtx, holders: &[&Contact]) {
        let now = ctx.now;
        self.withheld.retain(|_, at| now - *at < WITHHELD);
        self.unwritten.retain(|_, at| now - *at < SILENCE_MAX);
        if self.missing == 0 {
            self.last_progress = now;
            return self.sources.clear();
        }
        self.sources.retain(|node, source| {
            source.expire(now);
            let is_listed = holders.iter().any(|it| it.id == *node);
            ctx.connected.contains(node) && (is_listed || !source.requests.is_empty())
        });
        let interval = ASK_INTERVAL_PER_PIECE * u32::try_from(self.pieces.len()).unwrap_or(0);
        let interval =
            interval + ASK_INTERVAL_PER_HOLDER * u32::try_from(holders.len()).unwrap_or(0);
        for holder in holders {
            let has_room = self.sources.len() < SET_MAX || self.sources.contains_key(&holder.id);
            if has_room && !self.liars.contains(&holder.id) && ctx.reach(holder) {
                let source = self.sources.entry(holder.id).or_default();
                if source.next_ask <= now {
                    source.next_ask = now + interval;
                    self.send(ctx, holder.id, TransferStep::Ask);
                }
            }
        }
    }

    pub(crate) fn on_step(&mut self, ctx: &mut SpreadCtx, from: NodeId, step: TransferStep) {
        match (step, self.sources.get_mut(&from)) {
            (TransferStep::Ask, _) => {
                let mut offers = vec![0_u8; self.pieces.len().div_ceil(8)];
                for number in (0..self.pieces.len()).filter(|&it| self.is_offered(it)) {
                    offers[number / 8] |= 1 << (number % 8);
                }
                self.send(ctx, from, TransferStep::Offers(offers.into()));
            }
            (TransferStep::Get(number), _) => {
                if !self.is_offered(number) || !ctx.admit_receiver(from) {
                    return self.send(ctx, from, TransferStep::Lacks(number));
                }
                if ctx.me.id == self.origin {
                    self.withheld.insert(number, ctx.now);
                }
                ctx.emit(Event::Read(
                    from,
                    self.piece_ref(number),
                    self.pieces[number].0.digest,
                ));
            }
            (TransferStep::Offers(offers), Some(source)) => {
                // Nodes begin at different pieces, so that each has something to pass on.
                let first = ctx.rng.random_range(0..=self.pieces.len());
                source.offers = offers;
                source.unseen = first..first + self.pieces.len();
                self.request(ctx, from);
            }
            (TransferStep::Lacks(number), Some(source)) => {
                source.requests.remove(&number);
                source.is_failing = true;
                // The origin has sent this piece to another node, but may have further ones.
                if from == self.origin && self.urgent.is_empty() {
                    self.request(ctx, from);
                }
            }
            (TransferStep::Part(number, offset, part), Some(source)) => {
                let piece = source.on_part(ctx.now, number, offset, &part);
                if part.len() == PART_BYTES {
                    self.last_progress = ctx.now;
                }
                if let Some(piece) = piece {
                    self.on_piece(ctx, from, number, piece);
                }
            }
            (_, None) => {}
        }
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
        self.unwritten.remove(&number);
        self.urgent.remove(&number);
        if let Some((piece, is_stored @ false)) = self.pieces.get_mut(number) {
            *is_stored = true;
            self.missing -= 1;
            self.bytes += piece.bytes as u64;
            self.last_progress = ctx.now;
        }
        self.request_from_all(ctx);
    }

    pub(crate) fn need(&mut self, ctx: &mut SpreadCtx, digest: Digest) {
        let Some(number) = self.pieces.iter().position(|it| it.0.digest == digest) else {
            return;
        };
        if let (piece, is_stored @ true) = &mut self.pieces[number] {
            *is_stored = false;
            self.missing += 1;
            self.bytes -= piece.bytes as u64;
        }
        if self.urgent.len() < SET_MAX {
            self.urgent.insert(number);
        }
        self.request_from_all(ctx);
    }

    fn on_piece(&mut self, ctx: &mut SpreadCtx, from: NodeId, number: usize, bytes: Vec<u8>) {
        let (piece, is_stored) = self.pieces[number];
        if Digest::of(&bytes) != piece.digest {
            ctx.outputs
                .push_back(Output::Penalise(from, Offence::Forged));
        } else if number == 0 || bytes.len() == piece.bytes {
            if !is_stored && self.unwritten.insert(number, ctx.now).is_none() {
                ctx.emit(Event::Write(self.piece_ref(number), bytes.into()));
            }
            return self.request(ctx, from);
        }
        // A wrong size is the manifest's fault, but would exceed the room on disk.
        self.sources.remove(&from);
        if self.liars.len() < SET_MAX {
            self.liars.insert(from);
        }
    }

    fn request_from_all(&mut self, ctx: &mut SpreadCtx) {
        for node in self.sources.keys().copied().collect::<Vec<_>>() {
            self.request(ctx, node);
        }
    }

    /// Fills the window of a source.
    fn request(&mut self, ctx: &mut SpreadCtx, node: NodeId) {
        let Some(mut source) = self.sources.remove(&node) else {
            return;
        };
        let mut requested = self.cost(source.requests.keys());
        let is_disk_ready = self.cost(self.unwritten.keys()) < UNWRITTEN_BYTES_MAX;
        let mut urgent = self.urgent.iter().copied();
        while is_disk_ready && requested < source.window_bytes.max(PIECE_BYTES) {
            let Some(next) = urgent.next().or_else(|| source.unseen.next()) else {
                break;
            };
            let number = next % self.pieces.len();
            let is_new = source.has(number) && !source.requests.contains_key(&number);
            if is_new && self.is_wanted(ctx.now, node, number) {
                if source.requests.is_empty() {
                    source.last_part = ctx.now;
                }
                source.requests.insert(number, (ctx.now, Vec::new()));
                requested += self.cost([&number]);
                self.send(ctx, node, TransferStep::Get(number));
            }
        }
        self.sources.insert(node, source);
    }

    fn is_wanted(&self, now: Time, from: NodeId, number: usize) -> bool {
        let patience = if self.urgent.contains(&number) {
            PROMPT
        } else {
            OVERDUE
        };
        !self.pieces[number].1
            && !self.unwritten.contains_key(&number)
            && !self.sources.values().any(|other| {
                other
                    .requests
                    .get(&number)
                    .is_some_and(|it| now - it.0 < patience)
                    || from == self.origin && other.has(number) && !other.is_failing
            })
    }

    fn is_offered(&self, number: usize) -> bool {
        self.pieces.get(number).is_some_and(|it| it.1) && !self.withheld.contains_key(&number)
    }

    fn cost<'a>(&self, numbers: impl IntoIterator<Item = &'a usize>) -> usize {
        numbers
            .into_iter()
            .map(|&it| self.pieces[it].0.bytes.max(REQUEST_BYTES_MIN))
            .sum()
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

impl PieceSource {
    fn has(&self, number: usize) -> bool {
        self.offers
            .get(number / 8)
            .is_some_and(|byte| byte & (1 << (number % 8)) != 0)
    }

    fn expire(&mut self, now: Time) {
        self.is_failing |= self.requests.values().any(|it| now - it.0 > OVERDUE);
        if !self.requests.is_empty() && now - self.last_part > SILENCE_MAX {
            // The pause lets the other sources take its pieces.
            *self = Self {
                next_ask: now + PROMPT,
                is_failing: true,
                ..Self::default()
            };
        }
    }

    /// Adds a part to its request, and returns the piece after the last one.
    fn on_part(&mut self, now: Time, number: usize, offset: usize, part: &[u8]) -> Option<Vec<u8>> {
        let (requested, mut bytes) = self.requests.remove(&number)?;
        // A part was lost. The piece is requested again after the next offers.
        if offset != bytes.len() {
            self.is_failing = true;
            return None;
        }
        self.last_part = now;
        bytes.extend_from_slice(part);
        if part.len() == PART_BYTES && bytes.len() <= PIECE_BYTES {
            self.requests.insert(number, (requested, bytes));
            return None;
        }
        let step = bytes.len().max(REQUEST_BYTES_MIN);
        self.is_failing = now - requested > OVERDUE;
        self.window_bytes = if now - requested < PROMPT {
            (self.window_bytes + step).min(WINDOW_BYTES_MAX)
        } else {
            self.window_bytes.saturating_sub(step)
        };
        Some(bytes)
    }
}
