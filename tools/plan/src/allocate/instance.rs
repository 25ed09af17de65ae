//! Reads market instances in the JSON format `opus-market/1`.
//!
//! ```json
//! {"format": "opus-market/1",
//!  "apps": [{"name": "web", "utility": {"curve": "log", "a": 6}, "delay_cost": 0.004}],
//!  "regions": [{"name": "eu", "home": 0, "demand": [3.0]}], "delay_ms": [[0]],
//!  "cells": [{"name": "eu", "slots": 2, "reserve": 0.05}]}
//! ```
//!
//! `demand[app]` is in slots. `delay_ms[region][cell]` is in milliseconds, or null if the cell
//! cannot serve the region. A cell with 0 slots is down. Unknown fields are ignored with a warning.
//!
//! Source: Opus 3.2.

use std::{collections::BTreeMap, path::Path};

use opus_model::{
    money::micro,
    service::{Service, Timely},
    terms::{TIER_DEFAULT, Terms, Worth},
    utility::{Curve, CurveError, Shape, hull},
};
use opus_optimum::instance::{App, Cell, Instance, InstanceError, Region};
use serde::Deserialize;
use serde_json::Value;

use super::file::{FileError, parse, whole, wrong};

const FORMAT: &str = "opus-market/1";

#[derive(Debug, Deserialize)]
struct File {
    format: String,
    apps: Vec<FileApp>,
    regions: Vec<FileRegion>,
    delay_ms: Vec<Vec<Option<f64>>>,
    cells: Vec<FileCell>,
    #[serde(flatten)]
    rest: Rest,
}

/// Unknown fields.
type Rest = BTreeMap<String, Value>;

#[derive(Debug, Deserialize)]
struct FileApp {
    name: Option<String>,
    utility: FileUtility,
    #[serde(default)]
    delay_cost: f64,
    floor: Option<f64>,
    tier: Option<f64>,
    ceiling: Option<FileCeiling>,
    #[serde(default)]
    move_cost: f64,
    service: Option<FileService>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Debug, Deserialize)]
struct FileCeiling {
    slots: Option<f64>,
    price: Option<f64>,
    #[serde(flatten)]
    rest: Rest,
}

/// Either `"linear"`, or a model such as `{"model": "ps", "t": 3}`. The other model is `"shared"`.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum FileService {
    Name(String),
    Model { model: String, t: Option<f64> },
}

#[derive(Debug, Deserialize)]
struct FileUtility {
    curve: String,
    points: Option<Vec<(f64, f64)>>,
    a: Option<f64>,
    alpha: Option<f64>,
    k: Option<f64>,
    s0: Option<f64>,
    scale: Option<f64>,
    cap: Option<f64>,
    #[serde(default)]
    hull: bool,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Debug, Deserialize)]
struct FileRegion {
    name: Option<String>,
    home: Option<f64>,
    demand: Vec<f64>,
    #[serde(flatten)]
    rest: Rest,
}

#[derive(Debug, Deserialize)]
struct FileCell {
    name: Option<String>,
    slots: f64,
    #[serde(default)]
    reserve: f64,
    #[serde(flatten)]
    rest: Rest,
}

/// Reads an instance, and returns it with its warnings.
pub(crate) fn read(path: &Path) -> Result<(Instance, Vec<String>), FileError> {
    let file: File = parse(path, "market instance")?;
    if file.format != FORMAT {
        return Err(FileError::Format(file.format, FORMAT));
    }
    let mut notes = Notes::default();
    notes.unknown("the instance", &file.rest);
    let mut apps = Vec::with_capacity(file.apps.len());
    for (at, app) in file.apps.into_iter().enumerate() {
        apps.push(app.checked(at, &mut notes)?);
    }
    let delay_ms = delays(file.delay_ms, file.regions.len(), file.cells.len())?;
    let mut cells = Vec::with_capacity(file.cells.len());
    for (at, cell) in file.cells.into_iter().enumerate() {
        let name = cell.name.unwrap_or_else(|| at.to_string());
        notes.unknown("a cell", &cell.rest);
        cells.push(Cell {
            slots: whole(cell.slots, "slots", || format!("cell {name:?}"))?,
            reserve: cell.reserve,
            name,
        });
    }
    let mut regions = Vec::with_capacity(file.regions.len());
    for (at, region) in file.regions.into_iter().enumerate() {
        let name = region.name.unwrap_or_else(|| at.to_string());
        notes.unknown("a region", &region.rest);
        let home = match region.home {
            Some(home) => whole(home, "home", || format!("region {name:?}"))?,
            None => nearest(&delay_ms[at * cells.len()..][..cells.len()]),
        };
        regions.push(Region {
            name,
            home: usize::try_from(home).unwrap_or(usize::MAX),
            demand: region.demand,
        });
    }
    let instance = Instance {
        apps,
        regions,
        cells,
        delay_ms,
    };
    instance.check()?;
    Ok((instance, notes.0))
}

/// Deduplicated warnings and notes.
#[derive(Default)]
struct Notes(Vec<String>);

impl Notes {
    fn unknown(&mut self, owner: &str, rest: &Rest) {
        for name in rest.keys() {
            let name: String = name.chars().take(40).collect();
            self.add(format!(
                "warning: {owner} has {name:?}, which has no effect"
            ));
        }
    }

    fn add(&mut self, note: String) {
        if self.0.len() < 20 && !self.0.contains(&note) {
            self.0.push(note);
        }
    }
}

impl FileApp {
    fn checked(self, at: usize, notes: &mut Notes) -> Result<App, FileError> {
        let name = self.name.unwrap_or_else(|| at.to_string());
        let owner = || format!("app {name:?}");
        if self.rest.contains_key("delay") {
            let what =
                "delay is not supported; use delay_cost, the value that a slot loses through delay";
            return Err(wrong(owner(), what));
        }
        notes.unknown("an app", &self.rest);
        notes.unknown("a utility", &self.utility.rest);
        let ceiling = self.ceiling.as_ref();
        if let Some(ceiling) = ceiling {
            notes.unknown("a ceiling", &ceiling.rest);
        }
        let slots = ceiling.and_then(|ceiling| ceiling.slots);
        let price = ceiling.and_then(|ceiling| ceiling.price);
        if let Some(price) = price.filter(|price| *price < 0.0) {
            let what = format!("the ceiling's price is {price}; expected 0 or more");
            return Err(wrong(owner(), what));
        }
        let tier = self.tier.unwrap_or(f64::from(TIER_DEFAULT));
        let terms = Terms {
            floor: whole(self.floor.unwrap_or(0.0), "floor", owner)?,
            tier: u8::try_from(whole(tier, "tier", owner)?).unwrap_or(u8::MAX),
            ceiling: slots
                .map(|slots| whole(slots, "the ceiling's slots", owner))
                .transpose()?,
            price_max: price.map(micro),
        };
        let curve = self.utility.curve(&name, notes)?;
        let service = service(self.service).map_err(|what| wrong(owner(), what))?;
        Ok(App {
            worth: Worth { curve, service },
            terms,
            delay_cost: self.delay_cost,
            move_cost: self.move_cost,
            name,
        })
    }
}

impl FileUtility {
    fn curve(self, app: &str, notes: &mut Notes) -> Result<Curve, FileError> {
        let owner = || format!("app {app:?}");
        let need = |field: &str, value: Option<f64>| {
            let what = || format!("curve {:?} needs {field:?}", self.curve);
            value.ok_or_else(|| wrong(owner(), what()))
        };
        let shape = match self.curve.as_str() {
            "linear" => Shape::Linear,
            "log" => Shape::Log(need("a", self.a)?),
            "power" => Shape::Power(need("alpha", self.alpha)?),
            "sat-exp" => Shape::SatExp(need("k", self.k)?),
            "alpha-fair" => Shape::AlphaFair(need("alpha", self.alpha)?, need("s0", self.s0)?),
            "pwl" => {
                let points = self.points.unwrap_or_default();
                let refuse = |curve: CurveError| {
                    let app = app.to_owned();
                    FileError::Instance(InstanceError::Curve { app, curve })
                };
                if self.hull {
                    let (points, gap) = hull(&points).map_err(refuse)?;
                    let raised = "points were replaced by their concave hull";
                    if gap > 0.0 {
                        notes.add(format!("note: app {app:?}: {raised}, at most {gap} higher"));
                    }
                    Shape::Pwl(points)
                } else {
                    Shape::Pwl(points)
                }
            }
            other => {
                let known = "expected pwl, linear, power, log, sat-exp or alpha-fair";
                return Err(wrong(
                    owner(),
                    format!("curve {other:?} is unknown; {known}"),
                ));
            }
        };
        Ok(Curve {
            scale: self.scale.unwrap_or(1.0),
            cap: self.cap.unwrap_or(shape.cap()),
            shape,
        })
    }
}

fn service(file: Option<FileService>) -> Result<Service, String> {
    let (model, bound) = match file {
        None => return Ok(Service::Linear),
        Some(FileService::Name(name)) => (name, None),
        Some(FileService::Model { model, t }) => (model, t),
    };
    let new = match model.as_str() {
        "linear" => return Ok(Service::Linear),
        "ps" => Timely::in_order,
        "shared" => Timely::shared,
        other => {
            return Err(format!(
                "service {other:?} is unknown; expected linear, ps or shared"
            ));
        }
    };
    let Some(bound) = bound else {
        return Err(format!(
            "service {model:?} needs a bound in service times, such as {{\"model\": {model:?}, \
             \"t\": 3}}"
        ));
    };
    let timely = new(bound).map(Service::Timely);
    timely.ok_or_else(|| format!("the service's t is {bound}; expected a positive number"))
}

fn delays(
    rows: Vec<Vec<Option<f64>>>,
    regions: usize,
    cells: usize,
) -> Result<Vec<f64>, FileError> {
    if rows.len() != regions {
        let what = format!(
            "{} rows for {regions} regions; expected one per region",
            rows.len()
        );
        return Err(wrong("delay_ms".to_owned(), what));
    }
    let mut delay_ms = Vec::with_capacity(regions * cells);
    for (region, row) in rows.into_iter().enumerate() {
        if row.len() != cells {
            let what = format!(
                "{} delays for {cells} cells; expected one per cell",
                row.len()
            );
            return Err(wrong(format!("delay_ms[{region}]"), what));
        }
        delay_ms.extend(row.into_iter().map(|ms| ms.unwrap_or(f64::INFINITY)));
    }
    Ok(delay_ms)
}

/// Returns the nearest cell, preferring the first on ties.
fn nearest(delay_ms: &[f64]) -> u64 {
    let delays = delay_ms.iter().enumerate();
    let nearest = delays.min_by(|a, b| a.1.total_cmp(b.1));
    nearest.map_or(0, |(cell, _)| cell as u64)
}

/// Prints the notes on standard error.
pub(super) fn report(notes: &[String]) {
    for note in notes {
        opus_text::terminal::complain(note);
    }
}
