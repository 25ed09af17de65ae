//! Delay matrices as spreadsheets and tools save them.
//!
//! Cells are separated by tabs, semicolons, commas or spaces, and may be quoted. The first row, the
//! first column or both may name the nodes; rows of text above them are titles. A blank cell takes
//! the value of the opposite direction. A sheet with two possible meanings is refused.

mod layout;
pub(crate) mod names;
mod number;
mod records;

use opus_model::{
    Matrix, MatrixError,
    matrix::{ROWS_MAX, RTT_MS_MAX},
};
use thiserror::Error;

use self::{
    layout::{Layout, is_blank, is_number},
    names::NameError,
    number::Number,
    records::{Record, Records},
};

/// Characters of a cell that an error shows.
const EXCERPT_MAX: usize = 24;

/// A matrix, and the names of its nodes if the file has any.
#[derive(Debug, PartialEq)]
pub(crate) struct Sheet {
    pub(crate) matrix: Matrix,
    pub(crate) names: Option<Vec<String>>,
}

/// An invalid sheet. Lines and columns count from 1. No matrix is built.
#[derive(Debug, Error)]
pub(crate) enum SheetError {
    /// The values are not a matrix.
    #[error(transparent)]
    Matrix(#[from] MatrixError),
    /// The names of rows and columns differ.
    #[error(transparent)]
    Names(#[from] NameError),
    /// The row of names is too short.
    #[error("line {line}: {names} names for {columns} columns")]
    Header {
        line: usize,
        names: usize,
        columns: usize,
    },
    /// The first row has whole numbers, but its first cell is not a number.
    #[error(
        "line {0} may hold names or delays; in its first cell, write \"id\" for names or 0 for \
         delays"
    )]
    NamesOrDelays(usize),
    /// No cell shows which mark is the decimal one.
    #[error(
        "line {line}: {value:?} may have decimals or thousands; save the file without thousands \
         separators, and with decimals in every value"
    )]
    DecimalsOrThousands { line: usize, value: String },
    /// Both directions of a pair are blank.
    #[error("line {line}: value {value} is missing, and so is the opposite direction")]
    Blank { line: usize, value: usize },
    /// A quote is not closed, which may have caused the other error.
    #[error("line {line}: a quote is not closed; close or remove it ({other})")]
    OpenQuote { line: usize, other: Box<Self> },
}

/// The rows of a sheet as they are written.
#[derive(Debug, Default)]
struct Rows {
    /// Row-major, milliseconds; NaN for a blank cell.
    values: Vec<f64>,
    lines: Vec<usize>,
    labels: Vec<String>,
}

impl Sheet {
    /// Reads a decoded sheet. Takes the text to free it early: a matrix may have 12,000 rows.
    pub(crate) fn parse(text: String) -> Result<Self, SheetError> {
        if let Ok(matrix) = Matrix::parse(&text) {
            let names = None;
            return Ok(Self { matrix, names });
        }
        let [likely, others @ ..] = layout::separators(&text);
        let (layout, rows) = read(&text, likely).or_else(|error| {
            let mut results = others.into_iter().map(|other| read(&text, other));
            results
                .find_map(Result::ok)
                .ok_or_else(|| with_open_quote(error, &text))
        })?;
        drop(text);
        let (names, columns) = match layout.header {
            // Row numbers are no names.
            Some((_, header)) if is_numbering(&rows.labels, &header) => {
                let columns = names::order(&header, &header)?;
                (Some(header), columns)
            }
            Some((_, header)) => (
                Some(rows.labels.clone()),
                names::order(&rows.labels, &header)?,
            ),
            None if layout.has_labels => {
                let columns = names::order(&rows.labels, &rows.labels)?;
                (Some(rows.labels.clone()), columns)
            }
            None => (None, (0..layout.nodes).collect()),
        };
        let matrix = rows.symmetric(&columns)?;
        Ok(Self { matrix, names })
    }
}

impl Rows {
    fn push(&mut self, row: &Record, layout: &Layout, decimal: char) -> Result<(), MatrixError> {
        let (line, expected) = (row.line, layout.nodes);
        for index in layout.left..row.cells.len().min(layout.left + expected) {
            let (cell, column) = (row.cell(index), index + 1);
            let value = Number::parse(cell).map(|number| number.value(decimal));
            self.values.push(match value.filter(|it| it.is_finite()) {
                Some(value) if value < 0.0 => return Err(MatrixError::Negative { line, column }),
                Some(value) if value > RTT_MS_MAX => {
                    return Err(MatrixError::TooLong { line, column });
                }
                Some(value) => value,
                None if is_blank(cell) => f64::NAN,
                None => {
                    let value = excerpt(cell);
                    return Err(MatrixError::NotANumber {
                        line,
                        column,
                        value,
                    });
                }
            });
        }
        let end = row.cells.len().min(layout.left + expected).max(row.width());
        let found = end.saturating_sub(layout.left);
        if found != expected {
            return Err(MatrixError::Ragged {
                line,
                found,
                expected,
            });
        }
        self.lines.push(line);
        if layout.has_labels {
            self.labels.push(names::clean(row.cell(layout.left - 1)));
        }
        Ok(())
    }

    /// Averages both directions. `columns` holds the column of each node.
    fn symmetric(&self, columns: &[usize]) -> Result<Matrix, SheetError> {
        let nodes = columns.len();
        let mut blank = None;
        let matrix = Matrix::from_fn(nodes, |u, v| {
            let there = self.values[u * nodes + columns[v]];
            let back = self.values[v * nodes + columns[u]];
            if there.is_nan() && back.is_nan() {
                blank = Some((self.lines[u], columns[v] + 1));
            }
            // Both `min` and `max` ignore one NaN.
            f64::midpoint(there.min(back), there.max(back))
        });
        match blank {
            Some((line, value)) => Err(SheetError::Blank { line, value }),
            None => Ok(matrix?),
        }
    }
}

fn read(text: &str, separator: u8) -> Result<(Layout, Rows), SheetError> {
    let layout = Layout::find(Records::new(text, separator)).map_err(SheetError::NamesOrDelays)?;
    let columns = layout.nodes;
    if columns > ROWS_MAX {
        return Err(MatrixError::TooMany(columns).into());
    }
    if let Some((line, names)) = layout.header.as_ref().filter(|it| it.1.len() != columns) {
        return Err(SheetError::Header {
            line: *line,
            names: names.len(),
            columns,
        });
    }
    let records = || {
        Records::new(text, separator)
            .skip(layout.top)
            .take(columns + 1)
    };
    let decimal = decimal_mark(records(), layout.left, separator)?;
    let mut rows = Rows::default();
    for record in records() {
        rows.push(&record, &layout, decimal)?;
    }
    match rows.lines.len() {
        rows @ (0 | 1) => Err(MatrixError::TooFew(rows).into()),
        rows if rows != columns => Err(MatrixError::NotSquare { rows, columns }.into()),
        _ => Ok((layout, rows)),
    }
}

fn with_open_quote(error: SheetError, text: &str) -> SheetError {
    match records::open_quote(text) {
        Some(line) => SheetError::OpenQuote {
            line,
            other: Box::new(error),
        },
        None => error,
    }
}

/// The decimal mark of the file, which decides what a cell like `1,234` means.
fn decimal_mark(
    records: impl Iterator<Item = Record>,
    left: usize,
    separator: u8,
) -> Result<char, SheetError> {
    // Spreadsheets separate by semicolons where the comma is the decimal mark.
    let usual = if separator == b';' { ',' } else { '.' };
    let (mut unusual, mut has_usual, mut has_whole) = (None, false, false);
    for record in records {
        for cell in record.cells.iter().skip(left) {
            match Number::parse(cell) {
                Some(Number::Certain {
                    decimal: Some(mark),
                    ..
                }) => return Ok(mark),
                Some(Number::Certain { value, .. }) => has_whole |= value > 0.0,
                Some(Number::Ambiguous { mark, .. }) if mark == usual => has_usual = true,
                Some(Number::Ambiguous { mark, .. }) => {
                    unusual.get_or_insert_with(|| (mark, record.line, excerpt(cell)));
                }
                None => {}
            }
        }
    }
    match unusual {
        None => Ok(usual),
        // Every value has three decimals, as `ping` prints them.
        Some((mark, ..)) if !has_whole && !has_usual => Ok(mark),
        Some((_, line, value)) => Err(SheetError::DecimalsOrThousands { line, value }),
    }
}

/// Whether the rows have no names of their own: none, or numbers next to named columns.
fn is_numbering(labels: &[String], header: &[String]) -> bool {
    labels
        .iter()
        .all(|it| is_number(it) && !header.contains(it))
}

fn excerpt(cell: &str) -> String {
    cell.chars().take(EXCERPT_MAX).collect()
}

#[cfg(test)]
mod tests;
