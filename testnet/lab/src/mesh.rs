//! Collects the spanner edges that the nodes of a lab report.

use opus_core::OverlayId;

use crate::Lab;

impl Lab {
    /// Returns each node's sorted neighbours in `overlay`.
    ///
    /// The list is empty for a node that is stopped or not a member of a spanner.
    pub async fn mesh(&self, overlay: OverlayId) -> Vec<Vec<usize>> {
        let mut claims = vec![Vec::new(); self.len()];
        for (node, handle) in self.running() {
            let status = handle.ask(move |core| core.overlay().status(overlay)).await;
            let Some(mesh) = status.ok().flatten().and_then(|status| status.mesh) else {
                continue;
            };
            let ends = mesh.edges.iter().filter_map(|&(id, _)| self.index_of(id));
            claims[node] = ends.collect();
            claims[node].sort_unstable();
        }
        claims
    }
}
