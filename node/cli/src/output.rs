//! Results on standard output, as text or as one JSON document, and messages on standard error.

use std::{
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering},
};

use opus_daemon::write_stderr;
use opus_text::terminal::{self, Escaping};
use serde::Serialize;
use serde_json::json;
use tracing::Level;

use super::{
    exit::{Exit, Failure},
    naming::shown,
};

/// Moves to the start of a terminal's line, and erases it.
const ERASE_LINE: &str = "\r\x1b[K";

/// Whether the terminal shows a line of [`show_status`].
static HAS_STATUS: AtomicBool = AtomicBool::new(false);

/// Destination and format of results.
pub(super) struct Output {
    json: bool,
    to: Box<dyn Write>,
}

impl Output {
    /// Writes to `to`, and escapes the characters that could control a terminal.
    pub(super) fn new(json: bool, to: Box<dyn Write>) -> Self {
        let to = Box::new(Escaping::new(to));
        Self { json, to }
    }

    /// Whether the format is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.json
    }

    /// Writes a result: `value` as a JSON document, or the output of `text`.
    pub(super) fn result<T: Serialize + ?Sized>(
        &mut self,
        value: &T,
        text: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        if !self.json {
            return self.text(text);
        }
        serde_json::to_writer_pretty(&mut *self.to, value)?;
        self.to.write_all(b"\n")
    }

    /// Like [`Self::result`], as the last step of a command that has succeeded.
    pub(super) fn done<T: Serialize + ?Sized>(
        &mut self,
        value: &T,
        text: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> Result<Exit, Failure> {
        self.result(value, text)?;
        Ok(Exit::Done)
    }

    /// Writes one item of a stream as a line, and flushes.
    pub(super) fn item<T: Serialize + ?Sized>(
        &mut self,
        value: &T,
        text: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        if self.json {
            serde_json::to_writer(&mut *self.to, value)?;
            self.to.write_all(b"\n")?;
        } else {
            self.text(text)?;
        }
        self.to.flush()
    }

    /// Writes text that has no JSON form.
    pub(super) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.to.write_all(bytes)
    }

    /// Flushes buffered output.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }

    fn text(&mut self, text: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        let mut bytes = Vec::new();
        text(&mut bytes)?;
        match str::from_utf8(&bytes) {
            Ok(text) => self.to.write_all(shown(text).as_bytes()),
            Err(_) => self.to.write_all(&bytes),
        }
    }
}

/// Writes `rows` as [`columns`] below a header.
pub(super) fn table(
    to: &mut dyn Write,
    head: &[&str],
    rows: impl Iterator<Item = Vec<String>>,
) -> io::Result<()> {
    let mut all = vec![head.iter().map(ToString::to_string).collect()];
    all.extend(rows);
    columns(to, &all)
}

/// Writes aligned columns, two spaces apart. The first row sets their number.
pub(super) fn columns(to: &mut dyn Write, rows: &[Vec<String>]) -> io::Result<()> {
    let count = rows.first().map_or(0, Vec::len);
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells
            .map(|cell| terminal::line(&shown(cell)).chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..count).map(width).collect();
    for row in rows {
        let cells = row.iter().zip(&widths);
        let padded: Vec<String> = cells
            .map(|(cell, &width)| format!("{:<width$}", terminal::line(&shown(cell))))
            .collect();
        writeln!(to, "{}", padded.join("  ").trim_end())?;
    }
    Ok(())
}

/// Formats milliseconds with at most two units.
pub(super) fn duration(ms: u64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        0 => format!("{ms} ms"),
        1..60 => format!("{seconds}.{} s", ms % 1_000 / 100),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds % 3_600 / 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds % 86_400 / 3_600),
    }
}

/// Shows `text` on standard error, which must be a terminal, until the next message replaces it.
pub(super) fn show_status(text: &str) {
    HAS_STATUS.store(true, Ordering::Relaxed);
    drop(io::stderr().write_all(format!("{ERASE_LINE}{text}").as_bytes()));
}

/// Erases the line of [`show_status`], if there is one.
pub(super) fn clear_status() {
    if HAS_STATUS.swap(false, Ordering::Relaxed) {
        drop(io::stderr().write_all(ERASE_LINE.as_bytes()));
    }
}

/// Writes one line to standard error, ignoring write errors.
pub(super) fn print_error(text: &str) {
    clear_status();
    let line = format!("opus-node: {}", shown(text));
    write_stderr(Level::ERROR, &line, &json!({"message": text}));
}

thread_local! {
    /// Whether this thread runs a command inside the node, whose warnings and notes go to the log.
    pub(super) static IS_IN_NODE: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// Writes a warning to standard error.
pub(super) fn warn(text: &str) {
    if IS_IN_NODE.get() {
        return tracing::warn!("{}", text.replace("\n ", ";"));
    }
    clear_status();
    let line = format!("opus-node: warning: {}", shown(text));
    write_stderr(Level::WARN, &line, &json!({"message": text}));
}

/// Writes an informational line to standard error.
pub(super) fn note(text: &str) {
    if IS_IN_NODE.get() {
        return tracing::info!("{}", text.replace("\n ", ";"));
    }
    clear_status();
    write_stderr(Level::INFO, &shown(text), &json!({"message": text}));
}

/// Asks for confirmation. The default is no.
pub(super) fn ask(question: &str) -> bool {
    let mut answer = String::new();
    write!(io::stderr(), "{question} [y/N] ").is_ok()
        && io::stdin().read_line(&mut answer).is_ok()
        && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes")
}

/// The text that `write` produces.
#[cfg(test)]
pub(super) fn rendered(write: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> String {
    let mut text = Vec::new();
    write(&mut text).unwrap();
    String::from_utf8(text).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_lines_not_padded() {
        let row = |cells: [&str; 2]| cells.map(str::to_owned).to_vec();
        let text = rendered(|to| columns(to, &[row(["a", "b"]), row(["long", ""])]));
        assert_eq!(text, "a     b\nlong\n");
    }

    #[test]
    fn cell_cannot_forge_a_row() {
        let text = rendered(|to| columns(to, &[vec!["0.1\n12D3".to_owned()]]));
        assert_eq!(text, "0.1\\n12D3\n");
    }

    #[test]
    fn durations_have_two_units_at_most() {
        let shown = [999, 1_500, 61_000, 3_660_000, 90_000_000].map(duration);
        assert_eq!(
            shown,
            ["999 ms", "1.5 s", "1 min 1 s", "1 h 1 min", "1 d 1 h"]
        );
    }
}
