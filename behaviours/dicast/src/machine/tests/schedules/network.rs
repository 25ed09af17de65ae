//! The network of a scene: sending, dialling and loss, and the holder of each epoch.

use std::{rc::Rc, time::Duration};

use opus_core::{ClusterRef, NodeId, codec};

use super::scene::{Flight, Payload, Scene, Violation, index_of};
use crate::Message;

impl Scene {
    pub(super) fn rtt_us(&self, from: u8, to: u8) -> Option<u32> {
        let reached = self.node(to).is_some() && !is_apart(self.side, from, to);
        let us = 2 * self.delay(from, to).as_micros();
        reached.then(|| u32::try_from(us).expect("delays are a few milliseconds"))
    }

    /// Checks that no two nodes ever hold or are granted the same cluster and epoch.
    pub(super) fn note_roles(&mut self, node: u8) -> Result<(), Violation> {
        let held: Vec<ClusterRef> = self.node(node).map_or_else(Vec::new, |it| {
            let views = it.machine.ctx.tree.roles.values().map(|role| &role.view);
            views.map(|view| view.cluster).collect()
        });
        for cluster in held {
            self.note(cluster, node, "holds")?;
        }
        Ok(())
    }

    fn note(&mut self, cluster: ClusterRef, node: u8, how: &str) -> Result<(), Violation> {
        match self.holders.get(&cluster) {
            Some(&other) if other != node => Err(format!(
                "fence: node {node} {how} {cluster:?}, which belongs to node {other}"
            )),
            Some(_) => Ok(()),
            None => {
                Rc::make_mut(&mut self.holders).insert(cluster, node);
                Ok(())
            }
        }
    }

    pub(super) fn send(
        &mut self,
        from: u8,
        to: NodeId,
        message: &Message,
    ) -> Result<(), Violation> {
        if let Message::Grant(grant) = message
            && let Some(entry) = grant.up.view.roster.get(grant.up.slot)
        {
            self.note(grant.cluster, index_of(entry.id()), "is granted")?;
        } else if let Message::Reshaped(reshaped) = message {
            self.note(reshaped.cluster, index_of(to), "is granted")?;
        } else if let Message::RoleTransfer(transfer) = message {
            let agent = index_of(transfer.view.agent.id);
            self.note(transfer.view.cluster, agent, "is given")?;
        }
        let to = index_of(to);
        if self.links.contains(&pair(from, to)) {
            let bytes = codec::encode(message).into();
            self.enqueue(from, to, Payload::Message(bytes, message.kind()));
        }
        Ok(())
    }

    pub(super) fn dial(&mut self, from: u8, to: u8) {
        if self.links.contains(&pair(from, to)) {
            return;
        }
        if self.node(to).is_some() && to != from && !is_apart(self.side, from, to) {
            self.links.insert(pair(from, to));
            self.enqueue(to, from, Payload::Connected(to));
            self.enqueue(from, to, Payload::Connected(from));
        } else {
            self.enqueue(from, from, Payload::DialFailed(to));
        }
    }

    /// Puts an input in flight. Messages across a partition are lost.
    pub(super) fn enqueue(&mut self, from: u8, to: u8, what: Payload) {
        if matches!(what, Payload::Message(..)) && is_apart(self.side, from, to) {
            return;
        }
        let sent = &mut self.sent[usize::from(from)];
        *sent += 1;
        let id = (from, *sent);
        let due = self.now + self.delay(from, to);
        self.flights.push(Flight { id, to, what, due });
    }

    /// Returns the one-way delay. It differs for most pairs, so few events coincide.
    pub(super) fn delay(&self, from: u8, to: u8) -> Duration {
        let group = |node: u8| self.groups[usize::from(node)];
        let far = u64::from(group(from) != group(to));
        let some = (u64::from(from) * 5 + u64::from(to) * 3) % 7;
        Duration::from_micros(3_000 + 20_000 * far + 700 * some)
    }
}

pub(super) fn is_apart(side: u8, a: u8, b: u8) -> bool {
    (side >> a & 1) != (side >> b & 1)
}

fn pair(a: u8, b: u8) -> (u8, u8) {
    (a.min(b), a.max(b))
}
