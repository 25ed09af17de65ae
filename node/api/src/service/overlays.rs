//! `overlay.list` and `overlay.show`: statistics of this node's overlays.

use opus_apps::AppRef;
use opus_ipc::message::{
    ChildLine, Code, Fault, MeshSums, OverlayLine, OverlaySums, OverlayView, Place,
};
use opus_overlay::{BranchSums, Status};
use opus_runtime::Core;
use opus_site::{AppRow, MemberState};

use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

pub(super) async fn list(ctx: &ServiceCtx) -> Result<Vec<OverlayLine>, Fault> {
    let mut lines = ctx.handle.ask(|core| lines(core)).await?;
    lines.sort_by(|a, b| a.app.cmp(&b.app));
    Ok(lines)
}

pub(super) async fn show(ctx: &ServiceCtx, app: &str) -> Result<OverlayView, Fault> {
    let app = parse_app(app)?;
    ctx.handle
        .ask(move |core| {
            core.use_name(&app);
            view(core, &app)
        })
        .await?
}

/// One line for each overlay that this node is a member of; at most 64.
fn lines(core: &Core) -> Vec<OverlayLine> {
    let line = |row: AppRow<'_>| {
        let status = core.overlay().status(row.app.overlay)?;
        Some(line(core, &row, &status))
    };
    core.site().apps().filter_map(line).collect()
}

/// Errors: the application is unknown, or this node is outside its overlay.
pub(super) fn membership<'a>(core: &'a Core, app: &AppRef) -> Result<(AppRow<'a>, Status), Fault> {
    let row = core.site().app(app).map_err(refused)?;
    let status = core.overlay().status(row.app.overlay).ok_or_else(|| {
        let msg = format!(
            "this node is not a member of the overlay of {}",
            row.app.app
        );
        Fault::new(Code::NotFound, msg)
            .help("opus-node overlays lists its overlays; opus-node resolve APP lists replicas")
    })?;
    Ok((row, status))
}

pub(super) const fn kind(status: &Status) -> &'static str {
    if status.mesh.is_some() {
        "spanner"
    } else {
        "tree"
    }
}

fn view(core: &Core, app: &AppRef) -> Result<OverlayView, Fault> {
    let (row, status) = membership(core, app)?;
    Ok(OverlayView {
        line: line(core, &row, &status),
        place: place(core, &status),
    })
}

fn line(core: &Core, row: &AppRow<'_>, status: &Status) -> OverlayLine {
    let whole = status.root == core.me();
    OverlayLine {
        app: row.app.app.to_string(),
        kind: kind(status).to_owned(),
        root: opus_swarm::peer_id(&status.root).to_string(),
        knob: f64::from(status.alpha_milli) / 1e3,
        epoch: status.epoch.into(),
        signed: row.app.spec.is_signed(),
        sums: sums(&status.sums, whole.then(|| listed(core, row))),
    }
}

/// Number of joining and joined members that the root lists, excluding itself.
fn listed(core: &Core, row: &AppRow<'_>) -> u64 {
    let members = core.site().members(row.app.overlay);
    let here = members.iter().filter(|member| {
        let present = match member.state {
            MemberState::Joining | MemberState::Joined => true,
            MemberState::Leaving | MemberState::Gone => false,
        };
        present && member.contact.id != core.me()
    });
    here.count() as u64
}

/// `listed`: at the root, the number of other members that it lists.
fn sums(sums: &BranchSums, listed: Option<u64>) -> OverlaySums {
    let attached = f64::from(sums.attached);
    let ms = |us: u64| us as f64 / 1e3;
    let some = |value: f64| (sums.attached > 0).then_some(value);
    OverlaySums {
        whole: listed.is_some(),
        covered: sums.covered.into(),
        unattached: listed.map(|listed| listed.saturating_sub(sums.attached.into())),
        age_ms: sums.age_ms.into(),
        cost: ms(sums.cost_us),
        floor: ms(sums.floor_us()),
        times: sums.times_milli().map(|milli| milli as f64 / 1e3),
        rdp_max: some(f64::from(sums.rdp_max_milli) / 1e3),
        rdp_mean: some(sums.rdp_sum_milli as f64 / 1e3 / attached.max(1.0)),
        violators: sums.violators.into(),
        moves: sums.moves.into(),
        probes: sums.probes.into(),
        mesh: sums.mesh.as_ref().map(mesh),
    }
}

fn mesh(sums: &opus_overlay::MeshSums) -> MeshSums {
    MeshSums {
        edges: sums.edges.into(),
        cost: sums.cost_us as f64 / 1e3,
        degree_max: sums.degree_max.into(),
        pairs: sums.pairs.into(),
        late: sums.late.into(),
        stretch_max: (sums.pairs > 0).then(|| f64::from(sums.stretch_max_milli) / 1e3),
    }
}

fn place(core: &Core, status: &Status) -> Place {
    let ms = |us: u32| f64::from(us) / 1e3;
    let is_root = status.slack_us.is_none();
    let is_attached = is_root || status.parent.is_some();
    let direct = status.direct_us.filter(|_| !is_root && is_attached);
    let children = status.children.iter().zip(&status.branches);
    Place {
        path: status.path.iter().map(name).collect(),
        rtt_ms: status.parent.map(|_| ms(status.parent_edge.rtt_us)),
        delay_ms: is_attached.then(|| ms(status.delay_us)),
        direct_ms: status.direct_us.map(ms),
        rdp: direct
            .filter(|&us| us > 0)
            .map(|us| f64::from(status.delay_us) / f64::from(us)),
        slack_ms: status.slack_us.map(|us| us as f64 / 1e3),
        children: children
            .map(|(&(peer, rtt_us), &covered)| ChildLine {
                peer: name(&peer),
                rtt_ms: ms(rtt_us),
                covered: covered.into(),
            })
            .collect(),
        forged: core.forged(status.overlay),
        avoided: core
            .overlay()
            .starvation(status.overlay)
            .avoided
            .iter()
            .map(avoided)
            .collect(),
    }
}

fn avoided(avoided: &opus_overlay::Avoided) -> opus_ipc::message::AvoidedLine {
    let why = match avoided.why {
        opus_overlay::AvoidReason::Starved => "starved",
        opus_overlay::AvoidReason::Reported => "reported",
        opus_overlay::AvoidReason::Forged => "forged",
    };
    opus_ipc::message::AvoidedLine {
        peer: name(&avoided.peer),
        why: why.to_owned(),
        for_s: avoided.left.as_secs(),
    }
}

fn name(id: &opus_core::NodeId) -> String {
    opus_swarm::peer_id(id).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUMS: BranchSums = BranchSums {
        covered: 5,
        cost_us: 60_000,
        excess_us: 10_000,
        rdp_max_milli: 1_500,
        rdp_sum_milli: 4_800,
        attached: 4,
        violators: 1,
        moves: 0,
        probes: 3,
        age_ms: 4_000,
        mesh: None,
    };

    #[test]
    fn root_counts_uncovered_members_as_unattached() {
        let whole = sums(&SUMS, Some(6));
        assert!(whole.whole);
        assert_eq!((whole.unattached, whole.covered), (Some(2), 5));
        assert!((whole.times.unwrap() - 1.2).abs() < 1e-9);
        assert!((whole.rdp_mean.unwrap() - 1.2).abs() < 1e-9);
        let branch = sums(&SUMS, None);
        assert_eq!((branch.whole, branch.unattached), (false, None));
    }

    #[test]
    fn spanner_reports_its_edges_next_to_the_tree() {
        let mesh = opus_overlay::MeshSums {
            edges: 6,
            cost_us: 70_500,
            ..opus_overlay::MeshSums::default()
        };
        let spanner = sums(
            &BranchSums {
                mesh: Some(mesh),
                ..SUMS
            },
            None,
        );
        let mesh = spanner.mesh.unwrap();
        assert_eq!((mesh.edges, mesh.stretch_max), (6, None));
        assert!((mesh.cost - 70.5).abs() < 1e-9 && (spanner.cost - 60.0).abs() < 1e-9);
    }

    #[test]
    fn single_member_has_no_ratios() {
        let alone = BranchSums {
            covered: 1,
            ..BranchSums::default()
        };
        let alone = sums(&alone, Some(0));
        assert_eq!(alone.times, None);
        assert_eq!(alone.rdp_max, None);
        assert_eq!(alone.rdp_mean, None);
        assert_eq!(alone.unattached, Some(0));
    }
}
