//! An application with a store, and the rights of nodes at that store.

use opus_apps::{
    AppRef, Permit, PermitError, Spec, StateRight, StateTable, overlay_of, state_right,
};
use opus_core::{NodeId, OverlayId};
use opus_ipc::message::{Code, Fault};
use serde::{Deserialize, Serialize};

use crate::{environment::Environment, wire};

/// One Raft group of an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "(u64, u64)", into = "(u64, u64)")]
pub struct StoreId {
    /// The application.
    pub overlay: OverlayId,
    /// See [`StateTable::group`].
    pub group: u64,
}

/// What a node knows of an application with a store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StoreApp {
    /// The owner's key.
    pub owner: [u8; 32],
    /// The current spec, without its table.
    pub spec: Spec,
    /// The last known table.
    pub table: StateTable,
    /// The version of the spec that had this table.
    pub version: u64,
}

impl StoreApp {
    /// The application once `spec` has arrived. `None`: it has no store, or `spec` is outdated.
    ///
    /// A signed spec may lack the table. It then keeps that of `earlier`, and so does an update
    /// that was signed without knowledge of a restore.
    pub fn after(earlier: Option<&Self>, owner: [u8; 32], mut spec: Spec) -> Option<Self> {
        if earlier.is_some_and(|earlier| earlier.spec.version > spec.version) {
            return None;
        }

        let live = earlier.filter(|earlier| !earlier.spec.retired);
        let generation_min = live.map_or(0, |live| live.table.generation);
        let table = spec.state.take();
        let table = table.filter(|table| table.generation >= generation_min);

        let (table, version) = match (table, earlier) {
            (Some(table), _) => (*table, spec.version),
            (None, Some(earlier)) => {
                // A new application under the name of a retired one has no store.
                spec.retired |= earlier.spec.retired;
                (earlier.table.clone(), earlier.version)
            }
            (None, None) => return None,
        };
        Some(Self {
            owner,
            spec,
            table,
            version,
        })
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let app: Self = wire::decode(bytes).ok()?;
        app.table.check().is_ok().then_some(app)
    }

    pub fn encode(&self) -> Vec<u8> {
        wire::encode(self).into()
    }

    /// The current group.
    pub fn id(&self) -> StoreId {
        StoreId {
            overlay: overlay_of(&self.spec.name, &self.owner),
            group: self.table.group,
        }
    }

    /// `name.owner`.
    pub fn name(&self) -> String {
        AppRef::new(&self.spec.name, self.owner).to_string()
    }

    /// Whether the owner has named `node` as a host or a holder, so that it may read everything.
    pub fn trusts(&self, node: NodeId) -> bool {
        let content = self.spec.content.as_ref();
        let is_holder = content.is_some_and(|content| content.permit_of(node).is_some())
            && self.spec.may_be_hosted_by(node);
        let is_named = self.table.has_host(node) || self.table.node.0 == node || is_holder;

        is_named && !self.spec.revoked.contains(&node)
    }

    /// The right that `permit` gives `node`. Errors: `denied`, with the cause.
    pub fn right_by(
        &self,
        env: &dyn Environment,
        node: NodeId,
        permit: &Permit,
    ) -> Result<StateRight, Fault> {
        let right = || -> Result<StateRight, PermitError> {
            let right = state_right(permit, &self.spec.name, &self.owner, env.network(), node)?;
            permit.claim().check_current(&self.spec, env.unix_s())?;
            Ok(right)
        };

        right().map_err(|error| Fault::new(Code::Denied, error.to_string()))
    }
}

impl From<(u64, u64)> for StoreId {
    fn from((overlay, group): (u64, u64)) -> Self {
        let overlay = OverlayId(overlay);
        Self { overlay, group }
    }
}

impl From<StoreId> for (u64, u64) {
    fn from(id: StoreId) -> Self {
        (id.overlay.0, id.group)
    }
}

#[cfg(test)]
mod tests {
    use opus_apps::{AppKind, PeerName};

    use super::*;

    fn spec(version: u64, generation: u64) -> Spec {
        let node = |index| PeerName(NodeId::from_index(index));
        let mut spec = Spec::new("api", AppKind::Service, version).unwrap();
        spec.state = Some(Box::new(StateTable {
            generation,
            group: 10 + generation,
            hosts: vec![node(1), node(2)],
            former: vec![node(3)],
            node: node(3),
            staleness_ms: None,
            bytes_max: 1,
        }));
        spec
    }

    #[test]
    fn only_retirement_lets_an_earlier_generation_return() {
        let mut restored = StoreApp::after(None, [1; 32], spec(2, 2)).unwrap();
        let updated = StoreApp::after(Some(&restored), [1; 32], spec(3, 1)).unwrap();
        assert_eq!((updated.spec.version, updated.table.generation), (3, 2));

        restored.spec.retired = true;
        let successor = StoreApp::after(Some(&restored), [1; 32], spec(3, 1)).unwrap();
        assert_eq!(successor.table.generation, 1);
    }
}
