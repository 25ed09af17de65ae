//! A copy of the site manager's member lists, for tasks outside the event loop.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{NodeId, OverlayId, Time};
use opus_site::{MemberList, SenderView};
use tokio::sync::watch;

/// Time for which a departed sender is remembered. Its last direct messages arrive within it.
const DEPARTED_FOR: Duration = Duration::from_secs(60);
/// Maximum departed senders per overlay. Overflow: the oldest is forgotten.
const DEPARTED_MAX: usize = 256;

/// The members of the overlays that have local attachments.
#[derive(Debug, Default)]
pub struct MemberLists(watch::Sender<BTreeMap<OverlayId, GroupMembers>>);

/// The members of one overlay.
#[derive(Debug, Default)]
pub struct GroupMembers {
    list: MemberList,
    /// Id and node of senders that have left the list, and when.
    departed: VecDeque<(NodeId, NodeId, Time)>,
    /// Increases with each change, including those of single sinks at the root.
    revision: u64,
}

impl MemberLists {
    /// Replaces the list of an overlay.
    pub fn update(&self, now: Time, overlay: OverlayId, list: MemberList) {
        self.0.send_modify(|overlays| {
            let group = overlays.entry(overlay).or_default();
            let before = std::mem::replace(&mut group.list, list);
            for sender in before.senders {
                if group.sender(sender.id).is_none() {
                    if group.departed.len() >= DEPARTED_MAX {
                        group.departed.pop_front();
                    }
                    group.departed.push_back((sender.id, sender.node.id, now));
                }
            }
            group.revision += 1;
        });
    }

    /// Refuses the last direct messages of departed senders whose nodes have lost their permits.
    pub fn retain_departed(&self, overlay: OverlayId, may_send: impl Fn(NodeId) -> bool) {
        self.0.send_if_modified(|overlays| {
            if let Some(group) = overlays.get_mut(&overlay) {
                group.departed.retain(|it| may_send(it.1));
            }
            false
        });
    }

    /// Signals a change of a single sink.
    pub fn touch(&self, overlay: OverlayId) {
        self.0.send_if_modified(|overlays| {
            let group = overlays.get_mut(&overlay);
            group.map(|group| group.revision += 1).is_some()
        });
    }

    /// Forgets senders that departed long ago, and overlays without attachments.
    pub fn prune(&self, now: Time, is_attached: impl Fn(OverlayId) -> bool) {
        self.0.send_if_modified(|overlays| {
            overlays.retain(|overlay, group| {
                group.departed.retain(|it| now.since(it.2) < DEPARTED_FOR);
                is_attached(*overlay)
            });
            false
        });
    }

    /// Whether the sender `id` runs at `node`, or did so within the last minute.
    pub fn hosts(&self, overlay: OverlayId, node: NodeId, id: NodeId) -> bool {
        self.0.borrow().get(&overlay).is_some_and(|group| {
            group.sender(id).is_some_and(|it| it.node.id == node)
                || group.departed.iter().any(|it| (it.0, it.1) == (id, node))
        })
    }

    /// Waits until `read` returns a value for the members of an overlay.
    pub async fn wait_for<T>(
        &self,
        overlay: OverlayId,
        read: impl Fn(&GroupMembers) -> Option<T>,
    ) -> T {
        let mut changes = self.0.subscribe();
        loop {
            let found = changes.borrow_and_update().get(&overlay).and_then(&read);
            if let Some(found) = found {
                return found;
            }
            changes.changed().await.expect("`self` holds the sender");
        }
    }
}

impl GroupMembers {
    /// The listed sender with this id.
    pub fn sender(&self, id: NodeId) -> Option<&SenderView> {
        self.list.senders.iter().find(|sender| sender.id == id)
    }

    /// Whether `id` left the list within the last minute. It may have returned since.
    pub fn has_departed(&self, id: NodeId) -> bool {
        self.departed.iter().any(|it| it.0 == id)
    }

    /// Whether the root's list has arrived.
    pub const fn is_synced(&self) -> bool {
        self.list.synced
    }

    /// A number that increases with each change.
    pub const fn revision(&self) -> u64 {
        self.revision
    }
}

#[cfg(test)]
mod tests {
    use opus_core::Contact;
    use opus_site::{MemberState, Role};

    use super::*;

    #[test]
    fn only_the_listed_node_hosts_a_sender_until_it_expires() {
        let (overlay, id, node) = (OverlayId(1), NodeId([1; 32]), NodeId([2; 32]));
        let lists = MemberLists::default();
        let senders = vec![SenderView {
            id,
            node: Contact::bare(node),
            name: None,
            role: Role::Peer,
            state: MemberState::Joined,
            is_in_audience: true,
        }];
        let list = MemberList {
            senders,
            ..MemberList::default()
        };
        lists.update(Time::ZERO, overlay, list.clone());
        lists.update(Time::ZERO, overlay, MemberList::default());
        lists.retain_departed(overlay, |it| it != node);
        assert!(!lists.hosts(overlay, node, id), "it has lost its permit");
        lists.update(Time::ZERO, overlay, list);
        assert!(lists.hosts(overlay, node, id));
        assert!(!lists.hosts(overlay, NodeId([3; 32]), id));
        assert!(!lists.hosts(OverlayId(2), node, id));
        lists.update(Time::ZERO, overlay, MemberList::default());
        assert!(lists.hosts(overlay, node, id));
        lists.prune(Time::ZERO + DEPARTED_FOR, |_| true);
        assert!(!lists.hosts(overlay, node, id));
    }
}
