//! Text as web pages and word processors show it: special spaces and typographic characters.
//!
//! Every function keeps the line numbers, so that errors name the line that the editor shows.

pub use opus_apps::pasted::is_invisible;

const DOUBLE_QUOTES: [char; 7] = ['"', '“', '”', '„', '«', '»', '″'];
const SINGLE_QUOTES: [char; 4] = ['\'', '‘', '’', '‚'];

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
