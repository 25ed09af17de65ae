//! The verified permits that a node holds: its own, and those of other nodes.

use std::collections::BTreeMap;

use opus_apps::{Permit, PermitClaim, PermitRole};
use opus_core::{NodeId, OverlayId};

/// Maximum number of permits, about 6 MB. With `receive = "owner"`, a root holds one for each
/// member. Overflow: the application with the most permits loses one of another node, so a flood in
/// one application does not affect the others.
const PERMITS_MAX: usize = 32_768;

/// The best permit for each application, node and role.
#[derive(Debug)]
pub(super) struct PermitStore {
    me: NodeId,
    capacity: usize,
    count: usize,
    by_overlay: BTreeMap<OverlayId, BTreeMap<(NodeId, PermitRole), Permit>>,
}

impl PermitStore {
    pub(super) const fn new(me: NodeId) -> Self {
        Self {
            me,
            capacity: PERMITS_MAX,
            count: 0,
            by_overlay: BTreeMap::new(),
        }
    }

    /// Stores a verified permit, unless a better one is known. Returns whether it was stored.
    pub(super) fn insert(&mut self, permit: &Permit) -> bool {
        let (overlay, claim) = (permit.overlay(), permit.claim());
        match self.get(overlay, claim.node, claim.role) {
            Some(known) if strength(known.claim()) >= strength(claim) => return false,
            Some(_) => {}
            None => {
                if self.count >= self.capacity && !self.evict() {
                    return false;
                }
                self.count += 1;
            }
        }
        let permits = self.by_overlay.entry(overlay).or_default();
        permits.insert((claim.node, claim.role), permit.clone());
        true
    }

    /// Removes the permits that `keep` rejects.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Permit) -> bool) {
        self.by_overlay.retain(|_, permits| {
            permits.retain(|_, permit| keep(permit));
            !permits.is_empty()
        });
        self.count = self.by_overlay.values().map(BTreeMap::len).sum();
    }

    /// Returns the best permit that lets `node` take `role`.
    pub(super) fn best(
        &self,
        overlay: OverlayId,
        node: NodeId,
        role: PermitRole,
    ) -> Option<&Permit> {
        let roles = PermitRole::ALL.into_iter().filter(|it| it.includes(role));
        let permits = roles.filter_map(|role| self.get(overlay, node, role));
        permits.max_by_key(|permit| strength(permit.claim()))
    }

    /// Returns whether exactly this permit is stored, and therefore has a valid signature.
    pub(super) fn contains(&self, permit: &Permit) -> bool {
        self.get(permit.overlay(), permit.claim().node, permit.claim().role) == Some(permit)
    }

    pub(super) fn get(
        &self,
        overlay: OverlayId,
        node: NodeId,
        role: PermitRole,
    ) -> Option<&Permit> {
        self.by_overlay.get(&overlay)?.get(&(node, role))
    }

    /// Removes one permit of another node, preferably a receiver's.
    fn evict(&mut self) -> bool {
        let largest = self.by_overlay.values_mut().max_by_key(|it| it.len());
        let Some(permits) = largest else {
            return false;
        };
        let mut others = permits.keys().filter(|(node, _)| *node != self.me);
        let receiver = others.clone().find(|it| it.1 == PermitRole::Receive);
        let Some(&key) = receiver.or_else(|| others.next()) else {
            return false;
        };
        permits.remove(&key);
        self.count -= 1;
        true
    }
}

/// Orders permits by serial, then by expiry.
fn strength(claim: &PermitClaim) -> (u64, u64) {
    (claim.serial, claim.until_s.unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn permit(app: &str, node: u32, serial: u64) -> Permit {
        let claim = PermitClaim {
            node: NodeId::from_index(node),
            role: PermitRole::Send,
            serial,
            until_s: None,
        };
        Permit::sign(claim, app, "main", &[1; 32])
    }

    #[test]
    fn flood_evicts_neither_own_permits_nor_other_applications() {
        let mut store = PermitStore {
            capacity: 5,
            ..PermitStore::new(NodeId::from_index(0))
        };
        let kept = [permit("quiet", 1, 1), permit("flood", 0, 1)];
        assert!(kept.iter().all(|permit| store.insert(permit)));
        for node in 1..20 {
            assert!(store.insert(&permit("flood", node, 1)));
        }
        assert!(kept.iter().all(|permit| store.contains(permit)));
        let stored: usize = store.by_overlay.values().map(BTreeMap::len).sum();
        assert_eq!((stored, store.count), (5, 5));
    }

    #[test]
    fn replayed_permit_does_not_replace_a_newer_one() {
        let mut store = PermitStore::new(NodeId::from_index(0));
        assert!(store.insert(&permit("a", 1, 1)) && store.insert(&permit("a", 1, 2)));
        assert!(!store.insert(&permit("a", 1, 1)));
        assert!(store.contains(&permit("a", 1, 2)));
    }
}
