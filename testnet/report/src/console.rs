//! Progress output for commands.

use std::{fmt, io::Write};

use tokio::time::Instant;

/// Lets `write!` append to a string without an error to handle.
pub trait Append {
    /// Appends formatted text.
    fn write_fmt(&mut self, what: fmt::Arguments<'_>);
}

impl Append for String {
    fn write_fmt(&mut self, what: fmt::Arguments<'_>) {
        fmt::Write::write_fmt(self, what).expect("writing to memory cannot fail");
    }
}

/// Prints lines to standard output.
#[derive(Clone, Copy, Debug)]
pub struct Say(Instant);

impl Say {
    /// Starts the clock for progress lines.
    pub fn start() -> Self {
        Self(Instant::now())
    }

    /// Prints a line with the elapsed time.
    pub fn step(&self, text: &str) {
        self.line(&format!("{:6.1} s  {text}", self.0.elapsed().as_secs_f64()));
    }

    /// Prints a line. Write errors are ignored, so that a closed terminal does not stop the
    /// command.
    pub fn line(&self, text: &str) {
        drop(writeln!(std::io::stdout(), "{text}"));
    }
}
