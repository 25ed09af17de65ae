//! `opus-plan relay`: chooses the links that meet a flow's reliability target with the fewest
//! transmissions.
//!
//! Hot links carry the first copy, and standby links carry retransmissions. Nodes follow the
//! standard forwarding rule (`opus_model::rule`). The JSON keys and their order are stable.
//!
//! Source: Opus 3.4.

use std::{fmt::Write, path::PathBuf};

use clap::{Args, ValueEnum};
use opus_model::{
    Estimate, Sampling,
    flow::{Mode, Plan, Reach},
    plan::{Goal, plan},
    rule::{Prediction, predict},
};
use serde::Serialize;

use crate::{
    graph::{self, FlowQuery, GraphArgs, GraphError},
    output::{self, Figure, rounded},
    reliability::method_name,
};

/// Maximum width of the interval from `low` to `high`.
const WIDTH_MAX: f64 = 1e-3;

/// Options of `relay`.
#[derive(Args, Debug)]
pub(crate) struct RelayArgs {
    #[command(flatten)]
    graph: GraphArgs,
    /// Fraction of frames that must arrive on time, 0 to 1
    #[arg(long, value_name = "P", value_parser = target, allow_negative_numbers = true)]
    target: f64,
    /// Whether nodes wait for acknowledgements and retransmit lost frames
    #[arg(long, value_name = "WHETHER", default_value = "on")]
    recovery: Recovery,
    /// Write the plan as JSON to a file, or to standard output with `-`
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Recovery {
    /// Retransmit lost frames over standby links
    On,
    /// Send at most once per link
    Off,
}

fn target(text: &str) -> Result<f64, String> {
    let is_probability = |target: &f64| (0.0..=1.0).contains(target);
    let target = text.parse().ok().filter(is_probability);
    target.ok_or_else(|| "must be a probability between 0 and 1".to_owned())
}

/// The JSON form of the plan.
#[derive(Debug, Serialize)]
struct PlanJson {
    format: &'static str,
    feasible: bool,
    attainable: AnswerAttainable,
    hot: Vec<AnswerHot>,
    standby: Vec<AnswerStandby>,
    predicted: AnswerPredicted,
}

#[derive(Debug, Serialize)]
struct AnswerAttainable {
    reliability: Figure,
    low: Figure,
    high: Figure,
}

#[derive(Debug, Serialize)]
struct AnswerHot {
    link: i128,
    mode: &'static str,
}

#[derive(Debug, Serialize)]
struct AnswerStandby {
    node: usize,
    links: Vec<i128>,
}

#[derive(Debug, Serialize)]
struct AnswerPredicted {
    reliability: Figure,
    low: Figure,
    high: Figure,
    tx_per_frame: Figure,
    method: &'static str,
}

/// A query and its plan.
#[derive(Debug)]
pub(crate) struct Planned {
    query: FlowQuery,
    attainable: Estimate,
    plan: Plan,
    prediction: Prediction,
}

/// Reads the graph and computes a plan.
pub(crate) fn answer(args: &RelayArgs) -> Result<Planned, GraphError> {
    let query = graph::read(&args.graph)?;
    let sampling = Sampling {
        width_max: WIDTH_MAX,
        ..args.graph.sampling()
    };
    let reach = Reach::new(&query.network, query.flow);
    let goal = Goal {
        target: args.target,
        recovery: args.recovery == Recovery::On,
    };
    let plan = plan(&reach, goal);
    let prediction = predict(&reach, &plan, sampling.seed);
    Ok(Planned {
        attainable: opus_model::reliability(&query.network, query.flow, sampling),
        plan,
        prediction,
        query,
    })
}

/// Writes the plan to the requested outputs.
pub(crate) fn write(args: &RelayArgs, planned: &Planned) -> anyhow::Result<()> {
    let answer = PlanJson::new(planned, args.target);
    output::write(args.json.as_deref(), &answer, || text(planned, args.target))
}

impl Planned {
    /// Compares the rounded value, so that floating-point error cannot decide the outcome.
    fn is_feasible(&self, target: f64) -> bool {
        rounded(self.prediction.reliability) >= target
    }
}

impl PlanJson {
    fn new(planned: &Planned, target: f64) -> Self {
        let Planned {
            query,
            attainable,
            plan,
            prediction,
        } = planned;
        let hot = plan.hot.iter().map(|hot| AnswerHot {
            link: query.links[hot.link],
            mode: name(hot.mode),
        });
        let standby = plan.standby.iter().map(|standby| AnswerStandby {
            node: standby.node,
            links: standby
                .links
                .iter()
                .map(|&link| query.links[link])
                .collect(),
        });
        Self {
            format: "opus-relay-plan/1",
            feasible: planned.is_feasible(target),
            attainable: AnswerAttainable {
                reliability: Figure(attainable.reliability),
                low: Figure(attainable.low),
                high: Figure(attainable.high),
            },
            hot: hot.collect(),
            standby: standby.collect(),
            predicted: AnswerPredicted {
                reliability: Figure(prediction.reliability),
                low: Figure(prediction.low),
                high: Figure(prediction.high),
                tx_per_frame: Figure(prediction.sends),
                method: method_name(prediction.method),
            },
        }
    }
}

const fn name(mode: Mode) -> &'static str {
    match mode {
        Mode::Eager => "eager",
        Mode::Lazy => "lazy",
    }
}

/// Formats the plan's links and predictions as text.
fn text(planned: &Planned, target: f64) -> String {
    let Planned {
        query,
        attainable,
        plan,
        prediction,
    } = planned;
    let links = query.network.links();
    let mut text = String::new();
    let mut line = |line: String| {
        writeln!(text, "{line}").expect("writing into a string cannot fail");
    };
    let flow = query.flow;
    let met = if planned.is_feasible(target) {
        "is met"
    } else {
        "is not met"
    };
    line(format!(
        "Frames from node {} to node {}: target {target} {met}\n",
        flow.source, flow.destination
    ));
    for hot in &plan.hot {
        let of = &links[hot.link];
        let id = query.links[hot.link];
        line(format!(
            "  hot      link {id}: {} to {}, {}",
            of.from,
            of.to,
            name(hot.mode)
        ));
    }
    for standby in &plan.standby {
        if standby.links.is_empty() {
            line(format!(
                "  standby  at node {}: the same link again",
                standby.node
            ));
            continue;
        }
        let ids = standby
            .links
            .iter()
            .map(|&link| query.links[link].to_string());
        let ids = ids.collect::<Vec<_>>().join(", ");
        line(format!("  standby  at node {}: links {ids}", standby.node));
    }
    line(format!(
        "\n  on time        {:>14.10}",
        prediction.reliability
    ));
    line(format!("  sends/frame    {:>14.10}", prediction.sends));
    line(format!(
        "  over all links {:>14.10}",
        attainable.reliability
    ));
    text
}
