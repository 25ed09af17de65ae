//! Values from the command line and from standard input.

use std::{
    ffi::OsStr,
    io::{self, BufRead, ErrorKind, IsTerminal},
};

use opus_ipc::message::state::VALUE_BYTES_MAX;
use opus_text::file::{check_size, read_from};

use crate::{
    exit::Failure,
    output::note,
    sys::{stdio::RawInput, terminal::SingleKeys},
};

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_U: u8 = 0x15;
const BACKSPACE: u8 = 0x08;
const DELETE: u8 = 0x7f;

/// Whether a terminal shows what is typed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Echo {
    Shown,
    Hidden,
}

/// Returns the bytes of an argument, or those of standard input for `-`.
pub(super) fn read_value(argument: &OsStr) -> Result<Vec<u8>, Failure> {
    if argument == "-" {
        return read_input("the value", Echo::Shown);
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
pub(super) fn read_input(what: &str, echo: Echo) -> Result<Vec<u8>, Failure> {
    let input = if io::stdin().is_terminal() {
        SingleKeys::start(echo == Echo::Hidden).and_then(|_keys| {
            note(&format!("type {what}, then Enter and Ctrl-D"));
            read_typed(io::BufReader::new(RawInput))
        })
    } else {
        read_from(RawInput, VALUE_BYTES_MAX)
    };

    input.map_err(|error| {
        let code = if error.kind() == ErrorKind::FileTooLarge {
            " (too_large)"
        } else {
            ""
        };
        Failure::failed(format!("cannot read {what}: {error}{code}"))
    })
}

/// Applies the keys that erase, up to Ctrl-D.
fn read_typed(keys: impl BufRead) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    for key in keys.bytes() {
        match key? {
            CTRL_D => return Ok(text),
            CTRL_C => break,
            CTRL_U => while text.pop_if(|byte| *byte != b'\n').is_some() {},
            // In UTF-8, further bytes of a letter begin with the bits 10.
            BACKSPACE | DELETE => while text.pop().is_some_and(|byte| byte >> 6 == 0b10) {},
            key @ (b'\t' | b'\n' | b'\r' | b' '..) => text.push(key),
            _ => return Err(io::Error::other("it has a control key, such as an arrow")),
        }
        check_size(text.len() as u64, VALUE_BYTES_MAX)?;
    }
    Err(io::Error::other("interrupted"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typed_text_ends_at_ctrl_d_and_can_be_corrected() {
        let typed = read_typed("a\nwrong\x15bö\x7fc\n\x04rest".as_bytes());
        assert_eq!(typed.unwrap(), b"a\nbc\n");

        for keys in ["a\x03\x04", "a\x1b[D\x04", "hung up"] {
            read_typed(keys.as_bytes()).unwrap_err();
        }
    }
}
