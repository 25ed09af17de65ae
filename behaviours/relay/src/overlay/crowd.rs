//! An overlay's part in its crowd: when it has partners, and which flow each piece belongs to.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::Time;
use opus_crowd::{Message, PartnerStep, PieceId};
use opus_model::Class;

use super::{
    OpenOverlay, STREAMS,
    dispatch::existing_flow,
    flows::{Flow, SourceFlows},
};
use crate::{
    bulk::{
        disk::DiskResult,
        partners::Partners,
        piece::{self, SEQ_END},
    },
    command::{CrowdCommand, Event, FrameResult},
    complete::file::{FileNote, FileStatus, PieceWrite},
    context::{Ctx, Timer},
    flow::{FlowId, FlowRef},
    header::{BODY_BYTES, Header, SIGNATURE_BYTES},
    peer::PeerIndex,
    signature::is_piece_of,
    timed::pieces::PieceRoutes,
};

/// Pieces of one partner whose reads from the disk start together.
const READ_AHEAD: usize = 4;

impl OpenOverlay {
    pub(crate) fn on_crowd_command(&mut self, ctx: &mut Ctx<'_>, command: CrowdCommand) {
        let now = ctx.now;
        match command {
            CrowdCommand::Candidates(mut candidates) => {
                candidates.retain(|candidate| !self.terms.revoked.contains(&candidate.contact.id));
                // A connected member needs no hole punch, which the crowd infers from a round trip.
                for candidate in candidates.iter_mut().filter(|known| known.rtt.is_none()) {
                    let link = ctx
                        .peers
                        .find(candidate.contact.id)
                        .map(|at| ctx.peers.get(at));
                    candidate.rtt = link.filter(|link| link.up).map(|_| Duration::MAX);
                }
                if let Some(crowd) = ctx.crowd() {
                    crowd.on_candidates(now, candidates);
                }
            }
            CrowdCommand::Lend { serves, limit } => {
                (self.terms.is_leaf, self.terms.limit) = (!serves, limit);
            }
            CrowdCommand::Revoked(nodes) => {
                if let Some(crowd) = ctx.crowd() {
                    for &node in &nodes {
                        crowd.expel(now, node);
                    }
                }
                self.terms.revoked = nodes;
            }
        }
        self.tend_crowd(ctx);
    }

    /// Handles a message from a member that has proved the key. Returns whether it is accepted.
    pub(crate) fn on_crowd_message(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        message: Message,
    ) -> bool {
        let link = ctx.peers.get(peer);
        let (now, from, is_local, rtt) = (ctx.now, link.id, link.line.is_none(), link.round_trip());
        let wait = link.line.as_ref().map(|line| line.control_wait());
        if self.terms.revoked.contains(&from) {
            return false;
        }
        if matches!(message.step, PartnerStep::Greeting { .. }) {
            self.ensure_crowd(ctx);
        }

        // A stream's flow may have no frame here yet.
        for note in &message.notes {
            if self.class != Class::Complete
                && let Some(at) = self.flow_of(ctx, note.flow)
            {
                self.join_stream(ctx, at);
            }
        }

        let Some(crowd) = ctx.crowd() else {
            return false;
        };
        if let Some(rtt) = rtt {
            crowd.set_rtt(from, rtt);
        }
        crowd.set_request_wait(from, wait.unwrap_or_default());
        crowd.on_message(now, from, is_local, message);
        self.review_windows(ctx);
        true
    }

    pub(crate) fn on_crowd_timer(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(partners) = ctx.partners.as_mut() {
            partners.on_timer(ctx.now);
        }
        self.tend_crowd(ctx);
        self.review_windows(ctx);
    }

    pub(crate) fn on_pack_timer(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        if let Some(Flow::Timed(flow)) = existing_flow(&mut self.streams, at) {
            flow.on_pack_timer(ctx);
        }
    }

    /// Verifies a piece from a partner, and passes it to its flow.
    pub(crate) fn on_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        peer: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
    ) -> FrameResult {
        let (now, from) = (ctx.now, ctx.peers.get(peer).id);
        let is_plausible = header.seq < 2 * SEQ_END && frame.len() >= BODY_BYTES + SIGNATURE_BYTES;
        if !is_plausible || !ctx.crowd().is_some_and(|crowd| crowd.is_partner(from)) {
            return FrameResult::Dropped;
        }
        if self.class != Class::Complete {
            self.join_stream(ctx, at);
        }

        let id = PieceId {
            flow: header.flow,
            number: header.seq,
        };
        if let Some(crowd) = ctx.crowd().filter(|crowd| !crowd.lacks(id)) {
            crowd.on_duplicate(now, from, id, piece::content(&frame).len());
            if let Some(flow) = existing_flow(&mut self.streams, at) {
                flow.stats_mut().duplicates += 1;
            }
            return FrameResult::Duplicate;
        }

        let Some(stream) = self.streams[at.stream as usize].as_mut() else {
            return FrameResult::Dropped;
        };
        let Some(key) = stream.public_key(ctx).copied() else {
            return FrameResult::Dropped;
        };
        if ctx.peers.get(peer).conduct.forgeries.tokens(now) < 1 {
            return FrameResult::Dropped;
        }
        if !is_piece_of(&key, &frame) {
            self.on_forged_piece(ctx, peer);
            return FrameResult::Forged;
        }

        if let Some(failover) = &mut self.failover {
            failover.on_frame(ctx);
        }
        match existing_flow(&mut self.streams, at) {
            Some(Flow::Complete(flow)) => {
                flow.on_piece(ctx, peer, header, frame, transit, &mut self.sinks)
            }
            Some(Flow::Timed(flow)) => {
                let mut routes = PieceRoutes {
                    key: &key,
                    sinks: &mut self.sinks,
                };
                flow.on_piece(ctx, peer, header, frame, transit, &mut routes)
            }
            None => FrameResult::Dropped,
        }
    }

    /// Writes the next piece for `peer`, and returns the time until which it is useful. `None`: no
    /// piece waits, or the disk has yet to supply it.
    pub(crate) fn write_piece(
        &mut self,
        ctx: &mut Ctx<'_>,
        peer: PeerIndex,
        out: &mut BytesMut,
    ) -> Option<Time> {
        let to = ctx.peers.get(peer).id;
        loop {
            let next: Vec<PieceId> = ctx.crowd()?.uploads(to).take(READ_AHEAD).collect();
            let id = *next.first()?;
            let at = self.flow_of(ctx, id.flow);
            let written = match at.and_then(|at| existing_flow(&mut self.streams, at)) {
                Some(Flow::Complete(flow)) => {
                    for ahead in next.iter().filter(|ahead| ahead.flow == id.flow) {
                        flow.load(ctx, ahead.number);
                    }
                    flow.write_piece(ctx, peer, id.number, out)
                }
                Some(Flow::Timed(flow)) => flow.write_piece(ctx, peer, id.number, out),
                None => PieceWrite::Gone,
            };

            match written {
                PieceWrite::Written { bytes, expires } => {
                    ctx.crowd()?.on_uploaded(to, id, Some(bytes));
                    return Some(expires);
                }
                PieceWrite::Loading => return None,
                PieceWrite::Gone => ctx.crowd()?.on_uploaded(to, id, None),
            }
        }
    }

    /// See [`crate::Forward::begin_file`].
    pub(crate) fn begin_file(&mut self, ctx: &mut Ctx<'_>, id: FlowId, bytes: u64) {
        let at = self
            .own_at(id)
            .filter(|at| usize::from(at.stream) < STREAMS);
        if let Some(Flow::Complete(flow)) = at.and_then(|at| self.flow(ctx, at)) {
            flow.begin_file(ctx, bytes);
            self.tend_crowd(ctx);
        }
    }

    /// See [`crate::Forward::await_receivers`].
    pub(crate) fn await_receivers(
        &mut self,
        ctx: &mut Ctx<'_>,
        id: FlowId,
        count: usize,
        wait: Duration,
    ) {
        if let Some(Flow::Complete(flow)) = self.own_at(id).and_then(|at| self.flow(ctx, at)) {
            flow.await_receivers(count, ctx.now + wait);
        }
    }

    /// Handles the note on a file from the upstream neighbour `peer`.
    pub(crate) fn on_file_note(
        &mut self,
        ctx: &mut Ctx<'_>,
        at: FlowRef,
        peer: PeerIndex,
        note: &FileNote,
    ) -> FrameResult {
        let stream = usize::from(at.stream);
        if stream >= STREAMS || !self.is_upstream(ctx.now, stream, peer) {
            return FrameResult::Dropped;
        }
        let Some(Flow::Complete(flow)) = self.flow(ctx, at) else {
            return FrameResult::Dropped;
        };

        if flow.on_file_note(ctx, peer, note) {
            self.tend_crowd(ctx);
        }
        FrameResult::Accepted
    }

    pub(crate) fn on_disk(&mut self, ctx: &mut Ctx<'_>, at: FlowRef, result: DiskResult) {
        let is_read = matches!(result, DiskResult::Read { .. });
        if let Some(Flow::Complete(flow)) = existing_flow(&mut self.streams, at) {
            flow.on_disk(ctx, result, &mut self.sinks);
        }

        if let Some(partners) = ctx.partners.take_if(|_| is_read) {
            partners.wake_uploads(ctx);
            *ctx.partners = Some(partners);
        }
    }

    pub(crate) fn files(&self) -> impl Iterator<Item = (FlowId, FileStatus)> {
        self.flows().filter_map(|flow| match flow {
            Flow::Complete(flow) => flow.file_status(),
            Flow::Timed(_) => None,
        })
    }

    /// Whether frames have lately travelled as pieces.
    pub(crate) fn has_pieces(&self) -> bool {
        self.flows().any(|flow| match flow {
            Flow::Complete(flow) => flow.has_pieces(),
            Flow::Timed(flow) => flow.has_pieces(),
        })
    }

    /// Gives the overlay partners while it has bulk, and takes them away afterwards.
    pub(crate) fn tend_crowd(&mut self, ctx: &mut Ctx<'_>) {
        let is_sending = |stream: &SourceFlows| stream.retired.is_none();
        let has_stream = self.has_piece_streams() && self.streams.iter().flatten().any(is_sending);
        let (mut is_active, mut is_seeking) = (has_stream, has_stream);
        for flow in self.flows().filter(|_| self.class == Class::Complete) {
            if let Flow::Complete(flow) = flow {
                is_active |= flow.has_pieces();
                is_seeking |= flow.needs_partners();
            }
        }

        if is_active {
            self.ensure_crowd(ctx);
            self.open_crowd_flows(ctx);
        }
        let neighbours = self
            .edges
            .neighbours
            .iter()
            .map(|&peer| ctx.peers.get(peer).id);
        let neighbours = neighbours.filter(|peer| !self.terms.revoked.contains(peer));
        let Some(partners) = ctx.partners.as_mut() else {
            return;
        };

        let crowd = &mut partners.crowd;
        crowd.set_serving(!self.terms.is_leaf);
        // The meter lets payload use about four fifths of a limit.
        let allowed = self.terms.limit.map_or(u64::MAX, |limit| limit / 5 * 4);
        crowd.set_rate(ctx.line.piece_rate.min(allowed));
        if is_active {
            crowd.set_neighbours(ctx.now, neighbours);
            crowd.set_seeking(ctx.now, is_seeking);
        } else if partners.is_active {
            crowd.disband(ctx.now);
        }
        partners.is_active = is_active;
    }

    /// Ends all partnerships, because the overlay closes.
    pub(super) fn close_crowd(&mut self, ctx: &mut Ctx<'_>) {
        if let Some(mut partners) = ctx.partners.take() {
            partners.crowd.disband(ctx.now);
            partners.drain(ctx);
            ctx.timers.clear(Timer::Crowd(self.slot));
        }
    }

    /// The number of partners that get a copy of each piece of a local stream.
    pub(super) fn dealt_copies(&self, ctx: &Ctx<'_>) -> usize {
        if !self.has_piece_streams() || !ctx.config.keys.can_sign() || ctx.partners.is_none() {
            return 0;
        }
        self.policy.piece_copies.into()
    }

    const fn has_piece_streams(&self) -> bool {
        self.policy.piece_copies > 0 && self.policy.has_failover
    }

    fn ensure_crowd(&mut self, ctx: &mut Ctx<'_>) {
        if ctx.partners.is_none() {
            let partners = Partners::new(ctx.now, ctx.me, self.id, self.slot, self.class);
            *ctx.partners = Some(Box::new(partners));
            self.tend_crowd(ctx);
        }
    }

    /// Tells the crowd of the files, and of flow 0 of each sender before its first piece.
    fn open_crowd_flows(&mut self, ctx: &mut Ctx<'_>) {
        for slot in 0..self.streams.len() {
            let Some(stream) = &mut self.streams[slot] else {
                continue;
            };
            for flow in stream.flows.iter_mut().flatten() {
                if let Flow::Complete(flow) = flow {
                    flow.sync_crowd(ctx);
                }
            }

            if self.class != Class::Complete && stream.retired.is_none() {
                let stream = u8::try_from(slot).expect("slots are far below 256");
                self.join_stream(
                    ctx,
                    FlowRef {
                        stream,
                        ..self.at(0)
                    },
                );
            }
        }
    }

    pub(super) fn join_stream(&mut self, ctx: &mut Ctx<'_>, at: FlowRef) {
        let node = self.streams[at.stream as usize]
            .as_ref()
            .map(|stream| stream.node);
        if let (Some(node), Some(Flow::Timed(flow))) = (node, self.flow(ctx, at)) {
            flow.join_crowd(ctx, node);
        }
    }

    /// Lets a blocked source of a file continue once its pieces are dealt.
    fn review_windows(&mut self, ctx: &mut Ctx<'_>) {
        self.each_complete(|flow, _| flow.review_file_window(ctx));
    }

    fn on_forged_piece(&mut self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        let (now, link) = (ctx.now, ctx.peers.get_mut(peer));
        link.conduct.forgeries.overdraw(now, 1);
        let (overlay, peer) = (self.id, link.id);

        self.signatures.forged += 1;
        ctx.out.emit(Event::Forged { overlay, peer });
        if let Some(crowd) = ctx.crowd() {
            crowd.expel(now, peer);
        }
    }

    fn flows(&self) -> impl Iterator<Item = &Flow> {
        let streams = self.streams.iter().flatten();
        streams.flat_map(|stream| stream.flows.iter().flatten())
    }

    /// The index of this overlay's flow with `tag`.
    fn flow_of(&self, ctx: &Ctx<'_>, tag: u64) -> Option<FlowRef> {
        ctx.tags
            .get(&tag)
            .copied()
            .filter(|at| at.overlay == self.slot)
    }
}
