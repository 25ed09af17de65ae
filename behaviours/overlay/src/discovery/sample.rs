//! A sample of the members for the node, which chooses its partners for bulk data from it.

use std::collections::BTreeSet;

use opus_core::Contact;
use rand::seq::SliceRandom;

use super::Discovery;
use crate::{SampledMember, ctx::Ctx};

/// Maximum number of members in a sample. Half of them are the nearest ones.
const SAMPLE_MAX: usize = 32;

impl Discovery {
    /// The root, the nearest members of the view, and random ones; see [`crate::Event::Sample`].
    pub(crate) fn sample(&self, cx: &mut Ctx<'_>) -> Vec<SampledMember> {
        let (now, root) = (cx.local.now, cx.tree.root());
        let mut ranked = self.ranked(cx);
        ranked.retain(|entry| !cx.local.rtts.unreachable(now, entry.id));
        ranked.sort_by_key(|entry| entry.rtt_us);
        let near = ranked.iter().filter_map(|entry| self.peer(entry.id));
        let near: Vec<&Contact> = near.map(|peer| &peer.contact).collect();
        let (nearest, farther) = near.split_at(near.len().min(SAMPLE_MAX / 2));

        let mut random: Vec<&Contact> = self.pool.iter().map(|entry| &entry.contact).collect();
        random.shuffle(&mut cx.local.rng);

        // Heartbeats refresh neither the view nor the pool, so both can lack a neighbour.
        let parent = cx.tree.parent().map(|parent| &parent.contact);
        let children = cx.tree.live_children().map(|(_, child)| &child.contact);
        let rest = farther.iter().copied().chain(parent).chain(children);
        let others = nearest.iter().copied().chain(random).chain(rest);
        let others = others.filter(|contact| !cx.local.rtts.unreachable(now, contact.id));

        let mut seen = BTreeSet::from([cx.local.id]);
        std::iter::once(root)
            .chain(others)
            .filter(|contact| seen.insert(contact.id))
            .take(SAMPLE_MAX)
            .map(|contact| SampledMember {
                contact: self.with_hint(contact),
                rtt_us: cx.local.rtts.get(contact.id),
            })
            .collect()
    }

    /// `contact`, with the address hint from the view or the pool if it has none.
    fn with_hint(&self, contact: &Contact) -> Contact {
        let in_view = self.peer(contact.id).map(|peer| &peer.contact);
        let in_pool = self.pool.get(contact.id).map(|entry| &entry.contact);
        let mut known = std::iter::once(contact).chain(in_view).chain(in_pool);
        let hinted = known.find(|known| !known.hint.0.is_empty());
        hinted.unwrap_or(contact).clone()
    }
}
