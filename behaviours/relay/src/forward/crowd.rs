//! Connects the overlays' crowds to the links and to the driver's disk.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Offence, OverlayId, Time};
use opus_crowd::{Crowd, CrowdStatus, Message, PartnerStep};

use super::Forward;
use crate::{
    bulk::{
        disk::{DiskJob, DiskResult},
        partners::{MESSAGE_SEQ, proof},
    },
    command::{CrowdCommand, FrameResult},
    complete::file::{FileNote, FileStatus},
    flow::FlowId,
    header::{BODY_BYTES, FrameKind, Header, TAG_FIELD},
    overlay::{OpenOverlay, failover::wire::EDGE_TAG},
    peer::{PeerIndex, PendingControl},
};

/// Maximum control frames in a link's queue when a stranger is refused. Overflow: it times out.
const CONTROL_MAX: usize = 64;

impl Forward {
    /// Makes the next frames of the local `flow`, up to the end of its stream, a file of `bytes`.
    /// It replaces a file that has not ended. No effect on timed flows and groups.
    pub fn begin_file(&mut self, now: Time, flow: FlowId, bytes: u64) {
        self.with(now, flow.overlay, |overlay, ctx| {
            overlay.begin_file(ctx, flow, bytes);
        });
    }

    /// The current file of each flow that has one.
    pub fn files(&self) -> Vec<(FlowId, FileStatus)> {
        let overlays = self.overlays.iter().flatten();
        overlays.flat_map(OpenOverlay::files).collect()
    }

    /// The current file of `flow`.
    pub fn file(&self, flow: FlowId) -> Option<FileStatus> {
        let slot = usize::from(*self.slots.get(&flow.overlay)?);
        let mut files = self.overlays[slot].as_ref()?.files();
        files.find_map(|(of, status)| (of == flow).then_some(status))
    }

    /// The partners in `overlay`; `None` unless it has carried pieces or is meant to.
    pub fn crowd(&self, overlay: OverlayId) -> Option<CrowdStatus> {
        self.crowd_at(*self.slots.get(&overlay)?).map(Crowd::status)
    }

    /// For each overlay in which pieces flow: the children, which fetch them and so cost the tree
    /// no upload.
    pub fn fetching_children(&self) -> BTreeMap<OverlayId, BTreeSet<NodeId>> {
        let overlays = self
            .overlays
            .iter()
            .flatten()
            .filter(|overlay| overlay.has_pieces());
        let with_children = overlays.map(|overlay| {
            let children = overlay
                .edges
                .children
                .iter()
                .map(|&child| self.peers.get(child).id);
            (overlay.id, children.collect())
        });
        with_children.collect()
    }

    /// Bytes of all pieces that were written for peers beyond the line.
    pub const fn piece_bytes(&self) -> u64 {
        self.piece_bytes
    }

    /// Sets the bytes that all spools together may occupy. Initially there is no room.
    pub fn set_disk_room(&mut self, bytes: u64) {
        self.out.disk.room = bytes;
    }

    /// The next job for the disk.
    pub fn poll_disk(&mut self) -> Option<DiskJob> {
        self.out.disk.jobs.pop_front()
    }

    /// Handles the outcome of a job.
    pub fn on_disk(&mut self, now: Time, result: DiskResult) {
        if let Some(at) = self.out.disk.owner(result.spool()) {
            self.with_slot(now, at.overlay, |overlay, ctx| {
                overlay.on_disk(ctx, at, result);
            });
        }
    }

    pub(super) fn on_crowd_command(&mut self, now: Time, id: OverlayId, command: CrowdCommand) {
        self.with(now, id, |overlay, ctx| {
            overlay.on_crowd_command(ctx, command);
        });
    }

    /// Tells the crowds that the channel to `at` has been replaced, has opened or has closed.
    pub(super) fn reconnect_crowds(&mut self, now: Time, peer: NodeId) {
        for slot in self.all_slots() {
            if self.crowd_at(slot).is_none() {
                continue;
            }
            self.with_slot(now, slot, |_, ctx| {
                let link = ctx.peers.find(peer).map(|at| ctx.peers.get(at));
                let is_local = link.filter(|link| link.up).map(|link| link.line.is_none());
                if let Some(crowd) = ctx.crowd() {
                    crowd.on_disconnected(now, peer);
                    is_local.inspect(|&is_local| crowd.on_connected(now, peer, is_local));
                }
            });
        }
    }

    /// Handles a message of a crowd or the note on a file; `None` for any other edge frame.
    pub(super) fn on_bulk_frame(
        &mut self,
        now: Time,
        peer: PeerIndex,
        header: &Header,
        frame: &Bytes,
    ) -> Option<FrameResult> {
        let (from, payload) = (self.peers.get(peer).id, &frame[BODY_BYTES..]);
        let result = match header.seq {
            MESSAGE_SEQ => payload.split_first_chunk().and_then(|(id, rest)| {
                let (id, message) = (
                    OverlayId(u64::from_le_bytes(*id)),
                    Message::decode(rest).ok()?,
                );
                Some(self.on_crowd_message(now, peer, id, message, &frame[TAG_FIELD]))
            }),
            FileNote::SEQ => {
                FileNote::decode(payload).map(|note| self.on_file_note(now, peer, &note))
            }
            _ => return None,
        };
        Some(result.unwrap_or_else(|| self.offence(from, Offence::Malformed)))
    }

    /// Handles a piece that spent `transit` on its last link.
    pub(super) fn on_piece(
        &mut self,
        now: Time,
        peer: PeerIndex,
        header: &Header,
        frame: Bytes,
        transit: Duration,
    ) -> FrameResult {
        let Some(&at) = self.tags.get(&header.flow) else {
            return FrameResult::Dropped;
        };
        let result = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_piece(ctx, at, peer, header, frame, transit)
        });
        result.unwrap_or(FrameResult::Dropped)
    }

    /// Writes the message that the crowd in `slot` has for `peer`.
    pub(super) fn write_crowd_message(
        &mut self,
        now: Time,
        slot: u16,
        peer: PeerIndex,
        out: &mut BytesMut,
    ) {
        let (me, to) = (self.me, self.peers.get(peer).id);
        let taken = self.with_slot(now, slot, |overlay, ctx| {
            let message = ctx.crowd()?.poll_message(now, to)?;
            Some((overlay.id, message, proof(&ctx.keys.current, me, to)))
        });
        if let Some((overlay, message, proof)) = taken.flatten() {
            let start = out.len() + 4;
            self.write_message(now, peer, overlay, &message, out);
            out[start..][TAG_FIELD].copy_from_slice(&proof);
        }
    }

    /// Writes `message` without a proof.
    pub(super) fn write_message(
        &mut self,
        now: Time,
        peer: PeerIndex,
        overlay: OverlayId,
        message: &Message,
        out: &mut BytesMut,
    ) {
        let mut payload = overlay.0.to_le_bytes().to_vec();
        message.encode(&mut payload);

        let sender = &mut self.peers.get_mut(peer).sender;
        let header = Header {
            seq: MESSAGE_SEQ,
            ..Header::control(now, sender.next_hop(), FrameKind::Top, EDGE_TAG)
        };
        let mut head = header.write(payload.len());
        head[17] = sender.hop_flags();
        out.extend_from_slice(&head);
        out.extend_from_slice(&payload);
    }

    /// Writes the next piece for `peer`, of a stream or else of a file. Returns the time until
    /// which it is useful, or `None` if no piece is ready.
    pub(super) fn write_piece(
        &mut self,
        now: Time,
        peer: PeerIndex,
        is_stream: bool,
        out: &mut BytesMut,
    ) -> Option<Time> {
        loop {
            let uploads = &mut self.peers.get_mut(peer).uploads;
            let index = uploads
                .iter()
                .position(|pending| pending.is_stream == is_stream)?;
            let pending = uploads.remove(index)?;

            let before = out.len();
            let written = self.with_slot(now, pending.slot, |overlay, ctx| {
                overlay.write_piece(ctx, peer, out)
            });
            let Some(expires) = written.flatten() else {
                continue;
            };

            let link = self.peers.get(peer);
            if link.line.is_some() {
                self.piece_bytes += (out.len() - before) as u64;
                if is_stream {
                    self.line.on_piece(now);
                }
            }
            let crowd = self.crowd_at(pending.slot);
            let has_more = crowd.is_some_and(|crowd| crowd.uploads(link.id).next().is_some());
            if has_more && !link.uploads.contains(&pending) {
                self.peers.get_mut(peer).uploads.push_back(pending);
            }
            return Some(expires);
        }
    }

    /// The flow tags of the pieces that leave next for `peer`, one for each overlay.
    pub(super) fn upload_tags(&self, peer: PeerIndex) -> impl Iterator<Item = u64> {
        let link = self.peers.get(peer);
        link.uploads.iter().filter_map(|pending| {
            let piece = self.crowd_at(pending.slot)?.uploads(link.id).next()?;
            Some(piece.flow)
        })
    }

    fn on_crowd_message(
        &mut self,
        now: Time,
        peer: PeerIndex,
        id: OverlayId,
        message: Message,
        stated_proof: &[u8],
    ) -> FrameResult {
        let (me, from, step) = (self.me, self.peers.get(peer).id, message.step);

        let accepted = self.with(now, id, |overlay, ctx| {
            let keys = [Some(ctx.keys.current), ctx.keys.former.map(|(key, _)| key)];
            let has_key = keys
                .iter()
                .flatten()
                .any(|key| proof(key, from, me) == stated_proof);
            (has_key || step == PartnerStep::Farewell)
                && overlay.on_crowd_message(ctx, peer, message)
        });
        if accepted == Some(true) {
            return FrameResult::Accepted;
        }

        let control = &mut self.peers.get_mut(peer).control;
        if matches!(step, PartnerStep::Greeting { .. }) && control.len() < CONTROL_MAX {
            control.push_back(PendingControl::Farewell(id));
            self.peers.wake(peer);
        }
        FrameResult::Dropped
    }

    fn on_file_note(&mut self, now: Time, peer: PeerIndex, note: &FileNote) -> FrameResult {
        let Some(&at) = self.tags.get(&note.flow) else {
            return FrameResult::Dropped;
        };
        let result = self.with_slot(now, at.overlay, |overlay, ctx| {
            overlay.on_file_note(ctx, at, peer, note)
        });
        result.unwrap_or(FrameResult::Dropped)
    }

    fn crowd_at(&self, slot: u16) -> Option<&Crowd> {
        let overlay = self.overlays.get(usize::from(slot))?.as_ref()?;
        overlay.partners.as_ref().map(|partners| &partners.crowd)
    }
}
