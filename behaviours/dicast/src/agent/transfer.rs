//! Role transfers between live nodes: to a deputy, or to the agent of a new sibling after a split.

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};

use super::role;
use crate::{
    Message,
    cluster::{Roster, View},
    ctx::Ctx,
    membership::relocation::Scout,
    timer::Timer,
    tree::{
        Handover,
        membership::Membership,
        role::{Phase, Request},
    },
    wire::{Fenced, Grant, OFFICE_FAR_MAX, Office, Welcome},
};

/// Transmissions of a role transfer before its receiver counts as lost.
const TRIES: u8 = 5;

/// Starts transferring the role at `level` to the first deputy, which needs the parent's grant.
pub(super) fn begin_transfer(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    let view = &post.view;
    let first = view.deputies.0.first();
    let Some(to) = first.and_then(|&slot| view.roster.get(slot)).cloned() else {
        return;
    };
    let root = post.up.is_none();
    let contact = to.contact.clone();
    post.phase = Phase::Asking(Request::Yield { to });
    post.calm_until = now + ctx.config.agent.change_timeout;
    if root {
        let cluster = ctx.new_name();
        transfer_role(ctx, relocation, now, level, &contact, cluster, None);
    } else {
        role::ask_parent(ctx, now, level);
    }
}

/// Handles the parent's grant of a role transfer. Returns false if the grant is for something
/// else.
pub(crate) fn on_transfer_granted(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    from: NodeId,
    grant: &Grant,
) -> bool {
    let asked = ctx.tree.posts.iter().find_map(|(&level, post)| {
        let Phase::Asking(Request::Yield { to }) = &post.phase else {
            return None;
        };
        let above = post.up.as_ref().is_some_and(|up| up.knows(from));
        let fits = post.view.cluster == grant.old && grant.up.view.level == level + 1;
        (above && fits).then(|| (level, to.contact.clone()))
    });
    let Some((level, to)) = asked else {
        return false;
    };
    transfer_role(
        ctx,
        relocation,
        now,
        level,
        &to,
        grant.cluster,
        Some(grant.up.clone()),
    );
    true
}

fn transfer_role(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    level: u8,
    to: &Contact,
    cluster: ClusterRef,
    up: Option<Welcome>,
) {
    let Some(post) = ctx.tree.posts.get_mut(&level) else {
        return;
    };
    ctx.timers.clear(Timer::Change(level));
    post.phase = Phase::Leaving;
    let unseated = post.track.unseated(now);
    let whole = post.view.roster.clone();
    if let Some(office) = build_transfer(ctx, now, level, (cluster, to), whole, up, unseated) {
        send_transfer(ctx, relocation, now, office);
    }
}

/// Builds the transfer of the members in `roster`, which become `cluster` under `agent`.
/// `missing` and `double` count the nodes that belong to no slot.
pub(super) fn build_transfer(
    ctx: &Ctx,
    now: Time,
    level: u8,
    (cluster, agent): (ClusterRef, &Contact),
    roster: Roster,
    up: Option<Welcome>,
    (missing, double): (u32, u32),
) -> Option<Office> {
    let post = ctx.tree.posts.get(&level)?;
    let books = Few(post.track.books(now, &roster));
    let view = View {
        cluster,
        level,
        agent: agent.clone(),
        deputies: Few(Vec::new()),
        roster,
    };
    Some(Office {
        old: post.view.cluster,
        view,
        up,
        far: remote_contacts(ctx),
        books,
        missing,
        double,
        barred: ctx.barred.to_wire(),
    })
}

/// Returns contacts that may lead to another tree, newest first.
fn remote_contacts(ctx: &Ctx) -> Few<Contact, OFFICE_FAR_MAX> {
    let known = ctx.contacts.newest_first();
    Few(known.take(OFFICE_FAR_MAX).cloned().collect())
}

/// Sends a role transfer to the new agent, and retransmits it until it is confirmed.
pub(super) fn send_transfer(ctx: &mut Ctx, relocation: &mut Scout, now: Time, office: Office) {
    let level = office.view.level;
    let handover = Handover { office, tries: 0 };
    ctx.tree.handovers.insert(level, handover);
    on_transfer_timeout(ctx, relocation, now, level);
}

pub(crate) fn on_transfer_timeout(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    let Some(handover) = ctx.tree.handovers.get_mut(&level) else {
        return;
    };
    if handover.tries >= TRIES {
        finish_transfer(ctx, relocation, now, level);
        return;
    }
    handover.tries += 1;
    let office = handover.office.clone();
    let to = office.view.agent.clone();
    ctx.timers.set(
        Timer::Handover(level),
        now + ctx.config.membership.claim_timeout,
    );
    ctx.send_to(now, &to, Message::Office(Box::new(office)));
}

/// Accepts a role from its current holder.
pub(crate) fn on_role_transfer(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    from: NodeId,
    office: Office,
) {
    let level = office.view.level;
    let cluster = office.view.cluster;
    if office.view.agent.id != ctx.id() {
        return;
    }
    let held = ctx.tree.posts.get(&level).map(|post| post.view.cluster);
    if held != Some(cluster) {
        let sits = ctx.tree.membership(level).is_some_and(|membership| {
            let view = &membership.view;
            view.cluster == office.old && view.agent.id == from
        });
        if !sits || held.is_some() {
            return;
        }
        let me = ctx.id();
        let up = office.up.map(|up| Membership::new(now, up, me));
        let above = up.as_ref().map(|up| up.view.level);
        if above.is_some_and(|above| above != level + 1) {
            return;
        }
        for contact in office.far.0 {
            ctx.add_seed(contact);
        }
        for id in office.barred.0 {
            ctx.barred.insert(now, id);
        }
        let members = ctx.tree.membership(level).map(|it| it.view.roster.len());
        let whole = members.is_some_and(|members| office.view.roster.len() >= members);
        let (old, view) = (office.old, office.view);
        let nodes = (u64::from(office.missing), u64::from(office.double));
        role::take_over(ctx, relocation, now, old, view, up, nodes);
        if let Some(post) = ctx.tree.posts.get_mut(&level) {
            // A child cluster learns the tree's size from its parent; only a root must remember
            // it.
            post.lost.take_if(|_| post.up.is_some());
            post.track.take_books(now, &office.books.0);
            post.given = whole;
        }
    }
    let confirmed = Fenced {
        old: office.old,
        cluster,
        agent: ctx.me.contact.clone(),
    };
    ctx.send(now, from, Message::Fenced(confirmed));
}

/// Handles the new agent's confirmation of a role transfer.
pub(crate) fn on_transfer_confirmed(
    ctx: &mut Ctx,
    relocation: &mut Scout,
    now: Time,
    from: NodeId,
    fenced: &Fenced,
) {
    let given = ctx.tree.handovers.iter().find(|(_, handover)| {
        let view = &handover.office.view;
        view.agent.id == from && view.cluster == fenced.cluster
    });
    if let Some((&level, _)) = given {
        finish_transfer(ctx, relocation, now, level);
    }
}

fn finish_transfer(ctx: &mut Ctx, relocation: &mut Scout, now: Time, level: u8) {
    ctx.timers.clear(Timer::Handover(level));
    let Some(Handover { office, .. }) = ctx.tree.handovers.remove(&level) else {
        return;
    };
    let post = ctx.tree.posts.get(&level);
    if post.is_some_and(|post| matches!(post.phase, Phase::Leaving)) {
        ctx.tree
            .add_forwarding(now, office.old, office.view.cluster, office.view.agent);
        role::end(ctx, level);
        // An agent stays with its members, so a nearer cluster may exist for this node.
        relocation.extend_early_phase(ctx, now);
    }
}
