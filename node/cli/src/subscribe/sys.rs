//! Tells a screen from a serial line.

use rustix::termios::{OutputModes, tcgetattr};

/// Whether `file` is a terminal for text. One that carries data is in raw mode.
pub(super) fn shows_text(file: &std::fs::File) -> bool {
    tcgetattr(file).is_ok_and(|it| it.output_modes.contains(OutputModes::OPOST))
}
