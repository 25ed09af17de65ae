//! The pieces of a stream at this node: keeps them for the partners until their deadline, rebuilds
//! a missing one from parity, and unpacks them in order.

use std::{collections::BTreeMap, time::Duration};

use bytes::{Bytes, BytesMut};
use ed25519_dalek::VerifyingKey;
use opus_core::NodeId;
use opus_crowd::{PieceId, StoredPiece};

use super::{
    Timed,
    held::{HeldPiece, LIFETIME_MAX, StreamPieces, published},
    packer::{self, GROUP_MAX, Packed, Packer},
    reorder::OrderedFrame,
};
use crate::{
    bulk::piece::{self, SEQ_END},
    command::FrameResult,
    complete::file::PieceWrite,
    config,
    context::{Ctx, Timer},
    dedup::DedupResult,
    header::{
        BODY_BYTES, FLAG_PARITY, FLAG_PIECE, Header, Hop, LEFT_UNIT_US, MARK_BYTES, PAYLOAD_MAX,
        SEAL_BYTES, SIGNATURE_BYTES, rewrite, sealed,
    },
    peer::PeerIndex,
    queue::{Queued, left_units},
    signature::is_piece_of,
    sink::LocalSink,
    source::data_header,
};

/// Maximum pieces and bytes that one flow keeps. Overflow: the oldest is dropped.
const PIECES_MAX: usize = 2_048;
const BYTES_MAX: usize = 32 << 20;

/// Where the frames of a piece go, and the key that a rebuilt piece must match.
#[derive(Debug)]
pub(crate) struct PieceRoutes<'a> {
    pub(crate) key: &'a VerifyingKey,
    pub(crate) sinks: &'a mut [LocalSink],
}

impl Timed {
    /// Starts to fetch this flow's pieces, which `node` signs. Repeating this is harmless.
    pub(crate) fn join_crowd(&mut self, ctx: &mut Ctx<'_>, node: NodeId) {
        let now = ctx.now;
        let Some(crowd) = ctx.crowd() else { return };

        crowd.open_flow(now, self.name.tag, node);
        self.pieces.get_or_insert_with(|| {
            Box::new(StreamPieces {
                held: BTreeMap::new(),
                bytes: 0,
                next: 0,
                joined: crowd.joined(),
                packer: None,
                copies: 0,
            })
        });
    }

    /// Whether frames have lately travelled as pieces.
    pub(crate) fn has_pieces(&self) -> bool {
        self.pieces
            .as_ref()
            .is_some_and(|pieces| !pieces.held.is_empty())
    }

    /// At the source: sets the partners that get each further frame. With 0, the tree does.
    pub(crate) fn set_dealt_copies(&mut self, ctx: &mut Ctx<'_>, copies: usize) {
        if copies == 0 {
            self.close_piece(ctx);
        }
        if let Some(pieces) = &mut self.pieces {
            pieces.copies = copies;
        }
    }

    /// At the source: adds a frame to the open piece. Returns `false` if it is not dealt.
    pub(super) fn pack(&mut self, ctx: &mut Ctx<'_>, header: &Header, content: &[u8]) -> bool {
        let pieces = self.pieces.as_mut();
        let Some(pieces) = pieces.filter(|pieces| pieces.copies > 0 && header.seq < SEQ_END) else {
            return false;
        };

        if pieces
            .packer
            .get_or_insert_with(|| Packer::new(header.seq))
            .overflows(content.len())
        {
            self.close_piece(ctx);
        }
        if self
            .packer()
            .is_some_and(|packer| packer.add(ctx.now, header, content))
        {
            self.close_piece(ctx);
        }
        self.arm_packer(ctx);
        true
    }

    /// At the source: closes the piece or the group that has waited long enough.
    pub(crate) fn on_pack_timer(&mut self, ctx: &mut Ctx<'_>) {
        let Some(packer) = self.packer() else { return };
        if packer.deadline().is_some_and(|at| at <= ctx.now) {
            if packer.is_open_due(ctx.now) {
                self.close_piece(ctx);
            }
            self.close_group(ctx);
        }
        self.arm_packer(ctx);
    }

    /// Handles a verified piece that this node lacks.
    pub(crate) fn on_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        from: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
        routes: &mut PieceRoutes<'_>,
    ) -> FrameResult {
        let (now, from) = (ctx.now, ctx.peers.get(from).id);
        let left = Duration::from_micros(u64::from(header.left) * LEFT_UNIT_US);
        let expires = now + self.clamp(left).saturating_sub(transit);
        if expires <= now {
            let id = self.piece_id(header.seq);
            if let Some(crowd) = ctx.crowd() {
                crowd.on_useless(now, from, id);
            }
            return FrameResult::Late;
        }

        // The time left is not signed. A partner that understates it must not make this node give
        // up on earlier pieces, so no piece counts as older than those.
        let earlier = self.pieces.as_ref().and_then(|pieces| {
            let (_, earlier) = pieces.held.range(..header.seq).next_back()?;
            Some(earlier.expires)
        });
        let piece = HeldPiece {
            frame,
            expires: expires.max(earlier.unwrap_or(expires)),
            is_parity: header.flags & FLAG_PARITY != 0,
        };
        self.accept(ctx, Some(from), header.seq, piece);
        self.rebuild(ctx, header.seq, routes.key);
        self.unpack(ctx, routes.sinks);
        FrameResult::Accepted
    }

    /// Writes piece `number` for `peer`, unless it would be late.
    pub(crate) fn write_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        number: u64,
        out: &mut BytesMut,
    ) -> PieceWrite {
        let link = ctx.peers.get_mut(peer);
        let piece = self
            .pieces
            .as_ref()
            .and_then(|pieces| pieces.held.get(&number));
        let Some(piece) = piece.filter(|piece| ctx.now + link.delay.one_way < piece.expires) else {
            return PieceWrite::Gone;
        };

        let hop = Hop {
            seq: link.sender.next_hop(),
            clock_us: ctx.now.0,
            left: left_units(ctx.now, piece.expires),
            limit: config::HOPS_MAX,
            flags: link.sender.hop_flags(),
        };
        out.extend_from_slice(&rewrite(&piece.frame, hop));
        out.extend_from_slice(&piece.frame[BODY_BYTES..]);
        self.stats.copies += 1;
        PieceWrite::Written {
            bytes: piece::content(&piece.frame).len(),
            expires: piece.expires,
        }
    }

    /// Gives up on overdue pieces, and drops the expired ones. Returns whether any remain.
    pub(super) fn tick_pieces(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) -> bool {
        self.unpack(ctx, sinks);

        let unused = self.deadline.saturating_sub(LIFETIME_MAX);
        let held = self.pieces.iter().flat_map(|pieces| &pieces.held);
        let expired = held.take_while(|(_, piece)| piece.expires <= ctx.now + unused);
        if let Some((&last, _)) = expired.last() {
            self.drop_pieces(ctx, last + 1);
        }
        self.has_pieces()
    }

    pub(super) fn close_pieces(&mut self, ctx: &mut Ctx<'_>) {
        ctx.timers.clear(Timer::Pack(self.name.at));
        if let Some(pieces) = self.pieces.take() {
            *ctx.ring_bytes -= pieces.bytes;
            if let Some(crowd) = ctx.crowd() {
                crowd.close_flow(self.name.tag);
            }
        }
    }

    fn close_piece(&mut self, ctx: &mut Ctx<'_>) {
        let Some(packed) = self.packer().and_then(Packer::close) else {
            return;
        };
        let (now, copies) = (
            ctx.now,
            self.pieces.as_ref().map_or(0, |pieces| pieces.copies),
        );
        let Some((number, piece)) = self.sign(ctx, &packed, 0) else {
            return;
        };

        let is_full = self
            .packer()
            .is_some_and(|packer| packer.protect(now, &piece.frame));
        let stored = self.stored(number, &piece);
        self.publish(ctx, number, piece);
        if let Some(crowd) = ctx.crowd() {
            crowd.publish(now, stored, copies);
        }
        if is_full {
            self.close_group(ctx);
        }
    }

    fn close_group(&mut self, ctx: &mut Ctx<'_>) {
        let packed = self.packer().and_then(Packer::take_parity);
        let Some((number, piece)) = packed.and_then(|packed| self.sign(ctx, &packed, FLAG_PARITY))
        else {
            return;
        };

        let (now, stored) = (ctx.now, self.stored(number, &piece));
        if let (Some(crowd), Some(group)) = (ctx.crowd(), piece.group(number))
            && crowd.publish_parity(now, stored, group.count)
        {
            self.publish(ctx, number, piece);
        }
    }

    /// Signs `packed` as the source's next piece.
    fn sign(&mut self, ctx: &Ctx<'_>, packed: &Packed, flags: u16) -> Option<(u64, HeldPiece)> {
        let number = self.packer()?.next_number;
        let header = data_header(&self.name, number, 0, flags, 0);
        let piece = HeldPiece {
            frame: piece::build(&ctx.config.keys, &header, &packed.content),
            expires: packed.sent + self.deadline,
            is_parity: flags == FLAG_PARITY,
        };
        Some((number, piece))
    }

    fn publish(&mut self, ctx: &mut Ctx<'_>, number: u64, piece: HeldPiece) {
        self.hold(ctx, number, piece);
        if let Some(pieces) = &mut self.pieces {
            pieces.next = number + 1;
        }
        if let Some(packer) = self.packer() {
            packer.next_number = number + 1;
        }
    }

    fn accept(&mut self, ctx: &mut Ctx<'_>, from: Option<NodeId>, number: u64, piece: HeldPiece) {
        let (now, stored) = (ctx.now, self.stored(number, &piece));
        if let Some(crowd) = ctx.crowd() {
            if let Some(group) = piece.group(number) {
                crowd.on_parity(self.name.tag, group);
            }
            crowd.on_piece(now, from, stored);
        }
        self.hold(ctx, number, piece);
    }

    fn hold(&mut self, ctx: &mut Ctx<'_>, number: u64, mut piece: HeldPiece) {
        let Some(pieces) = &mut self.pieces else {
            return;
        };

        // A small piece would keep a whole read buffer alive.
        if piece.frame.len() < PAYLOAD_MAX / 2 {
            piece.frame = Bytes::copy_from_slice(&piece.frame);
        }
        let before = pieces.bytes;
        pieces.bytes += piece.frame.len();
        pieces.bytes -= pieces
            .held
            .insert(number, piece)
            .map_or(0, |old| old.frame.len());
        *ctx.ring_bytes = *ctx.ring_bytes + pieces.bytes - before;
        ctx.arm_tick();

        while let Some(pieces) = &self.pieces
            && let Some((&oldest, _)) = pieces.held.first_key_value()
            && (pieces.held.len() > PIECES_MAX
                || pieces.bytes > BYTES_MAX
                || (pieces.held.len() > 2 * GROUP_MAX
                    && *ctx.ring_bytes > ctx.config.buffers.total_bytes))
        {
            self.drop_pieces(ctx, oldest + 1);
        }
    }

    /// Drops the pieces before `end`, and stops wanting them.
    fn drop_pieces(&mut self, ctx: &mut Ctx<'_>, end: u64) {
        let Some(pieces) = &mut self.pieces else {
            return;
        };

        let kept = pieces.held.split_off(&end);
        let dropped = std::mem::replace(&mut pieces.held, kept);
        let bytes: usize = dropped.values().map(|piece| piece.frame.len()).sum();
        pieces.bytes -= bytes;
        *ctx.ring_bytes -= bytes;
        pieces.next = pieces.next.max(end);

        let now = ctx.now;
        if let Some(crowd) = ctx.crowd() {
            crowd.want(now, self.name.tag, pieces.next..u64::MAX);
            crowd.forget(self.name.tag, &(0..end));
        }
    }

    /// Rebuilds the one missing piece of the group of piece `number`, if its parity is here.
    fn rebuild(&mut self, ctx: &mut Ctx<'_>, number: u64, key: &VerifyingKey) -> Option<()> {
        let pieces = self.pieces.as_ref()?;
        let mut later = pieces.held.range(number..=number + GROUP_MAX as u64);
        let (&end, parity) = later.find(|(_, piece)| piece.is_parity)?;
        let (content, group) = (piece::content(&parity.frame), parity.group(end)?.data());

        let mut missing = group
            .clone()
            .filter(|number| !pieces.held.contains_key(number));
        let number = missing.next().filter(|&number| number >= pieces.next)?;
        if missing.next().is_some() {
            return None;
        }

        let (mut sum, mut expires) = (content.to_vec(), parity.expires);
        for (_, piece) in pieces.held.range(group) {
            packer::fold(&mut sum, &piece.frame);
            expires = expires.min(piece.expires);
        }
        let head = data_header(&self.name, number, 0, FLAG_PIECE, 0).write(0);
        let frame = Bytes::from([&head[4..], packer::remainder(&sum)?].concat());

        is_piece_of(key, &frame).then(|| {
            self.stats.repaired += 1;
            let piece = HeldPiece {
                frame,
                expires,
                is_parity: false,
            };
            self.accept(ctx, None, number, piece);
        })
    }

    /// Passes on the frames of all pieces that are next in order, or have waited long enough.
    fn unpack(&mut self, ctx: &mut Ctx<'_>, sinks: &mut [LocalSink]) {
        let now = ctx.now;
        while let Some(pieces) = &mut self.pieces
            && let Some((number, missed)) = pieces.next_ready(now, self.deadline)
        {
            pieces.next = number + 1;
            let piece = &pieces.held[&number];
            let (frame, expires) = (piece.frame.clone(), piece.expires);
            if let Some(crowd) = ctx.crowd() {
                crowd.on_missed(missed);
                crowd.want(now, self.name.tag, number + 1..u64::MAX);
            }

            let records = packer::records(piece::content(&frame));
            let content_max = PAYLOAD_MAX + MARK_BYTES + SEAL_BYTES + ctx.policy.trailer_bytes();
            let is_valid = |bytes| (ctx.policy.trailer_bytes()..=content_max).contains(&bytes);
            for record in records
                .filter(|record| is_valid(record.content.len()))
                .collect::<Vec<_>>()
            {
                let flags = record.flags & !FLAG_PIECE;
                let header = data_header(&self.name, record.seq, 0, flags, record.ms);
                let frame = sealed(&ctx.keys.current, &header, record.content);
                let item = Queued {
                    is_dealt: true,
                    ..Queued::new(now, frame, expires, config::HOPS_MAX)
                };
                self.on_unpacked(ctx, record.seq, item, sinks);
            }
        }
    }

    /// Passes a frame to the sinks.
    fn on_unpacked(&mut self, ctx: &mut Ctx<'_>, seq: u64, item: Queued, sinks: &mut [LocalSink]) {
        if self.source.next().is_some() || self.window.mark(seq) != DedupResult::First {
            self.stats.duplicates += 1;
            return;
        }
        self.stats.bytes += (item.frame.len() - BODY_BYTES) as u64;
        self.stats.frames += 1;

        let age = self.deadline.saturating_sub(item.expires - ctx.now);
        self.keep(ctx, seq, &item.frame, age, sinks);

        if !sinks.is_empty() {
            let frame = OrderedFrame {
                seq,
                frame: Some(item.frame.clone()),
                deadline: item.expires,
                has_waited: true,
            };
            self.arrange(ctx, frame, sinks);
        }
        self.recent.keep(ctx, item, false);
    }

    fn arm_packer(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(at) = self.packer().and_then(|packer| packer.deadline()) {
            ctx.timers.set(Timer::Pack(self.name.at), at);
        }
    }

    fn packer(&mut self) -> Option<&mut Packer> {
        self.pieces.as_mut()?.packer.as_mut()
    }

    fn stored(&self, number: u64, piece: &HeldPiece) -> StoredPiece {
        StoredPiece {
            id: self.piece_id(number),
            bytes: piece.frame.len() - BODY_BYTES - SIGNATURE_BYTES,
            published: published(piece, self.deadline),
        }
    }

    const fn piece_id(&self, number: u64) -> PieceId {
        PieceId {
            flow: self.name.tag,
            number,
        }
    }
}
