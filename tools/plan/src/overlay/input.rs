//! Reads and validates the delays and optional costs of an overlay.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use opus_core::Seed;
use opus_model::{Matrix, MatrixError, SizeMismatch, Weights};
use opus_net::{
    BadMembers, Topology,
    alt::{self, AltError},
};
use serde::Serialize;
use thiserror::Error;

use crate::sheet::{
    Sheet, SheetError,
    names::{self, NameError},
};

/// Options that select the nodes and their delays.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("delays").required(true))]
pub(crate) struct Delays {
    /// RTT matrix in milliseconds, as CSV or with spaces; the first row and column may be names
    #[arg(long, value_name = "FILE", group = "delays")]
    pub(super) matrix: Option<PathBuf>,
    /// Derive delays from shortest paths in a GT-ITM graph (alt format)
    #[arg(
        long,
        value_name = "ts600:FILE",
        group = "delays",
        requires = "members"
    )]
    pub(super) topology: Option<String>,
    /// Number of routers to sample from the topology
    #[arg(long, value_name = "N", conflicts_with = "matrix")]
    pub(super) members: Option<usize>,
    /// Seed for sampling routers
    #[arg(long, value_name = "S", default_value_t = 1, conflicts_with = "matrix")]
    pub(super) seed: u64,
    /// Link cost matrix, in the format of --matrix [default: the delays]
    #[arg(long, value_name = "FILE")]
    pub(super) cost: Option<PathBuf>,
    /// Name or row of the sender; unused for a spanner [default: the first row]
    #[arg(long, value_name = "ROW")]
    root: Option<String>,
}

/// An error in the input. No output is written.
#[derive(Debug, Error)]
pub(crate) enum InputError {
    /// The knob does not match the kind of overlay.
    #[error("--kind last needs --alpha, and --kind spanner needs --k")]
    OtherKnob,
    /// A file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file is not a valid matrix.
    #[error(
        "{} is not a valid matrix: {source}; expected a square matrix of milliseconds, with one \
         row per node and nothing else but names in the first row and column",
        path.display()
    )]
    Matrix {
        /// The file.
        path: PathBuf,
        /// The first error.
        source: SheetError,
    },
    /// The kind of topology is unknown.
    #[error("unknown topology {0:?}; expected ts600:FILE with a GT-ITM graph in alt format")]
    Topology(String),
    /// A file is not a valid router graph.
    #[error(
        "{} is not a valid graph: {source}; expected a connected GT-ITM graph in alt format",
        path.display()
    )]
    Graph {
        /// The file.
        path: PathBuf,
        /// The first error.
        source: AltError,
    },
    /// The members cannot be sampled.
    #[error("--members: {0}")]
    Members(#[from] BadMembers),
    /// The delay matrix of the members cannot be built.
    #[error("--members: {0}; use fewer members")]
    Between(MatrixError),
    /// The cost matrix and the delay matrix differ in size.
    #[error("--cost: {0}; expected a square matrix with one row per node")]
    Costs(#[from] SizeMismatch),
    /// The cost matrix lacks a node of the delay matrix.
    #[error("--cost: no node is named {0:?}; use the names of --matrix")]
    CostNames(String),
    /// The root is neither a name nor a number.
    #[error("--root {0:?}: no node has this name; use a name from --matrix, or a row from 0")]
    RootName(String),
    /// The root is out of range.
    #[error("--root {root} is out of range; expected 0 to {}", nodes - 1)]
    Root {
        /// The row.
        root: usize,
        /// Number of rows.
        nodes: usize,
    },
}

/// The nodes of an overlay, with their delays and costs.
#[derive(Debug)]
pub(super) struct Nodes {
    delay: Matrix,
    /// Link costs, if they differ from the delays.
    cost: Option<Matrix>,
    pub(super) labels: Labels,
    /// The row of the sender.
    pub(super) root: usize,
}

/// What the rows stand for.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Labels {
    /// The router of each row, if the nodes were sampled from a graph.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) members: Option<Vec<usize>>,
    /// The name of each row, if the file has names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) names: Option<Vec<String>>,
}

impl Nodes {
    pub(super) fn weights(&self) -> Weights<'_> {
        let cost = self.cost.as_ref().unwrap_or(&self.delay);
        Weights::new(&self.delay, cost).expect("costs were checked when they were read")
    }
}

/// Reads the input files.
pub(super) fn read(args: &Delays) -> Result<Nodes, InputError> {
    let (Sheet { matrix, names }, members) = if let Some(file) = &args.matrix {
        (sheet(file)?, None)
    } else {
        let topology = args.topology.as_deref().unwrap_or_default();
        let (matrix, members) = drawn(topology, args.members.unwrap_or_default(), args.seed)?;
        let names = None;
        (Sheet { matrix, names }, members)
    };
    let root = args.root.as_deref();
    let root = root.map_or(Ok(0), |root| row_of(root, names.as_deref(), matrix.len()))?;
    let read_costs = |file| costs(sheet(file)?, &matrix, names.as_deref());
    let cost = args.cost.as_deref().map(read_costs).transpose()?;
    Ok(Nodes {
        delay: matrix,
        cost,
        labels: Labels { members, names },
        root,
    })
}

/// The row that `root` names. A name comes before a row number, because names may be numbers.
fn row_of(root: &str, names: Option<&[String]>, nodes: usize) -> Result<usize, InputError> {
    let found = names.unwrap_or_default().iter().position(|it| it == root);
    match found.or_else(|| root.parse().ok()) {
        Some(root) if root < nodes => Ok(root),
        Some(root) => Err(InputError::Root { root, nodes }),
        None => Err(InputError::RootName(root.to_owned())),
    }
}

/// The costs, in the order of the delays if both files have names.
fn costs(cost: Sheet, delay: &Matrix, nodes: Option<&[String]>) -> Result<Matrix, InputError> {
    Weights::new(delay, &cost.matrix)?;
    let (Some(nodes), Some(own)) = (nodes, &cost.names) else {
        return Ok(cost.matrix);
    };
    let order = names::order(nodes, own).map_err(|error| match error {
        NameError::Twice(name) | NameError::Unmatched(name) => InputError::CostNames(name),
    })?;
    let ordered = cost.matrix.restricted_to(&order);
    ordered.map_err(InputError::Between)
}

fn sheet(file: &Path) -> Result<Sheet, InputError> {
    Sheet::parse(text(file)?).map_err(|source| InputError::Matrix {
        path: file.to_owned(),
        source,
    })
}

/// Samples routers from a graph, and returns their delays and indices.
fn drawn(
    topology: &str,
    members: usize,
    seed: u64,
) -> Result<(Matrix, Option<Vec<usize>>), InputError> {
    let file = topology.strip_prefix("ts600:").map(Path::new);
    let file = file.ok_or_else(|| InputError::Topology(topology.to_owned()))?;
    let graph = alt::parse(&text(file)?).map_err(|source| InputError::Graph {
        path: file.to_owned(),
        source,
    })?;
    // Derive the seed as `opus-testnet run` does, so that both pick the same members.
    let seed = Seed::new(seed).derive("members", 0);
    let topology = Topology::of_graph(&graph, members, seed)?;
    let routers = topology.routers().map(<[usize]>::to_vec);
    let matrix = topology.to_matrix().map_err(InputError::Between)?;
    Ok((matrix, routers))
}

fn text(file: &Path) -> Result<String, InputError> {
    crate::text::read(file).map_err(|source| InputError::Unreadable {
        path: file.to_owned(),
        source,
    })
}
