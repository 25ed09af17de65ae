//! Reads a previous allotment in the format `opus-allotment/1`.

use std::path::Path;

use opus_model::money::{Micro, micro};
use opus_optimum::{allocate::AllotmentRow, instance::Instance};
use serde::Deserialize;

use super::{
    FORMAT,
    file::{FileError, parse, whole, wrong},
};

#[derive(Debug, Deserialize)]
struct File {
    format: String,
    z: Vec<[f64; 4]>,
    prices: Vec<f64>,
}

/// The slots and prices of a previous allotment.
#[derive(Debug)]
pub(crate) struct Previous {
    pub(crate) rows: Vec<AllotmentRow>,
    /// Price per cell.
    pub(crate) prices: Vec<Micro>,
}

/// Reads an allotment that has the same applications, regions and cells as `instance`.
pub(crate) fn read(path: &Path, instance: &Instance) -> Result<Previous, FileError> {
    let file: File = parse(path, "allotment")?;
    if file.format != FORMAT {
        return Err(FileError::Format(file.format, FORMAT));
    }
    let cells = instance.cells.len();
    if file.prices.len() != cells {
        let what = format!(
            "{} for {cells} cells; use an allotment with the same cells",
            file.prices.len()
        );
        return Err(wrong(format!("{}: prices", path.display()), what));
    }
    let limits = [
        ("app", instance.apps.len()),
        ("region", instance.regions.len()),
        ("cell", cells),
        ("slots", u32::MAX as usize),
    ];
    let mut rows = Vec::with_capacity(file.z.len());
    for (at, row) in file.z.into_iter().enumerate() {
        let owner = || format!("{}: z[{at}]", path.display());
        let mut place = [0; 4];
        for ((place, value), (what, limit)) in place.iter_mut().zip(row).zip(limits) {
            *place = usize::try_from(whole(value, what, owner)?).unwrap_or(usize::MAX);
            if *place >= limit {
                let what = format!("{what} is {value}, but must be below {limit}");
                return Err(wrong(owner(), what));
            }
        }
        let [app, region, cell, slots] = place;
        let slots = u32::try_from(slots).unwrap_or(u32::MAX);
        rows.push(AllotmentRow {
            app,
            region,
            cell,
            slots,
        });
    }
    let prices = file.prices.into_iter().map(micro).collect();
    Ok(Previous { rows, prices })
}
