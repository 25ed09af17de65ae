//! Runs the relay, live, consistency and market scenarios, which report metrics and tables.

use std::{fmt::Write as _, path::Path, process::ExitCode};

use anyhow::{Context, bail};
use opus_sim::{
    ConsistencyOutcome, ConsistencyScenario, RelayOutcome, RelayScenario, Threads, live, market,
};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{
    RunArgs, USAGE, data,
    report::{STYLE, escaped},
    write,
};

/// A kind of scenario.
pub(super) trait ScenarioKind: Sized {
    /// The result of one run.
    type Outcome: Serialize;

    /// Subject of these scenarios, for messages.
    const WHAT: &str;

    /// Parses a scenario of this kind.
    fn read(text: &str) -> anyhow::Result<Self>;
    /// Applies the CI overrides and describes them. Fails if they name an unknown key.
    fn shrink(&mut self) -> anyhow::Result<Vec<String>>;
    /// Overrides the number of nodes. Fails if the scenario has a fixed size.
    fn resize(&mut self, nodes: usize) -> anyhow::Result<()>;
    /// Checks that all values are within their limits.
    fn check(&self) -> anyhow::Result<()>;
    /// Runs one seed on at most `threads` threads. Fails if `check` does.
    fn run(&self, seed: u64, threads: Threads) -> anyhow::Result<Self::Outcome>;
    /// Name and claim.
    fn title(&self) -> (&str, &str);
    fn seeds(&mut self) -> &mut Vec<u64>;
    /// Returns the fields for wall time and peak memory, which the caller fills in.
    fn cost(outcome: &mut Self::Outcome) -> (&mut Option<f64>, &mut Option<u64>);
    /// Returns the seed and the names of the failed expectations.
    fn verdict(outcome: &Self::Outcome) -> (u64, &[String]);
    /// Returns the names of the failed expectations that span all runs.
    fn failed_of_all(&self, _runs: &[Self::Outcome]) -> Vec<&'static str> {
        Vec::new()
    }
}

impl ScenarioKind for RelayScenario {
    type Outcome = RelayOutcome;

    const WHAT: &str = "the relay";

    fn read(text: &str) -> anyhow::Result<Self> {
        Ok(Self::from_toml(text)?)
    }

    fn shrink(&mut self) -> anyhow::Result<Vec<String>> {
        Ok(self.shrink()?)
    }

    fn resize(&mut self, _: usize) -> anyhow::Result<()> {
        bail!("--nodes does not apply to scenarios of the relay");
    }

    fn check(&self) -> anyhow::Result<()> {
        Ok(self.check()?)
    }

    fn run(&self, seed: u64, _threads: Threads) -> anyhow::Result<RelayOutcome> {
        Ok(opus_sim::run_relay(self, seed)?)
    }

    fn title(&self) -> (&str, &str) {
        (&self.name, &self.claim)
    }

    fn seeds(&mut self) -> &mut Vec<u64> {
        &mut self.seeds
    }

    fn cost(outcome: &mut RelayOutcome) -> (&mut Option<f64>, &mut Option<u64>) {
        (&mut outcome.wall_s, &mut outcome.peak_rss_bytes)
    }

    fn verdict(outcome: &RelayOutcome) -> (u64, &[String]) {
        (outcome.seed, &outcome.expect_failed)
    }
}

impl ScenarioKind for live::Scenario {
    type Outcome = live::LiveOutcome;

    const WHAT: &str = "live streams";

    fn read(text: &str) -> anyhow::Result<Self> {
        Ok(Self::from_toml(text)?)
    }

    fn shrink(&mut self) -> anyhow::Result<Vec<String>> {
        Ok(self.shrink()?)
    }

    fn resize(&mut self, nodes: usize) -> anyhow::Result<()> {
        self.world.relays = nodes;
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        Ok(self.check()?)
    }

    fn run(&self, seed: u64, _threads: Threads) -> anyhow::Result<live::LiveOutcome> {
        Ok(live::run(self, seed)?)
    }

    fn title(&self) -> (&str, &str) {
        (&self.name, &self.claim)
    }

    fn seeds(&mut self) -> &mut Vec<u64> {
        &mut self.seeds
    }

    fn cost(outcome: &mut live::LiveOutcome) -> (&mut Option<f64>, &mut Option<u64>) {
        (&mut outcome.wall_s, &mut outcome.peak_rss_bytes)
    }

    fn verdict(outcome: &live::LiveOutcome) -> (u64, &[String]) {
        (outcome.seed, &outcome.expect_failed)
    }
}

impl ScenarioKind for ConsistencyScenario {
    type Outcome = ConsistencyOutcome;

    const WHAT: &str = "replicas";

    fn read(text: &str) -> anyhow::Result<Self> {
        Ok(Self::from_toml(text)?)
    }

    fn shrink(&mut self) -> anyhow::Result<Vec<String>> {
        Ok(self.shrink()?)
    }

    fn resize(&mut self, _: usize) -> anyhow::Result<()> {
        bail!("--nodes does not apply to scenarios of replicas");
    }

    fn check(&self) -> anyhow::Result<()> {
        Ok(self.check()?)
    }

    fn run(&self, seed: u64, _threads: Threads) -> anyhow::Result<ConsistencyOutcome> {
        Ok(opus_sim::run_consistency(self, seed)?)
    }

    fn title(&self) -> (&str, &str) {
        (&self.name, &self.claim)
    }

    fn seeds(&mut self) -> &mut Vec<u64> {
        &mut self.seeds
    }

    fn cost(outcome: &mut ConsistencyOutcome) -> (&mut Option<f64>, &mut Option<u64>) {
        (&mut outcome.wall_s, &mut outcome.peak_rss_bytes)
    }

    fn verdict(outcome: &ConsistencyOutcome) -> (u64, &[String]) {
        (outcome.seed, &outcome.expect_failed)
    }
}

impl ScenarioKind for market::Scenario {
    type Outcome = market::Outcome;

    const WHAT: &str = "the market";

    fn read(text: &str) -> anyhow::Result<Self> {
        Ok(Self::from_toml(text)?)
    }

    fn shrink(&mut self) -> anyhow::Result<Vec<String>> {
        Ok(self.shrink()?)
    }

    fn resize(&mut self, nodes: usize) -> anyhow::Result<()> {
        self.resize(nodes)?;
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        Ok(self.check()?)
    }

    fn run(&self, seed: u64, threads: Threads) -> anyhow::Result<market::Outcome> {
        Ok(market::run_on(self, seed, threads)?)
    }

    fn title(&self) -> (&str, &str) {
        (&self.name, &self.claim)
    }

    fn seeds(&mut self) -> &mut Vec<u64> {
        &mut self.seeds
    }

    fn cost(outcome: &mut market::Outcome) -> (&mut Option<f64>, &mut Option<u64>) {
        (&mut outcome.wall_s, &mut outcome.peak_rss_bytes)
    }

    fn verdict(outcome: &market::Outcome) -> (u64, &[String]) {
        (outcome.seed, &outcome.expect_failed)
    }

    fn failed_of_all(&self, runs: &[market::Outcome]) -> Vec<&'static str> {
        self.expect.failed_of_all(runs)
    }
}

/// The JSON result for several seeds.
#[derive(Serialize)]
struct Sweep<'a, O> {
    schema: u32,
    scenario: &'a str,
    seeds: Vec<u64>,
    expect_failed: Vec<&'a str>,
    runs: &'a [O],
}

/// Runs the scenario in `text`. Fails if a result cannot be written.
pub(super) fn run<K: ScenarioKind>(args: &RunArgs, text: &str) -> anyhow::Result<ExitCode> {
    let done = plan::<K>(args, text).and_then(|mut scenario| {
        let seeds = scenario.seeds().clone();
        let runs = seeds
            .into_iter()
            .map(|seed| one(&scenario, seed, args.threads()));
        let runs = runs.collect::<anyhow::Result<Vec<_>>>()?;
        Ok((scenario, runs))
    });
    let (scenario, runs) = match done {
        Ok(done) => done,
        Err(error) => {
            write::complain(&format!("opus-testnet run: {error:#}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    if let Some(folder) = &args.out {
        folder_of(folder, &scenario, &runs)?;
    }
    write::result(
        args,
        || object(&scenario, &runs),
        || summary(&scenario, &runs),
    )?;
    Ok(if failed_names(&scenario, &runs).is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn plan<K: ScenarioKind>(args: &RunArgs, text: &str) -> anyhow::Result<K> {
    let mut scenario =
        K::read(text).with_context(|| format!("invalid scenario in {}", args.file.display()))?;
    args.refuse_knobs(K::WHAT)?;
    if args.ci {
        let changes = scenario.shrink()?;
        write::smaller(scenario.title().0, &changes);
    }
    if let Some(nodes) = args.nodes {
        scenario.resize(nodes)?;
    }
    if let Some(seed) = args.seed {
        *scenario.seeds() = vec![seed];
    }
    scenario.check()?;
    Ok(scenario)
}

fn one<K: ScenarioKind>(scenario: &K, seed: u64, threads: Threads) -> anyhow::Result<K::Outcome> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the wall time is part of the result"
    )]
    let began = std::time::Instant::now();
    let mut outcome = scenario.run(seed, threads)?;
    let (wall_s, peak_rss_bytes) = K::cost(&mut outcome);
    *wall_s = Some(began.elapsed().as_secs_f64());
    *peak_rss_bytes = data::peak_rss_bytes();
    Ok(outcome)
}

fn failed_names<'a, K: ScenarioKind>(scenario: &K, runs: &'a [K::Outcome]) -> Vec<&'a str> {
    let names = runs.iter().flat_map(|run| K::verdict(run).1);
    let mut names: Vec<&str> = names.map(String::as_str).collect();
    names.extend(scenario.failed_of_all(runs));
    names.sort_unstable();
    names.dedup();
    names
}

fn object<K: ScenarioKind>(scenario: &K, runs: &[K::Outcome]) -> anyhow::Result<String> {
    let json = match runs {
        [outcome] => serde_json::to_string(outcome),
        runs => serde_json::to_string(&Sweep {
            schema: 1,
            scenario: scenario.title().0,
            seeds: runs.iter().map(|run| K::verdict(run).0).collect(),
            expect_failed: failed_names(scenario, runs),
            runs,
        }),
    };
    json.context("the result is not finite")
}

fn folder_of<K: ScenarioKind>(
    folder: &Path,
    scenario: &K,
    runs: &[K::Outcome],
) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot create directory {}", folder.display()))?;
    write::put(
        &folder.join("result.json"),
        object(scenario, runs)?.as_bytes(),
    )?;
    write::put(
        &folder.join("report.html"),
        html(scenario, runs)?.as_bytes(),
    )
}

/// The metrics and tables of a run, in key order.
struct Parts {
    figures: Vec<(String, String)>,
    /// Name, header and rows of each table.
    tables: Vec<(String, Vec<String>, Vec<Vec<String>>)>,
}

impl Parts {
    fn of(run: &impl Serialize) -> anyhow::Result<Self> {
        let value = serde_json::to_value(run).context("the result is not finite")?;
        let mut parts = Self {
            figures: Vec::new(),
            tables: Vec::new(),
        };
        for (name, value) in value.as_object().into_iter().flatten() {
            let objects = value.as_array().into_iter().flatten();
            let objects: Vec<_> = objects.filter_map(Value::as_object).collect();
            if let Some(first) = objects.first() {
                // Keys are sorted, so move the identifying columns to the front.
                let mut head: Vec<String> = first.keys().cloned().collect();
                head.sort_by_key(|key| !["id", "name", "target"].contains(&key.as_str()));
                let row =
                    |row: &Map<String, Value>| head.iter().map(|key| cell(&row[key])).collect();
                let rows = objects.iter().copied().map(row).collect();
                parts.tables.push((name.clone(), head, rows));
            } else if !value.is_null() {
                parts.figures.push((name.clone(), cell(value)));
            }
        }
        Ok(parts)
    }
}

/// Formats a table cell, with at most five decimals for numbers.
fn cell(value: &Value) -> String {
    match value {
        Value::Number(number) if number.is_f64() => {
            let text = format!("{:.5}", number.as_f64().unwrap_or_default());
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        }
        Value::String(text) => text.clone(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => {
            value.to_string()
        }
    }
}

fn summary<K: ScenarioKind>(scenario: &K, runs: &[K::Outcome]) -> anyhow::Result<String> {
    let (scenario_name, _) = scenario.title();
    let mut text = String::new();
    for run in runs {
        let parts = Parts::of(run)?;
        let mut line = |line: String| {
            writeln!(text, "{}", line.trim_end()).expect("writing into a string cannot fail");
        };
        let (seed, failed) = K::verdict(run);
        line(format!("{scenario_name}, seed {seed}:"));
        for (name, value) in &parts.figures {
            line(format!("  {name:<20} {value}"));
        }
        for (name, head, rows) in &parts.tables {
            line(format!("{name}:"));
            let width = |column: usize| {
                let cells = rows.iter().chain([head]).map(|row| row[column].len());
                cells.max().unwrap_or_default()
            };
            let widths: Vec<usize> = (0..head.len()).map(width).collect();
            for row in [head].into_iter().chain(rows) {
                let cells = row.iter().zip(&widths);
                let cells = cells.map(|(cell, &width)| format!("  {cell:>width$}"));
                line(cells.collect());
            }
        }
        if !failed.is_empty() {
            line(format!("does not hold: {}", failed.join(", ")));
            line(format!(
                "replay: opus-testnet run testnet/scenarios/{scenario_name}.toml --seed {seed}"
            ));
        }
    }
    let failed = scenario.failed_of_all(runs);
    if !failed.is_empty() {
        writeln!(text, "of all seeds does not hold: {}", failed.join(", "))?;
    }
    Ok(text.trim_end().to_owned())
}

fn html<K: ScenarioKind>(scenario: &K, runs: &[K::Outcome]) -> anyhow::Result<String> {
    let (name, claim) = scenario.title();
    let (name, claim) = (escaped(name), escaped(claim));
    let mut html = format!(
        "<!doctype html><html lang=\"en\"><meta charset=\"utf-8\"><title>{name}</title>\
         <style>{STYLE}</style><h1>{name}</h1><p>{claim}</p>"
    );
    for run in runs {
        let parts = Parts::of(run)?;
        let (seed, failed) = K::verdict(run);
        html.extend([format!("<h2>Seed {seed}</h2>")]);
        let verdict = if failed.is_empty() {
            "<p><b>All expectations hold.</b></p>".to_owned()
        } else {
            let failed = escaped(&failed.join(", "));
            format!("<p class=\"bad\"><b>Does not hold: {failed}.</b></p>")
        };
        html.push_str(&verdict);
        for (name, head, rows) in &parts.tables {
            html.extend([format!("<h3>{name}</h3><table>")]);
            html.push_str(&line_of(head, "th"));
            html.extend(rows.iter().map(|row| line_of(row, "td")));
            html.push_str("</table>");
        }
        html.push_str("<table>");
        for (name, value) in parts.figures {
            html.push_str(&line_of(&[name, value], "td"));
        }
        html.push_str("</table>");
    }
    html.push_str("</html>\n");
    Ok(html)
}

fn line_of(cells: &[String], tag: &str) -> String {
    let cells = cells.iter().map(|cell| format!("<{tag}>{}", escaped(cell)));
    format!("<tr>{}", cells.collect::<String>())
}
