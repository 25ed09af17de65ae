//! A flash crowd.

use opus_sim::market::replay::Scene;

/// Multiplies the demand of two regions by ten, by repeating each marginal value ten times.
pub(crate) fn flash(scene: &Scene) -> Scene {
    let mut crowded = scene.clone();
    for demand in crowded.pairs.iter_mut().filter(|demand| demand.home < 2) {
        let marginals = demand.marginals.iter();
        let tenfold = marginals.flat_map(|&worth| std::iter::repeat_n(worth, 10));
        demand.marginals = tenfold.collect();
    }
    crowded
}
