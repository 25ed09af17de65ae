//! All metrics of a node as `OpenMetrics` text: its status, its overlays with their coverage and
//! age, and the requests that its programs served.

use std::{net::IpAddr, sync::Mutex};

use opus_config::settings::Settings;
use opus_http::metrics::Exposition;
use opus_ipc::message::{Fault, MeshSums, OverlayLine, Role};
use opus_runtime::Core;
use opus_transport::task::{PanicWatch, lock};

use super::{ctx::ServiceCtx, doctor::DiskProbe, overlays, request_counts::RequestCounts, status};
use crate::page::metrics::{self, APPS_MAX, Series};

/// Name without its prefix, help text, and the value for an overlay, if it has one.
type Gauge = (&'static str, &'static str, fn(&OverlayLine) -> Option<f64>);

/// Times are in seconds, the base unit of Prometheus.
const GAUGES: [Gauge; 19] = [
    ("members", "Members that the other figures cover.", |line| {
        Some(line.sums.covered as f64)
    }),
    (
        "age_seconds",
        "Age of the oldest part of the other figures.",
        |line| Some(line.sums.age_ms as f64 / 1e3),
    ),
    (
        "unattached",
        "Members that the root knows and that the figures do not cover.",
        |line| line.sums.unattached.map(|count| count as f64),
    ),
    (
        "cost_seconds",
        "Sum of the round trips of the edges.",
        |line| Some(line.sums.cost / 1e3),
    ),
    (
        "floor_seconds",
        "Lower bound of the cost, from the delays that the members know.",
        |line| Some(line.sums.floor / 1e3),
    ),
    (
        "times_optimum",
        "Upper bound of the cost relative to the optimum; only while no member moves.",
        |line| line.sums.times,
    ),
    ("rdp_max", "Largest relative delay penalty.", |line| {
        line.sums.rdp_max
    }),
    ("rdp_mean", "Mean relative delay penalty.", |line| {
        line.sums.rdp_mean
    }),
    ("violators", "Members over the bound.", |line| {
        Some(line.sums.violators as f64)
    }),
    (
        "moves_last_minute",
        "Changes of parent within the last minute.",
        |line| Some(line.sums.moves as f64),
    ),
    (
        "probes_last_minute",
        "Delay measurements requested within the last minute.",
        |line| Some(line.sums.probes as f64),
    ),
    (
        "mesh_edges",
        "Edges of a spanner. Figures without mesh in their name describe its underlying tree.",
        |line| mesh(line).map(|mesh| mesh.edges as f64),
    ),
    (
        "mesh_cost_seconds",
        "Sum of the round trips of the edges of a spanner.",
        |line| mesh(line).map(|mesh| mesh.cost / 1e3),
    ),
    (
        "mesh_degree_max",
        "Maximum number of edges of one member of a spanner.",
        |line| mesh(line).map(|mesh| mesh.degree_max as f64),
    ),
    (
        "mesh_pairs",
        "Pairs of a spanner with a measured delay and a known path.",
        |line| mesh(line).map(|mesh| mesh.pairs as f64),
    ),
    (
        "mesh_pairs_late",
        "Measured pairs whose path is longer than k times their round trip plus 5 ms.",
        |line| mesh(line).map(|mesh| mesh.late as f64),
    ),
    (
        "mesh_stretch_max",
        "Largest stretch of a measured pair: its path less 5 ms, divided by its round trip.",
        |line| mesh(line)?.stretch_max,
    ),
    (
        "knob",
        "Current LAST alpha or spanner k at this node.",
        |line| Some(line.knob),
    ),
    (
        "knob_epoch",
        "Increases with each change of the knob.",
        |line| Some(line.epoch as f64),
    ),
];

/// Renders all metrics. `series` holds the counters per application between calls.
pub(super) async fn render(
    ctx: &ServiceCtx,
    disk: &DiskProbe,
    served: &Mutex<RequestCounts>,
    series: &mut Series,
) -> Result<String, Fault> {
    let mut text = metrics::render(&status::status(ctx, disk, Role::Admin).await?, series);
    let mut overlays = overlays::list(ctx).await?;
    // Beyond the limit, prefer the applications that have traffic counters too.
    overlays.sort_by_key(|line| !series.has_label(&line.app));
    write_overlays(&mut text, &overlays);
    let served = lock(served).clone();
    let apps = served.apps();
    let names = move |core: &mut Core| apps.iter().map(|&app| core.name_of(app)).collect();
    let names: Vec<_> = ctx.handle.ask(names).await?;
    served.write(&names, &mut text);
    let panics = PanicWatch::start().panics().map_or(0, |it| it.count);
    text.counter("opus_panics", "Panics of tasks: defects.")
        .sample(&[], panics);
    Ok(text.finish())
}

pub(super) fn may_scrape(ctx: &ServiceCtx, client: IpAddr, own: IpAddr) -> bool {
    let config = ctx.process.settings.as_ref().map(Settings::current);
    match config
        .as_ref()
        .map(|config| &config.frontends.metrics_allow[..])
    {
        None | Some([]) => client == own || client.to_canonical().is_loopback(),
        Some(blocks) => blocks.iter().any(|block| block.contains(client)),
    }
}

fn mesh(line: &OverlayLine) -> Option<&MeshSums> {
    line.sums.mesh.as_ref()
}

fn write_overlays(text: &mut Exposition, lines: &[OverlayLine]) {
    for (name, help, value) in GAUGES {
        text.gauge(&format!("opus_overlay_{name}"), help);
        for line in lines.iter().take(APPS_MAX) {
            let part = if line.sums.whole { "whole" } else { "branch" };
            if let Some(value) = value(line) {
                text.sample(&[("app", &line.app), ("part", part)], value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::sample::overlay;

    fn text(lines: &[OverlayLine]) -> String {
        let mut text = Exposition::default();
        write_overlays(&mut text, lines);
        text.finish()
    }

    #[test]
    fn figures_are_gauges_with_coverage_and_age() {
        let text = text(&[overlay("ticker.abc")]);
        for wanted in [
            "# TYPE opus_overlay_members gauge\n",
            "opus_overlay_members{app=\"ticker.abc\",part=\"whole\"} 200\n",
            "opus_overlay_age_seconds{app=\"ticker.abc\",part=\"whole\"} 9.25\n",
            "opus_overlay_cost_seconds{app=\"ticker.abc\",part=\"whole\"} 0.6125\n",
        ] {
            assert!(text.contains(wanted), "{wanted}: {text}");
        }
        assert!(!text.contains("opus_overlay_times_optimum{"), "not at rest");
        let is_valid = |line: &str| line.starts_with("# ") || line.starts_with("opus_overlay_");
        assert!(text.lines().all(is_valid));
    }

    #[test]
    fn only_a_spanner_has_figures_of_a_mesh() {
        let tree = overlay("ticker.abc");
        let mut spanner = overlay("talk.abc");
        spanner.sums.mesh = Some(MeshSums {
            edges: 211,
            cost: 580.0,
            degree_max: 16,
            pairs: 0,
            late: 0,
            stretch_max: None,
        });
        let text = text(&[tree, spanner]);
        let cost = "opus_overlay_mesh_cost_seconds{app=\"talk.abc\",part=\"whole\"} 0.58\n";
        assert!(text.contains(cost), "{text}");
        assert!(!text.contains("opus_overlay_mesh_edges{app=\"ticker"));
        assert!(!text.contains("opus_overlay_mesh_stretch_max{"), "no pair");
    }

    #[test]
    fn applications_beyond_the_limit_have_no_figures() {
        let lines: Vec<_> = (0..100).map(|n| overlay(&format!("a{n}"))).collect();
        let text = text(&lines);
        let rows = text.lines().filter(|line| line.contains("_members{"));
        assert_eq!(rows.count(), APPS_MAX);
    }
}
