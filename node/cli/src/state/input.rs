//! Values from the command line and from standard input, and unescaped standard output.

use std::{
    ffi::OsStr,
    io::{self, ErrorKind, IsTerminal, Read, Write},
};

use opus_ipc::message::state::VALUE_BYTES_MAX;
use opus_text::file::read_from;

use crate::{exit::Failure, output::note, sys::stdio};

/// Standard input, which blocks even if the parent has made it non-blocking.
#[derive(Debug)]
pub(super) struct RawInput;

/// Standard output, likewise, and without the escapes for terminals.
#[derive(Debug)]
pub(super) struct RawOutput;

/// Returns the bytes of an argument, or those of standard input for `-`.
pub(super) fn read_value(argument: &OsStr) -> Result<Vec<u8>, Failure> {
    if argument == "-" {
        return read_input("the value");
    }

    // The parser mends words that look like a pasted code, but a value must stay exact.
    let is_mended = argument
        .as_encoded_bytes()
        .starts_with("\u{fffd}".as_bytes())
        && !std::env::args_os().any(|word| word == argument);
    if is_mended {
        let failure = Failure::usage("this binary value cannot be an argument");
        return Err(failure.help("write - instead, and pass it on standard input"));
    }
    Ok(argument.as_encoded_bytes().to_vec())
}

/// Reads standard input to its end. Errors: it is longer than a value.
pub(super) fn read_input(what: &str) -> Result<Vec<u8>, Failure> {
    if io::stdin().is_terminal() {
        note(&format!("type {what}, then Enter and Ctrl-D"));
    }

    read_from(RawInput, VALUE_BYTES_MAX).map_err(|error| {
        let code = if error.kind() == ErrorKind::FileTooLarge {
            " (too_large)"
        } else {
            ""
        };
        Failure::failed(format!("cannot read {what}: {error}{code}"))
    })
}

impl Read for RawInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(stdio::read(&io::stdin(), buffer)?)
    }
}

impl Write for RawOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(stdio::write(&io::stdout(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
