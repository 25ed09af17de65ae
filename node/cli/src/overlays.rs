//! `overlays`: statistics of the node's overlays, with their coverage and age.

use std::io::{self, Write};

use opus_config::units::about;
use opus_ipc::message::{
    MeshSums, OverlayLine, OverlayList, OverlayShow, OverlaySums, OverlayView, crowd::PartnerLine,
};
use serde::Serialize;

use super::{
    args::{Global, OverlaysArgs},
    connect::connect,
    exit::{Exit, Failure},
    output::{Output, duration, table},
    tree::draw,
};

/// The result for one application.
#[derive(Debug, Serialize)]
struct OverlayDetails {
    #[serde(flatten)]
    view: OverlayView,
    partners: Vec<PartnerLine>,
}

/// Lists all overlays, or shows one in detail.
pub(super) async fn overlays(
    global: &Global,
    args: &OverlaysArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    if let Some(app) = args.app.clone().filter(|_| args.tree) {
        let tree = client.tree(&OverlayShow { app }).await?;
        output.done(&tree, |to| draw(to, &tree, &client.welcome().node))
    } else if let Some(app) = args.app.clone() {
        let view = client.call(&OverlayShow { app }).await?;
        let partners = client.crowd(&view.line.app).await?.partners;
        let details = OverlayDetails { view, partners };
        output.done(&details, |to| {
            show(to, &details.view)?;
            show_partners(to, &details.partners)
        })
    } else {
        let lines = client.call(&OverlayList {}).await?;
        output.done(&lines, |to| list(to, &lines))
    }
}

fn list(to: &mut dyn Write, lines: &[OverlayLine]) -> io::Result<()> {
    if lines.is_empty() {
        return writeln!(to, "this node is not a member of any overlay");
    }
    let head = [
        "APP",
        "KIND",
        "KNOB",
        "OF",
        "MEMBERS",
        "AGE",
        "COST",
        "AT MOST",
        "RDP",
        "MAX",
        "OVER",
        "LOOSE",
        "MOVES/MIN",
        "PROBES/MIN",
    ];
    let row = |line: &OverlayLine| {
        let sums = &line.sums;
        // Frames in a spanner use the mesh, so show its figures instead of the tree's.
        let (cost, times, mean, max, over) = match &sums.mesh {
            Some(mesh) => (mesh.cost, None, None, mesh.stretch_max, mesh.late),
            None => (
                sums.cost,
                sums.times,
                sums.rdp_mean,
                sums.rdp_max,
                sums.violators,
            ),
        };
        vec![
            short(&line.app),
            line.kind.clone(),
            line.knob.to_string(),
            part(sums).to_owned(),
            sums.covered.to_string(),
            duration(sums.age_ms),
            format!("{cost:.1} ms"),
            maybe(times, |times| format!("{times:.2} x best")),
            maybe(mean, |mean| format!("{mean:.3}")),
            maybe(max, |max| format!("{max:.3}")),
            over.to_string(),
            maybe(sums.unattached, |loose| loose.to_string()),
            sums.moves.to_string(),
            sums.probes.to_string(),
        ]
    };
    table(to, &head, lines.iter().map(row))
}

fn show(to: &mut dyn Write, view: &OverlayView) -> io::Result<()> {
    let OverlayView { line, place } = view;
    let sums = &line.sums;
    writeln!(to, "{}", line.app)?;
    writeln!(to, "  kind       {}, root {}", line.kind, line.root)?;
    writeln!(to, "  knob       {}, epoch {}", line.knob, line.epoch)?;
    let age = duration(sums.age_ms);
    let loose = maybe(sums.unattached, |loose| format!("; {loose} unattached"));
    let loose = loose.trim_start_matches('-');
    let part = part(sums);
    let covered = sums.covered;
    writeln!(
        to,
        "  of the {part}: {covered} members, at most {age} old{loose}"
    )?;
    if let Some(mesh) = &sums.mesh {
        show_mesh(to, mesh)?;
    }
    let times = sums.times.map_or_else(
        || "no bound on the optimum while members switch parents".to_owned(),
        |times| format!("at most {times:.3} times the optimum within the bound"),
    );
    let (cost, floor) = (sums.cost, sums.floor);
    writeln!(
        to,
        "  cost       {cost:.1} ms, {floor:.1} ms at least: {times}"
    )?;
    let (mean, max) = (sums.rdp_mean, sums.rdp_max);
    writeln!(
        to,
        "  rdp        mean {}, max {}; {} over the bound",
        maybe(mean, |mean| format!("{mean:.3}")),
        maybe(max, |max| format!("{max:.3}")),
        sums.violators
    )?;
    let (moves, probes) = (sums.moves, sums.probes);
    writeln!(to, "  last minute {moves} moves, {probes} probes")?;
    writeln!(to, "this node")?;
    let ms = |value: Option<f64>| maybe(value, |ms| format!("{ms:.1} ms"));
    writeln!(
        to,
        "  delay      {} over the tree, {} direct, rdp {}, slack {}",
        ms(place.delay_ms),
        ms(place.direct_ms),
        maybe(place.rdp, |rdp| format!("{rdp:.3}")),
        ms(place.slack_ms)
    )?;
    for (hop, peer) in place.path.iter().enumerate() {
        let edge = if hop == 0 { place.rtt_ms } else { None };
        let edge = edge.map_or_else(String::new, |ms| format!("  {ms:.1} ms"));
        writeln!(to, "  above      {peer}{edge}")?;
    }
    for child in &place.children {
        let (peer, rtt_ms, covered) = (&child.peer, child.rtt_ms, child.covered);
        writeln!(
            to,
            "  below      {peer}  {rtt_ms:.1} ms, {covered} in its branch"
        )?;
    }
    if line.signed {
        let forged = place.forged;
        writeln!(to, "  frames     signed; {forged} forged ones discarded")?;
    }
    for avoided in &place.avoided {
        let (peer, why, for_s) = (&avoided.peer, &avoided.why, avoided.for_s);
        writeln!(to, "  avoided    {peer}  {why}, for {for_s} s")?;
    }
    Ok(())
}

fn show_partners(to: &mut dyn Write, partners: &[PartnerLine]) -> io::Result<()> {
    for partner in partners {
        let (peer, received, sent) = (&partner.peer, about(partner.received), about(partner.sent));
        writeln!(to, "  partner    {peer}  {received} received, {sent} sent")?;
    }
    Ok(())
}

fn show_mesh(to: &mut dyn Write, mesh: &MeshSums) -> io::Result<()> {
    let MeshSums {
        edges,
        cost,
        degree_max,
        pairs,
        late,
        stretch_max,
    } = mesh;
    writeln!(
        to,
        "  mesh       {edges} edges, {cost:.1} ms; maximum degree {degree_max}"
    )?;
    writeln!(
        to,
        "  stretch    max {}; {late} of {pairs} measured pairs over the bound",
        maybe(*stretch_max, |max| format!("{max:.3}"))
    )?;
    writeln!(to, "  underlying tree, which distributes the knob:")
}

fn part(sums: &OverlaySums) -> &'static str {
    if sums.whole { "whole" } else { "branch" }
}

fn maybe<T>(value: Option<T>, show: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| "-".to_owned(), show)
}

/// Abbreviates the owner in `name.owner` to six characters.
pub(super) fn short(app: &str) -> String {
    let app = super::naming::shown(app);
    match app.split_once('.') {
        Some((name, owner)) => format!("{name}.{}", owner.get(..6).unwrap_or(owner)),
        None => app.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use opus_api::page::sample;
    use opus_ipc::message::{ChildLine, Place};

    use super::*;
    use crate::output::rendered;

    fn view() -> OverlayView {
        let mut line = sample::overlay("ticker.abcdefghij");
        line.sums.times = Some(1.25);
        OverlayView {
            line,
            place: Place {
                forged: 0,
                path: Vec::new(),
                avoided: Vec::new(),
                rtt_ms: None,
                delay_ms: Some(0.0),
                direct_ms: Some(0.0),
                rdp: None,
                slack_ms: None,
                children: vec![ChildLine {
                    peer: "12D3child".to_owned(),
                    rtt_ms: 12.5,
                    covered: 199,
                }],
            },
        }
    }

    #[test]
    fn shows_coverage_and_age() {
        let shown = rendered(|to| show(to, &view()));
        assert!(
            shown.contains("of the whole: 200 members, at most 9.2 s old; 1 unattached\n"),
            "{shown}"
        );
        assert!(shown.contains("at most 1.250 times the optimum"), "{shown}");
        assert!(
            shown.contains("12D3child  12.5 ms, 199 in its branch"),
            "{shown}"
        );
        let listed = rendered(|to| list(to, &[view().line]));
        let row = listed.lines().nth(1).unwrap();
        assert!(
            row.starts_with("ticker.abcdef  tree  1.5   whole  200"),
            "{row}"
        );
        assert!(
            row.contains("9.2 s") && row.contains("1.25 x best"),
            "{row}"
        );
    }

    #[test]
    fn partners_stand_next_to_the_other_fields() {
        let details = OverlayDetails {
            view: view(),
            partners: vec![PartnerLine::new("12D3other".to_owned(), 3 << 20, 0)],
        };

        let mut expected = serde_json::to_value(view()).unwrap();
        expected["partners"] =
            serde_json::json!([{"peer": "12D3other", "received": 3 << 20, "sent": 0}]);
        assert_eq!(serde_json::to_value(&details).unwrap(), expected);

        let shown = rendered(|to| show_partners(to, &details.partners));
        assert_eq!(
            shown,
            "  partner    12D3other  3.0 MiB received, 0 B sent\n"
        );
    }

    #[test]
    fn member_reports_only_its_branch() {
        let mut branch = view();
        branch.line.sums.whole = false;
        branch.line.sums.unattached = None;
        let shown = rendered(|to| show(to, &branch));
        assert!(
            shown.contains("of the branch: 200 members, at most 9.2 s old\n"),
            "{shown}"
        );
    }

    #[test]
    fn spanner_shows_mesh_figures() {
        let mut spanner = view();
        spanner.line.sums.mesh = Some(MeshSums {
            edges: 211,
            cost: 580.25,
            degree_max: 16,
            pairs: 9_120,
            late: 1,
            stretch_max: Some(2.125),
        });
        let shown = rendered(|to| show(to, &spanner));
        for expected in [
            "211 edges, 580.2 ms; maximum degree 16\n",
            "max 2.125; 1 of 9120 measured pairs over the bound\n",
        ] {
            assert!(shown.contains(expected), "{expected}: {shown}");
        }
        let listed = rendered(|to| list(to, &[spanner.line]));
        let row = listed.lines().nth(1).unwrap();
        assert!(row.contains("580.2 ms") && !row.contains("best"), "{row}");
    }
}
