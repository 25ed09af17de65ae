//! Joins through a *proxy*: a public node that passes a receiver's join to a root behind a router,
//! and the reply back. The root then needs a connection to each public node, not to each home.
//!
//! The root still decides. A proxy keeps no state, because receivers repeat their joins. After a
//! refusal or a silence, they ask the root itself. So do senders and receivers with permits, whose
//! identity only their own connection proves.

use std::time::Duration;

use opus_core::{Bucket, NodeId, OverlayId, Time};

use super::Site;
use crate::wire::{JoinRefusal, JoinRequest, Message};

/// Messages that a proxy passes on. They stay below the rate at which their receiver would penalise
/// it. Overflow: dropped.
const MESSAGES_PER_S: u32 = crate::config::MESSAGES_PER_S / 2;
const MESSAGES_BURST: u32 = crate::config::MESSAGES_BURST / 2;

/// The rate limit of this node as a proxy.
#[derive(Debug)]
pub(super) struct JoinProxy {
    allowance: Bucket,
}

impl JoinProxy {
    pub(super) fn new() -> Self {
        Self {
            allowance: Bucket::new(MESSAGES_PER_S, MESSAGES_BURST),
        }
    }
}

/// Passes a receiver's own join to the root.
pub(super) fn pass_join(site: &mut Site, now: Time, join: JoinRequest) {
    let overlay = join.overlay;
    let root = site.other_root(overlay).map(|known| known.root.clone());
    let Some(root) = root.filter(|root| root.is_behind_router() && site.ctx.carries(overlay))
    else {
        let refusal = Message::Refuse {
            overlay,
            why: JoinRefusal::NotRoot,
            root: None,
            member: None,
        };
        site.ctx.send(join.contact.id, refusal);
        return;
    };
    if !site.proxy.allowance.take(now) {
        return;
    }

    if site.ctx.is_connected(root.id) {
        site.ctx.send(root.id, Message::JoinFor(join));
    } else {
        // The measurement opens a connection for the receiver's next join.
        site.measurements
            .measure(&mut site.ctx, &[root], Duration::ZERO);
    }
}

/// Passes a reply to `member`, if it comes from the root.
pub(super) fn pass_reply(
    site: &mut Site,
    now: Time,
    from: NodeId,
    overlay: OverlayId,
    member: NodeId,
    reply: Message,
) {
    let is_root = site
        .other_root(overlay)
        .is_some_and(|known| known.root.id == from);
    if is_root && site.ctx.is_connected(member) && site.proxy.allowance.take(now) {
        site.ctx.send(member, reply);
    }
}
