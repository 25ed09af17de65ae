//! Introductions within the cell, which is this node's level 1 cluster in dicast.
//!
//! The nodes of a cell are near each other, so those in the same overlay should know each other.
//! Each node sends its list of overlays to the cell's agent over their existing connection. It does
//! so shortly after a change, when the agent changes, and every minute in case of loss. For each
//! newly listed overlay, the agent replies with the nearest cell members that also carry it. They
//! are introduced to the overlay machine, and gossip spreads them further. The agent looks up its
//! own overlays locally.
//!
//! The agent trusts these lists. A false entry costs each node that it is sent to one measurement.
//! Only cell members are listed, and a node accepts one reply per overlay and list, from its agent
//! only.
//!
//! Source: Opus 3.1 and 3.3 (knowledge of near nodes comes from the hierarchy).

use std::collections::BTreeSet;

use opus_core::{BoundedMap, Contact, NodeId, OverlayId, Time};
use opus_model::Position;
use rand::RngExt;

pub use self::watcher::CellWatcher;
use crate::{
    command::CellEvent,
    config,
    ctx::Ctx,
    membership::Memberships,
    timer::{Timer, jitter},
    wire::{CARRIED_MAX, CELL_CONTACTS_MAX, Message},
};

mod watcher;

/// The members of this node's cell and, at the agent, the overlays that each carries.
#[derive(Debug)]
pub(crate) struct Cell {
    agent: Option<NodeId>,
    /// The other members. Overflow: a further one is not listed.
    members: BoundedMap<NodeId, CellMember>,
    /// Our overlays, as last sent to the agent.
    sent: BTreeSet<OverlayId>,
    /// The overlays in `sent` for which the agent may still reply.
    awaited: BTreeSet<OverlayId>,
}

/// Another node of the cell.
#[derive(Debug)]
struct CellMember {
    contact: Contact,
    position: Option<Position>,
    /// The overlays that it reported. Empty unless it regards this node as its agent.
    carried: BTreeSet<OverlayId>,
}

impl Cell {
    pub(crate) fn new(members_max: usize) -> Self {
        Self {
            agent: None,
            members: BoundedMap::new(members_max),
            sent: BTreeSet::new(),
            awaited: BTreeSet::new(),
        }
    }

    pub(crate) fn on_event(&mut self, ctx: &mut Ctx, now: Time, event: CellEvent) {
        match event {
            CellEvent::Agent(agent) => {
                self.set_agent(agent.id, ctx.me.id);
                self.schedule_update(ctx, now);
            }
            CellEvent::Up(contact) if contact.id != ctx.me.id => self.add(contact),
            CellEvent::Up(_) => {}
            CellEvent::Apart(peer) | CellEvent::Gone(peer) => {
                self.members.remove(&peer);
            }
            CellEvent::Alone => *self = Self::new(config::CELL_MEMBERS_MAX),
        }
    }

    /// Returns whether this member is known with another address.
    pub(crate) fn is_outdated(&self, contact: &Contact) -> bool {
        self.members
            .get(&contact.id)
            .is_some_and(|member| member.contact != *contact)
    }

    /// Schedules sending our overlays to the agent. The delay batches simultaneous changes.
    pub(crate) fn schedule_update(&self, ctx: &mut Ctx, now: Time) {
        if self.agent.is_some() {
            let soon = now + config::FLUSH_DELAY;
            ctx.timers.set_earliest(Timer::Cell, soon);
        }
    }

    /// Sends our overlays to the agent, or looks them up locally if this node is the agent.
    pub(crate) fn on_timer(&mut self, ctx: &mut Ctx, now: Time, memberships: &Memberships) {
        let Some(agent) = self.agent else {
            return;
        };
        let carried = advertised(memberships);
        if carried.is_empty() && self.sent.is_empty() {
            return;
        }
        let interval = jitter(config::CELL_REFRESH_INTERVAL, ctx.rng.random());
        ctx.timers.set(Timer::Cell, now + interval);
        if agent == ctx.me.id {
            let before = std::mem::replace(&mut self.sent, carried);
            for &overlay in self.sent.difference(&before) {
                let members = nearest(self.members_in(overlay, agent), ctx.position);
                introduce(ctx, memberships, overlay, members);
            }
        } else if ctx.is_connected(agent) {
            self.sent.clone_from(&carried);
            self.awaited.clone_from(&carried);
            let (place, overlays) = (ctx.position, carried.into_iter().collect());
            ctx.send(agent, Message::Carry { place, overlays });
        }
    }

    /// At the agent: stores a member's overlays, and replies for each newly listed one.
    pub(crate) fn on_carry(
        &mut self,
        ctx: &mut Ctx,
        memberships: &Memberships,
        from: NodeId,
        position: Option<Position>,
        overlays: Vec<OverlayId>,
    ) {
        let Some(added) = self.update(from, position, overlays.into_iter().collect()) else {
            return;
        };
        let own = advertised(memberships);
        for overlay in added {
            let us = own.contains(&overlay).then_some((&ctx.me, ctx.position));
            let members = nearest(self.members_in(overlay, from).chain(us), position);
            if !members.is_empty() {
                ctx.send(from, Message::Mates { overlay, members });
            }
        }
    }

    /// Handles the agent's reply, which names cell members that share an overlay with us.
    pub(crate) fn on_cell_members(
        &mut self,
        ctx: &mut Ctx,
        memberships: &Memberships,
        from: NodeId,
        overlay: OverlayId,
        members: Vec<Contact>,
    ) {
        if self.agent == Some(from) && self.awaited.remove(&overlay) {
            introduce(ctx, memberships, overlay, members);
        }
    }

    /// Returns up to [`CELL_CONTACTS_MAX`] other members of the cell, as examples of nearby nodes.
    pub(crate) fn contacts(&self) -> Vec<Contact> {
        let members = self.members.values().take(CELL_CONTACTS_MAX);
        members.map(|member| member.contact.clone()).collect()
    }

    pub(crate) const fn agent(&self) -> Option<NodeId> {
        self.agent
    }

    pub(crate) fn contains(&self, id: NodeId) -> bool {
        self.members.contains_key(&id)
    }

    /// Returns the total number of entries in all collections.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        let carried = self.members.values().map(|member| member.carried.len());
        self.members.len() + carried.sum::<usize>() + self.sent.len() + self.awaited.len()
    }

    fn add(&mut self, contact: Contact) {
        let known = self.members.get_or_insert_with(contact.id, || CellMember {
            contact: contact.clone(),
            position: None,
            carried: BTreeSet::new(),
        });
        if let Some(member) = known {
            member.contact = contact;
        }
    }

    /// Replaces a member's overlays. Returns the added ones, or `None` if `from` is not a member.
    fn update(
        &mut self,
        from: NodeId,
        position: Option<Position>,
        carried: BTreeSet<OverlayId>,
    ) -> Option<Vec<OverlayId>> {
        let member = self.members.get_mut(&from)?;
        member.position = position.or(member.position);
        let before = std::mem::replace(&mut member.carried, carried);
        Some(member.carried.difference(&before).copied().collect())
    }

    /// Returns the members that carry `overlay`, other than `except`, with their positions.
    fn members_in(
        &self,
        overlay: OverlayId,
        except: NodeId,
    ) -> impl Iterator<Item = (&Contact, Option<Position>)> {
        self.members
            .values()
            .filter(move |member| member.contact.id != except && member.carried.contains(&overlay))
            .map(|member| (&member.contact, member.position))
    }

    /// Sets the agent. A new agent has not received our list, and only the agent stores lists.
    fn set_agent(&mut self, agent: NodeId, me: NodeId) {
        if self.agent != Some(agent) {
            self.sent.clear();
            self.awaited.clear();
        }
        if agent != me {
            for (_, member) in &mut self.members {
                member.carried.clear();
            }
        }
        self.agent = Some(agent);
    }
}

/// Returns the overlays in which other cell members may learn of this node.
fn advertised(memberships: &Memberships) -> BTreeSet<OverlayId> {
    memberships
        .iter()
        .filter(|membership| membership.is_in_tree() && !membership.share.is_hidden())
        .map(|membership| membership.overlay)
        .take(CARRIED_MAX)
        .collect()
}

fn introduce(ctx: &mut Ctx, memberships: &Memberships, overlay: OverlayId, members: Vec<Contact>) {
    if let Some(membership) = memberships.get(overlay)
        && !members.is_empty()
    {
        let what = format!("found {} members of its cell", members.len());
        membership.log(ctx, "info", &what);
        membership.introduce(ctx, members, true);
    }
}

/// Returns the [`CELL_CONTACTS_MAX`] candidates nearest to `position`. Unknown positions rank last.
fn nearest<'a>(
    candidates: impl Iterator<Item = (&'a Contact, Option<Position>)>,
    position: Option<Position>,
) -> Vec<Contact> {
    let mut ranked: Vec<(u32, &Contact)> = candidates
        .map(|(contact, theirs)| {
            let both = theirs.zip(position);
            let delay_us = both.map_or(u32::MAX, |(theirs, ours)| theirs.estimate_us(ours));
            (delay_us, contact)
        })
        .collect();
    ranked.sort_unstable();
    ranked.truncate(CELL_CONTACTS_MAX);
    ranked
        .into_iter()
        .map(|(_, contact)| contact.clone())
        .collect()
}

#[cfg(test)]
mod tests;
