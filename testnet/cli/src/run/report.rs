//! The results of a scenario as JSON, as text, and as one HTML file without scripts.

use std::{collections::BTreeSet, path::PathBuf};

use anyhow::Context;
use maud::{DOCTYPE, Html, html};
use opus_sim::{Judgement, ScenarioFile, ScenarioKind, ScenarioRun};
use serde::Serialize;
use serde_json::{Map, Value};

use super::{RunArgs, samples};

const STYLE: &str = "\
body{font:15px/1.5 sans-serif;max-width:60em;margin:2em auto;color:#222}\
table{border-collapse:collapse}td,th{padding:.15em .8em;text-align:right;border-bottom:1px solid \
#e3e7ec}td:first-child,th:first-child{text-align:left}.bad{color:#c0392b}pre{background:#f4f6f8;\
padding:.8em;overflow:auto;font-size:12px}svg{max-width:100%}";

/// Maximum number of runs whose figures are all shown. Beyond it, only failed runs show theirs.
const DETAILED_MAX: usize = 16;

/// The runs of a scenario, by seed and size.
pub(super) type Runs<K> = [ScenarioRun<<K as ScenarioKind>::Outcome>];

/// The parts of the command that differ between kinds of scenario.
pub(super) trait Present: ScenarioKind {
    /// The flags that apply to this kind, besides those that apply to all.
    const FLAGS: &[&str] = &[];
    /// Fields of the outcome that are too long for a summary.
    const LONG_FIELDS: &[&str] = &[];

    /// Applies [`Self::FLAGS`], and reads the files that the settings name.
    fn apply(&mut self, _args: &RunArgs) -> anyhow::Result<()> {
        Ok(())
    }

    /// Returns an object with the fields that compare the runs.
    fn comparison(&self, _runs: &Runs<Self>) -> Value {
        Value::Object(Map::new())
    }

    /// Draws the charts of one run as HTML.
    fn charts(&self, _run: &ScenarioRun<Self::Outcome>) -> String {
        String::new()
    }

    /// Returns the further files that the flags request.
    fn files(&self, _: &RunArgs, _: &Runs<Self>) -> anyhow::Result<Vec<(PathBuf, Vec<u8>)>> {
        Ok(Vec::new())
    }
}

/// Everything that the command prints and writes.
pub(super) struct RunReport {
    pub(super) holds: bool,
    pub(super) json: String,
    pub(super) summary: String,
    /// One line per known miss that recurred.
    pub(super) known: Vec<String>,
    pub(super) violations: Vec<String>,
    pub(super) files: Vec<(PathBuf, Vec<u8>)>,
}

/// The JSON result for several seeds or sizes.
#[derive(Serialize)]
struct Sweep<'a, O> {
    schema: u32,
    scenario: &'a str,
    seeds: Vec<u64>,
    #[serde(flatten)]
    comparison: &'a Value,
    expect_failed: BTreeSet<&'a String>,
    runs: &'a [ScenarioRun<O>],
}

/// The part of a report about one run, or about all.
#[derive(Default)]
struct RunSection {
    title: String,
    failures: Vec<String>,
    known: Vec<String>,
    violations: Vec<String>,
    /// Names and values.
    figures: Vec<[String; 2]>,
    /// Names and rows. The first row is the header.
    tables: Vec<(String, Vec<Vec<String>>)>,
    charts: String,
}

impl RunReport {
    pub(super) fn new<K: Present>(
        args: &RunArgs,
        file: &ScenarioFile<K>,
        runs: &Runs<K>,
    ) -> anyhow::Result<Self> {
        let overall = file.judge_all(runs);
        let judgements = runs.iter().map(|run| &run.judgement).chain([&overall]);
        let failed: BTreeSet<_> = judgements.flat_map(|it| &it.expect_failed).collect();
        let holds = failed.is_empty();
        let comparison = file.settings.comparison(runs);
        let json = match runs {
            [run] => serde_json::to_string(run),
            runs => serde_json::to_string(&Sweep {
                schema: 1,
                scenario: &file.name,
                seeds: file.seeds.clone(),
                comparison: &comparison,
                expect_failed: failed,
                runs,
            }),
        };
        let json = json.context("the result is not valid JSON")?;
        let mut sections = Vec::new();
        for run in runs {
            let detailed = runs.len() <= DETAILED_MAX || !run.judgement.failed.is_empty();
            sections.push(RunSection::of_run(args, &file.settings, run, detailed)?);
        }
        let passed = runs.iter().filter(|run| run.judgement.failed.is_empty());
        let title = format!("{} of {} runs pass", passed.count(), runs.len());
        let mut last = RunSection::new(title, &overall);
        last.add_fields(&comparison, &[]);
        last.known = samples::describe(file, runs);
        sections.push(last);

        let mut files = file.settings.files(args, runs)?;
        if args.record {
            let sample = toml::to_string_pretty(&file.sample(runs))?;
            files.push((samples::path(args), sample.into()));
        }
        if let Some(folder) = &args.out {
            let page = page(&file.name, &file.claim, &sections).into_string();
            files.push((folder.join("report.html"), page.into()));
            files.push((folder.join("result.json"), json.clone().into()));
        }
        if let Some(file) = args.json.clone().filter(|file| file.as_os_str() != "-") {
            files.push((file, json.clone().into()));
        }
        let mut lines = vec![format!("{}: {}", file.name, file.claim)];
        lines.extend(sections.iter().flat_map(RunSection::lines));
        Ok(Self {
            holds,
            json,
            summary: lines.join("\n"),
            known: sections.iter().flat_map(|it| it.known.clone()).collect(),
            violations: sections.into_iter().flat_map(|it| it.violations).collect(),
            files,
        })
    }
}

impl RunSection {
    fn new(title: String, judgement: &Judgement) -> Self {
        let failures = judgement.failed.iter().map(|failed| {
            let (name, expected, got) = (&failed.name, &failed.expected, &failed.got);
            format!("does not hold: {name}: expected {expected}, got {got}")
        });
        Self {
            title,
            failures: failures.collect(),
            ..Self::default()
        }
    }

    fn of_run<K: Present>(
        args: &RunArgs,
        settings: &K,
        run: &ScenarioRun<K::Outcome>,
        detailed: bool,
    ) -> anyhow::Result<Self> {
        let fields = serde_json::to_value(&run.outcome).context("the result is not valid JSON")?;
        let holds = run.judgement.failed.is_empty();
        let title = format!(
            "seed {}: {} nodes, {} s in {:.2} s, {} events, trace {:.12}: {}",
            run.seed,
            fields["nodes"],
            fields["virtual_s"],
            run.cost.wall_s.unwrap_or_default(),
            fields["events"],
            cell(&fields["trace_hash"]),
            if holds { "ok" } else { "FAILED" },
        );
        let mut section = Self::new(title, &run.judgement);
        if !holds {
            section
                .failures
                .push(format!("replay: {}", args.replay(run.seed)));
        }
        for (key, miss) in &run.judgement.known {
            section.known.push(format!(
                "known miss: {}, seed {}: {key} is {}, measured {}",
                run.scenario, run.seed, miss.aim, miss.value
            ));
        }
        section.violations = K::violations(&run.outcome);
        if detailed {
            section.add_fields(&fields, K::LONG_FIELDS);
            section.add_fields(&serde_json::to_value(run.cost)?, &[]);
            if args.out.is_some() {
                section.charts = settings.charts(run);
            }
        }
        Ok(section)
    }

    /// Adds each list of objects as a table, and each other measured field as a figure.
    fn add_fields(&mut self, fields: &Value, except: &[&str]) {
        for (name, value) in fields.as_object().into_iter().flatten() {
            if value.is_null() || except.contains(&name.as_str()) {
                continue;
            }
            let Some(first) = value[0].as_object() else {
                self.figures.push([name.clone(), cell(value)]);
                continue;
            };
            // Keys are sorted, so move the identifying columns to the front.
            let mut head: Vec<String> = first.keys().cloned().collect();
            head.sort_by_key(|key| !["id", "name", "nodes", "target"].contains(&key.as_str()));
            let mut rows = vec![head.clone()];
            for row in value.as_array().into_iter().flatten() {
                rows.push(head.iter().map(|key| cell(&row[key])).collect());
            }
            self.tables.push((name.clone(), rows));
        }
    }

    fn lines(&self) -> Vec<String> {
        let mut lines = vec![self.title.clone()];
        for [name, value] in &self.figures {
            lines.push(format!("  {name:<28} {value}"));
        }
        for (name, rows) in &self.tables {
            lines.push(format!("  {name}:"));
            let width = |column: usize| rows.iter().map(|row| row[column].len()).max();
            let widths: Vec<usize> = (0..rows[0].len()).filter_map(width).collect();
            for row in rows {
                let cells = row.iter().zip(&widths);
                lines.push(
                    cells
                        .map(|(cell, &width)| format!("  {cell:>width$}"))
                        .collect::<Vec<_>>()
                        .concat(),
                );
            }
        }
        lines.extend(self.failures.iter().cloned());
        lines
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

fn page(name: &str, claim: &str, sections: &[RunSection]) -> Html {
    html! {
        (DOCTYPE)
        html lang="en" {
            meta charset="utf-8";
            title { (name) }
            style { (Html::from_already_escaped_const(STYLE)) }
            h1 { (name) }
            p { (claim) }
            @for section in sections {
                h2 { (section.title) }
                @for failure in &section.failures { p.bad { (failure) } }
                @for miss in &section.known { p { (miss) } }
                @for violation in &section.violations { pre { (violation) } }
                (Html::from_already_escaped(section.charts.clone()))
                table {
                    @for row in &section.figures { tr { @for cell in row { td { (cell) } } } }
                }
                @for (name, rows) in &section.tables {
                    h3 { (name) }
                    table {
                        tr { @for cell in &rows[0] { th { (cell) } } }
                        @for row in &rows[1..] { tr { @for cell in row { td { (cell) } } } }
                    }
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup() {
        let page = page("name", "a<b & c>d", &[]).into_string();
        assert!(page.contains("a&lt;b &amp; c&gt;d"), "{page}");
    }
}
