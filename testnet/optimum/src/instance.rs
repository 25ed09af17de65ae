//! An instance of the allocation problem: demand, supply and delays.
//!
//! [`Instance::check`] validates it, and [`Market`](crate::allocate::Market) solves it.
//!
//! Source: Opus 3.2: "a matrix of allotments from j system resources across i customers".

use opus_model::{
    money::{Micro, SLOT_MAX, micro, value},
    terms::{Part, TIER_MAX, Table, Terms, Worth},
    utility::CurveError,
};
use thiserror::Error;

/// Maximum number of applications, of regions and of cells.
pub const ROWS_MAX: usize = 20_000;

/// Maximum number of application-region pairs, and of region-cell pairs.
pub const PAIRS_MAX: usize = 25_000_000;

/// Maximum demand of a region, in slots. Far above any real supply.
pub const DEMAND_MAX: f64 = 1e18;

/// Applications, regions that demand slots for them, and cells that have slots.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Instance {
    /// Applications.
    pub apps: Vec<App>,
    /// Regions, the sources of demand.
    pub regions: Vec<Region>,
    /// Cells, which supply the slots.
    pub cells: Vec<Cell>,
    /// From each region to each cell, row-major, `regions * cells` values, milliseconds; infinite
    /// where slots of the cell cannot serve the region.
    pub delay_ms: Vec<f64>,
}

/// An application.
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    /// Display name.
    pub name: String,
    /// Utility curve and service model.
    pub worth: Worth,
    /// Floor and ceilings.
    pub terms: Terms,
    /// Cost per slot and millisecond of delay; 0 or more.
    pub delay_cost: f64,
    /// Cost of moving a slot; 0 or more.
    pub move_cost: f64,
}

/// A region.
#[derive(Clone, Debug, PartialEq)]
pub struct Region {
    /// Display name.
    pub name: String,
    /// The cell whose agent trades for it.
    pub home: usize,
    /// Slots' worth of requests of each application, 0 or more.
    pub demand: Vec<f64>,
}

/// A cell.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell {
    /// Display name.
    pub name: String,
    /// Number of slots; 0 if the cell is down.
    pub slots: u64,
    /// Reserve price of a slot; 0 or more.
    pub reserve: f64,
}

/// An invalid instance.
#[derive(Clone, Debug, PartialEq, Error)]
pub enum InstanceError {
    /// The instance exceeds a size limit.
    #[error("{count} {what}; at most {most} are possible")]
    TooMany {
        /// The kind of item.
        what: &'static str,
        /// The actual number.
        count: usize,
        /// The maximum number.
        most: usize,
    },
    /// A list has the wrong length.
    #[error("{whose} has {count} {what}, but there are {right} {of}; give one for each")]
    Length {
        /// The owner of the list.
        whose: String,
        /// The kind of entry.
        what: &'static str,
        /// The actual length.
        count: usize,
        /// The expected length.
        right: usize,
        /// The kind of item that needs one entry each.
        of: &'static str,
    },
    /// An application's curve is invalid.
    #[error("app {app:?}: {curve}")]
    Curve {
        /// Its name.
        app: String,
        /// The cause.
        curve: CurveError,
    },
    /// A number is outside its range.
    #[error("{whose}: {what} is {}; give {range}", short(*.value))]
    Number {
        /// The owner of the number.
        whose: String,
        /// The name of the number.
        what: String,
        /// The given value.
        value: f64,
        /// The allowed range.
        range: String,
    },
    /// A region's home cell does not exist.
    #[error("region {region:?}: home is {home}, which is no cell; cells are 0 to {}", cells - 1)]
    Home {
        /// Its name.
        region: String,
        /// The given index.
        home: usize,
        /// Number of cells, above 0.
        cells: usize,
    },
}

impl Instance {
    /// Validates all ranges and list lengths. Returns the first [`InstanceError`], in the order
    /// applications, regions, delays, cells.
    pub fn check(&self) -> Result<(), InstanceError> {
        self.check_sizes()?;
        for app in &self.apps {
            app.check()?;
        }
        for region in &self.regions {
            region.check(self)?;
        }
        let width = self.cells.len().max(1);
        let is_delay = |delay_ms: f64| delay_ms >= 0.0;
        if let Some(at) = self.delay_ms.iter().position(|&ms| !is_delay(ms)) {
            let region = &self.regions[at / width].name;
            let whose = format!("region {region:?}");
            let what = format!("delay to cell {}", at % width);
            return check_range(whose, what, self.delay_ms[at], f64::INFINITY);
        }
        for cell in &self.cells {
            let whose = format!("cell {:?}", cell.name);
            check_range(whose, "reserve".to_owned(), cell.reserve, value_max())?;
        }
        Ok(())
    }

    fn check_sizes(&self) -> Result<(), InstanceError> {
        let (apps, regions, cells) = (self.apps.len(), self.regions.len(), self.cells.len());
        let counts = [
            ("apps", apps, ROWS_MAX),
            ("regions", regions, ROWS_MAX),
            ("cells", cells, ROWS_MAX),
            ("pairs of app and region", apps * regions, PAIRS_MAX),
            ("pairs of region and cell", regions * cells, PAIRS_MAX),
        ];
        if let Some(&(what, count, most)) = counts.iter().find(|(_, count, most)| count > most) {
            return Err(InstanceError::TooMany { what, count, most });
        }
        if self.delay_ms.len() != regions * cells {
            return Err(InstanceError::Length {
                whose: "delay_ms".to_owned(),
                what: "values",
                count: self.delay_ms.len(),
                right: regions * cells,
                of: "pairs of region and cell",
            });
        }
        Ok(())
    }

    /// An application's delay cost per slot of `cell` that serves `region`; `None` if the cell
    /// cannot serve it.
    pub fn delay_cost(&self, app: usize, region: usize, cell: usize) -> Option<Micro> {
        let delay_ms = self.delay_ms[region * self.cells.len() + cell];
        delay_ms
            .is_finite()
            .then(|| micro(self.apps[app].delay_cost * delay_ms))
    }

    /// The lowest reserve price of all cells; 0 if there are none.
    pub fn reserve_min(&self) -> Micro {
        let reserves = self.cells.iter().map(|cell| micro(cell.reserve));
        reserves.min().unwrap_or(0)
    }

    /// Each region's part of an application's floor and ceiling. Panics if `app` is out of range.
    pub fn parts(&self, app: usize) -> Vec<Part> {
        let demand: Vec<f64> = self.regions.iter().map(|of| of.demand[app]).collect();
        self.apps[app].terms.parts(&demand)
    }

    /// The marginal table of an application in a region.
    ///
    /// `part` comes from [`parts`](Self::parts), and `reserve_min` from
    /// [`reserve_min`](Self::reserve_min). Panics if an index is out of range.
    pub fn table(&self, app: usize, region: usize, part: Part, reserve_min: Micro) -> Table {
        let (of, demand) = (&self.apps[app], self.regions[region].demand[app]);
        Table::new(&of.worth, &of.terms, part, demand, reserve_min)
    }
}

impl App {
    fn check(&self) -> Result<(), InstanceError> {
        self.worth
            .curve
            .check()
            .map_err(|curve| InstanceError::Curve {
                app: self.name.clone(),
                curve,
            })?;
        let whose = || format!("app {:?}", self.name);
        let steepest = self.worth.curve.gain(f64::INFINITY);
        check_range(
            whose(),
            "its greatest value".to_owned(),
            steepest,
            value_max(),
        )?;
        check_range(
            whose(),
            "delay_cost".to_owned(),
            self.delay_cost,
            value_max(),
        )?;
        check_range(whose(), "move_cost".to_owned(), self.move_cost, value_max())?;
        let tier = f64::from(self.terms.tier);
        check_range(whose(), "tier".to_owned(), tier, f64::from(TIER_MAX))
    }
}

impl Region {
    fn check(&self, instance: &Instance) -> Result<(), InstanceError> {
        let whose = format!("region {:?}", self.name);
        let (apps, cells) = (instance.apps.len(), instance.cells.len());
        if self.demand.len() != apps {
            return Err(InstanceError::Length {
                whose,
                what: "demands",
                count: self.demand.len(),
                right: apps,
                of: "apps",
            });
        }
        if cells > 0 && self.home >= cells {
            return Err(InstanceError::Home {
                region: self.name.clone(),
                home: self.home,
                cells,
            });
        }
        for (app, &demand) in instance.apps.iter().zip(&self.demand) {
            let what = format!("demand for {:?}", app.name);
            check_range(whose.clone(), what, demand, DEMAND_MAX)?;
        }
        Ok(())
    }
}

fn value_max() -> f64 {
    value(i128::from(SLOT_MAX))
}

/// Checks that `value` is between 0 and `most`.
fn check_range(whose: String, what: String, value: f64, most: f64) -> Result<(), InstanceError> {
    if (0.0..=most).contains(&value) {
        return Ok(());
    }
    let range = if most.is_finite() {
        format!("0 to {}", short(most))
    } else {
        "0 or more".to_owned()
    };
    Err(InstanceError::Number {
        whose,
        what,
        value,
        range,
    })
}

/// Formats a number, in scientific notation if it is large.
fn short(value: f64) -> String {
    if value.abs() < 1e15 {
        value.to_string()
    } else {
        format!("{value:e}")
    }
}
