//! Runs hierarchy scenarios. Seeds run sequentially, because each needs memory for thousands of
//! nodes.

mod report;

use std::{path::Path, process::ExitCode};

use anyhow::Context;
use opus_sim::{DicastOutcome, DicastScenario, Threads, Weigh};
use serde::Serialize;

use super::{RunArgs, USAGE, data, write};

/// The runs of one seed, one per network size.
#[derive(Debug)]
struct Family {
    runs: Vec<DicastOutcome>,
    /// Mean bytes per node, relative to the first size.
    bytes_over_first: Vec<f64>,
    /// The failed expectation across sizes, if any.
    failed: Option<&'static str>,
}

/// The JSON result for several seeds or sizes.
#[derive(Serialize)]
struct Sweep<'a> {
    schema: u32,
    scenario: &'a str,
    seeds: Vec<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    bytes_over_first: Vec<&'a [f64]>,
    expect_failed: Vec<&'static str>,
    runs: Vec<&'a DicastOutcome>,
}

/// Runs the scenario in `text`. Fails if a result cannot be written.
pub(super) fn run(args: &RunArgs, text: &str) -> anyhow::Result<ExitCode> {
    let families = plan(args, text).and_then(|scenario| {
        let seeds = scenario.seeds.iter();
        let families = seeds.map(|seed| family(&scenario, *seed, args.threads()));
        let families = families.collect::<anyhow::Result<Vec<_>>>()?;
        Ok((scenario, families))
    });
    let (scenario, families) = match families {
        Ok(done) => done,
        Err(error) => {
            write::complain(&format!("opus-testnet run: {error:#}"));
            return Ok(ExitCode::from(USAGE));
        }
    };
    if let Some(folder) = &args.out {
        folder_of(folder, &scenario, &families)?;
    }
    write::result(args, || object(&families), || texts(&families))?;
    Ok(if failed_names(&families).is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn plan(args: &RunArgs, text: &str) -> anyhow::Result<DicastScenario> {
    let mut scenario = DicastScenario::from_toml(text)
        .with_context(|| format!("invalid scenario in {}", args.file.display()))?;
    args.refuse_knobs("the hierarchy")?;
    if args.ci {
        let changes = scenario.shrink()?;
        write::smaller(&scenario.name, &changes);
    }
    if let Some(nodes) = args.nodes {
        scenario.nodes = nodes;
        scenario.sizes.clear();
    }
    if !args.sizes.is_empty() {
        scenario.sizes.clone_from(&args.sizes);
    }
    if let Some(seed) = args.seed {
        scenario.seeds = vec![seed];
    }
    scenario.check()?;
    Ok(scenario)
}

fn family(scenario: &DicastScenario, seed: u64, threads: Threads) -> anyhow::Result<Family> {
    let mut runs = Vec::new();
    for nodes in scenario.all_sizes() {
        let sized = DicastScenario {
            nodes,
            ..scenario.clone()
        };
        runs.push(one(&sized, seed, threads)?);
    }
    let (bytes_over_first, failed) = scenario.expect.failed_of_sizes(&runs);
    Ok(Family {
        runs,
        bytes_over_first,
        failed,
    })
}

fn one(scenario: &DicastScenario, seed: u64, threads: Threads) -> anyhow::Result<DicastOutcome> {
    #[expect(
        clippy::disallowed_methods,
        reason = "the wall time is part of the result"
    )]
    let began = std::time::Instant::now();
    let weigh: Weigh<'_> = &|drop| {
        let counted = mockalloc::record_allocs(drop);
        counted.mem_freed().saturating_sub(counted.mem_allocated())
    };
    let cpu_before_s = data::cpu_s();
    let mut outcome = opus_sim::run_dicast_on(scenario, seed, Some(weigh), threads)?;
    outcome.cpu_s = Some(data::cpu_s() - cpu_before_s);
    outcome.wall_s = Some(began.elapsed().as_secs_f64());
    outcome.peak_rss_bytes = data::peak_rss_bytes();
    outcome.expect_failed = scenario.expect.failed(&outcome);
    Ok(outcome)
}

fn failed_names(families: &[Family]) -> Vec<&'static str> {
    let names = families.iter().flat_map(|family| {
        let each = family.runs.iter().flat_map(|run| run.expect_failed.clone());
        each.chain(family.failed)
    });
    let mut names: Vec<_> = names.collect();
    names.sort_unstable();
    names.dedup();
    names
}

fn object(families: &[Family]) -> anyhow::Result<String> {
    let runs: Vec<_> = families.iter().flat_map(|family| &family.runs).collect();
    let json = if let [outcome] = runs.as_slice() {
        serde_json::to_string(outcome)
    } else {
        let sized = families.iter().filter(|family| family.runs.len() > 1);
        let mut seeds: Vec<u64> = runs.iter().map(|run| run.seed).collect();
        seeds.dedup();
        serde_json::to_string(&Sweep {
            schema: 1,
            scenario: runs.first().map_or("", |run| &run.scenario),
            seeds,
            bytes_over_first: sized.map(|it| it.bytes_over_first.as_slice()).collect(),
            expect_failed: failed_names(families),
            runs,
        })
    };
    json.context("the result is not finite")
}

fn folder_of(folder: &Path, scenario: &DicastScenario, families: &[Family]) -> anyhow::Result<()> {
    std::fs::create_dir_all(folder)
        .with_context(|| format!("cannot create directory {}", folder.display()))?;
    write::put(&folder.join("result.json"), object(families)?.as_bytes())?;
    let runs: Vec<_> = families.iter().flat_map(|family| &family.runs).collect();
    write::put(
        &folder.join("history.csv"),
        report::history(&runs).as_bytes(),
    )?;
    let html = report::html(scenario, &runs)?;
    write::put(&folder.join("report.html"), html.as_bytes())
}

fn texts(families: &[Family]) -> anyhow::Result<String> {
    let mut texts = Vec::new();
    for family in families {
        for outcome in &family.runs {
            texts.push(summary(outcome)?);
        }
        texts.extend(sizes(family));
    }
    Ok(texts.join("\n"))
}

/// Formats one metric per line, followed by the failed expectations.
fn summary(outcome: &DicastOutcome) -> anyhow::Result<String> {
    let value = serde_json::to_value(outcome).context("the result is not finite")?;
    let figures = value.as_object().into_iter().flatten();
    let lines = figures.map(|(name, figure)| format!("  {name:<28} {figure}"));
    let mut text = vec![format!("{}, seed {}:", outcome.scenario, outcome.seed)];
    text.extend(lines);
    if !outcome.expect_failed.is_empty() {
        text.push(format!(
            "does not hold: {}\nreplay: opus-testnet run testnet/scenarios/{}.toml --seed {} \
             --nodes {}",
            outcome.expect_failed.join(", "),
            outcome.scenario,
            outcome.seed,
            outcome.nodes
        ));
    }
    Ok(text.join("\n"))
}

/// Formats the traffic and the CPU time per size, if there are several sizes.
fn sizes(family: &Family) -> Option<String> {
    if family.runs.len() < 2 {
        return None;
    }
    let rows = family.runs.iter().zip(&family.bytes_over_first);
    let rows = rows.map(|(run, ratio)| format!("{ratio:.3} at {}", run.nodes));
    let rows: Vec<String> = rows.collect();
    let mut text = format!(
        "{}\nbytes relative to the first size: {}",
        costs(&family.runs),
        rows.join(", ")
    );
    if let Some(name) = family.failed {
        text.push_str("\ndoes not hold: ");
        text.push_str(name);
    }
    Some(text)
}

/// Formats the cost of simulating one node for one virtual second. The events show the work that
/// the protocol causes, and the time per event shows the effect of the processor's caches.
fn costs(runs: &[DicastOutcome]) -> String {
    let head = "   nodes  CPU us per node-second  events per node-second  CPU us per event";
    let rows = runs.iter().map(|run| {
        let node_s = run.nodes as f64 * f64::from(run.virtual_s);
        let (cpu_us, events) = (run.cpu_s.unwrap_or(0.0) * 1e6, run.events as f64);
        format!(
            "{:>8}{:>24.1}{:>24.2}{:>18.2}",
            run.nodes,
            cpu_us / node_s,
            events / node_s,
            cpu_us / events
        )
    });
    let lines: Vec<String> = std::iter::once(head.to_owned()).chain(rows).collect();
    lines.join("\n")
}
