//! The set of monitored links, and the link state reports built from it.

use opus_core::{FlatMap, NodeId, Time, pack::Few};

use self::link::{MonitoredLink, SharedClock};
use crate::{
    command::Estimate,
    hint::{HINTS_MAX, Hint},
    outage::Prior,
    state::{LINKS_MAX, LinkState, LinkStates, ReportSchedule},
};

pub(crate) mod link;
pub(crate) mod pairs;
mod transport;

/// All monitored links of a node.
#[derive(Debug, Default)]
pub(crate) struct LinkMonitor {
    /// At most [`LINKS_MAX`]. Overflow: the command is refused.
    links: FlatMap<NodeId, Box<MonitoredLink>>,
    prior: Prior,
    hints: Few<Hint, HINTS_MAX>,
    schedule: ReportSchedule,
}

impl LinkMonitor {
    /// Adds a link. The caller checks [`Self::is_full`] first.
    pub(crate) fn insert(&mut self, peer: NodeId, link: MonitoredLink) {
        self.links.insert(peer, Box::new(link));
    }

    pub(crate) fn remove(&mut self, peer: NodeId) {
        self.links.remove(&peer);
    }

    pub(crate) fn get_mut(&mut self, peer: NodeId) -> Option<&mut MonitoredLink> {
        self.links.get_mut(&peer).map(Box::as_mut)
    }

    pub(crate) fn set_prior(&mut self, prior: Prior) {
        self.prior = prior.clamped();
    }

    /// Keeps the first [`HINTS_MAX`] public hints.
    pub(crate) fn set_hints(&mut self, hints: Vec<Hint>) {
        let public = hints.into_iter().filter(|hint| hint.is_public());
        self.hints = Few(public.take(HINTS_MAX).collect());
    }

    /// Returns the link states if a report is due, and records them as reported.
    pub(crate) fn poll_report(&mut self, now: Time, clock: SharedClock) -> Option<LinkStates> {
        let states = self.link_states(now, clock);
        self.schedule.is_due(now, &states.links.0).then_some(states)
    }

    pub(crate) fn contains(&self, peer: NodeId) -> bool {
        self.links.contains_key(&peer)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.links.len() >= LINKS_MAX
    }

    pub(crate) fn peers(&self) -> Vec<NodeId> {
        self.links.keys().copied().collect()
    }

    pub(crate) const fn prior(&self) -> Prior {
        self.prior
    }

    pub(crate) fn estimate(&self, peer: NodeId) -> Option<Estimate> {
        self.links.get(&peer)?.estimate(self.prior)
    }

    /// States of all links that have an estimate, in ascending order of peer.
    pub(crate) fn link_states(&self, now: Time, clock: SharedClock) -> LinkStates {
        let slot = clock.settled_slot(now);
        let states = self.links.iter().filter_map(|(&to, link)| {
            let estimate = link.estimate(self.prior)?;
            Some(LinkState {
                to,
                delay: estimate.rtt.halved(),
                planned: estimate.planned.into(),
                expected: estimate.expected.into(),
                slots: link.word(slot),
            })
        });
        LinkStates {
            slot,
            hints: self.hints.clone(),
            links: Few(states.collect()),
        }
    }
}
