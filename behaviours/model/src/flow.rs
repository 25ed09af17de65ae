//! The plan of a flow: the links that carry its frames.
//!
//! The frames of a [`Flow`] travel from one source to one destination and are useful until a
//! deadline. *Hot* links carry every frame that reaches their tail. A node's *standby* links carry
//! retransmissions of lost frames. Nodes execute a plan according to the standard rule
//! ([`rule`](mod@crate::rule)).
//!
//! Source: Opus 3.4.

use crate::network::{Flow, Network, in_time};

/// The links that carry a flow. The order of both lists matters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// Links that carry first copies. Each node sends in this order.
    pub hot: Vec<Hot>,
    /// Nodes that await acknowledgements and retransmit, each listed once.
    pub standby: Vec<Standby>,
}

/// A hot link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hot {
    /// Index of the link.
    pub link: usize,
    /// Whether it waits for the links before it.
    pub mode: Mode,
}

/// The time at which a hot link sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// With the first copy.
    Eager,
    /// With the first copy, unless an earlier link of the node was sent and there is time to learn
    /// whether it succeeded.
    Lazy,
}

/// A node's options when an acknowledgement is missing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standby {
    /// The node.
    pub node: usize,
    /// Links to try, best first. If empty, the node only retransmits once over the same link.
    pub links: Vec<usize>,
}

impl Plan {
    /// A plan that sends over all given links immediately and never retransmits.
    pub fn eager(links: impl IntoIterator<Item = usize>) -> Self {
        let mode = Mode::Eager;
        Self {
            hot: links.into_iter().map(|link| Hot { link, mode }).collect(),
            standby: Vec::new(),
        }
    }

    /// The standby links of `node`, or `None` if it does not retransmit.
    pub fn standby(&self, node: usize) -> Option<&[usize]> {
        let at = self.standby.iter().find(|at| at.node == node)?;
        Some(&at.links)
    }
}

/// A network with the minimum delays of one flow, which show the links that can meet its deadline.
#[derive(Clone, Debug)]
pub struct Reach<'a> {
    /// The network.
    pub network: &'a Network,
    /// The flow.
    pub flow: Flow,
    /// Minimum delay from the source to each node, milliseconds; infinite if there is no path.
    pub since_ms: Vec<f64>,
    /// Minimum delay from each node to the destination: *remaining* in the standard rule.
    pub remaining_ms: Vec<f64>,
    /// For each link, the first link in the opposite direction, which carries acknowledgements.
    pub reverse: Vec<Option<usize>>,
}

impl Reach<'_> {
    /// Whether a copy sent over `link` at `at_ms` can still meet the deadline.
    pub fn fits(&self, link: usize, at_ms: f64) -> bool {
        let of = &self.network.links()[link];
        let arrival_ms = at_ms + of.delay_ms + self.remaining_ms[of.to];
        arrival_ms.is_finite() && in_time(arrival_ms, self.flow.deadline_ms)
    }

    /// Whether some frame can be in time over `link`.
    pub fn is_useful(&self, link: usize) -> bool {
        let of = &self.network.links()[link];
        of.from != self.flow.destination
            && of.to != self.flow.source
            && self.fits(link, self.since_ms[of.from])
    }

    /// The retransmission timeout of `link`, milliseconds: *rto* in the standard rule.
    pub fn timeout_ms(&self, link: usize) -> f64 {
        TIMEOUT_MARGIN * self.round_trip_ms(link) + TIMEOUT_SLACK_MS
    }

    /// Round-trip time of `link`, milliseconds; twice its delay if it has no reverse link.
    pub fn round_trip_ms(&self, link: usize) -> f64 {
        let back = self.reverse[link].unwrap_or(link);
        self.network.links()[link].delay_ms + self.network.links()[back].delay_ms
    }
}

/// Retransmission timeout as a multiple of the minimum round-trip time.
const TIMEOUT_MARGIN: f64 = 1.06;
/// Added to the timeout, for queueing and timer granularity at both ends.
const TIMEOUT_SLACK_MS: f64 = 1.5;
