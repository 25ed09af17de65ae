//! The crowd of one overlay, and its hold on the table of neighbours.

use std::collections::BTreeMap;

use opus_core::{Contact, NodeId, OverlayId, Seed, Time};
use opus_crowd::{Bulk, Crowd, Output};
use opus_model::Class;

use crate::{
    command::Event,
    context::{Ctx, Timer},
    peer::{PeerIndex, PendingControl, PendingUpload},
};

/// The sequence number of the edge frames that carry [`opus_crowd::Message`]s. Their payload is the
/// overlay's id and the message, and their tag field proves that the sender has the overlay's key.
pub const MESSAGE_SEQ: u64 = u64::MAX - 3;

/// An overlay's crowd.
#[derive(Debug)]
pub(crate) struct Partners {
    pub(crate) crowd: Crowd,
    overlay: OverlayId,
    slot: u16,
    is_stream: bool,
    /// The members whose connection the crowd holds. Each counts as an edge.
    held: BTreeMap<NodeId, PeerIndex>,
    /// Whether the node takes part on its own initiative.
    pub(crate) is_active: bool,
    /// The deadline of the timer, if it is set.
    due: Option<Time>,
}

impl Partners {
    pub(crate) fn new(now: Time, me: NodeId, overlay: OverlayId, slot: u16, class: Class) -> Self {
        let bulk = match class {
            Class::Complete => Bulk::File,
            Class::Timed { deadline } => Bulk::Stream { deadline },
        };
        // The draws only have to differ between nodes, and need not be secret.
        let rng = Seed::from_entropy(me.0).derive("crowd", overlay.0).rng();
        Self {
            crowd: Crowd::new(now, me, bulk, rng),
            overlay,
            slot,
            is_stream: bulk != Bulk::File,
            held: BTreeMap::new(),
            is_active: false,
            due: None,
        }
    }

    /// Fires the crowd's timers.
    pub(crate) fn on_timer(&mut self, now: Time) {
        self.due = None;
        self.crowd.handle_timeout(now);
    }

    /// Carries out the crowd's requests, and sets its timer. `ctx` must not hold these partners.
    pub(crate) fn drain(&mut self, ctx: &mut Ctx<'_>) {
        let (overlay, slot) = (self.overlay, self.slot);
        while let Some(output) = self.crowd.poll_output() {
            match output {
                Output::Sample => ctx.out.emit(Event::Sample { overlay }),
                Output::Hold(contact) => self.hold(ctx, contact),
                Output::Release(peer) => self.release(ctx, peer),
                Output::Message(peer) => queue(ctx, peer, PendingControl::Crowd(slot)),
                Output::Farewell(peer) => queue(ctx, peer, PendingControl::Farewell(overlay)),
                Output::Upload(peer) => self.wake_upload(ctx, peer),
                Output::Shed(is_shed) => ctx.out.emit(Event::Shed { overlay, is_shed }),
            }
        }

        if let Some(at) = self.crowd.poll_timeout()
            && self.due.is_none_or(|due| at < due)
        {
            self.due = Some(at);
            ctx.timers.set(Timer::Crowd(slot), at);
        }
    }

    /// Lets every link with waiting pieces try again, since some have been read from the disk.
    pub(crate) fn wake_uploads(&self, ctx: &mut Ctx<'_>) {
        for &peer in self.held.keys() {
            if self.crowd.uploads(peer).next().is_some() {
                self.wake_upload(ctx, peer);
            }
        }
    }

    fn wake_upload(&self, ctx: &mut Ctx<'_>, peer: NodeId) {
        let Some(at) = ctx.peers.find(peer).filter(|&at| ctx.peers.get(at).up) else {
            return;
        };

        let pending = PendingUpload {
            slot: self.slot,
            is_stream: self.is_stream,
        };
        let uploads = &mut ctx.peers.get_mut(at).uploads;
        if !uploads.contains(&pending) {
            uploads.push_back(pending);
        }
        ctx.peers.wake(at);
    }

    fn hold(&mut self, ctx: &mut Ctx<'_>, contact: Contact) {
        let peer = contact.id;
        let Some(at) = ctx.peers.intern(peer, ctx.config) else {
            return;
        };

        if self.held.insert(peer, at).is_none() {
            ctx.peers.add_edge(at);
            let overlay = self.overlay;
            ctx.out.emit(Event::Hold { overlay, contact });
        }
        let link = ctx.peers.get(at);
        if link.up {
            self.crowd.on_connected(ctx.now, peer, link.line.is_none());
        }
    }

    fn release(&mut self, ctx: &mut Ctx<'_>, peer: NodeId) {
        if let Some(at) = self.held.remove(&peer) {
            ctx.peers.remove_edge(at);
            let overlay = self.overlay;
            ctx.out.emit(Event::Release { overlay, peer });
        }
    }
}

/// Queues a control frame for `peer`, unless the same one waits already.
pub(crate) fn queue(ctx: &mut Ctx<'_>, peer: NodeId, pending: PendingControl) {
    if let Some(at) = ctx.peers.find(peer)
        && !ctx.peers.get(at).control.contains(&pending)
    {
        ctx.queue_control(at, pending);
    }
}

/// The proof that `from` has the overlay's `key`. It is useless to any node but `from`.
pub(crate) fn proof(key: &[u8; 32], from: NodeId, to: NodeId) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new_keyed(key);
    hasher.update(b"opus/crowd/1").update(&from.0).update(&to.0);
    let hash = hasher.finalize();
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}
