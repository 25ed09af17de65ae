//! Text as web pages and word processors show it: special spaces and typographic characters.

pub use opus_apps::pasted::{is_invisible, is_quote};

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
