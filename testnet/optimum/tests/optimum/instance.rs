//! Generates realistic instances: cells on a plane, excess demand and mixed utility curves.

use opus_model::{
    service::Service,
    terms::{Terms, Worth},
    utility::{Curve, Shape},
};
use opus_optimum::{
    allocate::Market,
    instance::{App, Cell, Instance, Region},
};
use rand::{RngExt, SeedableRng};
use rand_xoshiro::Xoshiro256PlusPlus as Rng;

/// Number of cells, number of applications, and the fraction of regions with demand for each
/// application.
pub(crate) type Size = (usize, usize, f64);

/// An application with a random utility curve.
pub(crate) fn app(rng: &mut Rng, name: usize, delay_cost: fn(&mut Rng) -> f64) -> App {
    let shape = match rng.random_range(0..5) {
        0 => Shape::Log(rng.random_range(0.5..20.0)),
        1 => Shape::Power(rng.random_range(0.2..1.0)),
        2 => Shape::SatExp(rng.random_range(0.5..5.0)),
        3 => Shape::AlphaFair(rng.random_range(0.5..3.0), 0.1),
        _ => Shape::Linear,
    };
    let curve = Curve {
        shape,
        scale: rng.random_range(0.5..3.0),
        cap: 1.0,
    };
    App {
        name: name.to_string(),
        worth: Worth {
            curve,
            service: Service::Linear,
        },
        terms: Terms::default(),
        delay_cost: delay_cost(rng),
        move_cost: 0.0,
    }
}

/// Cells with 40 slots on average, on a plane of 200 by 100 ms. Demand is 1.5 times the supply, and
/// varies by a factor of three between regions.
pub(crate) fn instance((cells, apps, share): Size) -> Instance {
    let rng = &mut Rng::seed_from_u64(1);
    let delay_cost = |rng: &mut Rng| -> f64 { rng.random_range(0.000_5..0.01) };
    let apps: Vec<App> = (0..apps).map(|name| app(rng, name, delay_cost)).collect();
    let places: Vec<(f64, f64)> = (0..cells)
        .map(|_| (rng.random_range(0.0..200.0), rng.random_range(0.0..100.0)))
        .collect();
    let region = |home: usize| {
        let mean = rng.random_range(0.75..2.25) * 40.0 / (apps.len() as f64 * share);
        let mut demand = || {
            let wants = rng.random_bool(share);
            mean * rng.random_range(0.2..1.8) * f64::from(u8::from(wants))
        };
        Region {
            name: home.to_string(),
            home,
            demand: apps.iter().map(|_| demand()).collect(),
        }
    };
    let regions = (0..cells).map(region).collect();
    let delay = |from: &(f64, f64), to: &(f64, f64)| libm::hypot(from.0 - to.0, from.1 - to.1);
    let delay_ms = places
        .iter()
        .flat_map(|from| places.iter().map(move |to| delay(from, to)))
        .collect();
    let cell = |name: usize| Cell {
        name: name.to_string(),
        slots: rng.random_range(20..60),
        reserve: 0.05,
    };
    Instance {
        cells: (0..cells).map(cell).collect(),
        apps,
        regions,
        delay_ms,
    }
}

/// Scales the demand of 1 % of the pairs by a random factor between 0 and 2.
pub(crate) fn change(market: &mut Market, rng: &mut Rng) {
    let (apps, regions) = (
        market.instance().apps.len(),
        market.instance().regions.len(),
    );
    let mut left = (apps * regions).div_ceil(100);
    while left > 0 {
        let (app, region) = (rng.random_range(0..apps), rng.random_range(0..regions));
        let demand = market.instance().regions[region].demand[app];
        market.demand(app, region, demand * rng.random_range(0.0..2.0));
        left -= 1;
    }
}
