//! Cache hints: the state that the most frequent inputs read, grouped by pointer depth.

use opus_core::cache::{Upcoming, prefetch};

use crate::{
    Dicast, Message,
    timer::Timer,
    tree::{membership::Membership, role::AgentRole},
};

impl Dicast {
    /// Starts loading the state that an input will need, from depth 1 of [`opus_core::cache`] on.
    /// The owner of the machine loads depth 0.
    pub fn prefetch(&self, depth: u8, upcoming: &Upcoming<'_, Message>) {
        let ctx = &self.ctx;
        let timer = ctx.timers.first();
        match (depth, upcoming) {
            (1, Upcoming::Command) => {
                ctx.keys.prefetch();
                ctx.values.prefetch();
            }
            (1, Upcoming::Connection) => ctx.links.prefetch(),
            (1, Upcoming::Timeout) => {
                ctx.timers.prefetch();
                ctx.links.prefetch();
                ctx.keys.prefetch();
                ctx.values.prefetch();
            }
            (1, Upcoming::Message(message)) => {
                ctx.timers.prefetch();
                ctx.links.prefetch();
                ctx.keys.prefetch();
                prefetch_body(message);
            }
            _ => {}
        }
        if let Some(leaf) = &ctx.tree.leaf {
            prefetch_membership(leaf, depth, upcoming);
        }
        if matches!(upcoming, Upcoming::Timeout | Upcoming::Message(_)) {
            for role in ctx.tree.roles.values() {
                prefetch_role(role, depth, upcoming, timer);
            }
        }
    }

    /// Starts loading the state that [`Self::view`] reads for an ancestor or the root.
    pub fn prefetch_view(&self) {
        let ctx = &self.ctx;
        prefetch(&ctx.tree.roles);
        ctx.keys.prefetch();
        if let Some(leaf) = &ctx.tree.leaf {
            leaf.uplink.inbox.prefetch();
        }
    }
}

/// Starts loading the lists of a message.
fn prefetch_body(message: &Message) {
    if let Message::Push(push) = message {
        prefetch(push.records.0.as_slice());
    } else if let Message::Heartbeat(heartbeat) = message
        && let Some(report) = &heartbeat.report
    {
        prefetch(report.sets.0.as_slice());
    }
}

fn prefetch_membership(leaf: &Membership, depth: u8, upcoming: &Upcoming<'_, Message>) {
    let uplink = &leaf.uplink;
    match (depth, upcoming) {
        (1, Upcoming::Timeout) => {
            prefetch(leaf.path.0.as_slice());
            prefetch(leaf.view.deputies.0.as_slice());
            uplink.reporter.prefetch();
            uplink.inbox.prefetch();
        }
        (2, Upcoming::Timeout) => uplink.reporter.prefetch_sets(),
        (1, Upcoming::Message(Message::Push(_))) => {
            uplink.inbox.prefetch();
            uplink.inbox.siblings.prefetch();
        }
        (1, Upcoming::Message(Message::AgentHeartbeat(_))) => {
            prefetch(leaf.path.0.as_slice());
            prefetch(leaf.view.deputies.0.as_slice());
            uplink.inbox.prefetch();
            uplink.inbox.siblings.prefetch();
            uplink.snapshot.prefetch();
        }
        (1, Upcoming::Message(Message::EntryUpdate(_) | Message::ViewDelta(_))) => {
            prefetch(leaf.path.0.as_slice());
            leaf.view.roster.prefetch();
        }
        _ => {}
    }
}

fn prefetch_role(
    role: &AgentRole,
    depth: u8,
    upcoming: &Upcoming<'_, Message>,
    timer: Option<Timer>,
) {
    let collector = &role.collector;
    match (depth, upcoming) {
        // A role is large because of its slots, so only the fields around them are loaded.
        (1, _) => {
            prefetch(&role.view);
            prefetch(&role.children);
            prefetch(&collector.published);
            prefetch(&collector.grants);
        }
        (2, Upcoming::Message(Message::Heartbeat(heartbeat))) => {
            let slot = heartbeat.slot;
            role.view.roster.get(slot).inspect(|it| prefetch(*it));
            role.children.get(slot).inspect(|it| prefetch(*it));
            collector.prefetch_slot(slot);
            for set in heartbeat.report.iter().flat_map(|report| &report.sets.0) {
                prefetch(set.0.as_slice());
            }
        }
        (3, Upcoming::Message(Message::Heartbeat(heartbeat))) => {
            collector.slots.prefetch_records(heartbeat.slot);
        }
        (2, Upcoming::Timeout) => {
            prefetch(role.children.values());
            if matches!(timer, Some(Timer::Tick | Timer::Push(_))) {
                role.view.roster.prefetch();
                collector.published.prefetch();
            }
        }
        _ => {}
    }
}
