//! Writes results as JSON or text.
//!
//! Numbers are rounded to ten decimals to hide differences in summation order. Infinity becomes
//! null.

use std::{io::Write, path::Path};

use anyhow::Context;
use serde::{Serialize, Serializer};

/// A number that serialises with at most ten decimals.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Figure(pub(crate) f64);

impl Serialize for Figure {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_f64(rounded(self.0))
    }
}

/// Rounds to ten decimals through formatting, because scaling would change the last bit of large
/// numbers.
pub(crate) fn rounded(value: f64) -> f64 {
    format!("{value:.10}").parse().unwrap_or(value)
}

/// Writes the JSON to `json` if given, where `-` is standard output. Prints the text unless the
/// JSON goes there.
pub(crate) fn write(
    json: Option<&Path>,
    answer: &impl Serialize,
    text: impl FnOnce() -> String,
) -> anyhow::Result<()> {
    let mut out = String::new();
    if let Some(file) = json {
        let json = serde_json::to_string(answer).context("cannot encode the result as JSON")?;
        if file == Path::new("-") {
            out = json + "\n";
        } else {
            std::fs::write(file, json + "\n")
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
    }
    if out.is_empty() {
        out = text();
    }
    let mut stdout = std::io::stdout().lock();
    let written = stdout
        .write_all(opus_text::terminal::lines(&out).as_bytes())
        .and_then(|()| stdout.flush());
    written.context("cannot write to standard output")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_ten_decimals_and_infinity_is_null() {
        let json = |figure| serde_json::to_string(&Figure(figure)).unwrap();
        assert_eq!(json(0.1 + 0.2), "0.3");
        assert_eq!(json(43.0), "43.0");
        assert_eq!(json(2.0 / 3.0), "0.6666666667");
        assert_eq!(json(119_999_999_999.123), "119999999999.123");
        assert_eq!(json(f64::INFINITY), "null");
    }
}
