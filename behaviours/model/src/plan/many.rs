//! The fallback for networks in which every link is bad: flooding over many paths.
//!
//! At around 20 % loss, all histories of a frame are similarly probable, and the main search cannot
//! evaluate plans in time. This fallback needs only the reliability of a link set. It adds paths,
//! most reliable first, until it meets the target.

use super::risks::Risks;
use crate::{
    flow::Reach,
    paths::lightest_in_time,
    reliability::{Sampling, reliability_over},
};

/// Maximum number of paths.
const PATHS_MAX: usize = 64;
/// Weight added per hop.
const HOP: f64 = 1e-3;
/// Penalty factor for a link, per path that uses it.
const USED: f64 = 2.0;
/// Work limit for removing paths afterwards. The number of attempts is this divided by the number
/// of links, because each attempt takes longer with more links.
const WITHOUT: usize = 400;
/// Allowed sampling error, as a fraction of the misses.
const DOUBT: f64 = 0.1;
/// Minimum width of the confidence interval.
const WIDTH_MIN: f64 = 2e-5;

/// Links that deliver the fraction `wanted` in time without retransmission, and their reliability.
/// Returns all useful links if even these fall short.
pub(super) fn links(reach: &Reach<'_>, risks: &Risks, wanted: f64) -> (Vec<usize>, f64) {
    let paths = paths(reach, risks);
    let share = |paths: &[Vec<usize>]| share(reach, paths.concat(), 1.0 - wanted);
    // The first `enough` paths are enough, the first `few` are not.
    let (mut few, mut enough) = (0, paths.len());
    while few + 1 < enough {
        let middle = few.midpoint(enough);
        if share(&paths[..middle]) >= wanted {
            enough = middle;
        } else {
            few = middle;
        }
    }
    let mut paths = paths[..enough].to_vec();
    let mut at = share(&paths);
    for _ in 0..enough.min(WITHOUT / paths.concat().len().max(1)) {
        let path = paths.remove(0);
        let without = share(&paths);
        if without >= wanted {
            at = without;
        } else {
            paths.push(path);
        }
    }
    (paths.concat(), at)
}

/// The reliability of flooding over all links.
pub(super) fn flood(reach: &Reach<'_>, doubt: f64) -> f64 {
    share(reach, useful(reach), doubt)
}

/// The reliability of `links`. `miss` is the miss rate of interest, which sets the precision.
fn share(reach: &Reach<'_>, links: Vec<usize>, miss: f64) -> f64 {
    let sampling = Sampling {
        width_max: (DOUBT * miss).max(WIDTH_MIN),
        ..Sampling::default()
    };
    reliability_over(reach.network, links, reach.flow, sampling).reliability
}

/// Reliable, mostly disjoint paths, each without the links of earlier ones. The last entry holds
/// all remaining links.
fn paths(reach: &Reach<'_>, risks: &Risks) -> Vec<Vec<usize>> {
    let (source, limit_ms) = (reach.flow.source, reach.flow.deadline_ms);
    let mut rest = useful(reach);
    let mut weights: Vec<f64> = risks.miss.iter().map(|miss| miss + HOP).collect();
    let mut paths = Vec::new();
    for _ in 0..PATHS_MAX {
        let Some(path) = lightest_in_time(reach, source, limit_ms, |link| weights[link]) else {
            break;
        };
        for &link in &path {
            weights[link] *= USED;
        }
        let (new, others) = rest.into_iter().partition(|link| path.contains(link));
        rest = others;
        if !Vec::is_empty(&new) {
            paths.push(new);
        }
    }
    if !rest.is_empty() {
        paths.push(rest);
    }
    paths
}

fn useful(reach: &Reach<'_>) -> Vec<usize> {
    let links = 0..reach.network.links().len();
    links.filter(|&link| reach.is_useful(link)).collect()
}
