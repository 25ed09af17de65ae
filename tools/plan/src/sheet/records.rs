//! The rows of a sheet, which `csv` splits into cells.

use std::{
    io::{self, BufRead as _, Cursor, Read},
    str::Lines,
};

use csv::{Reader, ReaderBuilder, StringRecord};
use opus_model::matrix::ROWS_MAX;

/// The separator that stands for any run of spaces and tabs.
pub(super) const SPACE: u8 = b' ';

/// Parts between separators that are kept of one line; a quoted name may have several. Overflow:
/// the rest is dropped.
const PARTS_MAX: usize = 16 * ROWS_MAX;

/// What spreadsheets save for a formula that failed. They are cells, and begin no comment.
const FORMULA_ERRORS: [&str; 6] = ["#DIV/0!", "#N/A", "#NAME?", "#NUM!", "#REF!", "#VALUE!"];

/// A row with at least one cell that is not empty.
#[derive(Debug)]
pub(super) struct Record {
    /// Its first line in the file, from 1.
    pub(super) line: usize,
    /// Cells without quotes and surrounding space.
    pub(super) cells: StringRecord,
}

impl Record {
    /// The cell at `index`; empty beyond the end.
    pub(super) fn cell(&self, index: usize) -> &str {
        self.cells.get(index).unwrap_or_default()
    }

    /// The cells from `start` to the last one that is not empty.
    pub(super) fn cells_from(&self, start: usize) -> Vec<&str> {
        self.cells.iter().take(self.width()).skip(start).collect()
    }

    /// Number of cells up to the last one that is not empty.
    pub(super) fn width(&self) -> usize {
        let empty = self.cells.iter().rev().take_while(|cell| cell.is_empty());
        self.cells.len() - empty.count()
    }

    /// Number of empty cells at the start.
    pub(super) fn indent(&self) -> usize {
        self.cells.iter().take_while(|cell| cell.is_empty()).count()
    }
}

/// The rows of a decoded text, without blank rows, `#` comments and Excel's `sep=` line.
#[derive(Debug)]
pub(super) struct Records<'a>(Reader<Unpadded<'a>>);

impl<'a> Records<'a> {
    pub(super) fn new(text: &'a str, separator: u8) -> Self {
        let lines = Unpadded {
            lines: text.lines(),
            separator,
            current: Cursor::default(),
            has_ended: false,
        };
        let reader = ReaderBuilder::new()
            .delimiter(separator)
            .comment(Some(b'#'))
            .has_headers(false)
            .flexible(true)
            .from_reader(lines);
        Self(reader)
    }
}

impl Iterator for Records<'_> {
    type Item = Record;

    fn next(&mut self) -> Option<Record> {
        let mut row = StringRecord::new();
        while self.0.read_record(&mut row).expect("the text is UTF-8") {
            // The position of the row itself precedes the blank lines and comments above it.
            let next_line = usize::try_from(self.0.position().line()).unwrap_or(usize::MAX);
            let breaks = row.as_slice().matches('\n').count();
            // Only an open quote reads to the end, and takes the last line end into its cell.
            let line = next_line - breaks - usize::from(!self.0.get_ref().has_ended);
            let cells: StringRecord = row.iter().map(trim).collect();
            if !cells.as_slice().is_empty() {
                return Some(Record { line, cells });
            }
        }
        None
    }
}

/// The line of a quote that no other follows. `csv` reads the rest of the file into its cell.
pub(super) fn open_quote(text: &str) -> Option<usize> {
    let mut open = None;
    for (line, number) in text.lines().zip(1..) {
        if !line.matches('"').count().is_multiple_of(2) {
            open = open.xor(Some(number));
        }
    }
    open
}

/// Lines without the padding that people type, which `csv` would take for content.
#[derive(Debug)]
struct Unpadded<'a> {
    lines: Lines<'a>,
    separator: u8,
    current: Cursor<String>,
    has_ended: bool,
}

impl Read for Unpadded<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.fill_buf()?.is_empty() {
            match self.lines.next() {
                Some(line) => self.current = Cursor::new(unpadded(line, self.separator) + "\n"),
                None => self.has_ended = true,
            }
        }
        self.current.read(buffer)
    }
}

fn unpadded(line: &str, separator: u8) -> String {
    let start = line.trim_start_matches([' ', '\t']);
    if FORMULA_ERRORS.iter().any(|error| start.starts_with(error)) {
        // The no-break space keeps `csv` from taking the row for a comment.
        return format!("\u{a0}{}", unpadded_cells(start, separator));
    }
    if start.starts_with('#') {
        return start.to_owned();
    }
    if start.starts_with("```") || start.starts_with("sep=") {
        return format!("#{start}");
    }
    unpadded_cells(line, separator)
}

fn unpadded_cells(line: &str, separator: u8) -> String {
    let mark = char::from(separator);
    let parts: Vec<&str> = if separator == SPACE {
        let words = line.split([' ', '\t']);
        let words = words.filter(|word| !trim(word).is_empty());
        words.take(PARTS_MAX).collect()
    } else {
        line.split(mark).map(unindented).take(PARTS_MAX).collect()
    };
    parts.join(&mark.to_string())
}

/// Drops the spaces before an opening quote. Two quotes before text are one within a quoted cell.
fn unindented(part: &str) -> &str {
    let bare = part.trim_start_matches(' ');
    let is_escape = bare.starts_with("\"\"") && bare.trim_end() != "\"\"";
    if bare.starts_with('"') && !is_escape {
        bare
    } else {
        part
    }
}

fn trim(cell: &str) -> &str {
    cell.trim_matches(|letter: char| {
        letter.is_whitespace() || letter.is_control() || matches!(letter, '\u{200b}' | '\u{feff}')
    })
}
