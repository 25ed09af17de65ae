//! `--why`: explains an application's placement in each cell, and the cost of one more slot.

use std::fmt::Write;

use opus_model::{
    money::{Micro, value},
    why::Why,
};
use opus_optimum::{
    allocate::{CellReason, Market},
    instance::Cell,
};
use serde::Serialize;

use super::LINES_MAX;

/// The explanation for one cell. Its JSON keys are stable.
#[derive(Clone, Debug, Serialize)]
pub(super) struct WhyRow {
    at: String,
    why: String,
    value: Option<f64>,
    price: Option<f64>,
    short_by: Option<f64>,
    /// The application that would lose a slot.
    loses: Option<String>,
}

/// One row for each cell.
pub(super) fn rows(market: &mut Market, app: usize, prices: &[Micro]) -> Vec<WhyRow> {
    let reasons = market.why(app, prices);
    let instance = market.instance();
    let number = |micros: Option<Micro>| micros.map(|micros| value(micros.into()));
    let row = |(cell, of): (&Cell, &CellReason)| WhyRow {
        at: cell.name.clone(),
        why: of.reason.why.to_string(),
        value: number(of.reason.value),
        price: number(of.reason.price),
        short_by: number(of.reason.short_by()),
        loses: of.loses.map(|app| instance.apps[app].name.clone()),
    };
    instance.cells.iter().zip(&reasons).map(row).collect()
}

/// Formats the rows as text, closest misses first.
pub(super) fn text(rows: &[WhyRow]) -> String {
    let mut text = "\n  one slot more\n".to_owned();
    let mut order: Vec<&WhyRow> = rows.iter().collect();
    let held = Why::Held.to_string();
    order.sort_by(|a, b| {
        let short = |row: &WhyRow| row.short_by.unwrap_or(f64::INFINITY);
        let by_held = (b.why == held).cmp(&(a.why == held));
        by_held.then(short(a).total_cmp(&short(b)))
    });
    for row in order.into_iter().take(LINES_MAX) {
        let (at, why) = (&row.at, &row.why);
        let short = row.short_by.map_or_else(String::new, |short| {
            format!(", {short} below the price in {at}")
        });
        let loses = row.loses.as_ref();
        let loses = loses.map_or_else(String::new, |app| format!("; {app} would lose one"));
        let line = opus_text::terminal::line(&format!("{at}: {why}{short}{loses}"));
        writeln!(text, "  {line}").expect("writing into a string cannot fail");
    }
    text
}
