//! Turns the bytes of a file into text.

use std::{error::Error, fmt, io};

use encoding_rs::{DecoderResult, UTF_8, UTF_16BE, UTF_16LE, WINDOWS_1252};

/// Bytes that are not text. No part of them is returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodeError {
    /// The line of the first such byte, from 1.
    pub line: usize,
    /// The cause, and the remedy.
    pub problem: String,
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and ends all lines with `\n`.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.expect("a slice fills at most half the memory"));
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);
    text.shrink_to_fit();
    let mut text = with_unix_line_ends(text);

    // Latin letters in UTF-16 without a mark are valid UTF-8, with a NUL next to each.
    if let Some(at) = text.find('\0') {
        let cause = "it has the control character NUL, so the file is binary, or UTF-16 without a \
                     byte-order mark";
        return Err(DecodeError::after(&text[..at], cause));
    }
    if result != DecoderResult::InputEmpty {
        let cause = format!("it is not valid {}", decoder.encoding().name());
        return Err(DecodeError::after(&text, &cause));
    }

    // DOS editors end a file with Ctrl-Z.
    text.truncate(text.trim_end_matches('\u{1a}').len());
    Ok(text)
}

/// Decodes a file in a deployed site or a backup, which its owner cannot save again. Releases up to
/// 0.4.0 stored UTF-16 without a mark, and Windows-1252, also as single bytes among UTF-8.
pub fn decode_stored(bytes: &[u8]) -> String {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => UTF_16LE.decode(bytes).0,
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => UTF_16BE.decode(bytes).0,
        _ => bytes
            .utf8_chunks()
            .flat_map(|chunk| {
                [
                    chunk.valid().into(),
                    WINDOWS_1252.decode_without_bom_handling(chunk.invalid()).0,
                ]
            })
            .collect::<String>()
            .into(),
    };
    let text = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches('\u{1a}');
    with_unix_line_ends(text.to_owned())
}

impl DecodeError {
    fn after(valid: &str, cause: &str) -> Self {
        Self {
            line: valid.matches('\n').count() + 1,
            problem: format!("{cause}; save the file as UTF-8"),
        }
    }
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.problem)
    }
}

impl Error for DecodeError {}

impl From<DecodeError> for io::Error {
    fn from(error: DecodeError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}

fn with_unix_line_ends(mut text: String) -> String {
    // Windows doubles the CR when a program writes CRLF in text mode.
    for end in ["\r\r\n", "\r\n", "\r"] {
        if text.contains(end) {
            text = text.replace(end, "\n");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a\nKöln \u{fffd}\n\n𝄞\n";

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn marks_and_line_ends_give_the_same_text() {
        for end in ["\n", "\r\n", "\r", "\r\r\n"] {
            let plain = TEXT.replace('\n', end);
            let marked = format!("\u{feff}{plain}");
            for bytes in [
                utf16(&marked, u16::to_le_bytes),
                utf16(&marked, u16::to_be_bytes),
                format!("{plain}\u{1a}").into_bytes(),
                marked.into_bytes(),
                plain.into_bytes(),
            ] {
                assert_eq!(decode(&bytes).unwrap(), TEXT, "{bytes:?}");
            }
        }
        assert_eq!(decode(b"").unwrap(), "");
    }

    #[test]
    fn stored_file_may_have_any_encoding_of_earlier_releases() {
        assert_eq!(decode_stored(b"/k\xc3\xb6ln # \xe9"), "/köln # é");
        assert_eq!(decode_stored(b"a\0\n\0"), "a\n");
        assert_eq!(decode_stored(b"\0a\0\n"), "a\n");
        assert_eq!(decode_stored(b"K\xf6ln \x80\r\n"), "Köln €\n");
        assert_eq!(decode_stored(TEXT.as_bytes()), TEXT);
    }

    #[test]
    fn refusal_names_line_cause_and_remedy() {
        let appended = [utf16("\u{feff}a\r\n", u16::to_le_bytes), b"b".into()].concat();
        for (bytes, line, cause) in [
            (b"\xef\xbf\xbd\r\n\rK\xf6ln".into(), 3, "not valid UTF-8"),
            (b"a\n\xc3".into(), 2, "not valid UTF-8"),
            (appended, 2, "not valid UTF-16LE"),
            (utf16("a\nb", u16::to_le_bytes), 1, "UTF-16 without"),
            (utf16(TEXT, u16::to_be_bytes), 1, "UTF-16 without"),
        ] {
            let error = decode(&bytes).unwrap_err().to_string();
            assert!(error.starts_with(&format!("line {line}: ")), "{error}");
            assert!(error.contains(cause), "{error}");
            assert!(error.ends_with("save the file as UTF-8"), "{error}");
        }
    }
}
