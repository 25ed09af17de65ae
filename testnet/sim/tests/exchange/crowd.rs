//! A flash crowd.

use opus_sim::market::replay::Scene;

/// Ten times the demand in two regions: ten times as many slots are worth as much as one was.
pub(crate) fn flash(scene: &Scene) -> Scene {
    let mut crowded = scene.clone();
    for demand in crowded.pairs.iter_mut().filter(|demand| demand.home < 2) {
        let marginals = demand.marginals.iter();
        let tenfold = marginals.flat_map(|&worth| std::iter::repeat_n(worth, 10));
        demand.marginals = tenfold.collect();
    }
    crowded
}
