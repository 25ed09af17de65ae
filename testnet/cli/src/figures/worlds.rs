//! The inputs of Figure 2. A world is a random sample of 200 of a network's 600 routers.

use std::path::Path;

use anyhow::Context;
use opus_core::Seed;
use opus_model::{Matrix, mst, spt, star_cost};
use opus_net::{Parameters, Topology, TransitStub, alt};

/// Networks of each kind.
pub(super) const GRAPHS: u64 = 6;

/// Members of a world; row 0 is the root.
pub(super) const MEMBERS: usize = 200;

/// The delays between members, which are also the link costs, and the costs of the reference trees.
#[derive(Debug)]
pub(super) struct World {
    pub(super) matrix: Matrix,
    pub(super) mst_ms: f64,
    pub(super) spt_ms: f64,
    pub(super) star_ms: f64,
}

impl World {
    fn new(topology: &Topology) -> anyhow::Result<Self> {
        let matrix = topology.to_matrix()?;
        Ok(Self {
            mst_ms: mst(&matrix, 0).cost(&matrix),
            spt_ms: spt(&matrix, 0).cost(&matrix),
            star_ms: star_cost(&matrix, 0),
            matrix,
        })
    }
}

/// Worlds of one kind.
#[derive(Debug)]
pub(super) struct Worlds {
    /// Name used in file names.
    pub(super) name: &'static str,
    /// Human-readable description.
    pub(super) what: String,
    pub(super) all: Vec<World>,
}

/// The number of worlds of one kind.
#[derive(Clone, Copy, Debug)]
pub(super) struct Extent {
    /// Networks, 1 to [`GRAPHS`].
    pub(super) graphs: u64,
    /// Random samples of members and root per network.
    pub(super) draws: u64,
}

/// Samples `draws` worlds from each GT-ITM graph in the data directory.
///
/// Fails if a graph is missing or invalid.
pub(super) fn ts600(data: &Path, extent: Extent) -> anyhow::Result<Worlds> {
    let Extent { graphs, draws } = extent;
    let mut worlds = Vec::new();
    for number in 0..graphs {
        let file = data.join(format!("ts600/ts600-{number}.alt"));
        let text = crate::run::read(&file)?;
        let graph =
            alt::parse(&text).with_context(|| format!("invalid graph in {}", file.display()))?;
        for draw in 0..draws {
            let seed = seed("ts600", number, draw);
            worlds.push(World::new(&Topology::of_graph(&graph, MEMBERS, seed)?)?);
        }
    }
    Ok(Worlds {
        name: "ts600",
        what: format!("{graphs} GT-ITM graphs, {MEMBERS} of 600 routers, {draws} draws each"),
        all: worlds,
    })
}

/// Samples `draws` worlds from each generated network.
///
/// Cannot fail with the default parameters.
pub(super) fn transit_stub(extent: Extent) -> anyhow::Result<Worlds> {
    let Extent { graphs, draws } = extent;
    let mut worlds = Vec::new();
    for number in 0..graphs {
        let network = TransitStub::new(&Parameters::default(), Seed::new(number))?;
        for draw in 0..draws {
            let seed = seed("transit-stub", number, draw);
            let topology = Topology::of_transit_stub(network.clone(), MEMBERS, seed)?;
            worlds.push(World::new(&topology)?);
        }
    }
    Ok(Worlds {
        name: "transit-stub",
        what: format!("{graphs} generated networks, {MEMBERS} of 600 routers, {draws} draws each"),
        all: worlds,
    })
}

/// The seed of one draw of members and root.
fn seed(kind: &str, graph: u64, draw: u64) -> Seed {
    Seed::new(graph).derive(kind, draw)
}
