//! Shows the characters that could control a terminal as escapes.
//!
//! Each program passes all its output through here. Only the caller knows which line breaks are
//! its own, so a value that may hold one also needs [`line()`].

use std::{
    fmt::{self, Write as _},
    io::{self, Write},
};

/// Characters that stay at each end of a long line of a message. Parsers quote whole inputs.
const END_CHARS: usize = 1_000;

/// Whether `letter` moves the cursor, starts an escape sequence, or reorders text.
pub fn steers(letter: char) -> bool {
    (letter.is_control() && letter != '\t')
        || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(letter, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes a value, including its line breaks.
pub fn line(value: &str) -> String {
    let mut shown = String::with_capacity(value.len());
    for letter in value.chars() {
        if !steers(letter) {
            shown.push(letter);
        } else if letter < ' ' {
            shown.extend(letter.escape_default());
        } else {
            // Encoders of JSON leave these in strings, so the escape is that of JSON.
            write!(shown, "\\u{:04x}", u32::from(letter)).expect("a string takes any text");
        }
    }
    shown
}

/// Escapes all but line breaks. A JSON document keeps its value.
pub fn lines(text: &str) -> String {
    text.split('\n').map(line).collect::<Vec<_>>().join("\n")
}

/// Escapes an error or a warning. Indents its later lines, so that none looks like a new message.
pub fn message(text: &str) -> String {
    let is_indented = text.lines().skip(1).all(|it| it.starts_with("  "));
    let line_break = if is_indented { "\n" } else { "\n  " };
    let mut shown = String::new();
    for (index, part) in text.lines().enumerate() {
        if index > 0 {
            shown.push_str(line_break);
        }
        let mut offsets = part.char_indices().map(|(at, _)| at);
        shown += &match offsets.nth(END_CHARS).zip(offsets.nth_back(END_CHARS)) {
            Some((head, tail)) => line(&format!("{} ... {}", &part[..head], &part[tail..])),
            None => line(part),
        };
    }
    shown
}

/// Prints a [`message`]. If standard error is closed, the exit code still reports a failure.
pub fn complain(text: &str) {
    drop(writeln!(io::stderr(), "{}", message(text)));
}

/// Returns the `parsed` arguments, or exits. clap's `exit` would print one that [`steers`] raw.
pub fn arguments<T, E: fmt::Display>(parsed: Result<T, E>, exit: fn(&E) -> !) -> T {
    parsed.unwrap_or_else(|error| {
        if !std::env::args_os().any(|it| it.to_string_lossy().contains(steers)) {
            exit(&error);
        }
        complain(&error.to_string());
        std::process::exit(2)
    })
}

/// Writes one field of a log line, for `debug_fn` of tracing-subscriber.
pub fn log_field(to: &mut dyn fmt::Write, name: &str, value: &dyn fmt::Debug) -> fmt::Result {
    let value = line(&format!("{value:?}"));
    match name {
        "message" => to.write_str(&value),
        _ => write!(to, "{name}={value}"),
    }
}

/// Applies [`lines`] to a stream, and replaces bytes that are not UTF-8.
#[derive(Debug)]
pub struct Escaping<W> {
    to: W,
    /// Up to three bytes that the next write may complete to a character or to CRLF.
    begun: Vec<u8>,
}

impl<W> Escaping<W> {
    /// Writes to `to`.
    pub const fn new(to: W) -> Self {
        Self {
            to,
            begun: Vec::new(),
        }
    }
}

impl<W: Write> Write for Escaping<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut ready = [&self.begun[..], bytes].concat();
        let invalid = ready
            .utf8_chunks()
            .last()
            .map_or(0, |it| it.invalid().len());
        let held = invalid + usize::from(ready.ends_with(b"\r"));
        self.begun = ready.split_off(ready.len() - held);
        let text = String::from_utf8_lossy(&ready).replace("\r\n", "\n");
        self.to.write_all(lines(&text).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_is_escaped_wherever_it_is_cut() {
        let sent = ["ü\x1b[2J\u{9b}\u{202e}\r日\t\r\n".as_bytes(), b"\x9b."].concat();
        for size in 1..=sent.len() {
            let mut stream = Escaping::new(Vec::new());
            sent.chunks(size)
                .for_each(|it| stream.write_all(it).unwrap());
            assert_eq!(
                stream.to,
                "ü\\u{1b}[2J\\u009b\\u202e\\r日\t\n\u{fffd}.".as_bytes()
            );
        }
    }

    #[test]
    fn message_keeps_both_ends_of_a_long_line() {
        let shown = message(&format!("key {} is unknown", "é".repeat(1 << 20)));
        assert!(shown.starts_with("key é") && shown.ends_with("é is unknown"));
        assert!(shown.len() < 5_000);
    }
}
