//! Compares Figure 2 with reference values from the design, each within its tolerance.

use opus_model::{Stretch, spanner};

use super::*;
use crate::figures::worlds::World;

/// alpha, LAST/MST and its tolerance, LAST/SPT, mean RDP and its tolerance, bound/MST.
type Row = (f64, (f64, f64), f64, (f64, f64), f64);

const TABLE: [Row; 7] = [
    (1.0, (1.97, 0.10), 1.0, (1.0, 1e-9), 1.97),
    (1.1, (1.52, 0.06), 0.777, (1.013, 0.003), 1.29),
    (1.25, (1.242, 0.04), 0.640, (1.058, 0.005), 1.040),
    (1.4, (1.131, 0.025), 0.586, (1.107, 0.008), 1.010),
    (1.5, (1.088, 0.02), 0.564, (1.138, 0.01), 1.004),
    (2.0, (1.020, 0.01), 0.531, (1.279, 0.03), 1.0),
    (f64::INFINITY, (1.0, 1e-9), 0.522, (1.515, 0.06), 1.0),
];

/// Loads the original graphs. Panics if they are missing.
fn graphs(draws: u64) -> Vec<World> {
    let data = std::env::var_os("OPUS_DATA").map_or_else(
        || PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../shared/data")),
        PathBuf::from,
    );
    match ts600(
        &data,
        Extent {
            graphs: GRAPHS,
            draws,
        },
    ) {
        Ok(worlds) => worlds.all,
        Err(error) => panic!("this test needs the original graphs; set OPUS_DATA: {error:#}"),
    }
}

/// Returns worlds from six generated networks.
fn generated(draws: u64) -> Worlds {
    transit_stub(Extent {
        graphs: GRAPHS,
        draws,
    })
    .unwrap()
}

#[track_caller]
fn assert_near(what: &str, alpha: f64, found: f64, (expected, tolerance): (f64, f64)) {
    let off = (found - expected).abs();
    assert!(
        off <= tolerance,
        "{what} at {alpha}: got {found}, expected {expected} within {tolerance}"
    );
}

#[test]
#[ignore = "needs data"]
fn original_graphs_reproduce_figure_2() {
    let worlds = graphs(20);
    let series = Series::of("central", &worlds, |world, alpha| {
        last(&world.matrix, 0, alpha)
    });
    for (alpha, cost, cost_spt, rdp, bound) in TABLE {
        let point = series.points.iter().find(|point| point.alpha >= alpha);
        let point = point.expect("the figure goes to infinity");
        assert_eq!(point.draws, 120);
        assert_near("LAST/MST", alpha, point.cost_mst, cost);
        // The reference has no tolerance here, so derive one from the other ratio of the same
        // trees.
        assert_near(
            "LAST/SPT",
            alpha,
            point.cost_spt,
            (cost_spt, 0.5 * cost.1 + 0.02),
        );
        assert_near("mean RDP", alpha, point.rdp_mean, rdp);
        assert_near(
            "bound/MST",
            alpha,
            point.bound_mst,
            (bound, 0.5 * cost.1 + 0.02),
        );
        assert_near("star/MST", alpha, point.star_mst, (5.58, 0.25));
        assert!(point.rdp_max <= alpha * (1.0 + 1e-6));
        assert!(point.bound_mst <= point.cost_mst + 1e-9);
    }
}

/// k, cost/MST and its tolerance, edges, mean stretch.
const SPANNERS: [(f64, (f64, f64), f64, f64); 3] = [
    (1.5, (2.48, 0.35), 315.0, 1.15),
    (2.0, (1.30, 0.09), 223.0, 1.29),
    (3.0, (1.03, 0.02), 201.0, 1.42),
];

#[test]
#[ignore = "needs data"]
fn original_graphs_give_light_spanners() {
    let worlds = graphs(5);
    for (k, cost, edges, stretch) in SPANNERS {
        let (mut costs, mut count, mut mean) = (0.0, 0.0, 0.0);
        for World { matrix, mst_ms, .. } in &worlds {
            let graph = spanner(matrix, Stretch::new(k).unwrap());
            let stretches = graph.stretches(matrix);
            assert!(stretches.max <= k * (1.0 + 1e-6));
            costs += graph.cost(matrix) / mst_ms / worlds.len() as f64;
            count += graph.edges().len() as f64 / worlds.len() as f64;
            mean += stretches.mean / worlds.len() as f64;
        }
        assert_near("spanner/MST", k, costs, cost);
        assert_near("edges", k, count, (edges, 0.1 * edges));
        assert_near("mean stretch", k, mean, (stretch, 0.05));
    }
}

#[test]
#[ignore = "slow"]
fn generated_networks_give_the_same_shape() {
    let worlds = generated(2);
    let series = central(&worlds);
    let (first, last) = (
        series.points.first().unwrap(),
        series.points.last().unwrap(),
    );
    assert!((first.cost_spt - 1.0).abs() < 1e-9 && (first.rdp_max - 1.0).abs() < 1e-9);
    assert!((last.cost_mst - 1.0).abs() < 1e-9);
    assert!(
        series
            .points
            .is_sorted_by(|a, b| a.cost_mst >= b.cost_mst - 0.01)
    );
    assert!(
        series
            .points
            .is_sorted_by(|a, b| a.rdp_mean <= b.rdp_mean + 0.01)
    );
    assert!(first.cost_mst > 1.5 && last.rdp_mean > 1.2);
    // The ratio of the original graphs, with a wider tolerance for different and fewer samples.
    let point = series.points.iter().find(|point| point.alpha >= 1.5);
    assert_near("LAST/MST", 1.5, point.unwrap().cost_mst, (1.088, 0.04));
}

#[test]
#[ignore = "slow"]
fn second_series_shares_columns_and_adds_lines() {
    let worlds = generated(1);
    let star = Series::of("star", &worlds.all, |world, _| {
        let rows = 0..world.matrix.len();
        let parents = rows.map(|row| (row > 0).then_some(0)).collect();
        opus_model::Tree::new(parents).unwrap()
    });
    let series = [central(&worlds), star];
    let folder = tempfile::TempDir::new().unwrap();
    write(folder.path(), &worlds, &series).unwrap();
    let read = |panel: &str| {
        let file = folder.path().join(format!("fig2-transit-stub-{panel}"));
        std::fs::read_to_string(file).unwrap()
    };
    let csv = read("cost.csv");
    assert_eq!(csv.lines().count(), 31, "{csv}");
    let columns = |line: &str| line.split(',').count();
    assert!(csv.lines().all(|line| columns(line) == 7));
    assert!(csv.contains("\ncentral,1.5,6,") && csv.contains("\nstar,inf,6,"));
    assert!(read("rdp.csv").contains("\nstar,2,6,1.000000,1.000000,1.000000\n"));
    let svg = read("cost.svg");
    assert_eq!(svg.matches("<polyline").count(), 5);
    assert!(svg.contains("star, relative to the minimum spanning tree"));
    assert_eq!(read("rdp.svg").matches("<polyline").count(), 5);
}
