//! Both ends of a join: the root admits or refuses a node, and the node acts on the reply.

use std::time::Duration;

use opus_core::{NodeId, OverlayId, Time};
use opus_overlay::Rate;

use super::{Site, claims, holding, proxy, senders};
use crate::{
    command::{Ending, Event},
    membership::{Phase, census},
    timer::Timer,
    wire::{JoinRefusal, JoinRequest, Message, Role, RootAnnouncement, Welcome},
};

/// Maximum roster size at which each join updates the announced rate immediately. Larger trees wait
/// for the next policy update, within a second.
const RATE_PER_JOIN_MEMBERS_MAX: usize = 256;

/// Handles a join from a node that believes this node to be the root.
pub(super) fn on_join(site: &mut Site, now: Time, join: JoinRequest) {
    let (overlay, from) = (join.overlay, join.contact.id);
    match admit(site, now, join, false) {
        Ok(welcome) => {
            site.ctx.send(from, welcome);
            site.if_member(overlay, |membership, ctx| {
                census::send(membership, ctx, from);
            });
            site.plans().on_reconnect(now, from);
        }
        Err(why) => {
            let root = site.ctx.directory.root(overlay).cloned();
            site.ctx.send(
                from,
                Message::Refuse {
                    overlay,
                    why,
                    root,
                    member: None,
                },
            );
        }
    }
}

/// Answers a join that `proxy` has passed on. The member gets the census from its parent.
pub(super) fn on_proxied_join(site: &mut Site, now: Time, proxy: NodeId, join: JoinRequest) {
    let (overlay, member) = (join.overlay, Some(join.contact.id));
    let reply = admit(site, now, join, true).unwrap_or_else(|why| Message::Refuse {
        overlay,
        why,
        root: None,
        member,
    });
    site.ctx.send(proxy, reply);
}

fn admit(
    site: &mut Site,
    now: Time,
    join: JoinRequest,
    is_proxied: bool,
) -> Result<Message, JoinRefusal> {
    let overlay = join.overlay;
    holding::on_tree_needed(site, now, overlay);
    let membership = site
        .memberships
        .get_mut(overlay)
        .ok_or(JoinRefusal::NotRoot)?;
    let mut welcome = membership.admit(&mut site.ctx, now, join, is_proxied)?;
    if membership.root.roster.len() <= RATE_PER_JOIN_MEMBERS_MAX {
        site.upload.review_rate(&mut site.ctx, now, membership);
        site.divide_uplink();
    }
    let membership = site.memberships.existing(overlay);
    let (roster, rate) = (&membership.root.roster, membership.share.rate);
    if let Some(rate) = rate {
        // Omit members that cannot feed a child, so that the newcomer does not dial them.
        welcome
            .members
            .retain(|it| !roster.is_leaf(it.id, rate.bytes_per_s.into()));
    }
    Ok(Message::Welcome(Welcome { rate, ..welcome }))
}

pub(super) fn on_welcome(site: &mut Site, now: Time, from: NodeId, mut welcome: Welcome) {
    let overlay = welcome.overlay;
    let Some(proxied) = welcome.proxied else {
        return on_root_welcome(site, now, from, welcome);
    };
    if proxied.member != site.ctx.me.id {
        return proxy::pass_reply(
            site,
            now,
            from,
            overlay,
            proxied.member,
            Message::Welcome(welcome),
        );
    }

    let membership = site.memberships.get(overlay);
    let Some(membership) = membership.filter(|membership| membership.has_asked_proxy(from)) else {
        return;
    };
    let Some(root) = membership
        .joining_at()
        .or(membership.admitted_by())
        .cloned()
    else {
        return;
    };

    if proxied.may_connect && membership.joining_at().is_some() {
        site.measurements
            .measure(&mut site.ctx, std::slice::from_ref(&root), Duration::ZERO);
    }
    // The proxy is often a helper already, and needs no dial.
    welcome.members.splice(0..0, site.ctx.helper().cloned());
    on_root_welcome(site, now, root.id, welcome);
}

fn on_root_welcome(site: &mut Site, now: Time, from: NodeId, welcome: Welcome) {
    let overlay = welcome.overlay;
    let Some(membership) = site.memberships.get_mut(overlay) else {
        return;
    };
    let Some(root) = membership.joining_at().cloned() else {
        on_repeated_welcome(site, from, overlay, welcome.rate);
        return;
    };
    if root.id != from || !membership.is_answered_by(&welcome) {
        return;
    }
    let ctx = &mut site.ctx;
    membership.root_watch.lost = None;
    if ctx.directory.has_many_senders(overlay) {
        // The welcome proves that the root is alive.
        claims::end(ctx, overlay);
    }
    membership.stop_joining(ctx);
    membership.phase = Phase::Member {
        root: root.clone(),
        epoch: welcome.epoch,
    };
    membership.share.rate = welcome.rate;
    if membership.programs.confirmed().next().is_some() {
        membership.sealing(ctx).retire_shared_key(ctx);
    }
    membership.open_former(ctx, welcome.former);
    membership.open_relay(ctx, welcome.key.into_array(), from);
    site.enter_tree(now, overlay, &root);
    site.router().register(now, overlay);

    let (membership, ctx) = site.membership(overlay);
    membership.remember_members(&welcome.members);
    membership.introduce(ctx, welcome.members, false);
    membership.restart_helper_search(ctx, now);
    // The root may have restarted while the tree stayed intact, so report immediately.
    if membership.edges().parent.is_some() {
        membership.report_attachment(ctx, now);
    }
    ctx.timers
        .set_earliest(Timer::Watch(overlay), now + census::HEARTBEAT_INTERVAL);
    ctx.emit(Event::Members { overlay });
    let refused = membership
        .programs
        .select(|sender| !welcome.accepted.contains(&sender.program.index));
    senders::answer(site, now, overlay, &refused);
    site.leave_if_unneeded(now, overlay);
}

/// Handles the reply to a join that an admitted member sent because it finds no parent.
fn on_repeated_welcome(site: &mut Site, from: NodeId, overlay: OverlayId, rate: Option<Rate>) {
    let membership = site.memberships.existing(overlay);
    let root = membership.admitted_by().filter(|root| root.id == from);
    let (Some(parent), None) = (root.cloned(), membership.edges().parent) else {
        return;
    };
    // Try the root only once. Each refusal would otherwise trigger the next join immediately.
    let may_have_slot = membership.share.reports.is_newly_stranded();
    site.on_rate(overlay, rate);
    if may_have_slot {
        site.ctx
            .overlay(opus_overlay::Command::Try { overlay, parent });
    }
}

pub(super) fn on_join_refused(
    site: &mut Site,
    now: Time,
    from: NodeId,
    overlay: OverlayId,
    why: JoinRefusal,
    root: Option<RootAnnouncement>,
) {
    let membership = site.memberships.get_mut(overlay);
    if let Some(membership) = membership.filter(|membership| membership.has_asked_proxy(from)) {
        membership.bypass_proxy(&mut site.ctx);
        return;
    }

    let asked = site.memberships.get(overlay).and_then(|it| it.joining_at());
    if asked.is_none_or(|asked| asked.id != from) {
        return;
    }
    match why {
        // A newer announcement redirects the join. Otherwise the timer retries it.
        JoinRefusal::NotRoot => {
            if let Some(announcement) = root.filter(|it| it.overlay == overlay) {
                site.on_announcement(now, from, &announcement);
            }
        }
        JoinRefusal::Full => {
            let why = Ending::Other("the root has reached its member limit");
            let role = (!site.ctx.directory.has_many_senders(overlay)).then_some(Role::Sink);
            site.end_attachments(now, overlay, role, &why);
        }
        JoinRefusal::Taken => {
            let why = Ending::Other("this unicast application has a sink already");
            site.end_attachments(now, overlay, Some(Role::Sink), &why);
        }
    }
}
