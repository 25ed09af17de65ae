//! Standard output, for the lines that users and scripts read.

use std::io::{self, Write};

/// Writes a line and flushes it. An event matters more than its report, so errors are ignored.
pub(crate) fn line(text: &str) {
    let text = opus_text::terminal::lines(text);
    let mut stdout = io::stdout().lock();
    drop(writeln!(stdout, "{text}").and_then(|()| stdout.flush()));
}
