//! Replies to the senders of a planned flow: `Ack`, `Nack` and `Cannot`.

use super::{FrameCopy, PlanRouter};
use crate::{
    context::{Ctx, Timer},
    header::allows_delayed_ack,
    peer::{PeerIndex, PendingControl},
};

/// Length of the control queue above which replies are dropped. Control frames are sent first, so
/// only a neighbour that has stopped reading reaches it.
const CONTROL_QUEUE_MAX: usize = 4_096;

impl PlanRouter {
    /// Acknowledges a copy, immediately or after a delay, if its sender awaits that.
    pub(crate) fn acknowledge(&mut self, ctx: &mut Ctx<'_>, copy: &FrameCopy<'_>) {
        // Any parent but the source may send the copy for the tree's sake.
        let is_by_plan = |from| {
            self.is_inbound(from)
                && (Some(from) != ctx.parent || ctx.peers.get(from).id == self.name.id.source)
        };
        if self.is_starved && copy.epoch != 0 && copy.from.is_some_and(is_by_plan) {
            self.is_starved = false;
        }

        let is_awaited = |&from: &PeerIndex| self.is_awaited_by(from) && !self.is_left_out(copy);
        let Some(from) = copy.from.filter(is_awaited) else {
            return;
        };
        let delay_ack = allows_delayed_ack(&copy.item.frame);
        let due = self.acks.add(ctx.now, from, copy.seq, delay_ack);
        for seq in due.send_now.into_iter().flatten() {
            self.reply(ctx, from, PendingControl::Ack(self.name.at, seq));
        }
        if let Some(at) = due.at {
            ctx.timers.set_earliest(Timer::DelayedAck(self.name.at), at);
        }
    }

    /// Sends the delayed acknowledgements that are due.
    pub(crate) fn on_acks_due(&mut self, ctx: &mut Ctx<'_>) {
        while let Some((to, seq)) = self.acks.pop_due(ctx.now) {
            self.reply(ctx, to, PendingControl::Ack(self.name.at, seq));
        }
        if let Some(at) = self.acks.next() {
            ctx.timers.set(Timer::DelayedAck(self.name.at), at);
        }
    }

    /// Requests lost frames from `peer`, if it retransmits.
    pub(crate) fn request_lost(&self, ctx: &mut Ctx<'_>, peer: PeerIndex) {
        if self.is_awaited_by(peer)
            && let Some((highest, lost)) = ctx.peers.get_mut(peer).receiver.take_gaps()
        {
            self.reply(ctx, peer, PendingControl::Nack(self.name.at, highest, lost));
        }
    }

    /// Queues a reply for a neighbour that awaits replies. Merges consecutive acknowledgements if
    /// the later one covers both.
    pub(super) fn reply(&self, ctx: &mut Ctx<'_>, to: PeerIndex, pending: PendingControl) {
        if !self.is_awaited_by(to) {
            return;
        }
        let peer = ctx.peers.get_mut(to);
        if let (Some(PendingControl::Ack(last, before)), PendingControl::Ack(at, seq)) =
            (peer.control.back_mut(), pending)
            && *last == at
            && *before >> 6 == seq >> 6
        {
            *before = seq.max(*before);
            return;
        }
        if peer.control.len() < CONTROL_QUEUE_MAX {
            ctx.queue_control(to, pending);
        }
    }

    pub(super) fn is_awaited_by(&self, peer: PeerIndex) -> bool {
        let mut before = self.parts.iter().flat_map(|part| &part.inbound);
        before.any(|&before| before == (peer, true))
    }
}
