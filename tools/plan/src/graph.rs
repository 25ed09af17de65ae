//! Reads graphs with a source, destination and deadline in the JSON format `opus-graph/1`.
//!
//! ```json
//! {"format": "opus-graph/1", "nodes": 2, "groups": [{"id": 7, "outage": 0.001}],
//!  "links": [{"id": 10, "from": 0, "to": 1, "delay_ms": 10.0, "loss": 0.03, "outage": 0.0,
//!             "groups": [7], "cost": 1.0}],
//!  "source": 0, "destination": 1, "deadline_ms": 100.0}
//! ```
//!
//! Nodes are numbered `0..nodes`, and links are directed. Links and shared-risk groups have
//! arbitrary integer ids. By default, `loss` and `outage` are 0, `cost` is 1, `groups` is empty,
//! and there is no deadline. Unknown fields are ignored with a warning.
//!
//! Source: Opus 3.4.

mod unknown;

use std::{collections::BTreeMap, io, path::PathBuf};

use clap::Args;
use opus_model::{Flow, Link, LinkFault, Network, NetworkError, Sampling, network::NODES_MAX};
use serde::Deserialize;
use thiserror::Error;

const FORMAT: &str = "opus-graph/1";

/// Deadlines from this value (30,000 years) count as infinite.
const NEVER_MS: f64 = 1e15;

/// Delays are clamped to this, so that the sum of a million of them stays finite.
const DELAY_MAX_MS: f64 = 1e300;

/// This many samples take a few minutes.
const SCENARIOS_MAX: u64 = 1_000_000_000;

/// Higher confidence is indistinguishable from certainty and needs ever more samples.
const CONFIDENCE_MAX: f64 = 0.999_999_999;

/// Options that select a graph and a flow.
#[derive(Args, Debug)]
pub(crate) struct GraphArgs {
    /// Graph file (opus-graph/1 JSON), or `-` for standard input
    #[arg(value_name = "GRAPH")]
    file: PathBuf,
    /// Source node [default: the graph's `source`]
    #[arg(long, value_name = "NODE", allow_negative_numbers = true)]
    from: Option<i128>,
    /// Destination node [default: the graph's `destination`]
    #[arg(long, value_name = "NODE", allow_negative_numbers = true)]
    to: Option<i128>,
    /// Deadline in milliseconds, or inf for none [default: the graph's `deadline_ms`]
    #[arg(long, value_name = "MS", allow_negative_numbers = true)]
    deadline_ms: Option<f64>,
    /// Seed for sampling, used when an exact result is infeasible
    #[arg(long, value_name = "S", default_value_t = 0)]
    seed: u64,
    /// Minimum number of sampled scenarios; more are used if precision requires it
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u64).range(..=SCENARIOS_MAX)
    )]
    scenarios: u64,
    /// Confidence level of the interval from low to high
    #[arg(
        long,
        value_name = "P",
        default_value_t = 0.999,
        value_parser = confidence,
        allow_negative_numbers = true
    )]
    confidence: f64,
}

impl GraphArgs {
    /// Returns the sampling parameters.
    pub(crate) fn sampling(&self) -> Sampling {
        Sampling {
            seed: self.seed,
            scenarios_min: usize::try_from(self.scenarios).unwrap_or(usize::MAX),
            confidence: self.confidence,
            ..Sampling::default()
        }
    }
}

fn confidence(text: &str) -> Result<f64, String> {
    let is_usable = |confidence: &f64| (0.5..=CONFIDENCE_MAX).contains(confidence);
    let confidence = text.parse().ok().filter(is_usable);
    confidence.ok_or_else(|| format!("must be a probability between 0.5 and {CONFIDENCE_MAX}"))
}

/// An error in a graph. No output is written.
#[derive(Debug, Error)]
pub(crate) enum GraphError {
    /// The file cannot be read.
    #[error(
        "cannot read {}: {source}; use a text file, or - for standard input",
        path.display()
    )]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The file is not valid JSON or lacks a field.
    #[error(
        "{} is not a valid graph: {}; example: {{\"format\": \"{FORMAT}\", \"nodes\": 2, \
         \"links\": [{{\"id\": 1, \"from\": 0, \"to\": 1, \"delay_ms\": 10, \"loss\": 0.01}}], \
         \"source\": 0, \"destination\": 1}}",
        path.display(),
        crate::text::explain_json(source)
    )]
    NoGraph {
        /// The file.
        path: PathBuf,
        /// The first error, with line and column.
        source: serde_json::Error,
    },
    /// The file has an unknown format.
    #[error("format {0:?} is unknown; expected {FORMAT:?}")]
    Format(String),
    /// The number of nodes is out of range.
    #[error("{0} nodes: expected 1 to {NODES_MAX}")]
    Nodes(i128),
    /// Two links or groups have the same id.
    #[error("two {what} have the id {id}; ids must be unique")]
    Twice {
        /// Links or groups.
        what: &'static str,
        /// Their id.
        id: i128,
    },
    /// A group's outage is not a probability.
    #[error("group {id} has outage {outage}; expected 0 to 1")]
    GroupOutage {
        /// Id of the group.
        id: i128,
        /// Its outage.
        outage: f64,
    },
    /// A link refers to an unknown node.
    #[error("link {id} ends at node {node}; nodes are 0 to {}", nodes - 1)]
    LinkEnd {
        /// Id of the link.
        id: i128,
        /// The end.
        node: i128,
        /// Number of nodes.
        nodes: usize,
    },
    /// A link is in a group that is not listed.
    #[error("link {id} is in group {group}, which is not in `groups`; add it there")]
    LinkGroup {
        /// Id of the link.
        id: i128,
        /// Id of the group.
        group: i128,
    },
    /// A link has an invalid value.
    #[error("link {id} {fault}")]
    Link {
        /// Id of the link.
        id: i128,
        /// The problem.
        fault: LinkFault,
    },
    /// The source or destination is missing.
    #[error("missing {field}; set it in the graph or with {flag}")]
    NoEnd {
        /// The field of the graph.
        field: &'static str,
        /// The flag that overrides it.
        flag: &'static str,
    },
    /// The source or destination is an unknown node.
    #[error("{field} {node} does not exist; nodes are 0 to {}", nodes - 1)]
    End {
        /// The field of the graph.
        field: &'static str,
        /// The given node.
        node: i128,
        /// Number of nodes.
        nodes: usize,
    },
    /// The deadline is negative or NaN.
    #[error("deadline {0} ms is invalid; expected 0 or more")]
    Deadline(f64),
}

/// A graph and the flow to evaluate.
#[derive(Debug)]
pub(crate) struct FlowQuery {
    pub(crate) network: Network,
    /// The id of each link.
    pub(crate) links: Vec<i128>,
    /// The source, destination and deadline.
    pub(crate) flow: Flow,
}

#[derive(Debug, Deserialize)]
struct File {
    format: String,
    nodes: i128,
    #[serde(default)]
    groups: Vec<FileGroup>,
    links: Vec<FileLink>,
    source: Option<i128>,
    destination: Option<i128>,
    deadline_ms: Option<f64>,
}

#[derive(Debug, Deserialize)]
struct FileGroup {
    id: i128,
    #[serde(default)]
    outage: f64,
}

#[derive(Debug, Deserialize)]
struct FileLink {
    id: i128,
    from: i128,
    to: i128,
    delay_ms: f64,
    #[serde(default)]
    loss: f64,
    #[serde(default)]
    outage: f64,
    #[serde(default)]
    groups: Vec<i128>,
    #[serde(default = "one")]
    cost: f64,
}

const fn one() -> f64 {
    1.0
}

/// Reads the graph. Command-line options override its fields.
pub(crate) fn read(args: &GraphArgs) -> Result<FlowQuery, GraphError> {
    let text = crate::text::read(&args.file).map_err(|source| GraphError::Unreadable {
        path: args.file.clone(),
        source,
    })?;
    let (file, warnings) = unknown::parse(&text).map_err(|source| GraphError::NoGraph {
        path: args.file.clone(),
        source,
    })?;
    let query = query(file, args)?;
    for warning in warnings {
        opus_text::terminal::complain(&format!("opus-plan: {warning}"));
    }
    Ok(query)
}

fn query(file: File, args: &GraphArgs) -> Result<FlowQuery, GraphError> {
    if file.format != FORMAT {
        return Err(GraphError::Format(file.format));
    }
    let nodes = usize::try_from(file.nodes)
        .ok()
        .filter(|nodes| (1..=NODES_MAX).contains(nodes))
        .ok_or(GraphError::Nodes(file.nodes))?;
    let end = |given: Option<i128>, field, flag| {
        let node = given.ok_or(GraphError::NoEnd { field, flag })?;
        position(node, nodes).ok_or(GraphError::End { field, node, nodes })
    };
    let source = end(args.from.or(file.source), "source", "--from")?;
    let destination = end(args.to.or(file.destination), "destination", "--to")?;
    let deadline_ms = args.deadline_ms.or(file.deadline_ms);
    let deadline_ms = deadline_ms.unwrap_or(f64::INFINITY);
    if deadline_ms.is_nan() || deadline_ms < 0.0 {
        return Err(GraphError::Deadline(deadline_ms));
    }
    let deadline_ms = if deadline_ms < NEVER_MS {
        deadline_ms
    } else {
        f64::INFINITY
    };
    positions("links", file.links.iter().map(|link| link.id))?;
    Ok(FlowQuery {
        network: network(nodes, &file)?,
        links: file.links.iter().map(|link| link.id).collect(),
        flow: Flow {
            source,
            destination,
            deadline_ms,
        },
    })
}

fn network(nodes: usize, file: &File) -> Result<Network, GraphError> {
    let groups = positions("groups", file.groups.iter().map(|group| group.id))?;
    let links = file.links.iter().map(|link| link.checked(nodes, &groups));
    let links = links.collect::<Result<_, _>>()?;
    let outages = file.groups.iter().map(|group| group.outage).collect();
    Network::new(nodes, links, outages).map_err(|error| match error {
        NetworkError::TooMany(nodes) => GraphError::Nodes(nodes as i128),
        NetworkError::GroupOutage { group, outage } => GraphError::GroupOutage {
            id: file.groups[group].id,
            outage,
        },
        NetworkError::Link { link, fault } => GraphError::Link {
            id: file.links[link].id,
            fault,
        },
    })
}

impl FileLink {
    /// Replaces ids with indices. [`Network::new`] validates the numbers.
    fn checked(&self, nodes: usize, groups: &BTreeMap<i128, usize>) -> Result<Link, GraphError> {
        let id = self.id;
        let end = |node| position(node, nodes).ok_or(GraphError::LinkEnd { id, node, nodes });
        let group = |&group: &i128| {
            let at = groups.get(&group).copied();
            at.ok_or(GraphError::LinkGroup { id, group })
        };
        Ok(Link {
            from: end(self.from)?,
            to: end(self.to)?,
            delay_ms: self.delay_ms.min(DELAY_MAX_MS),
            loss: self.loss,
            outage: self.outage,
            groups: self.groups.iter().map(group).collect::<Result<_, _>>()?,
            cost: self.cost,
        })
    }
}

fn position(node: i128, nodes: usize) -> Option<usize> {
    usize::try_from(node).ok().filter(|&node| node < nodes)
}

/// Maps each id to its index. Fails on duplicates.
fn positions(
    what: &'static str,
    ids: impl Iterator<Item = i128>,
) -> Result<BTreeMap<i128, usize>, GraphError> {
    let mut positions = BTreeMap::new();
    for (position, id) in ids.enumerate() {
        if positions.insert(id, position).is_some() {
            return Err(GraphError::Twice { what, id });
        }
    }
    Ok(positions)
}

#[cfg(test)]
mod tests;
