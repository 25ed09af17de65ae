//! The terminal at standard input, without its line editor, which cuts lines at 4,095 bytes.

use std::io;

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcsetattr,
};

/// Until it is dropped, each key arrives as a byte, also Ctrl-C and Ctrl-D.
#[derive(Debug)]
pub(crate) struct SingleKeys(Termios);

impl SingleKeys {
    pub(crate) fn start(is_hidden: bool) -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;

        let mut modes = before.clone();
        // A signal would end the process before it has restored the terminal.
        modes.local_modes -= LocalModes::ICANON | LocalModes::ISIG;
        if is_hidden {
            modes.local_modes -= LocalModes::ECHO;
        }
        modes.special_codes[SpecialCodeIndex::VMIN] = 1;
        modes.special_codes[SpecialCodeIndex::VTIME] = 0;

        // Keys from before the prompt were shown, and may have been cut.
        tcsetattr(io::stdin(), OptionalActions::Flush, &modes)?;
        Ok(Self(before))
    }
}

impl Drop for SingleKeys {
    fn drop(&mut self) {
        // The rest of a refused paste must not reach the shell. A failure means that it has gone.
        tcsetattr(io::stdin(), OptionalActions::Flush, &self.0).ok();
    }
}
