//! Starting and leaving, changes of the local node, and its recovery from a stall.
//!
//! A node learns its addresses gradually: from its listeners at once, and from dial-back checks
//! after minutes. Member entries are compared by id and incarnation, so a new address starts a new
//! incarnation. The agent then replaces the entry and notifies all members. The digests of views
//! and paths spread the new address of an agent.

use std::{collections::BTreeSet, time::Duration};

use opus_core::{Contact, Hint, Time};
use rand::RngExt;

use crate::{
    Dicast, DirectoryName, Event, Message, Refusal,
    agent::{maintenance, role},
    audit::Audits,
    colocation::Colocation,
    config,
    discovery::tree_merge,
    label::Label,
    membership::{relocation::Relocation, search},
    timer::Timer,
    tree::{membership::Membership, role::Phase},
    wire::{Join, Leave},
};

/// Contacts used from one result. This is half the seed capacity, so that one result cannot
/// displace all known seeds.
const FOUND_MAX: usize = 8;

impl Dicast {
    pub(super) fn on_label(&mut self, id: u64, label: Option<Label>) {
        if self.ctx.me.running {
            self.ctx.refuse(id, Refusal::Started);
            return;
        }
        self.ctx.me.label = label;
    }

    pub(super) fn on_start(&mut self, now: Time, id: u64, seeds: Vec<Contact>) {
        let ctx = &mut self.ctx;
        if ctx.me.running {
            ctx.refuse(id, Refusal::Started);
            return;
        }
        ctx.me.running = true;
        ctx.me.started = now;
        for seed in seeds {
            ctx.add_seed(seed);
        }
        // A random phase spreads the heartbeats of nodes that start together.
        let phase = ctx.rng.random_range(0.0..1.0);
        let first = config::HEARTBEAT.mul_f64(phase) + Duration::from_micros(1);
        ctx.timers.set(Timer::Tick, now + first);
        if ctx.contacts.has_no_seeds() {
            search::found_tree(ctx, &mut self.relocation, now);
        } else {
            search::start_search(ctx, now, 1);
        }
    }

    /// Handles new contacts. Those from the directory, which have a `name`, are asked first.
    pub(super) fn on_found(
        &mut self,
        now: Time,
        id: u64,
        name: Option<DirectoryName>,
        mut contacts: Vec<Contact>,
    ) {
        let ctx = &mut self.ctx;
        if !ctx.me.running {
            ctx.refuse(id, Refusal::NotStarted);
            return;
        }
        contacts.truncate(FOUND_MAX);
        let mut seen = BTreeSet::from([ctx.id()]);
        contacts.retain(|contact| contact.check().is_ok() && seen.insert(contact.id));
        // Any peer can write to the directory, so its results are tried but never displace a seed.
        let known = name.is_some();
        let mut news = false;
        for contact in contacts.iter().filter(|_| !known) {
            news |= ctx.add_seed(contact.clone());
        }
        if !known {
            // These peers are connected and will reply immediately.
            for search in ctx.tree.searches.values_mut() {
                search.note(&contacts);
            }
            self.tree_merge.announce_to_connected(ctx, now, &contacts);
        }
        if contacts.is_empty() || !known && !news {
            return;
        }
        // A search that awaits a reply or a measurement already has a better lead.
        let targets = ctx.tree.searches.keys().copied();
        let pausing: Vec<u8> = targets
            .filter(|target| search::is_paused(ctx, *target))
            .collect();
        let at = u8::from(matches!(name, Some(DirectoryName::Label(_))));
        for target in pausing {
            if known && (at == 0 || target == 1) {
                search::ask_first(ctx, now, target, &contacts, at);
            } else if known {
                continue;
            } else if ctx
                .tree
                .searches
                .get(&target)
                .is_some_and(|it| it.next.is_empty())
            {
                search::refill(ctx, target);
            }
            search::resume(ctx, now, target);
        }
        match name {
            Some(DirectoryName::Root) => tree_merge::announce_to_contacts(ctx, now, &contacts),
            Some(DirectoryName::Label(label)) => self
                .colocation
                .on_label_contacts(ctx, now, label, &contacts),
            None => {}
        }
    }

    pub(super) fn on_hint(&mut self, now: Time, hint: Hint) {
        let ctx = &mut self.ctx;
        if hint == ctx.me.contact.hint {
            return;
        }
        ctx.me.contact.hint = hint;
        if !ctx.me.running {
            return;
        }
        ctx.me.incarnation = ctx.me.incarnation.saturating_add(1);
        let levels: Vec<u8> = ctx.tree.roles.keys().copied().collect();
        for level in levels {
            if let Some(role) = ctx.tree.roles.get_mut(&level) {
                role.view.agent = ctx.me.contact.clone();
            }
            role::on_path_changed(ctx, level);
        }
        for level in ctx.tree.membership_levels() {
            self.update_own_entry(now, level);
        }
    }

    /// Sends a join request for the existing membership at `level`, which updates this node's
    /// entry.
    pub(super) fn update_own_entry(&mut self, now: Time, level: u8) {
        let ctx = &mut self.ctx;
        let entry = match level {
            1 => Some(ctx.own_entry(now, None, 1)),
            _ => ctx.entry_of_role(now, level - 1),
        };
        let agent = ctx.tree.membership(level).map(|m| m.view.agent.clone());
        if let (Some(entry), Some(agent)) = (entry, agent) {
            let join = Join {
                target: level,
                at: level,
                moves: false,
                counted: true,
                entry,
            };
            ctx.send_to(now, &agent, Message::Join(join));
        }
    }

    /// Detects a stall of this node. Runs before every input and timeout.
    pub(super) fn detect_stall(&mut self, now: Time) {
        let due = self.ctx.timers.next(|_| "").map(|deadline| deadline.at);
        let stalled = due.and_then(|due| self.ctx.health.detect_stall(now, due, config::LATE_MAX));
        if let Some(stalled) = stalled {
            self.discount_stall(now, stalled);
        }
    }

    /// Discounts the last `stalled` from the silence of all peers, because a stalled process
    /// receives nothing. It also postpones reply timeouts, since the driver may deliver timers
    /// before the queued messages.
    ///
    /// The next agent heartbeats then understate their dwell times, which only overstates ages.
    fn discount_stall(&mut self, now: Time, stalled: Duration) {
        let ctx = &mut self.ctx;
        let later = |at: &mut Time| *at = now.min(*at + stalled);
        let excuse_agent = |membership: &mut Membership| later(&mut membership.last_received);
        ctx.tree.leaf.iter_mut().for_each(excuse_agent);
        for role in ctx.tree.roles.values_mut() {
            role.up.iter_mut().for_each(excuse_agent);
            for child in role.children.values_mut() {
                later(&mut child.last_received);
                later(&mut child.lease.renewed);
            }
        }
        let read = now + config::PING_INTERVAL;
        ctx.timers.postpone(read, Timer::awaits_others);
    }

    /// Releases the memory of state that has become empty.
    pub(super) fn release_memory(&mut self, now: Time) {
        self.ctx.tree.release_memory(now);
        self.requests.release_memory();
    }

    /// Starts leaving the tree by transferring all agent roles.
    pub(super) fn on_leave_command(&mut self, now: Time) {
        if self.ctx.me.running && self.ctx.tree.leaving_since.is_none() {
            self.ctx.tree.leaving_since = Some(now);
            // A role with an operation in progress follows when that has finished.
            let roles = self.ctx.tree.roles.iter();
            let idle = roles.filter(|(_, role)| matches!(role.phase, Phase::Idle));
            let levels = idle.map(|(level, _)| *level);
            for level in levels.collect::<Vec<_>>() {
                maintenance::give_up_role(&mut self.ctx, &mut self.relocation, now, level);
            }
            self.try_finish_leaving(now);
        }
    }

    /// Completes the departure once all roles are transferred or the timeout has expired.
    pub(super) fn try_finish_leaving(&mut self, now: Time) {
        let Some(since) = self.ctx.tree.leaving_since else {
            return;
        };
        if !self.is_alone() && now.since(since) < config::CHANGE_TIMEOUT {
            return;
        }
        if let Some(leaf) = self.ctx.tree.leaf.take() {
            let leave = Leave {
                tag: leaf.view.cluster.tag(),
                slot: leaf.slot,
                known: true,
            };
            self.ctx
                .send(now, leaf.view.agent.id, Message::Leave(leave));
        }
        self.stop();
        self.ctx.emit(Event::Left);
    }

    /// Whether this node is the only member of all clusters that it leads, so that no successor
    /// exists.
    fn is_alone(&self) -> bool {
        let me = self.ctx.id();
        let mut roles = self.ctx.tree.roles.values();
        roles.all(|role| role.view.roster.iter().all(|(_, entry)| entry.id() == me))
    }

    /// Clears the state of this run. Identity, contacts, keys and values remain.
    fn stop(&mut self) {
        self.ctx.stop();
        self.requests.clear();
        self.relocation = Relocation::default();
        self.colocation = Colocation::default();
        self.audits = Audits::default();
    }
}
