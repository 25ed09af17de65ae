//! Crashed nodes and cuts between sets of nodes. Across a cut, datagrams are lost and streams wait.

use rustc_hash::FxHashSet;
use thiserror::Error;

use crate::network::Network;

/// Maximum number of active cuts. Every frame is checked against all of them.
pub const CUTS_MAX: usize = 64;

/// Identifies an active cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CutId(u64);

/// A fault could not be applied. State is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FaultError {
    /// A node index is outside the network.
    #[error("node {node} is outside the network of {nodes} nodes")]
    NoSuchNode {
        /// The invalid index.
        node: usize,
        /// Number of nodes in the network.
        nodes: usize,
    },
    /// [`CUTS_MAX`] cuts are already active.
    #[error("the limit of {CUTS_MAX} active cuts is reached")]
    TooManyCuts,
}

/// The active faults of a network.
#[derive(Clone, Debug)]
pub(crate) struct Faults {
    up: Vec<bool>,
    incarnation: Vec<u32>,
    /// At most [`CUTS_MAX`]; more are refused.
    cuts: Vec<Cut>,
    next_cut: u64,
}

#[derive(Clone, Debug)]
struct Cut {
    id: CutId,
    scope: CutScope,
}

#[derive(Clone, Debug)]
enum CutScope {
    /// By node: frames from a node marked in `from` to one marked in `to` are affected.
    Sets {
        from: Vec<bool>,
        to: Vec<bool>,
        both_ways: bool,
    },
    /// Directed links as (from, to). The set is never iterated, so its order does not matter.
    Ways(FxHashSet<(usize, usize)>),
}

impl Cut {
    fn affects(&self, one: usize, other: usize) -> bool {
        match &self.scope {
            CutScope::Sets {
                from,
                to,
                both_ways,
            } => (from[one] && to[other]) || (*both_ways && from[other] && to[one]),
            CutScope::Ways(ways) => ways.contains(&(one, other)),
        }
    }
}

impl Network {
    /// Cuts `side` off from all other nodes in both directions.
    ///
    /// Errors: [`FaultError`].
    pub fn partition(&mut self, side: &[usize]) -> Result<CutId, FaultError> {
        let from = marked(self.len(), side)?;
        let to = from.iter().map(|inside| !inside).collect();
        self.faults.insert(CutScope::Sets {
            from,
            to,
            both_ways: true,
        })
    }

    /// Cuts the links from each node of `from` to each node of `to`, in that direction only.
    pub fn cut_one_way(&mut self, from: &[usize], to: &[usize]) -> Result<CutId, FaultError> {
        self.faults.cut(from, to, false)
    }

    /// Cuts both directions between each node of `one` and each node of `other`.
    pub fn cut(&mut self, one: &[usize], other: &[usize]) -> Result<CutId, FaultError> {
        self.faults.cut(one, other, true)
    }

    /// Cuts the directed links given as (from, to). Together they count as one cut.
    pub fn cut_ways(&mut self, ways: &[(usize, usize)]) -> Result<CutId, FaultError> {
        let nodes = self.len();
        let ends = ways.iter().flat_map(|&(from, to)| [from, to]);
        if let Some(node) = ends.max().filter(|&node| node >= nodes) {
            return Err(FaultError::NoSuchNode { node, nodes });
        }
        let ways = ways.iter().copied().collect();
        self.faults.insert(CutScope::Ways(ways))
    }

    /// Ends one cut, after which its held frames may be resent. Returns false if it is not active.
    pub fn repair(&mut self, id: CutId) -> bool {
        let before = self.faults.cuts.len();
        self.faults.cuts.retain(|cut| cut.id != id);
        self.faults.cuts.len() < before
    }

    /// Ends all cuts; nodes that are down stay down.
    pub fn repair_all(&mut self) {
        self.faults.cuts.clear();
    }

    /// Takes a node down, so that all its traffic is lost. Returns false if it was already down.
    /// Panics out of range.
    pub fn crash(&mut self, node: usize) -> bool {
        std::mem::replace(&mut self.faults.up[node], false)
    }

    /// Restarts a node as a new incarnation. Returns false if it was up. Panics out of range.
    pub fn restart(&mut self, node: usize) -> bool {
        let was_down = !std::mem::replace(&mut self.faults.up[node], true);
        self.faults.incarnation[node] += u32::from(was_down);
        was_down
    }

    /// Whether the node is up. Panics out of range.
    pub fn is_up(&self, node: usize) -> bool {
        self.faults.up[node]
    }

    /// Number of restarts of the node. Panics out of range.
    pub fn incarnation(&self, node: usize) -> u32 {
        self.faults.incarnation[node]
    }
}

impl Faults {
    pub(crate) fn none(nodes: usize) -> Self {
        Self {
            up: vec![true; nodes],
            incarnation: vec![0; nodes],
            cuts: Vec::new(),
            next_cut: 0,
        }
    }

    pub(crate) fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.iter().any(|cut| cut.affects(from, to))
    }

    fn cut(&mut self, from: &[usize], to: &[usize], both_ways: bool) -> Result<CutId, FaultError> {
        let all = self.up.len();
        self.insert(CutScope::Sets {
            from: marked(all, from)?,
            to: marked(all, to)?,
            both_ways,
        })
    }

    fn insert(&mut self, scope: CutScope) -> Result<CutId, FaultError> {
        if self.cuts.len() >= CUTS_MAX {
            return Err(FaultError::TooManyCuts);
        }
        let id = CutId(self.next_cut);
        self.next_cut += 1;
        self.cuts.push(Cut { id, scope });
        Ok(id)
    }
}

/// Converts a list of nodes to a mask of length `all`.
pub(crate) fn marked(all: usize, nodes: &[usize]) -> Result<Vec<bool>, FaultError> {
    let mut marked = vec![false; all];
    for &node in nodes {
        *marked
            .get_mut(node)
            .ok_or(FaultError::NoSuchNode { node, nodes: all })? = true;
    }
    Ok(marked)
}
