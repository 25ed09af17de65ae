//! Dial-back: a replica dials a node that has clients for it but cannot reach it.
//!
//! Most routers allow only outgoing connections. The root of a service is connected to every
//! replica, so the request travels upstream to the root, possibly through the cell's agent. The
//! root forwards it to the replica, which dials the requester.
//!
//! A replica accepts such requests only from the root, and the root rate-limits them. An attacker
//! therefore cannot make many nodes dial a victim.

use std::time::Duration;

use opus_core::{Contact, NodeId, OverlayId, Time};

use super::{router::Router, wire::RouteMessage};
use crate::{ctx::Interest, timer::Timer};

/// Time for which a replica keeps the connection. After that, only clients keep it open.
const HOLD_TIME: Duration = Duration::from_secs(10);

impl Router<'_> {
    /// Asks `replica` to dial this node.
    pub(crate) fn request_dial_back(&mut self, now: Time, overlay: OverlayId, replica: NodeId) {
        let guest = self.ctx.me.clone();
        self.forward_dial_back(now, overlay, replica, guest);
    }

    /// Handles a request that `replica`, which may be ours, should dial `guest`.
    pub(super) fn on_dial_back_request(
        &mut self,
        now: Time,
        from: NodeId,
        overlay: OverlayId,
        replica: NodeId,
        guest: Contact,
    ) {
        if replica == self.ctx.me.id && !self.is_root(overlay) {
            if self
                .ctx
                .directory
                .root(overlay)
                .is_some_and(|it| it.root.id == from)
            {
                self.dial_back(now, overlay, &guest);
            }
            return;
        }
        let route = self.services.routes.get_mut(&overlay);
        if route.is_some_and(|route| route.take_dial_back_of(from)) {
            self.forward_dial_back(now, overlay, replica, guest);
        }
    }

    /// Forwards a request to the replica if this node is the root, and upstream otherwise.
    fn forward_dial_back(
        &mut self,
        now: Time,
        overlay: OverlayId,
        replica: NodeId,
        guest: Contact,
    ) {
        let is_root = self.is_root(overlay);
        let Some(route) = self.services.routes.get_mut(&overlay) else {
            return;
        };
        let to = if is_root {
            route.is_registered(replica).then_some(replica)
        } else {
            route.upstream
        };
        let Some(to) = to else {
            return;
        };
        if !route.take_dial_back() {
            return;
        }
        if to == self.ctx.me.id {
            self.dial_back(now, overlay, &guest);
        } else if to != guest.id && self.ctx.is_connected(to) {
            self.send(to, overlay, RouteMessage::Meet { replica, guest });
        }
    }

    fn dial_back(&mut self, now: Time, overlay: OverlayId, guest: &Contact) {
        let is_serving =
            self.services.replicas.contains_key(&overlay) && guest.id != self.ctx.me.id;
        let until = now + HOLD_TIME;
        if is_serving
            && self
                .services
                .dial_backs
                .insert((overlay, guest.id), until)
                .is_ok()
        {
            self.ctx.want(guest, overlay, Interest::DialBack);
            self.ctx.timers.set_earliest(Timer::Routes, until);
        }
    }

    /// Releases the connections whose hold time is over.
    pub(super) fn expire_dial_backs(&mut self, now: Time) {
        self.services.dial_backs.retain(|&(overlay, guest), until| {
            let is_over = *until <= now;
            if is_over {
                self.ctx.unwant(guest, overlay, Interest::DialBack);
            }
            !is_over
        });
    }
}
