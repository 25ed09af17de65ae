//! Assigns nodes to network providers and computes link costs.

use opus_core::Seed;
use opus_model::{Matrix, MatrixError};
use opus_net::Topology;
use opus_overlay::{Command, Provider};
use rand::RngExt;

use crate::{
    rounding::thousandths,
    scenario::{self, ScheduledFault},
};

/// The current provider prices.
#[derive(Clone, Debug)]
pub(super) struct ProviderPrices {
    /// Provider of each node.
    provider: Vec<usize>,
    /// Tariff of each provider.
    tariffs: Vec<Tariff>,
}

#[derive(Clone, Copy, Debug)]
struct Tariff {
    half_us: u32,
    inside_permille: u32,
}

impl ProviderPrices {
    /// Assigns nodes to random providers, which all start with the same tariff.
    pub(super) fn new(prices: scenario::ProviderSettings, nodes: usize, seed: &Seed) -> Self {
        let mut rng = seed.derive("providers", 0).rng();
        let providers = index(prices.providers);
        let tariff = Tariff {
            half_us: 0,
            inside_permille: thousandths(prices.inside),
        };
        Self {
            provider: (0..nodes).map(|_| rng.random_range(0..providers)).collect(),
            tariffs: vec![tariff; providers],
        }
    }

    /// Applies a price fault to the providers that it lists.
    pub(super) fn change(&mut self, fault: &ScheduledFault) {
        for &provider in &fault.providers {
            let Some(tariff) = self.tariffs.get_mut(index(provider)) else {
                continue;
            };
            if let Some(half_ms) = fault.half_ms {
                tariff.half_us = thousandths(half_ms);
            }
            if let Some(inside) = fault.inside {
                tariff.inside_permille = thousandths(inside);
            }
        }
    }

    /// Returns the commands that configure the prices of `node`.
    pub(super) fn commands(&self, node: usize) -> [Command; 2] {
        let provider = self.provider[node];
        let Tariff {
            half_us,
            inside_permille,
        } = self.tariffs[provider];
        let inside = Provider {
            label: u32::try_from(provider + 1).unwrap_or(u32::MAX),
            permille: inside_permille,
        };
        [Command::Provider(Some(inside)), Command::Price { half_us }]
    }

    /// Returns all link costs in milliseconds, rounded to whole microseconds as members compute
    /// them.
    pub(super) fn costs(&self, topology: &Topology) -> Result<Matrix, MatrixError> {
        Matrix::from_fn(topology.len(), |u, v| self.cost_us(topology, u, v) / 1e3)
    }

    fn cost_us(&self, topology: &Topology, u: usize, v: usize) -> f64 {
        let (one, other) = (self.provider[u], self.provider[v]);
        let (near, far) = (self.tariffs[one], self.tariffs[other]);
        let permille = if one == other {
            near.inside_permille
        } else {
            1_000
        };
        let path_us = topology.rtt_us(u, v) * u64::from(permille) / 1_000;
        (path_us + u64::from(near.half_us) + u64::from(far.half_us)).max(1) as f64
    }
}

fn index(provider: u32) -> usize {
    usize::try_from(provider).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_includes_provider_discount_and_both_endpoint_prices() {
        let matrix = Matrix::parse("0 10 20\n10 0 30\n20 30 0").unwrap();
        let topology = Topology::from(matrix);
        let tariff = |half_us, inside_permille| Tariff {
            half_us,
            inside_permille,
        };
        let prices = ProviderPrices {
            provider: vec![0, 0, 1],
            tariffs: vec![tariff(0, 300), tariff(500, 100)],
        };
        let costs = prices.costs(&topology).unwrap();
        assert!((costs.rtt_ms(0, 1) - 3.0).abs() < 1e-9);
        assert!((costs.rtt_ms(1, 2) - 30.5).abs() < 1e-9);
    }

    #[test]
    fn assignment_is_seeded_and_matches_the_commands() {
        let settings = scenario::ProviderSettings {
            providers: 8,
            inside: 0.3,
        };
        let prices = ProviderPrices::new(settings, 200, &Seed::new(1));
        assert_eq!(
            prices.provider,
            ProviderPrices::new(settings, 200, &Seed::new(1)).provider
        );
        assert!((0..8).all(|provider| prices.provider.contains(&provider)));
        let inside = Provider {
            label: u32::try_from(prices.provider[7] + 1).unwrap(),
            permille: 300,
        };
        let expected = [
            Command::Provider(Some(inside)),
            Command::Price { half_us: 0 },
        ];
        assert_eq!(prices.commands(7), expected);
    }
}
