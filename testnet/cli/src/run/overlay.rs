//! The flags, data files, pictures and tables of overlay scenarios.

use std::path::{Path, PathBuf};

use anyhow::Context;
use opus_lab::{TreeReport, TreeView};
use opus_model::{Matrix, Stretch};
use opus_report::{
    chart::{Line, chart},
    console::Append,
    picture,
};
use opus_sim::{
    Delays, Outcome, Scenario, ScenarioRun, outcome::HistoryRow, scenario::Topology, spreads,
};
use serde_json::{Value, json};

use super::{
    RunArgs, read,
    report::{Present, Runs},
};

/// Default data directory, which `OPUS_DATA` overrides.
const DATA: &str = "../shared/data";

impl Present for Scenario {
    const FLAGS: &[&str] = &["--alpha", "--k", "--matrix", "--dump-matrix", "--encode"];
    const LONG_FIELDS: &[&str] = &[
        "alive", "broken", "edges", "figures", "history", "messages", "parent", "probes", "rdp",
    ];

    fn apply(&mut self, args: &RunArgs) -> anyhow::Result<()> {
        self.app.alpha = args.alpha.unwrap_or(self.app.alpha);
        self.app.k = args.k.or(self.app.k);
        if let Some(file) = &args.matrix {
            self.topology = Topology::Matrix(file.display().to_string());
            self.nodes = None;
        }
        let local = args.file.parent().unwrap_or(Path::new("."));
        self.delays = match &self.topology {
            Topology::TransitStub => Delays::Generated,
            Topology::Matrix(file) => {
                let file = args.matrix.clone().map_or_else(|| find(local, file), Ok)?;
                let invalid = || format!("invalid matrix in {}", file.display());
                Delays::Matrix(Matrix::parse(&read(&file)?).with_context(invalid)?)
            }
            Topology::Ts600(file) => {
                let file = find(local, file)?;
                let invalid = || format!("invalid graph in {}", file.display());
                Delays::Graph(opus_net::alt::parse(&read(&file)?).with_context(invalid)?)
            }
        };
        Ok(())
    }

    fn comparison(&self, runs: &Runs<Self>) -> Value {
        let outcomes: Vec<_> = runs.iter().map(|run| &run.outcome).collect();
        json!({ "figures": spreads(&outcomes) })
    }

    fn charts(&self, run: &ScenarioRun<Outcome>) -> String {
        let mut html = match tree(self, run).zip(run.outcome.alpha) {
            _ if run.outcome.k.is_some() => "<p>The tree only carries the knob.</p>".to_owned(),
            Some((tree, alpha)) => format!(
                "{}<p>{}</p>{}<p>The same tree; the radius is the delay over the tree.</p>",
                picture::Map::new(&tree).tree(&tree, alpha, &[]),
                picture::caption(&tree, alpha),
                picture::tree(&tree, &[]),
            ),
            None => "<p>The root has no members.</p>".to_owned(),
        };
        let mut draw = |name, value: fn(&HistoryRow) -> f64| {
            let rows = run.outcome.history.iter();
            let points = rows
                .map(|row| (f64::from(row.at_s), Some(value(row))))
                .collect();
            chart(&mut html, name, &[Line { name, points }]);
        };
        draw("tree cost, ms", |row| row.cost);
        draw("members without a path", |row| row.unattached as f64);
        draw("members over the bound", |row| row.violators as f64);
        draw("maximum relative delay penalty", |row| row.max_rdp);
        html
    }

    fn files(&self, args: &RunArgs, runs: &Runs<Self>) -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
        let mut files = Vec::new();
        let first = &runs[0];
        if let Some(file) = &args.dump_matrix {
            files.push((file.clone(), matrix(self, first.seed)?.into()));
        }
        if let Some(folder) = &args.out {
            files.push((folder.join("history.csv"), history(runs).into()));
            if let Some((tree, alpha)) = tree(self, first).zip(first.outcome.alpha) {
                let svg = picture::Map::new(&tree).tree(&tree, alpha, &[]);
                files.push((folder.join("tree.svg"), svg.into()));
            }
            if let Some(trace) = &first.outcome.trace {
                files.push((folder.join("trace.cbor"), trace.clone()));
            }
        }
        Ok(files)
    }
}

/// Finds a file next to the scenario or in the data directory.
fn find(local: &Path, file: &str) -> anyhow::Result<PathBuf> {
    let places = [local.join(file), data_folder().join(file)];
    let found = places.iter().find(|place| place.is_file());
    found.cloned().with_context(|| {
        let [local, data] = places.map(|place| place.display().to_string());
        format!("neither {local} nor {data} exists; set OPUS_DATA to the data directory")
    })
}

/// Returns the data directory.
pub(crate) fn data_folder() -> PathBuf {
    std::env::var_os("OPUS_DATA").map_or_else(|| PathBuf::from(DATA), PathBuf::from)
}

/// Returns the reported tree, restricted to the members reachable from the root.
fn tree(scenario: &Scenario, run: &ScenarioRun<Outcome>) -> Option<TreeReport> {
    let outcome = &run.outcome;
    let topology = opus_sim::topology(scenario, run.seed).ok()?;
    let matrix = topology.to_matrix().ok()?;
    let is_child = |&node: &usize| node != outcome.root && outcome.parent[node].is_some();
    let nodes = std::iter::once(outcome.root).chain((0..outcome.nodes).filter(is_child));
    let view = |node: usize| TreeView {
        node,
        parent: outcome.parent[node],
        delay_us: 0,
    };
    let alpha = Stretch::new(outcome.alpha?).ok()?;
    TreeReport::new(nodes.map(view).collect(), |u, v| matrix.rtt_ms(u, v), alpha)
}

fn history(runs: &Runs<Scenario>) -> String {
    let mut csv =
        "seed,tick,at_s,violators,unattached,cost_ms,rdp_max,rdp_mean,sent,delivered\n".to_owned();
    for ScenarioRun { seed, outcome, .. } in runs {
        for row in &outcome.history {
            writeln!(
                csv,
                "{seed},{},{},{},{},{},{},{},{},{}",
                row.tick,
                row.at_s,
                row.violators,
                row.unattached,
                row.cost,
                row.max_rdp,
                row.mean_rdp,
                row.sent,
                row.delivered
            );
        }
    }
    csv
}

/// Formats the round trips in milliseconds, with one row per node.
fn matrix(scenario: &Scenario, seed: u64) -> anyhow::Result<String> {
    let topology = opus_sim::topology(scenario, seed)?;
    let mut text = String::new();
    for u in 0..topology.len() {
        let row = (0..topology.len()).map(|v| (topology.rtt_us(u, v) as f64 / 1e3).to_string());
        text.push_str(&row.collect::<Vec<_>>().join(" "));
        text.push('\n');
    }
    Ok(text)
}
