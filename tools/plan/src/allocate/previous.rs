//! An earlier allotment: `opus-allotment/1`, what this command wrote.

use std::path::Path;

use opus_model::money::{Micro, micro};
use opus_optimum::{allocate::Row, instance::Instance};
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

/// Who had what, and what slots cost.
#[derive(Debug)]
pub(crate) struct Previous {
    pub(crate) rows: Vec<Row>,
    /// By cell.
    pub(crate) prices: Vec<Micro>,
}

/// Reads an allotment for an instance of the same applications, regions and cells. Errors:
/// [`FileError`].
pub(crate) fn read(path: &Path, instance: &Instance) -> Result<Previous, FileError> {
    let file: File = parse(path, "earlier allotment")?;
    if file.format != FORMAT {
        return Err(FileError::Format(file.format, FORMAT));
    }
    let cells = instance.cells.len();
    if file.prices.len() != cells {
        let what = format!(
            "{} for {cells} cells; give an allotment of the same cells",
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
        let whose = || format!("{}: z[{at}]", path.display());
        let mut place = [0; 4];
        for ((place, value), (what, limit)) in place.iter_mut().zip(row).zip(limits) {
            *place = usize::try_from(whole(value, what, whose)?).unwrap_or(usize::MAX);
            if *place >= limit {
                let what = format!("{what} is {value}, but there are {limit} of them");
                return Err(wrong(whose(), what));
            }
        }
        let [app, region, cell, slots] = place;
        let slots = u32::try_from(slots).unwrap_or(u32::MAX);
        rows.push(Row {
            app,
            region,
            cell,
            slots,
        });
    }
    let prices = file.prices.into_iter().map(micro).collect();
    Ok(Previous { rows, prices })
}
