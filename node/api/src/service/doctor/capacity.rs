//! The `doctor` check for trees that lack the capacity for all their members.

use opus_core::NodeId;
use opus_ipc::message::Check;
use opus_runtime::Core;
use opus_site::{Shortage, Uplink};

use crate::service::checks::bad;

/// Maximum number of trees, and of nodes per tree, that the check names. Further nodes are counted.
const TREES_MAX: usize = 3;
const NODES_MAX: usize = 5;

/// Reports members without a parent in the trees whose root is this node.
pub(super) fn check(core: &mut Core) -> Option<Check> {
    let shortages = core.site().shortages(core.now());
    if shortages.is_empty() {
        return None;
    }
    let causes: Vec<String> = shortages.iter().take(TREES_MAX).map(describe).collect();
    let fix = "on these nodes, lend more with `opus-node limit --up RATE --carry all`; or \
               subscribe on a node with a fast uplink; or send less";
    Some(bad("capacity", causes.join("; "), fix.to_owned()))
}

fn describe(shortage: &Shortage) -> String {
    let Shortage {
        app,
        orphans,
        members,
        rate,
        limited,
    } = shortage;
    let lack = if *orphans == 1 { "lacks" } else { "lack" };
    let rate = rate.map_or_else(String::new, |rate| format!(" at {}", bit_rate(rate)));
    let mut nodes: Vec<String> = limited.iter().take(NODES_MAX).map(restriction).collect();
    if limited.len() > NODES_MAX {
        nodes.push(format!("{} more", limited.len() - NODES_MAX));
    }
    format!(
        "{app}: {orphans} of {members} members {lack} a parent, because the limits of these nodes \
         leave no free child slot{rate}: {}",
        nodes.join(", ")
    )
}

fn restriction((node, uplink): &(NodeId, Uplink)) -> String {
    let peer = opus_swarm::peer_id(node);
    match uplink.bytes_per_s {
        0 => format!("{peer} (forwards nothing: carry, limits.month or limits.memory)"),
        line if uplink.is_line => format!("{peer} (its line uploads {})", bit_rate(line)),
        _ if uplink.proven.is_some() => format!("{peer} (its line is not measured yet)"),
        limit => format!("{peer} (limits.up = {})", bit_rate(limit)),
    }
}

fn bit_rate(bytes_per_s: u64) -> String {
    let kilobits = bytes_per_s as f64 * 8.0 / 1e3;
    if kilobits < 1e3 {
        format!("{kilobits:.0} kbit/s")
    } else {
        format!("{:.1} Mbit/s", kilobits / 1e3)
    }
}
