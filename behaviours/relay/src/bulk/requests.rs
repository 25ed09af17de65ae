//! Carries out the requests of an overlay's crowd on the table of neighbours.

use opus_core::{Contact, NodeId};
use opus_crowd::Output;

use super::partners::Partners;
use crate::{
    command::Event,
    context::{Ctx, Timer},
    peer::{PendingControl, PendingUpload},
};

impl Partners {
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
fn queue(ctx: &mut Ctx<'_>, peer: NodeId, pending: PendingControl) {
    if let Some(at) = ctx.peers.find(peer)
        && !ctx.peers.get(at).control.contains(&pending)
    {
        ctx.queue_control(at, pending);
    }
}
