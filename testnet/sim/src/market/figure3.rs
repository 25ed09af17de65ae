//! Figure 3 of the paper: two applications share a cell and climb along their utility curves.

use opus_market::Money;
use opus_model::{
    service::Service,
    terms::{Terms, Worth},
    utility::{Curve, Shape},
};
use opus_optimum::{
    allocate::AllotmentRow,
    instance::{App, Cell, Instance, Region},
};
use serde::{Deserialize, Serialize};

use super::{
    TrialRun,
    phase::{Allotment, solve},
};
use crate::kind::{ScenarioError, within};

/// The two applications. The paper's curves have no numbers, so these values are our own.
pub const CLIMBERS: [Climber; 2] = [
    Climber {
        demand: 30.0,
        best: 100.0,
    },
    Climber {
        demand: 14.0,
        best: 50.0,
    },
];

/// An application of the figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Climber {
    /// Demand in slots.
    pub demand: f64,
    /// Requests served per second at full allotment. All requests have the same value.
    pub best: f64,
}

impl Climber {
    /// Returns the application's utility function.
    pub const fn worth(&self) -> Worth {
        let curve = Curve {
            shape: Shape::SatExp(3.0),
            scale: self.best / self.demand,
            cap: 1.0,
        };
        let service = Service::Linear;
        Worth { curve, service }
    }
}

/// Settings of the figure 3 trial, which starts from an even split of one cell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Figure3 {
    /// Slots that both share.
    pub slots: u32,
    /// Rounds.
    pub rounds: u32,
}

impl Figure3 {
    pub(super) fn check(self) -> Result<(), ScenarioError> {
        within("slots", self.slots, 2..=10_000)?;
        within("rounds", self.rounds, 1..=10_000)
    }

    pub(super) fn run(self, run: &mut TrialRun) {
        let instance = self.instance();
        let (after, top) = solve(&instance);
        let even = [self.slots.div_ceil(2), self.slots / 2];
        let row = |(app, slots)| AllotmentRow {
            app,
            region: 0,
            cell: 0,
            slots,
        };
        let held = Allotment {
            rows: (0..).zip(even).map(row).collect(),
            prices: vec![Money::ZERO],
        };
        let mut phase = run.phase(&instance, &held, top);
        let result = phase.run(self.rounds);
        result.write_to(&phase, &mut run.out);
        let (mut has, mut path) = (even, vec![even]);
        for trade in &result.trades {
            for &(pair, from, to, slots) in &trade.moves {
                has[pair] += slots * u32::from(to.is_some());
                has[pair] -= slots * u32::from(from.is_some());
            }
            path.push(has);
        }
        let optimal = after.rows.iter().filter(|row| row.app == 0);
        let optimal: u32 = optimal.map(|row| row.slots).sum();
        run.out.slots_off = Some(has[0].abs_diff(optimal));
        run.out.path = Some(path);
        run.totals.add(&phase, &result);
    }

    /// Both applications and the cell.
    pub fn instance(self) -> Instance {
        let apps = CLIMBERS.iter().enumerate().map(|(at, climber)| App {
            name: format!("app {at}"),
            worth: climber.worth(),
            terms: Terms::default(),
            delay_cost: 0.0,
            move_cost: 0.0,
        });
        Instance {
            apps: apps.collect(),
            regions: vec![Region {
                name: "region".to_owned(),
                home: 0,
                demand: CLIMBERS.map(|climber| climber.demand).to_vec(),
            }],
            cells: vec![Cell {
                name: "cell".to_owned(),
                slots: self.slots.into(),
                reserve: 0.0,
            }],
            delay_ms: vec![0.0],
        }
    }
}
