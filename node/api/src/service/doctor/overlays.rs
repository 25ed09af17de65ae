//! The `doctor` check for local programs that cannot join their overlay.

use opus_ipc::message::Check;
use opus_runtime::Core;
use opus_site::Obstacle;
use opus_swarm::peer_id;

use crate::service::checks::{bad, good};

/// Maximum number of applications that the check names.
const APPS_MAX: usize = 3;

/// Fails if an application has a source, but this node has long been without a path to it.
pub(super) fn check(core: &Core) -> Check {
    let explained = core.unjoined().into_iter().filter_map(|overlay| {
        let (cause, fix) = explain(core.site().obstacle(overlay)?);
        Some((format!("{}: {cause}", core.name_of(overlay)), fix))
    });
    let (causes, fixes): (Vec<String>, Vec<&str>) = explained.take(APPS_MAX).unzip();
    match fixes.first() {
        Some(&fix) => bad("overlays", causes.join("; "), fix.to_owned()),
        None => good("overlays"),
    }
}

/// The cause and its remedy.
pub(super) fn explain(obstacle: Obstacle) -> (String, &'static str) {
    match obstacle {
        Obstacle::RootUnreachable(root) => (
            format!(
                "the source's node {} cannot be reached: it has stopped, or the path is dead",
                peer_id(&root)
            ),
            "start that node and its source; if they run, see `opus-node doctor` there",
        ),
        Obstacle::NotAdmitted(root) => (
            format!(
                "the source's node {} does not admit this node",
                peer_id(&root)
            ),
            "check that the source still runs there, and see `opus-node doctor` there",
        ),
        Obstacle::NoChildSlot => (
            "the limits or lines of the members leave no free child slot".to_owned(),
            "`opus-node doctor` at the source names the nodes that must lend more",
        ),
        Obstacle::NoParent => (
            "no member that this node can reach directly accepts it as a child".to_owned(),
            "forward port 4801 (TCP and UDP) in the router, or add a public node that relays",
        ),
        Obstacle::CutOff(top) => (
            format!(
                "this node receives through {}, which has no parent",
                peer_id(&top)
            ),
            "check that the source's node runs, and see `opus-node doctor` at the named node",
        ),
    }
}
