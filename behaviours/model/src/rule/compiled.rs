//! A plan compiled for repeated evaluation, with its own dense indices for nodes, links and risks.
//!
//! A *risk* is the outage of a link or shared-risk group, which lasts for a frame's whole lifetime.
//! Risks that affect the same sends are merged. A risk that can affect only one send is folded into
//! that link's loss.

use crate::{
    flow::{Mode, Plan, Reach},
    network::in_time,
};

/// The nodes, links and risks of a plan.
#[derive(Debug)]
pub(super) struct CompiledPlan {
    pub(super) nodes: Vec<PlannedNode>,
    pub(super) links: Vec<PlannedLink>,
    pub(super) risks: Vec<Risk>,
    pub(super) deadline_ms: f64,
    pub(super) source: usize,
    pub(super) destination: usize,
}

#[derive(Debug, Default)]
pub(super) struct PlannedNode {
    /// Position in the network.
    at: usize,
    /// Links that carry first copies, in plan order, and whether they are lazy.
    pub(super) hot: Vec<(usize, Mode)>,
    /// Links to try when an acknowledgement is missing, if the plan names the node.
    pub(super) standby: Option<Vec<usize>>,
    /// All its links in the plan.
    pub(super) links: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct PlannedLink {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) delay_ms: f64,
    pub(super) loss: f64,
    pub(super) cost: f64,
    /// From the head to the destination.
    remaining_ms: f64,
    pub(super) timeout_ms: f64,
    pub(super) round_trip_ms: f64,
    /// Risks of a copy.
    pub(super) risks: Vec<usize>,
    /// Risks of its acknowledgement.
    pub(super) ack_risks: Vec<usize>,
    pub(super) ack_loss: f64,
    /// Links of the plan from the head to the tail.
    pub(super) back: Vec<usize>,
    /// Links of the plan between the same nodes, itself among them.
    pub(super) parallel: Vec<usize>,
}

#[derive(Debug)]
pub(super) struct Risk {
    pub(super) outage: f64,
    /// Nodes whose sends or acknowledgements it hits.
    pub(super) users: Vec<usize>,
}

/// A send of a link, or its acknowledgement.
type Use = (usize, bool);

impl CompiledPlan {
    /// Links in `plan` are positions in the network of `reach`. Panics out of range.
    pub(super) fn new(reach: &Reach<'_>, plan: &Plan) -> Self {
        let mut stage = Self {
            nodes: Vec::new(),
            links: Vec::new(),
            risks: Vec::new(),
            deadline_ms: reach.flow.deadline_ms,
            source: 0,
            destination: 0,
        };
        stage.source = stage.node(reach.flow.source);
        stage.destination = stage.node(reach.flow.destination);
        let mut known = Vec::new();
        for hot in &plan.hot {
            let link = stage.link(reach, &mut known, hot.link);
            let from = stage.links[link].from;
            stage.nodes[from].hot.push((link, hot.mode));
        }
        for standby in &plan.standby {
            let node = stage.node(standby.node);
            let links = standby.links.iter();
            let links = links.map(|&at| stage.link(reach, &mut known, at)).collect();
            stage.nodes[node].standby = Some(links);
        }
        stage.join_ends();
        stage.share_risks(reach, &known);
        stage
    }

    /// Whether a copy sent over `link` at `at_ms` can still be in time.
    pub(super) fn fits(&self, link: usize, at_ms: f64) -> bool {
        let of = &self.links[link];
        let arrival_ms = at_ms + of.delay_ms + of.remaining_ms;
        arrival_ms.is_finite() && in_time(arrival_ms, self.deadline_ms)
    }

    fn node(&mut self, at: usize) -> usize {
        let known = self.nodes.iter().position(|node| node.at == at);
        known.unwrap_or_else(|| {
            self.nodes.push(PlannedNode {
                at,
                ..PlannedNode::default()
            });
            self.nodes.len() - 1
        })
    }

    fn link(&mut self, reach: &Reach<'_>, known: &mut Vec<usize>, at: usize) -> usize {
        if let Some(link) = known.iter().position(|&other| other == at) {
            return link;
        }
        let of = &reach.network.links()[at];
        let (from, to) = (self.node(of.from), self.node(of.to));
        known.push(at);
        self.links.push(PlannedLink {
            from,
            to,
            delay_ms: of.delay_ms,
            loss: of.loss,
            cost: of.cost,
            remaining_ms: reach.remaining_ms[of.to],
            timeout_ms: reach.timeout_ms(at),
            round_trip_ms: reach.round_trip_ms(at),
            risks: Vec::new(),
            ack_risks: Vec::new(),
            ack_loss: reach.reverse[at].map_or(0.0, |back| reach.network.links()[back].loss),
            back: Vec::new(),
            parallel: Vec::new(),
        });
        let link = self.links.len() - 1;
        self.nodes[from].links.push(link);
        link
    }

    fn join_ends(&mut self) {
        for link in 0..self.links.len() {
            let (from, to) = (self.links[link].from, self.links[link].to);
            let between = |from: usize, to: usize| {
                let links = self.nodes[from].links.iter().copied();
                links.filter(|&other| self.links[other].to == to).collect()
            };
            let (back, parallel) = (between(to, from), between(from, to));
            self.links[link].back = back;
            self.links[link].parallel = parallel;
        }
    }

    /// `known`: position in the network of each link.
    fn share_risks(&mut self, reach: &Reach<'_>, known: &[usize]) {
        let mut hits: Vec<(usize, Use)> = Vec::new();
        let groups = reach.network.groups().len();
        for (link, &at) in known.iter().enumerate() {
            let awaited = self.nodes[self.links[link].from].standby.is_some();
            let back = reach.reverse[at].filter(|_| awaited);
            for (is_ack, over) in [(false, Some(at)), (true, back)] {
                let Some(over) = over else { continue };
                let of = &reach.network.links()[over];
                hits.extend(of.groups.iter().map(|&group| (group, (link, is_ack))));
                // Link outages are numbered after the groups.
                hits.push((groups + over, (link, is_ack)));
            }
        }
        let outage_of = |risk: usize| match risk.checked_sub(groups) {
            Some(link) => reach.network.links()[link].outage,
            None => reach.network.groups()[risk],
        };
        hits.retain(|&(risk, _)| outage_of(risk) > 0.0);
        hits.sort_unstable();
        let mut risks: Vec<(Vec<Use>, f64)> = hits
            .chunk_by(|a, b| a.0 == b.0)
            .map(|hits| (hits.iter().map(|hit| hit.1).collect(), outage_of(hits[0].0)))
            .collect();
        risks.sort_by(|a, b| a.0.cmp(&b.0));
        for same in risks.chunk_by(|a, b| a.0 == b.0) {
            let up: f64 = same.iter().map(|risk| 1.0 - risk.1).product();
            self.add_risk(&same[0].0, 1.0 - up);
        }
    }

    fn add_risk(&mut self, uses: &[Use], outage: f64) {
        if let &[(link, false)] = uses
            && self.nodes[self.links[link].from].standby.is_none()
        {
            let of = &mut self.links[link];
            of.loss = 1.0 - (1.0 - of.loss) * (1.0 - outage);
            return;
        }
        let risk = self.risks.len();
        let mut tails = Vec::new();
        for &(link, is_ack) in uses {
            let of = &mut self.links[link];
            let risks = if is_ack {
                &mut of.ack_risks
            } else {
                &mut of.risks
            };
            risks.push(risk);
            tails.push(of.from);
        }
        tails.sort_unstable();
        tails.dedup();
        self.risks.push(Risk {
            outage,
            users: tails,
        });
    }
}
