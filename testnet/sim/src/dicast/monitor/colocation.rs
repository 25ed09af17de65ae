//! Checks that the nodes of each site are co-located in the hierarchy.

use std::collections::BTreeMap;

use opus_dicast::label::Label;
use opus_stack::DicastNode;

use super::Monitor;
use crate::{driver::Driver, hierarchy::Hierarchy};

/// Second from which co-location is checked.
const FROM: u64 = 30;
/// Seconds for which a site may violate co-location.
const WITHIN: u64 = 20;

/// Co-location state of all sites.
pub(super) struct Colocation {
    /// Site label of each node.
    labels: Vec<Option<Label>>,
    /// Start of each current violation.
    since: BTreeMap<Label, u64>,
    pub(super) violations: u64,
}

impl Colocation {
    pub(super) fn new(labels: Vec<Option<Label>>) -> Self {
        Self {
            labels,
            since: BTreeMap::new(),
            violations: 0,
        }
    }

    /// Returns the number of violations, or `None` if there are no sites.
    pub(super) fn violation_count(&self) -> Option<u64> {
        let any = self.labels.iter().any(Option::is_some);
        any.then_some(self.violations)
    }
}

impl Monitor {
    pub(super) fn check_sites(
        &mut self,
        driver: &Driver<DicastNode>,
        hierarchy: &Hierarchy<'_>,
        second: u64,
        size_min: usize,
    ) {
        let sites = &mut self.colocation;
        if sites.violation_count().is_none() {
            return;
        }
        let now = hierarchy.misplaced(driver, &sites.labels, size_min);
        sites.since.retain(|label, _| now.contains(label));
        for label in now {
            let since = *sites.since.entry(label).or_insert(second);
            if second > FROM && second - since.max(FROM) == WITHIN + 1 {
                sites.violations += 1;
            }
        }
    }
}
