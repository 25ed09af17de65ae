//! Figure 2 of the paper: network cost and RDP as functions of alpha.
//!
//! As in the paper, the members are 200 of the 600 routers in a GT-ITM transit-stub graph, and cost
//! equals delay. The figure uses six original graphs and six generated networks. Each algorithm is
//! a [`Series`] over the same worlds: the central LAST and, optionally, the distributed protocol.
//!
//! The paper's own plots are lost, so the results cannot be compared with them.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::Args;
use opus_model::last;
use opus_report::{
    console::Append,
    plot::{Plot, PlotLine, Stroke},
};

use super::{
    protocol, publish,
    series::{Point, Series, cost_csv, rdp_csv},
    worlds::{Extent, GRAPHS, Worlds, transit_stub, ts600},
};
use crate::run::{USAGE, complain, data_folder, write_file};

/// Options of Figure 2.
#[derive(Args, Debug)]
pub(crate) struct Fig2Args {
    /// Output directory, created if missing
    #[arg(long, value_name = "DIR", default_value = "target/figures")]
    out: PathBuf,
    /// Data directory [default: `OPUS_DATA`]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Number of networks per set
    #[arg(long, value_name = "N", default_value_t = GRAPHS,
          value_parser = clap::value_parser!(u64).range(1..=GRAPHS))]
    graphs: u64,
    /// Random member sets per network [default: 20, or 2 with `--protocol`]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    draws: Option<u64>,
    /// Also plot the trees that the protocol builds in the simulator
    #[arg(long)]
    protocol: bool,
    /// Alpha values for the protocol [default: 1.1,1.25,1.4,1.5,2,inf]
    #[arg(long, value_name = "A,..", requires = "protocol", value_delimiter = ',',
          value_parser = alpha)]
    alphas: Vec<f64>,
}

impl Fig2Args {
    fn extent(&self) -> Extent {
        let draws = if self.protocol { 2 } else { 20 };
        Extent {
            graphs: self.graphs,
            draws: self.draws.unwrap_or(draws),
        }
    }
}

/// Parses an alpha that is valid in a spec, or infinity.
fn alpha(text: &str) -> Result<f64, String> {
    let valid = |alpha: &f64| (1.0..=16.0).contains(alpha) || alpha.is_infinite() && *alpha > 0.0;
    let alpha = text.parse().ok().filter(valid);
    alpha.ok_or_else(|| "must be 1 to 16, or inf".to_owned())
}

/// Computes and writes the figure. Fails if a protocol run or a write fails.
pub(super) fn run(args: &Fig2Args) -> anyhow::Result<ExitCode> {
    let mut kinds = Vec::new();
    match originals(args) {
        Ok(Some(worlds)) => kinds.push(worlds),
        Ok(None) => {}
        Err(error) => {
            complain(&format!("opus-testnet figures: {error:#}"));
            return Ok(ExitCode::from(USAGE));
        }
    }
    kinds.push(transit_stub(args.extent())?);
    let mut tables = String::new();
    for worlds in &kinds {
        let mut series = vec![central(worlds)];
        if args.protocol {
            let given = Some(args.alphas.as_slice()).filter(|given| !given.is_empty());
            let alphas = given.unwrap_or(&protocol::ALPHAS);
            series.push(protocol::series(&worlds.all, alphas)?);
        }
        write(&args.out, worlds, &series)?;
        tables.push_str(&table(worlds, &series));
    }
    publish(&args.out, &[], &tables)
}

/// Loads the original graphs. Returns `None` if they are missing and not required.
fn originals(args: &Fig2Args) -> anyhow::Result<Option<Worlds>> {
    let data = args.data.clone().unwrap_or_else(data_folder);
    let required = std::env::var_os("OPUS_REQUIRE_DATA").is_some_and(|value| value == "1");
    if !data.is_dir() && args.data.is_none() && !required {
        complain(&format!(
            "SKIP: the original graphs are missing from {}; set --data or OPUS_DATA to the \
             directory that contains ts600",
            data.display()
        ));
        return Ok(None);
    }
    ts600(&data, args.extent()).map(Some)
}

/// The baseline: a LAST computed with all delays known.
fn central(worlds: &Worlds) -> Series {
    Series::of("central", &worlds.all, |world, alpha| {
        last(&world.matrix, 0, alpha)
    })
}

fn write(folder: &Path, worlds: &Worlds, series: &[Series]) -> anyhow::Result<()> {
    let panels = [
        ("cost.svg", cost_plot(worlds, series).svg()),
        ("cost.csv", cost_csv(series)),
        ("rdp.svg", rdp_plot(worlds, series).svg()),
        ("rdp.csv", rdp_csv(series)),
    ];
    for (panel, text) in panels {
        let file = folder.join(format!("fig2-{}-{panel}", worlds.name));
        write_file(&file, text.as_bytes())?;
    }
    Ok(())
}

const X_LABEL: &str = "alpha: bound on tree delay relative to direct delay";

/// The name, colour and accessor of a plotted quantity.
type Quantity = (&'static str, &'static str, fn(&Point) -> f64);

const COSTS: [Quantity; 2] = [
    (
        "relative to the minimum spanning tree",
        "#1f5f99",
        |point| point.cost_mst,
    ),
    (
        "relative to the lightest shortest path tree",
        "#c0392b",
        |point| point.cost_spt,
    ),
];

const PENALTIES: [Quantity; 2] = [
    ("maximum, averaged over draws", "#c0392b", |point| {
        point.rdp_max_mean
    }),
    ("mean", "#1f5f99", |point| point.rdp_mean),
];

/// Figure 2(a).
fn cost_plot<'a>(worlds: &'a Worlds, series: &[Series]) -> Plot<'a> {
    let mut lines = lines(series, &COSTS);
    if let Some(first) = series.first() {
        lines.push(line(
            "lower bound for alpha, relative to the minimum spanning tree".to_owned(),
            ("#8a96a3", Stroke::Dotted),
            first,
            |point| point.bound_mst,
        ));
    }
    Plot {
        title: "Network cost of a LAST",
        subtitle: &worlds.what,
        x_label: X_LABEL,
        y_label: "relative network cost",
        origin: (1.0, 0.0),
        lines,
    }
}

/// Figure 2(b).
fn rdp_plot<'a>(worlds: &'a Worlds, series: &[Series]) -> Plot<'a> {
    let mut lines = lines(series, &PENALTIES);
    if let Some(first) = series.first() {
        let mut bound = line(
            "bound (alpha)".to_owned(),
            ("#8a96a3", Stroke::Dotted),
            first,
            |point| point.alpha,
        );
        bound.points.retain(|point| point.1.is_finite());
        lines.push(bound);
    }
    Plot {
        title: "Delay penalty of a LAST",
        subtitle: &worlds.what,
        x_label: X_LABEL,
        y_label: "relative delay penalty (RDP)",
        origin: (1.0, 1.0),
        lines,
    }
}

/// Returns one line per series and quantity. Colour encodes the quantity, and stroke the series.
fn lines(series: &[Series], quantities: &[Quantity]) -> Vec<PlotLine> {
    let strokes = [Stroke::Solid, Stroke::Dashed].into_iter().cycle();
    let mut lines = Vec::new();
    for (of, stroke) in series.iter().zip(strokes) {
        for &(quantity, colour, value) in quantities {
            let name = if series.len() > 1 {
                format!("{}, {quantity}", of.name)
            } else {
                quantity.to_owned()
            };
            lines.push(line(name, (colour, stroke), of, value));
        }
    }
    lines
}

fn line(
    name: String,
    (colour, stroke): (&'static str, Stroke),
    series: &Series,
    value: fn(&Point) -> f64,
) -> PlotLine {
    let points = series.points.iter();
    PlotLine {
        name,
        colour,
        stroke,
        points: points.map(|point| (point.alpha, value(point))).collect(),
    }
}

fn table(worlds: &Worlds, series: &[Series]) -> String {
    let mut text = format!("{}: {}\n", worlds.name, worlds.what);
    for Series { name, points } in series {
        writeln!(
            text,
            "{name:>10}  alpha  cost/MST  cost/SPT  bound/MST  mean RDP  largest, mean  \
             of all"
        );
        for point in points {
            writeln!(
                text,
                "{:>17}{:>10.3}{:>10.3}{:>11.3}{:>10.3}{:>15.3}{:>8.3}",
                point.alpha,
                point.cost_mst,
                point.cost_spt,
                point.bound_mst,
                point.rdp_mean,
                point.rdp_max_mean,
                point.rdp_max
            );
        }
        if let Some(point) = points.first() {
            writeln!(text, "{:>17}{:>10.3}", "star", point.star_mst);
        }
    }
    text
}

#[cfg(test)]
mod tests;
