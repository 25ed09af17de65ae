//! Draws trees as SVG on a map where distance approximates delay.
//!
//! Colour shows the relative delay penalty, and nodes over the bound are red. Only small trees have
//! node labels.

use opus_lab::TreeReport;
use opus_model::{Stretch, lower_bound};

use super::places::Places;
use crate::console::Append;

/// Half the side length of the picture, and of the area that holds the nodes.
const HALF: f64 = 320.0;
const FILLED: f64 = 285.0;
/// Height of the legend below.
const LEGEND: f64 = 44.0;
/// Maximum number of nodes for labels.
const NAMED_MAX: usize = 60;
/// Maximum number of nodes for computing the lower bound, which is slow.
const BOUND_MAX: usize = 2_000;
/// Colours for equal steps from 1 to the bound, safe for red-green colour blindness.
const STEPS: [&str; 5] = ["#2c7bb6", "#35b0c8", "#9bd69b", "#f2c94c", "#e58a2b"];
/// Over the bound.
const OVER: &str = "#c0141c";
/// A true delay may exceed the bound by this factor: delays are measured in whole microseconds.
const TOLERANCE: f64 = 1.001;

/// A map on which several trees of the same nodes can be drawn.
#[derive(Debug)]
pub struct Map {
    /// By node, as reports number them.
    nodes: Vec<usize>,
    places: Places,
    scale: f64,
}

impl Map {
    /// The map of the members of `report`.
    pub fn new(report: &TreeReport) -> Self {
        let places = Places::of(&report.matrix).centred();
        let reach = |&(x, y): &(f64, f64)| x.abs().max(y.abs());
        let farthest = places.points.iter().map(reach).fold(1e-3, f64::max);
        Self {
            nodes: report.members.iter().map(|member| member.node).collect(),
            places,
            scale: FILLED / farthest,
        }
    }

    /// Draws a tree, highlighting the `marked` nodes. A node that is not on the map is drawn at its
    /// parent.
    pub fn tree(&self, report: &TreeReport, alpha: f64, marked: &[usize]) -> String {
        let count = report.members.len();
        let points = self.points(report);
        let mut svg = format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"{:.0} {:.0} {:.0} {:.0}\" \
             role=\"img\" font-family=\"sans-serif\" font-size=\"11\"><rect x=\"{:.0}\" \
             y=\"{:.0}\" width=\"100%\" height=\"100%\" fill=\"#fff\"/>",
            -HALF,
            -HALF,
            2.0 * HALF,
            2.0 * HALF + LEGEND,
            -HALF,
            -HALF
        );
        let width = if count > 300 { 0.7 } else { 1.2 };
        for (row, parent) in report.tree.parents().iter().enumerate() {
            if let Some(parent) = *parent {
                let ((x, y), (px, py)) = (points[row], points[parent]);
                write!(
                    svg,
                    "<line x1=\"{px:.1}\" y1=\"{py:.1}\" x2=\"{x:.1}\" y2=\"{y:.1}\" \
                     stroke=\"#8795a5\" stroke-width=\"{width}\"/>"
                );
            }
        }
        nodes(&mut svg, report, &points, alpha, marked);
        self.legend(&mut svg, alpha);
        svg.push_str("</svg>");
        svg
    }

    /// Where each node is drawn.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (usize, (f64, f64))> {
        let points = self.places.points.iter();
        let points = points.map(|(x, y)| (x * self.scale, y * self.scale));
        self.nodes.iter().copied().zip(points)
    }

    fn points(&self, report: &TreeReport) -> Vec<(f64, f64)> {
        let mut points = vec![(0.0, 0.0); report.members.len()];
        for &row in report.tree.order() {
            let node = report.members[row].node;
            let known = self.nodes.iter().position(|&other| other == node);
            let parent = report.tree.parents()[row];
            points[row] = match (known, parent) {
                (Some(at), _) => {
                    let (x, y) = self.places.points[at];
                    (x * self.scale, y * self.scale)
                }
                (None, Some(parent)) => points[parent],
                (None, None) => (0.0, 0.0),
            };
        }
        points
    }

    /// Colours and the scale.
    fn legend(&self, svg: &mut String, alpha: f64) {
        let y = HALF + 12.0;
        let mut x = -HALF + 12.0;
        let mut entry = |svg: &mut String, colour: &str, text: &str| {
            write!(
                svg,
                "<circle cx=\"{x:.0}\" cy=\"{y:.0}\" r=\"5\" fill=\"{colour}\"/><text \
                 x=\"{:.0}\" y=\"{:.0}\" fill=\"#333\">{text}</text>",
                x + 9.0,
                y + 4.0
            );
            x += 84.0;
        };
        for (step, colour) in STEPS.iter().enumerate() {
            let edge = |step: usize| 1.0 + (alpha - 1.0) * step as f64 / STEPS.len() as f64;
            let text = format!("to {:.2}", edge(step + 1));
            let text = if step == 0 {
                format!("RDP {text}")
            } else {
                text
            };
            entry(svg, colour, &text);
        }
        entry(svg, OVER, "over");
        let bar = [5.0, 10.0, 20.0, 50.0, 100.0, 200.0, 500.0];
        let fits = |ms: &&f64| **ms * self.scale >= 40.0;
        let ms = bar.iter().find(fits).copied().unwrap_or(1_000.0);
        let (from, below) = (-HALF + 8.0, y + 22.0);
        write!(
            svg,
            "<path d=\"M{from:.0} {below:.0}h{:.1}\" stroke=\"#333\" stroke-width=\"2\"/>\
             <text x=\"{:.1}\" y=\"{:.0}\" fill=\"#333\">{ms:.0} ms; distances are round \
             trips, {:.0} % off</text>",
            ms * self.scale,
            from + ms * self.scale + 8.0,
            below + 4.0,
            self.places.error * 100.0
        );
    }
}

fn nodes(
    svg: &mut String,
    report: &TreeReport,
    points: &[(f64, f64)],
    alpha: f64,
    marked: &[usize],
) {
    let count = report.members.len();
    let radius = match count {
        0..=60 => 6.0,
        61..=300 => 4.0,
        _ => 2.4,
    };
    let delays = report.tree.delays_ms(&report.matrix);
    let rdps = report.tree.rdps(&report.matrix);
    // Draw the root last, so that it is on top.
    for row in (0..count).rev() {
        let (x, y) = points[row];
        let node = report.members[row].node;
        let struck = marked.contains(&node);
        let label = rdps[row].map_or_else(|| ", root".to_owned(), |rdp| format!(", RDP {rdp:.3}"));
        write!(
            svg,
            "<g><title>n{node}: {:.1} ms over the tree{label}</title>",
            delays[row]
        );
        match rdps[row] {
            Some(rdp) => write!(
                svg,
                "<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"{radius}\" fill=\"{}\" \
                 stroke=\"{}\" stroke-width=\"{}\"/>",
                colour(rdp, alpha),
                if struck { OVER } else { "#fff" },
                if struck { 3.0 } else { 0.6 },
            ),
            None => write!(
                svg,
                "<path d=\"M{:.1} {:.1}h16v16h-16z\" fill=\"#111\" stroke=\"#fff\"/>",
                x - 8.0,
                y - 8.0
            ),
        }
        if count <= NAMED_MAX || rdps[row].is_none() || struck {
            write!(
                svg,
                "<text x=\"{:.1}\" y=\"{:.1}\" fill=\"#333\">n{node}</text>",
                x + radius + 3.0,
                y + 4.0
            );
        }
        svg.push_str("</g>");
    }
}

fn colour(rdp: f64, alpha: f64) -> &'static str {
    if rdp > alpha * TOLERANCE {
        return OVER;
    }
    let share = (rdp - 1.0) / (alpha - 1.0).max(1e-9);
    let steps = STEPS.len() as f64;
    let step = (1..STEPS.len()).take_while(|&step| share * steps > step as f64);
    STEPS[step.count()]
}

/// Summarises a tree's cost and delays in one sentence.
pub fn caption(report: &TreeReport, alpha: f64) -> String {
    let cost = report.cost_ms();
    let rdp = report.tree.rdp(&report.matrix);
    let few = (2..=BOUND_MAX).contains(&report.matrix.len());
    let bound = Stretch::new(alpha)
        .ok()
        .filter(|_| few)
        .map(|alpha| lower_bound(&report.matrix, 0, alpha));
    let bound = bound.map_or_else(String::new, |bound| {
        format!(
            ", lower bound {bound:.1} ms: at most {:.3} times the optimum",
            cost / bound
        )
    });
    format!(
        "{} members, bound {alpha}: cost {cost:.1} ms, {:.3} x MST, {:.3} x central LAST{bound}. \
         RDP mean {:.3}, max {:.3}.",
        report.members.len(),
        cost / report.mst_ms,
        cost / report.last_ms,
        rdp.mean,
        rdp.max
    )
}

#[cfg(test)]
mod tests {
    use opus_lab::TreeView;
    use opus_model::{Matrix, Tree, last, mst};

    use super::*;

    /// `nodes` on a line, each below its neighbour, 10 ms apart; all RDPs are 1.
    fn line(nodes: usize) -> TreeReport {
        let matrix = Matrix::from_fn(nodes, |u, v| 10.0 * u.abs_diff(v) as f64).unwrap();
        let parent = |row: usize| row.checked_sub(1);
        let tree = Tree::new((0..nodes).map(parent).collect()).unwrap();
        let alpha = Stretch::new(1.5).unwrap();
        TreeReport {
            members: (0..nodes)
                .map(|node| TreeView {
                    node,
                    parent: parent(node),
                    delay_us: 0,
                })
                .collect(),
            unattached: Vec::new(),
            mst_ms: mst(&matrix, 0).cost(&matrix),
            last_ms: last(&matrix, 0, alpha).cost(&matrix),
            matrix,
            tree,
        }
    }

    #[test]
    #[ignore = "slow"]
    fn draws_edges_nodes_root_legend_and_scale() {
        for (count, names) in [(20, 20), (200, 1), (1_000, 1)] {
            let report = line(count);
            let svg = Map::new(&report).tree(&report, 1.5, &[]);
            assert_eq!(svg.matches("<line ").count(), count - 1);
            assert_eq!(svg.matches("<title>").count(), count);
            assert_eq!(svg.matches("v16h-16z").count(), 1, "one root");
            assert_eq!(
                svg.matches(">n").count() - svg.matches("<title>n").count(),
                names
            );
            assert!(svg.contains("RDP to 1.10") && svg.contains("over"));
            assert!(svg.contains(" ms; distances are round trips"));
            assert!(!svg.contains("NaN") && !svg.contains("inf"));
        }
    }

    #[test]
    fn colour_follows_penalty_with_red_over_bound() {
        assert_eq!(colour(0.9, 1.5), STEPS[0]);
        assert_eq!(colour(1.0, 1.5), STEPS[0]);
        assert_eq!(colour(1.25, 1.5), STEPS[2]);
        assert_eq!(colour(1.5, 1.5), STEPS[4]);
        assert_eq!(colour(1.52, 1.5), OVER);
        assert_eq!(colour(1.0, 1.0), STEPS[0]);
    }

    #[test]
    fn caption_reports_cost_bound_and_optimality() {
        let text = caption(&line(20), 1.5);
        assert!(
            text.starts_with("20 members, bound 1.5: cost 190.0 ms, 1.000 x MST"),
            "{text}"
        );
        assert!(text.contains("at most 1.000 times the optimum"), "{text}");
    }

    #[test]
    fn unmapped_node_is_drawn_at_its_parent() {
        let (small, large) = (line(5), line(6));
        let points = Map::new(&small).points(&large);
        assert_eq!(points[5].0.to_bits(), points[4].0.to_bits());
    }
}
