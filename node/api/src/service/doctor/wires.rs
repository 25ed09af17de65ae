//! The check `version`: peers of this network that have another wire.

use opus_apps::PeerName;
use opus_ipc::message::Check;
use opus_runtime::{Core, admission::Gatekeeper};

use crate::{
    page::words::{count, short_id},
    service::checks::bad,
};

/// Names one such peer: a newer one if there is any, since this node is then the one to upgrade.
pub(super) fn check(core: &Core, gatekeeper: Option<&Gatekeeper>) -> Option<Check> {
    let is_wanted = |node| gatekeeper.is_none_or(|gate| gate.read().machine(node).is_current());
    let others: Vec<_> = core
        .other_wires()
        .filter(|(node, _)| is_wanted(*node))
        .collect();
    let &(node, other) = others.iter().max_by_key(|(_, other)| other.is_newer)?;

    let name = gatekeeper.and_then(|gatekeeper| gatekeeper.read().machine(node).name);
    let name = name.unwrap_or_else(|| short_id(&PeerName(node).to_string()).to_owned());
    let (mut cause, fix) = other.explain(&name);

    let more = others.len() as u64 - 1;
    if more > 0 {
        let list = gatekeeper.map_or("the log", |_| "`opus-node members`");
        cause = format!(
            "{cause} (and {} of another version; see {list})",
            count(more, "more node")
        );
    }
    Some(bad("version", cause, fix))
}
