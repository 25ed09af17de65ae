//! Text as editors save it and web pages show it: encodings, line ends, typographic characters.
//!
//! Every function keeps the line numbers, so that errors name the line that the editor shows.

/// The characters of Windows-1252 at 0x80 to 0x9F; its other bytes are those of Latin-1.
const WINDOWS_1252: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

const DOUBLE_QUOTES: [char; 7] = ['"', '“', '”', '„', '«', '»', '″'];
const SINGLE_QUOTES: [char; 4] = ['\'', '‘', '’', '‚'];

/// Decodes UTF-8 or UTF-16, with or without a byte-order mark, and ends all lines with `\n`.
/// Bytes that are not UTF-8 are read as Windows-1252.
pub fn decode(bytes: &[u8]) -> String {
    let text = match bytes {
        [0xff, 0xfe, ..] | [1..=0xff, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0xff, ..] => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    };
    // DOS editors end a file with Ctrl-Z.
    let text = text
        .trim_start_matches('\u{feff}')
        .trim_end_matches('\u{1a}');
    let text = text.replace("\r\r\n", "\n").replace("\r\n", "\n");
    text.replace('\r', "\n")
}

/// Whether `letter` has no width: soft hyphens, joiners, direction marks, byte-order marks.
pub fn is_invisible(letter: char) -> bool {
    matches!(
        letter,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}' | '\u{feff}'
    )
}

/// Whether `letter` is a straight or a typographic quotation mark.
pub fn is_quote(letter: char) -> bool {
    DOUBLE_QUOTES.contains(&letter) || SINGLE_QUOTES.contains(&letter)
}

/// A value with plain spaces, and without invisible characters and surrounding space.
pub(super) fn plain(text: &str) -> String {
    // Joiners are part of the spelling in Persian, in Indic scripts and in emoji.
    let is_joiner = |letter| matches!(letter, '\u{200c}' | '\u{200d}');
    let has_script =
        text.contains(|it: char| !it.is_ascii() && !it.is_whitespace() && !is_invisible(it));
    let visible = text
        .chars()
        .filter(|&it| !is_invisible(it) || (has_script && is_joiner(it)));
    let spaced = visible.map(|letter| if letter.is_whitespace() { ' ' } else { letter });
    spaced.collect::<String>().trim().to_owned()
}

/// Removes a pair of quotes around a value. `docker run --env-file` leaves them in place.
pub(super) fn unquoted(text: &str) -> &str {
    let inner = text.trim().strip_prefix(is_quote);
    inner
        .and_then(|inner| inner.strip_suffix(is_quote))
        .unwrap_or(text)
}

/// Repairs the syntax of a TOML document from a web page or a word processor: special spaces,
/// typographic quotes, `True` and `FALSE`. The content of strings stays; comments are dropped.
pub(super) fn repair(text: &str) -> String {
    let mut repaired = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length = if first == '#' {
            rest.find('\n').unwrap_or(rest.len())
        } else if is_quote(first) {
            copy_string(rest, first, &mut repaired)
        } else if first.is_ascii_alphabetic() {
            let end = rest.find(|letter: char| !letter.is_ascii_alphabetic());
            let word = &rest[..end.unwrap_or(rest.len())];
            let mut booleans = ["true", "false"].into_iter();
            let boolean = booleans.find(|boolean| word.eq_ignore_ascii_case(boolean));
            repaired.push_str(boolean.unwrap_or(word));
            word.len()
        } else {
            if first.is_whitespace() && first != '\n' {
                repaired.push(' ');
            } else if !is_invisible(first) {
                repaired.push(first);
            }
            first.len_utf8()
        };
        rest = &rest[length..];
    }
    repaired
}

/// Copies the string at the start of `text`, with straight quotes. Returns its length in `text`.
fn copy_string(text: &str, opening: char, to: &mut String) -> usize {
    if let Some(fence) = ["\"\"\"", "'''"].iter().find(|it| text.starts_with(**it)) {
        let length = text[3..].find(fence).map_or(text.len(), |end| end + 6);
        to.push_str(&text[..length]);
        return length;
    }
    let is_double = DOUBLE_QUOTES.contains(&opening);
    let family: &[char] = if is_double {
        &DOUBLE_QUOTES
    } else {
        &SINGLE_QUOTES
    };
    let straight = family[0];
    let body = &text[opening.len_utf8()..];
    let line = body.lines().next().unwrap_or_default();
    // Typographic quotes inside a string with straight quotes are content.
    let closing = if opening == straight && line.contains(straight) {
        &family[..1]
    } else {
        family
    };
    let mut is_escaped = false;
    let end = line.char_indices().find(|&(_, letter)| {
        let closes = !is_escaped && closing.contains(&letter);
        is_escaped = is_double && !is_escaped && letter == '\\';
        closes
    });
    to.push(straight);
    let Some((at, quote)) = end else {
        to.push_str(line);
        return opening.len_utf8() + line.len();
    };
    to.push_str(&line[..at]);
    to.push(straight);
    opening.len_utf8() + at + quote.len_utf8()
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> String {
    let units = bytes.chunks(2).map(|pair| {
        // Half a unit: `echo >>` has appended to the file. The parser then names the line.
        <[u8; 2]>::try_from(pair).map_or(0xfffd, unit)
    });
    String::from_utf16_lossy(&units.collect::<Vec<_>>())
}

fn utf8(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(chunk.valid());
        text.extend(chunk.invalid().iter().map(|&byte| {
            let special = WINDOWS_1252.chars().nth(usize::from(byte & 0x7f));
            special.unwrap_or(char::from(byte))
        }));
    }
    text
}
