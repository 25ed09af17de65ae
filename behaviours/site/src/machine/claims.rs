//! The messages of claims, and the root's replies to claims, standby sources and heartbeats, which
//! all arrive as an `Ask`.

use std::time::Duration;

use opus_apps::PermitRole;
use opus_core::{Contact, NodeId, OverlayId, Time};

use crate::{
    config,
    ctx::{Ctx, Interest},
    membership::{Membership, census},
    timer::Timer,
    wire::{Edition, FormerSource, Message},
};

/// Interval at which a root checks whether the waiting claims can be answered.
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The contents of a [`Message::Ask`].
#[derive(Clone, Copy, Debug)]
pub(super) struct Inquiry {
    pub(super) from: NodeId,
    pub(super) standby: bool,
    pub(super) edition: Option<Edition>,
}

/// Starts a claim against `root`, unless one is pending.
pub(super) fn start(ctx: &mut Ctx, now: Time, overlay: OverlayId, root: &Contact) {
    if !ctx.elections.of(overlay).start_claim(root.id) {
        return;
    }

    ctx.want(root, overlay, Interest::Claim);
    ctx.timers
        .set(Timer::Claim(overlay), now + config::CLAIM_TIMEOUT);
    if ctx.is_connected(root.id) {
        ctx.send(root.id, Message::claim(overlay));
    }
}

/// Abandons the pending claim, if there is one.
pub(super) fn end(ctx: &mut Ctx, overlay: OverlayId) {
    if let Some(root) = ctx.elections.of(overlay).abandon_claim() {
        release(ctx, overlay, root);
    }
}

/// Frees the timer and the connection of a claim that has ended.
pub(super) fn release(ctx: &mut Ctx, overlay: OverlayId, root: NodeId) {
    ctx.timers.clear(Timer::Claim(overlay));
    ctx.unwant(root, overlay, Interest::Claim);
}

/// At the root: answers whether this node keeps its role, now or after the handover delay.
pub(super) fn answer(membership: &mut Membership, ctx: &mut Ctx, now: Time, inquiry: Inquiry) {
    let (overlay, from) = (membership.overlay, inquiry.from);
    if let Some(edition) = inquiry
        .edition
        .filter(|_| membership.root.roster.contains(from))
    {
        if membership.root.senders.on_heartbeat(from) {
            census::update(membership, ctx, now);
        }
        if edition != membership.senders().list().edition() {
            census::send(membership, ctx, from);
        }
    }
    let is_claim = !inquiry.standby && inquiry.edition.is_none();
    let must_wait = !ctx.directory.has_many_senders(overlay)
        && !membership.has_source()
        && membership.root.delays_handover(now);
    if is_claim && must_wait && membership.root.handover.defer(from) {
        ctx.timers
            .set_earliest(Timer::Handover(overlay), now + HANDOVER_POLL_INTERVAL);
        return;
    }
    let held = if inquiry.standby {
        must_wait || membership.root.senders.has_live_sender()
    } else {
        // A source that attaches in the ordinary way wins against a standby that is not confirmed.
        let has_source =
            membership.has_source() && !(is_claim && membership.programs.is_tentative());
        must_wait || has_source || membership.stays_for_members(ctx)
    };
    let former = kept_source(membership, ctx, from).filter(|_| !held);
    ctx.send(
        from,
        Message::Answer {
            overlay,
            held,
            former,
        },
    );
}

/// Describes the ended source to a possible successor, if any node may learn the tag key or this
/// one has shown a permit.
fn kept_source(membership: &Membership, ctx: &Ctx, successor: NodeId) -> Option<FormerSource> {
    let may_join = ctx.access.allows(
        &ctx.directory,
        membership.overlay,
        successor,
        PermitRole::Receive,
    );
    let is_kept =
        membership.programs.keeps_frames && !ctx.directory.has_many_senders(membership.overlay);
    let key = membership.key().filter(|_| is_kept && may_join)?;
    Some(FormerSource {
        source: ctx.me.id,
        key: key.into(),
    })
}

/// Answers the claims that were deferred, or defers them again.
pub(super) fn on_handover_timer(membership: &mut Membership, ctx: &mut Ctx, now: Time) {
    for from in membership.root.handover.take_claims() {
        if membership.is_rooted() {
            answer(
                membership,
                ctx,
                now,
                Inquiry {
                    from,
                    standby: false,
                    edition: None,
                },
            );
        } else {
            let overlay = membership.overlay;
            ctx.send(
                from,
                Message::Answer {
                    overlay,
                    held: false,
                    former: None,
                },
            );
        }
    }
}
