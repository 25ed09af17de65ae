//! The `doctor` checks `uplink` and `delivery`: whether the line and the trees carry what they
//! must.

use opus_config::units::about_rate;
use opus_core::OverlayId;
use opus_ipc::message::Check;
use opus_runtime::Core;
use opus_site::Obstacle;
use opus_swarm::{meter::Direction, peer_id};

use super::{overlays, paths};
use crate::service::{
    checks::{bad, good},
    room::explain_room,
};

/// Maximum number of applications that a check names.
const APPS_MAX: usize = 3;
/// A line proves slower than a limit below this percentage of it. The estimate is that accurate.
const SLOWER_PERCENT: u64 = 80;

/// Fails while the line has proved slower than a `limits.up` that the owner has set.
pub(super) fn uplink(core: &Core) -> Check {
    let limit = core.data().traffic().meter().rate(Direction::Up);
    let limit = limit
        .filter(|limit| !limit.is_default)
        .map(|limit| limit.bytes_per_s);
    let Some((line, limit)) = measured(core).zip(limit) else {
        return good("uplink");
    };
    if line >= limit / 100 * SLOWER_PERCENT {
        return good("uplink");
    }
    let (line, limit) = (about_rate(8 * line), about_rate(8 * limit));
    let cause = format!("the line uploads {line}, less than limits.up of {limit}");
    let rate = line.replace(' ', "");
    bad(
        "uplink",
        cause,
        format!("check the line, or lower the limit: opus-node limit --up {rate}"),
    )
}

/// Fails while local programs, or the receivers of a local source, lack their frames.
pub(super) fn delivery(core: &Core) -> Check {
    let site = core.site();
    let detached = core.unjoined().into_iter().filter_map(|overlay| {
        let obstacle = site.obstacle(overlay)?;
        let (cause, fix) = overlays::explain(obstacle);
        let reason = if obstacle == Obstacle::NoChildSlot {
            "no capacity"
        } else {
            "no parent"
        };
        Some((overlay, (format!("{reason}: {cause}"), fix.to_owned())))
    });
    let shed = shed_overlays(core);
    let missing = site
        .missed_targets()
        .into_iter()
        .filter(|overlay| !shed.contains(overlay))
        .map(|overlay| (overlay, explain_sink(core, overlay)));
    let sources = site.failing_receivers(core.now()).into_iter();
    let sources = sources
        .map(|(overlay, failing, all)| (overlay, explain_source(core, overlay, failing, all)));
    let left_out = shed.iter().map(|&overlay| (overlay, explain_shedding()));
    let transfers = core.data().files().into_iter();
    let oversized = transfers
        .filter(|file| file.stable.is_some() && file.status.is_open && file.status.lacks_room)
        .map(|file| {
            let overlay = file.flow.overlay;
            let delivery = site.spec(overlay).and_then(|spec| spec.delivery);
            (overlay, explain_room(file.status.bytes, delivery))
        });

    let findings = detached.chain(left_out).chain(missing).chain(sources);
    let findings = findings.chain(oversized).take(APPS_MAX);
    let (causes, fixes): (Vec<String>, Vec<String>) = findings
        .map(|(overlay, (cause, fix))| (format!("{}: {cause}", core.name_of(overlay)), fix))
        .unzip();
    match fixes.into_iter().next() {
        Some(fix) => bad("delivery", causes.join("; "), fix),
        None => good("delivery"),
    }
}

/// The overlays in which the partners lack the upload to feed this node.
fn shed_overlays(core: &Core) -> Vec<OverlayId> {
    let mut overlays: Vec<_> = core.site().apps().map(|row| row.app.overlay).collect();
    core.data().inspect(|forward| {
        overlays.retain(|&overlay| forward.crowd(overlay).is_some_and(|crowd| crowd.is_shed));
    });
    overlays
}

fn explain_shedding() -> (String, String) {
    (
        "no capacity: the members' uplinks cannot feed everyone".to_owned(),
        "raise `opus-node limit --up` at the members, attach a program on a node with a fast \
         uplink, or send less"
            .to_owned(),
    )
}

fn explain_sink(core: &Core, overlay: OverlayId) -> (String, String) {
    let starvation = core.overlay().starvation(overlay);
    let parent = core.site().edges(overlay).and_then(|(parent, _)| parent);
    // A plan's frames come from the root, whichever node is the parent.
    let suppliers: Vec<_> = parent
        .into_iter()
        .chain(core.site().admitted_by(overlay))
        .collect();
    let starving = parent.filter(|_| starvation.is_starved);
    let (reason, fix) = if core.slowed_by() == Some("limits.down") {
        (
            "the limit limits.down holds them back".to_owned(),
            "opus-node limit --down none",
        )
    } else if starvation.suspects_own_line {
        (
            "this node's own line seems too slow, since several parents did no better".to_owned(),
            "stop other downloads, or use a faster line",
        )
    } else if let Some(path) = paths::explain(core, overlay, &suppliers) {
        (path, paths::FIX)
    } else if let Some(parent) = starving {
        (
            format!(
                "a starving parent, {}, and no other member has capacity",
                peer_id(&parent)
            ),
            "attach a program on a node with a fast uplink, or send less",
        )
    } else {
        (
            "this node's own line, or a line on the way from the source, loses or delays them"
                .to_owned(),
            "see `opus-node doctor` at the source",
        )
    };
    (
        format!("too few frames arrive in time: {reason}"),
        fix.to_owned(),
    )
}

fn explain_source(core: &Core, overlay: OverlayId, failing: usize, all: usize) -> (String, String) {
    let (reason, fix) = if core.slowed_by() == Some("limits.up") {
        (
            ": the limit limits.up holds the frames back".to_owned(),
            "opus-node limit --up none",
        )
    } else if let Some(line) = measured(core).filter(|_| core.is_line_full()) {
        (
            format!(": this node's own line is full at {}", about_rate(8 * line)),
            "send less, or use a faster line",
        )
    } else if let Some((_, children)) = core.site().edges(overlay)
        && let Some(path) = paths::explain(core, overlay, children)
    {
        (format!(": {path}"), paths::FIX)
    } else {
        (String::new(), "see `opus-node doctor` at the receivers")
    };
    (
        format!("{failing} of {all} receivers miss the target{reason}"),
        fix.to_owned(),
    )
}

/// The measured rate of the line, bytes per second.
fn measured(core: &Core) -> Option<u64> {
    let line = core.line();
    line.is_measured.then_some(line.bytes_per_s)
}
