//! A network of directed links with delay, loss and outages: the input for reliability and
//! planning.
//!
//! An *outage* of a link or a *shared-risk group* affects every send of a frame. *Loss* affects
//! each send independently. The links of a group fail together, for example because they share a
//! fibre, a provider or a machine.
//!
//! Source: Opus 3.4.

use thiserror::Error;

/// More nodes than any overlay that is planned as a whole.
pub const NODES_MAX: usize = 1_000_000;

/// Relative tolerance of deadlines: sums of delays differ by the order in which they are added.
const DEADLINE_TOLERANCE: f64 = 1e-9;

/// Nodes `0..nodes`, directed links and shared-risk groups, each identified by its index.
#[derive(Clone, Debug, PartialEq)]
pub struct Network {
    links: Vec<Link>,
    groups: Vec<f64>,
    outgoing: Adjacency,
    incoming: Adjacency,
}

/// A directed link. There may be several between the same nodes.
#[derive(Clone, Debug, PartialEq)]
pub struct Link {
    /// The node that sends.
    pub from: usize,
    /// The node that receives.
    pub to: usize,
    /// One way, milliseconds; finite, 0 or more.
    pub delay_ms: f64,
    /// Independent probability that a send is lost; 0 to 1.
    pub loss: f64,
    /// Probability that the link is down for all sends of a frame; 0 to 1.
    pub outage: f64,
    /// Indices of its shared-risk groups; ascending and distinct.
    pub groups: Vec<usize>,
    /// Cost of a send, in any unit; finite, 0 or more.
    pub cost: f64,
}

/// A flow through a [`Network`]. Nodes are indices.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Flow {
    /// The source node.
    pub source: usize,
    /// The destination node.
    pub destination: usize,
    /// Maximum delay of a frame, milliseconds; may be infinite.
    pub deadline_ms: f64,
}

/// An invalid network description. No network is built.
#[derive(Clone, Copy, Debug, PartialEq, Error)]
pub enum NetworkError {
    /// More than [`NODES_MAX`] nodes.
    #[error("{0} nodes: a network has at most {NODES_MAX}")]
    TooMany(usize),
    /// A group's outage is not a probability.
    #[error("shared-risk group {group} has outage {outage}, which is not 0 to 1")]
    GroupOutage {
        /// Position of the group.
        group: usize,
        /// Its outage.
        outage: f64,
    },
    /// A link cannot be used.
    #[error("link {link} {fault}")]
    Link {
        /// Position of the link.
        link: usize,
        /// The first fault found.
        fault: LinkFault,
    },
}

/// The reason why a link is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Error)]
pub enum LinkFault {
    /// It refers to a node that does not exist.
    #[error("ends at {0}, which is no node")]
    Node(usize),
    /// It leads from a node to itself.
    #[error("leads from node {0} to itself")]
    Loop(usize),
    /// It is in a group that does not exist.
    #[error("is in shared-risk group {0}, which does not exist")]
    Group(usize),
    /// Its delay is negative or not finite.
    #[error("has delay {0} ms, which is not 0 or more")]
    Delay(f64),
    /// Its loss is not a probability.
    #[error("has loss {0}, which is not 0 to 1")]
    Loss(f64),
    /// Its outage is not a probability.
    #[error("has outage {0}, which is not 0 to 1")]
    Outage(f64),
    /// Its cost is negative or not finite.
    #[error("has cost {0}, which is not 0 or more")]
    Cost(f64),
}

impl Network {
    /// Nodes `0..nodes`, their links, and the outage of each shared-risk group.
    ///
    /// The groups of each link are put in order, repeated ones dropped. Errors: [`NetworkError`].
    pub fn new(nodes: usize, mut links: Vec<Link>, groups: Vec<f64>) -> Result<Self, NetworkError> {
        if nodes > NODES_MAX {
            return Err(NetworkError::TooMany(nodes));
        }
        if let Some(group) = groups.iter().position(|&outage| !is_probability(outage)) {
            let outage = groups[group];
            return Err(NetworkError::GroupOutage { group, outage });
        }
        for (link, of) in links.iter_mut().enumerate() {
            of.check(nodes, groups.len())
                .map_err(|fault| NetworkError::Link { link, fault })?;
            of.groups.sort_unstable();
            of.groups.dedup();
        }
        Ok(Self {
            outgoing: Adjacency::new(nodes, links.iter().map(|link| link.from)),
            incoming: Adjacency::new(nodes, links.iter().map(|link| link.to)),
            links,
            groups,
        })
    }

    /// Number of nodes.
    pub const fn nodes(&self) -> usize {
        self.outgoing.start.len() - 1
    }

    /// All links.
    pub fn links(&self) -> &[Link] {
        &self.links
    }

    /// The outage of each shared-risk group.
    pub fn groups(&self) -> &[f64] {
        &self.groups
    }

    /// Probability that a send over `link` fails, shared risks included. Panics out of range.
    pub fn miss(&self, link: usize) -> f64 {
        let of = &self.links[link];
        let groups = of.groups.iter().map(|&group| self.groups[group]);
        1.0 - of.up() * groups.map(|outage| 1.0 - outage).product::<f64>()
    }

    /// Positions of the links that begin at `node`, ascending. Panics out of range.
    pub fn outgoing(&self, node: usize) -> &[usize] {
        self.outgoing.of(node)
    }

    /// Positions of the links that end at `node`, ascending. Panics out of range.
    pub fn incoming(&self, node: usize) -> &[usize] {
        self.incoming.of(node)
    }
}

impl Link {
    /// A link without loss, outages or shared risks that costs 1 per send.
    pub const fn new(from: usize, to: usize, delay_ms: f64) -> Self {
        Self {
            from,
            to,
            delay_ms,
            loss: 0.0,
            outage: 0.0,
            groups: Vec::new(),
            cost: 1.0,
        }
    }

    /// Probability that a send gets through while no shared-risk group is out.
    pub fn up(&self) -> f64 {
        (1.0 - self.outage) * (1.0 - self.loss)
    }

    fn check(&self, nodes: usize, groups: usize) -> Result<(), LinkFault> {
        let is_amount = |value: f64| value.is_finite() && value >= 0.0;
        if let Some(end) = [self.from, self.to].into_iter().find(|&end| end >= nodes) {
            return Err(LinkFault::Node(end));
        }
        if self.from == self.to {
            return Err(LinkFault::Loop(self.from));
        }
        if let Some(&group) = self.groups.iter().find(|&&group| group >= groups) {
            return Err(LinkFault::Group(group));
        }
        if !is_amount(self.delay_ms) {
            return Err(LinkFault::Delay(self.delay_ms));
        }
        if !is_probability(self.loss) {
            return Err(LinkFault::Loss(self.loss));
        }
        if !is_probability(self.outage) {
            return Err(LinkFault::Outage(self.outage));
        }
        if !is_amount(self.cost) {
            return Err(LinkFault::Cost(self.cost));
        }
        Ok(())
    }
}

/// Whether a delay meets a deadline, both in milliseconds; equal is in time.
///
/// Relative tolerance 1e-9, so that .1 + .2 meets .3: sums of floats differ in their last bits by
/// the order in which they are added.
pub fn in_time(delay_ms: f64, deadline_ms: f64) -> bool {
    delay_ms <= latest_ms(deadline_ms)
}

/// The largest delay that [`in_time`] accepts, milliseconds.
pub fn latest_ms(deadline_ms: f64) -> f64 {
    deadline_ms * (1.0 + DEADLINE_TOLERANCE)
}

fn is_probability(value: f64) -> bool {
    (0.0..=1.0).contains(&value)
}

/// The links at each node, in compressed rows.
#[derive(Clone, Debug, PartialEq)]
struct Adjacency {
    /// Offset of each node's links, followed by their total; `nodes + 1` values.
    start: Vec<usize>,
    links: Vec<usize>,
}

impl Adjacency {
    /// `ends`: the node of each link, below `nodes`.
    fn new(nodes: usize, ends: impl Iterator<Item = usize>) -> Self {
        let mut at: Vec<(usize, usize)> =
            ends.enumerate().map(|(link, node)| (node, link)).collect();
        at.sort_unstable();
        let mut start = vec![0; nodes + 1];
        for &(node, _) in &at {
            start[node + 1] += 1;
        }
        for node in 0..nodes {
            start[node + 1] += start[node];
        }
        let links = at.into_iter().map(|(_, link)| link).collect();
        Self { start, links }
    }

    fn of(&self, node: usize) -> &[usize] {
        &self.links[self.start[node]..self.start[node + 1]]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn indexes_parallel_links_at_both_ends() {
        let links = [(2, 0), (0, 1), (0, 1), (1, 2), (0, 2)];
        let links = links.map(|(from, to)| Link::new(from, to, 1.0)).to_vec();
        let network = Network::new(4, links, vec![]).unwrap();
        assert_eq!(network.nodes(), 4);
        assert_eq!(network.outgoing(0), [1, 2, 4]);
        assert_eq!(network.incoming(2), [3, 4]);
        assert_eq!(network.outgoing(3), [0; 0]);
        assert_eq!(Network::new(0, vec![], vec![]).unwrap().nodes(), 0);
    }

    #[test]
    fn groups_of_a_link_count_once() {
        let mut link = Link::new(0, 1, 1.0);
        link.groups = vec![1, 0, 1];
        let network = Network::new(2, vec![link], vec![0.5, 0.0]).unwrap();
        assert_eq!(network.links()[0].groups, [0, 1]);
        assert_eq!(network.groups(), [0.5, 0.0]);
    }

    #[test]
    fn rejects_invalid_links_and_groups() {
        let of = |change: fn(&mut Link)| {
            let mut links = vec![Link::new(0, 1, 1.0), Link::new(1, 0, 1.0)];
            change(&mut links[1]);
            match Network::new(2, links, vec![0.1]) {
                Err(NetworkError::Link { link: 1, fault }) => fault.to_string(),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(of(|link| link.to = 2), "ends at 2, which is no node");
        assert_eq!(of(|link| link.to = 1), "leads from node 1 to itself");
        assert_eq!(
            of(|link| link.groups = vec![0, 1]),
            "is in shared-risk group 1, which does not exist"
        );
        for (change, what) in [
            (
                (|link| link.delay_ms = -1.0) as fn(&mut Link),
                "has delay -1 ms",
            ),
            (|link| link.delay_ms = f64::NAN, "has delay NaN ms"),
            (|link| link.delay_ms = f64::INFINITY, "has delay inf ms"),
            (|link| link.loss = 1.5, "has loss 1.5"),
            (|link| link.loss = f64::NAN, "has loss NaN"),
            (|link| link.outage = -0.1, "has outage -0.1"),
            (|link| link.cost = -1.0, "has cost -1"),
        ] {
            assert!(of(change).starts_with(what), "{}", of(change));
        }
        let outage = 1.01;
        assert_eq!(
            Network::new(2, vec![], vec![0.0, outage]),
            Err(NetworkError::GroupOutage { group: 1, outage })
        );
        assert_eq!(
            Network::new(NODES_MAX + 1, vec![], vec![]),
            Err(NetworkError::TooMany(NODES_MAX + 1))
        );
    }

    #[test]
    fn deadline_check_tolerates_rounding() {
        assert!(0.1 + 0.2 > 0.3 && in_time(0.1 + 0.2, 0.3));
        assert!(in_time(0.0, 0.0) && in_time(1e300, f64::INFINITY));
        assert!(!in_time(35.000_001, 35.0) && !in_time(1e-300, 0.0));
    }
}
