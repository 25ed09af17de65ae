//! Finds a *token*, such as a permit, a code or a peer id, in text from a mail or a chat.
//!
//! Tokens consist of ASCII letters and digits, so all other characters only separate words. This
//! covers quotes, markup and invisible characters without a list of them. A token is a run of whole
//! words that its parser accepts.

/// Longest token, in letters.
const LETTERS_MAX: usize = 4_096;
/// Maximum number of words with the prefix. Overflow: later ones are not tried.
const STARTS_MAX: usize = 64;

/// Quotes and markup on either side of a name or an address.
const WRAPPERS: &str = "\"'`“”„‘’‚«»<>()";

const QUOTES: [char; 11] = ['"', '“', '”', '„', '«', '»', '″', '\'', '‘', '’', '‚'];

/// The gaps that a token may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TokenGaps {
    /// All, because a checksum or a signature exposes a wrong reading.
    Any,
    /// No spaces within a line, because the next word could complete a truncated token.
    LineBreaks,
}

/// The reason why a text yields no token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PasteError {
    /// No word begins with the prefix.
    Missing,
    /// The parser accepts no run of words.
    Damaged,
    /// The text has different tokens.
    Several,
}

/// Returns the only token that begins with `prefix`, in either case, and that `parse` accepts.
pub fn find<T: PartialEq>(
    text: &str,
    prefix: &str,
    gaps: TokenGaps,
    parse: impl Fn(&str) -> Option<T>,
) -> Result<T, PasteError> {
    let (letters, bounds) = join_words(text, gaps);
    let starts = bounds.iter().enumerate().filter(|&(_, &start)| {
        let head = letters[start..].get(..prefix.len());
        head.is_some_and(|head| head.eq_ignore_ascii_case(prefix))
    });
    let mut found = Err(PasteError::Missing);
    for (index, &start) in starts.take(STARTS_MAX) {
        let runs = bounds[index..].iter().map(|&end| &letters[start..end]);
        let token = runs
            .take_while(|run| run.len() <= LETTERS_MAX)
            .find_map(&parse);
        found = match (found, token) {
            (Ok(first), Some(token)) if first != token => return Err(PasteError::Several),
            (Ok(token), _) | (Err(_), Some(token)) => Ok(token),
            (Err(_), None) => Err(PasteError::Damaged),
        };
    }
    found
}

/// Returns a name or an address without quotes, markup, invisible characters and the punctuation
/// that follows it. Such a value has no checksum, so other words stay, and its parser refuses them.
pub fn bare(text: &str) -> String {
    // `web*` is meant as a pattern, and must not select `web`.
    let is_bold = text.trim_start().starts_with("**");
    let is_wrapper = |it: char| it.is_whitespace() || WRAPPERS.contains(it) || is_bold && it == '*';
    let visible = text.replace(is_invisible, "");
    let value = visible.trim_start_matches(is_wrapper);
    // A URL may end with a bracket that it has opened.
    let is_own = |it: char| it == ')' && value.contains('(');
    let value = value.trim_end_matches(|it| is_wrapper(it) && !is_own(it) || ".,;…".contains(it));
    match value.lines().next() {
        None => text.to_owned(),
        // Mail wraps only long values: full names and addresses.
        Some(first) if first.contains(['.', '/']) => value
            .lines()
            .map(|it| it.trim_matches([' ', '>']))
            .collect(),
        Some(_) => value.to_owned(),
    }
}

/// Parses the [`bare`] value. Errors: those of `T`.
pub fn parse<T: std::str::FromStr>(text: &str) -> Result<T, T::Err> {
    bare(text).parse()
}

/// Whether `letter` has no width: soft hyphens, joiners, direction marks, byte-order marks.
pub fn is_invisible(letter: char) -> bool {
    matches!(
        letter,
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}'
    ) || matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether `letter` is a straight or a typographic quotation mark.
pub fn is_quote(letter: char) -> bool {
    QUOTES.contains(&letter)
}

/// What to change in a line of TOML that does not parse, if it has a character that web pages and
/// word processors insert.
pub fn remedy(line: &str) -> Option<String> {
    let before_comment = line.split('#').next().unwrap_or_default();
    before_comment.chars().find_map(remedy_for_letter)
}

fn remedy_for_letter(letter: char) -> Option<String> {
    let code = u32::from(letter);
    if letter.is_ascii() {
        None
    } else if is_quote(letter) {
        Some(format!(
            "replace curly quotes such as {letter} with straight ones (\")"
        ))
    } else if letter.is_whitespace() {
        Some(format!(
            "replace the no-break or special space U+{code:04X} with a plain space"
        ))
    } else if is_invisible(letter) {
        Some(format!(
            "remove the invisible character U+{code:04X}, or type the line again"
        ))
    } else {
        None
    }
}

/// Returns the joined words, and the offsets of their starts and ends. A forbidden gap stays as a
/// space, which no parser accepts.
pub(crate) fn join_words(text: &str, gaps: TokenGaps) -> (String, Vec<usize>) {
    let mut letters = String::new();
    let mut bounds = Vec::new();
    for line in text.replace("&gt;", ">").split(['\n', '\r']) {
        let line = line.trim_matches(|it: char| !it.is_ascii_alphanumeric());
        for (index, part) in line.split_whitespace().enumerate() {
            if index > 0 && gaps == TokenGaps::LineBreaks {
                letters.push(' ');
            }
            for word in part.split(|it: char| !it.is_ascii_alphanumeric()) {
                bounds.extend([letters.len(), letters.len() + word.len()]);
                letters.push_str(word);
            }
        }
    }
    bounds.dedup();
    (letters, bounds)
}
