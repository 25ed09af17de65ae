//! Finds the separator of a sheet, and where its names and values are.

use super::{
    names::clean,
    number::Number,
    records::{Record, Records, SPACE},
};

/// The separators, in the order that breaks ties.
const SEPARATORS: [u8; 4] = [b'\t', b';', b',', SPACE];

/// Rows that are examined to find the separator, and rows of text allowed above the values.
const SAMPLE_ROWS: usize = 16;

/// Texts in the first cell that mark the numbers next to them as names.
const CORNER_TITLES: [&str; 7] = ["id", "node", "name", "site", "host", "from", "from/to"];

/// The position of the values in a sheet.
#[derive(Debug)]
pub(super) struct Layout {
    /// Records above the first row of values.
    pub(super) top: usize,
    /// Cells before the first value of a row.
    pub(super) left: usize,
    /// Whether the cell before the values is the row's name.
    pub(super) has_labels: bool,
    /// Number of columns.
    pub(super) nodes: usize,
    /// The line of the columns' names, and the names.
    pub(super) header: Option<(usize, Vec<String>)>,
}

/// The separators, beginning with the one that yields the most numbers and the least text.
pub(super) fn separators(text: &str) -> [u8; 4] {
    let score = |&separator: &u8| -> i64 {
        let rows = Records::new(text, separator).take(SAMPLE_ROWS);
        let rows: Vec<Record> = rows.filter(has_numbers).collect();
        let cells = rows.iter().flat_map(|row| &row.cells);
        let cells = cells.filter(|cell| !cell.is_empty());
        cells.map(|cell| if is_number(cell) { -2 } else { 1 }).sum()
    };
    let mut separators = SEPARATORS;
    separators.sort_by_cached_key(score);
    separators
}

impl Layout {
    /// Errors: the line of a first row that may be either names or values.
    pub(super) fn find(records: Records<'_>) -> Result<Self, usize> {
        let rows: Vec<Record> = records.take(SAMPLE_ROWS + 3).collect();
        let mut top = rows.iter().position(has_numbers).unwrap_or(0);
        let indent = rows.iter().skip(top).map(Record::indent).min();
        let indent = indent.unwrap_or(0);
        if is_numbered_header(&rows[top..], indent)? {
            top += 1;
        } else if let [.., header, row] = &rows[..top]
            && is_empty_first_row(header, row, indent)
        {
            top -= 1;
        }
        let (above, first) = (&rows[..top], rows.get(top));
        let corner = first.map_or("", |row| row.cell(indent));
        let width = first.map_or(0, Record::width).saturating_sub(indent);
        // Titles and units may stand around the names.
        let candidates = || above.iter().rev().filter(|row| row.width() > indent + 1);
        let is_corner = |cell: &str| cell.to_lowercase() == corner.to_lowercase();
        let header = candidates().find(|row| row.cells.iter().any(is_corner));
        let header = header.filter(|_| !corner.is_empty());
        let header = header.or_else(|| candidates().next());
        let has_corner =
            |row: &Record| row.cell(indent).is_empty() || is_corner(row.cell(indent + 1));
        // R writes no cell above the names of the rows.
        let lacks_corner = |row: &Record| row.width() + 1 == indent + width;
        // Text above a number is an invalid value.
        let below = rows.get(top + 1).map_or("", |row| row.cell(indent));
        let is_name = !is_number(corner) && (header.is_some() || !is_number(below));
        let has_labels = !is_blank(corner)
            && (is_name || header.is_some_and(|it| has_corner(it) || lacks_corner(it)));
        let left = indent + usize::from(has_labels);
        let header = header.map(|row| {
            let is_shifted = has_labels && lacks_corner(row) && !row.cell(indent).is_empty();
            let cells = row.cells_from(left - usize::from(is_shifted));
            (row.line, cells.into_iter().map(clean).collect::<Vec<_>>())
        });
        let values = (indent + width).saturating_sub(left);
        let named = header.as_ref().map_or(0, |(_, names)| names.len());
        Ok(Self {
            top,
            left,
            has_labels,
            nodes: values.max(named),
            header,
        })
    }
}

/// Whether the first of `rows` holds names, although some of them are numbers.
fn is_numbered_header(rows: &[Record], indent: usize) -> Result<bool, usize> {
    let [first, second, ..] = rows else {
        return Ok(false);
    };
    let corner = first.cell(indent);
    if is_number(corner) || first.cell(indent + 1) != second.cell(indent) {
        return Ok(false);
    }
    // A symmetric matrix that lacks its first value looks the same, so the numbers must decide.
    let cells = first.cells_from(indent + 1);
    if cells.iter().any(|it| !is_number(it) && !is_blank(it)) {
        return Ok(true);
    }
    let numbered = |start: usize| cells.iter().zip(start..);
    let counts_from = |start| numbered(start).all(|(it, n)| *it == n.to_string());
    let counts = cells.len() > 1 && (counts_from(0) || counts_from(1));
    let are_whole = cells.iter().all(|it| it.parse::<u64>().is_ok());
    let is_diagonal_blank = is_blank(corner) && is_blank(second.cell(indent + 1));
    let is_title = CORNER_TITLES.contains(&corner.to_lowercase().as_str());
    match (is_diagonal_blank, counts) {
        (true, true) => Err(first.line),
        (false, _) if counts || is_title => Ok(true),
        (false, _) if are_whole => Err(first.line),
        (true, false) | (false, _) => Ok(false),
    }
}

/// Whether `row` is the first of a lower triangle without a diagonal: a name and no values.
fn is_empty_first_row(header: &Record, row: &Record, indent: usize) -> bool {
    let mut values = row.cells.iter().skip(indent + 1);
    row.cell(indent) == header.cell(indent + 1) && values.all(is_blank)
}

fn has_numbers(row: &Record) -> bool {
    row.cells.iter().any(is_number)
}

/// Whether the cell is empty or a dash.
pub(super) fn is_blank(cell: &str) -> bool {
    matches!(cell, "" | "-" | "–" | "—")
}

pub(super) fn is_number(cell: &str) -> bool {
    Number::parse(cell).is_some()
}
