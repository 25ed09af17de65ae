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
use thiserror::Error;

/// Options that select the nodes and their delays.
#[derive(Args, Debug)]
#[command(group = clap::ArgGroup::new("delays").required(true))]
pub(crate) struct Delays {
    /// RTT matrix, in milliseconds with one row per node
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
    /// Row of the sender; unused for a spanner
    #[arg(long, value_name = "ROW", default_value_t = 0)]
    pub(super) root: usize,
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
         row per node and values separated by white space",
        path.display()
    )]
    Matrix {
        /// The file.
        path: PathBuf,
        /// The first error.
        source: MatrixError,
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
    /// The router of each row, if the nodes were sampled from a graph.
    pub(super) members: Option<Vec<usize>>,
}

impl Nodes {
    pub(super) fn weights(&self) -> Weights<'_> {
        let cost = self.cost.as_ref().unwrap_or(&self.delay);
        Weights::new(&self.delay, cost).expect("costs were checked when they were read")
    }
}

/// Reads the input files.
pub(super) fn read(args: &Delays) -> Result<Nodes, InputError> {
    let (delay, members) = match (&args.matrix, &args.topology) {
        (Some(file), _) => (matrix(file)?, None),
        (None, topology) => drawn(
            topology.as_deref().unwrap_or_default(),
            args.members.unwrap_or_default(),
            args.seed,
        )?,
    };
    let nodes = delay.len();
    if args.root >= nodes {
        let root = args.root;
        return Err(InputError::Root { root, nodes });
    }
    let cost = args.cost.as_deref().map(matrix).transpose()?;
    if let Some(cost) = &cost {
        Weights::new(&delay, cost)?;
    }
    Ok(Nodes {
        delay,
        cost,
        members,
    })
}

fn matrix(file: &Path) -> Result<Matrix, InputError> {
    Matrix::parse(&text(file)?).map_err(|source| InputError::Matrix {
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
    std::fs::read_to_string(file).map_err(|source| InputError::Unreadable {
        path: file.to_owned(),
        source,
    })
}
