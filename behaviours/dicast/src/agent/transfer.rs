//! Role transfers between live nodes: to a deputy, or to the agent of a new sibling after a split.

use opus_core::{ClusterRef, Contact, NodeId, Time, pack::Few};

use super::role;
use crate::{
    Message,
    cluster::{Roster, View},
    config,
    ctx::Ctx,
    membership::relocation::Relocation,
    timer::Timer,
    tree::{
        PendingTransfer,
        membership::Membership,
        role::{EpochRequest, Phase},
    },
    wire::{Fenced, Grant, RoleTransfer, TRANSFER_CONTACTS_MAX, Welcome},
};

/// Transmissions of a role transfer before its receiver counts as lost.
const TRIES: u8 = 5;

/// Starts transferring the role at `level` to the first deputy, which needs the parent's grant.
pub(super) fn begin_transfer(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    let view = &role.view;
    let first = view.deputies.0.first();
    let Some(to) = first.and_then(|&slot| view.roster.get(slot)).cloned() else {
        return;
    };
    let root = role.up.is_none();
    let contact = to.contact.clone();
    role.phase = Phase::AwaitingEpoch(EpochRequest::Transfer { to });
    role.paused_until = now + config::CHANGE_TIMEOUT;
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
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    grant: &Grant,
) -> bool {
    let asked = ctx.tree.roles.iter().find_map(|(&level, role)| {
        let Phase::AwaitingEpoch(EpochRequest::Transfer { to }) = &role.phase else {
            return None;
        };
        let above = role.up.as_ref().is_some_and(|up| up.knows(from));
        let fits = role.view.cluster == grant.old && grant.up.view.level == level + 1;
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
    relocation: &mut Relocation,
    now: Time,
    level: u8,
    to: &Contact,
    cluster: ClusterRef,
    up: Option<Welcome>,
) {
    let Some(role) = ctx.tree.roles.get_mut(&level) else {
        return;
    };
    ctx.timers.clear(Timer::Change(level));
    role.phase = Phase::Transferring;
    let without_slot = role.collector.without_slot(now);
    let all_members = role.view.roster.clone();
    if let Some(transfer) = build_transfer(
        ctx,
        now,
        level,
        (cluster, to),
        all_members,
        up,
        without_slot,
    ) {
        send_transfer(ctx, relocation, now, transfer);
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
) -> Option<RoleTransfer> {
    let role = ctx.tree.roles.get(&level)?;
    let adjustments = Few(role.collector.adjustments(now, &roster));
    let view = View {
        cluster,
        level,
        agent: agent.clone(),
        deputies: Few(Vec::new()),
        roster,
    };
    Some(RoleTransfer {
        old: role.view.cluster,
        view,
        up,
        far: remote_contacts(ctx),
        adjustments,
        silences: role.silences(now),
        missing,
        double,
        barred: ctx.barred.to_wire(),
    })
}

/// Returns contacts that may lead to another tree, newest first.
fn remote_contacts(ctx: &Ctx) -> Few<Contact, TRANSFER_CONTACTS_MAX> {
    let known = ctx.contacts.newest_first();
    Few(known.take(TRANSFER_CONTACTS_MAX).cloned().collect())
}

/// Sends a role transfer to the new agent, and retransmits it until it is confirmed.
pub(super) fn send_transfer(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    transfer: RoleTransfer,
) {
    let level = transfer.view.level;
    let pending = PendingTransfer { transfer, tries: 0 };
    ctx.tree.transfers.insert(level, pending);
    on_transfer_timeout(ctx, relocation, now, level);
}

pub(crate) fn on_transfer_timeout(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    level: u8,
) {
    let Some(pending) = ctx.tree.transfers.get_mut(&level) else {
        return;
    };
    if pending.tries >= TRIES {
        finish_transfer(ctx, relocation, now, level);
        return;
    }
    pending.tries += 1;
    let transfer = pending.transfer.clone();
    let to = transfer.view.agent.clone();
    ctx.timers
        .set(Timer::RoleTransfer(level), now + config::CLAIM_TIMEOUT);
    ctx.send_to(now, &to, Message::RoleTransfer(Box::new(transfer)));
}

/// Accepts a role from its current holder.
pub(crate) fn on_role_transfer(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    transfer: RoleTransfer,
) {
    let level = transfer.view.level;
    let cluster = transfer.view.cluster;
    if transfer.view.agent.id != ctx.id() {
        return;
    }
    let held = ctx.tree.roles.get(&level).map(|role| role.view.cluster);
    if held != Some(cluster) {
        let is_member = ctx.tree.membership(level).is_some_and(|membership| {
            let view = &membership.view;
            view.cluster == transfer.old && view.agent.id == from
        });
        if !is_member || held.is_some() {
            return;
        }
        let me = ctx.id();
        let up = transfer.up.map(|up| Membership::new(now, up, me));
        let above = up.as_ref().map(|up| up.view.level);
        if above.is_some_and(|above| above != level + 1) {
            return;
        }
        for contact in transfer.far.0 {
            ctx.add_seed(contact);
        }
        for id in transfer.barred.0 {
            ctx.barred.insert(now, id);
        }
        let members = ctx.tree.membership(level).map(|it| it.view.roster.len());
        let all_members = members.is_some_and(|members| transfer.view.roster.len() >= members);
        let (old, view) = (transfer.old, transfer.view);
        let nodes = (u64::from(transfer.missing), u64::from(transfer.double));
        role::take_over(ctx, relocation, now, old, view, up, nodes);
        if let Some(role) = ctx.tree.roles.get_mut(&level) {
            // A child cluster learns the tree's size from its parent; only a root must remember
            // it.
            role.former_tree_size.take_if(|_| role.up.is_some());
            role.collector
                .apply_adjustments(now, &transfer.adjustments.0);
            role.transferred = all_members;
            for &(slot, _) in &transfer.silences.0 {
                role.continue_lease(now, slot, &transfer.silences, slot);
            }
        }
    }
    let confirmed = Fenced {
        old: transfer.old,
        cluster,
        agent: ctx.me.contact.clone(),
    };
    ctx.send(now, from, Message::Fenced(confirmed));
}

/// Handles the new agent's confirmation of a role transfer.
pub(crate) fn on_transfer_confirmed(
    ctx: &mut Ctx,
    relocation: &mut Relocation,
    now: Time,
    from: NodeId,
    fenced: &Fenced,
) {
    let given = ctx.tree.transfers.iter().find(|(_, pending)| {
        let view = &pending.transfer.view;
        view.agent.id == from && view.cluster == fenced.cluster
    });
    if let Some((&level, _)) = given {
        finish_transfer(ctx, relocation, now, level);
    }
}

/// Whether `fenced` only reflects a transfer that this node has yet to complete. The parent fences
/// its heartbeats from the moment of the grant, which may arrive later.
pub(crate) fn is_passing_role(ctx: &Ctx, fenced: &Fenced) -> bool {
    let mut roles = ctx.tree.roles.values();
    let Some(role) = roles.find(|role| role.view.cluster == fenced.old) else {
        return false;
    };

    if let Phase::AwaitingEpoch(EpochRequest::Transfer { to }) = &role.phase {
        return to.id() == fenced.agent.id;
    }
    matches!(role.phase, Phase::Transferring)
}

fn finish_transfer(ctx: &mut Ctx, relocation: &mut Relocation, now: Time, level: u8) {
    ctx.timers.clear(Timer::RoleTransfer(level));
    let Some(PendingTransfer { transfer, .. }) = ctx.tree.transfers.remove(&level) else {
        return;
    };
    let role = ctx.tree.roles.get(&level);
    if role.is_some_and(|role| matches!(role.phase, Phase::Transferring)) {
        ctx.tree.add_forwarding(
            now,
            transfer.old,
            transfer.view.cluster,
            transfer.view.agent,
        );
        role::end(ctx, level);
        // An agent stays with its members, so a nearer cluster may exist for this node.
        relocation.extend_early_phase(ctx, now);
    }
}
