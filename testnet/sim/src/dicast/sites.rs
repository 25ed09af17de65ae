//! Assigns nodes to sites. A site is either concentrated around one region or scattered.

use opus_core::Seed;
use opus_dicast::label::Label;
use opus_net::Regions;
use rand::{RngExt, seq::SliceRandom};

use super::scenario::Sites;
use crate::rounding::to_count;

/// Maximum percentage of nodes that belong to a site.
const LABELLED_PERCENT: usize = 60;

/// Returns the label of each node, if it has one.
pub(super) fn draw(
    sites: &Sites,
    regions: &Regions,
    nodes: usize,
    seed: Seed,
) -> Vec<Option<Label>> {
    let mut rng = seed.derive("sites", 0).rng();
    let mut labels = vec![None; nodes];
    let mut left = nodes * LABELLED_PERCENT / 100;
    for site in 0..sites.count {
        // Site sizes are log-uniform.
        let exponent: f64 = rng.random_range(0.0..=1.0);
        let (min, max) = (sites.least as f64, sites.most as f64);
        let size = min * (max / min).powf(exponent);
        let size = to_count(size.round()).min(left);
        left -= size;
        let scattered = rng.random_bool(sites.scattered);
        let centre = rng.random_range(0..regions.centres().len());
        let mut free = regions.by_distance(centre);
        free.retain(|&node| labels[node].is_none());
        if scattered {
            free.shuffle(&mut rng);
        }
        for node in free.into_iter().take(size) {
            labels[node] = Some(of(site));
        }
    }
    labels
}

/// The label of a site.
fn of(site: usize) -> Label {
    let mut label = [0; 16];
    label[8..].copy_from_slice(&(site as u64 + 1).to_be_bytes());
    Label(label)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn site_count_and_sizes_match_the_settings() {
        let seed = Seed::new(3);
        let regions = Regions::new(2_000, seed).unwrap();
        let sites = Sites {
            count: 30,
            least: 1,
            most: 200,
            scattered: 0.5,
        };
        let mut members: BTreeMap<Label, usize> = BTreeMap::new();
        let labels = draw(&sites, &regions, 2_000, seed);
        for label in labels.iter().flatten() {
            *members.entry(*label).or_default() += 1;
        }
        assert_eq!(members.len(), 30);
        assert!(members.values().all(|size| (1..=200).contains(size)));
        assert!(labels.iter().filter(|label| label.is_none()).count() >= 800);
        assert_eq!(draw(&sites, &regions, 2_000, seed), labels);
    }
}
