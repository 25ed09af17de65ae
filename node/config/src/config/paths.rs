//! Paths that no shell has expanded: values from environment files, units and configuration files.
//!
//! A mistaken data directory gives the node a new identity, and a mistaken socket hides it from its
//! clients. Therefore, the parts of a path that do not exist yet must not look like a mistake.
//! Existing files and directories may have any name.

use std::path::Path;

use super::text::{is_invisible, is_quote};

/// Expands a leading `~`, and checks the parts that do not exist yet.
///
/// Errors: a sentence with the cause and the remedy.
pub(super) fn resolve(text: &str, home: Option<&Path>) -> Result<String, String> {
    if Path::new(text).exists() {
        return Ok(text.to_owned());
    }
    let path = match (text.strip_prefix('~'), home) {
        (Some(rest), Some(home)) if rest.is_empty() || rest.starts_with('/') => {
            format!("{}{rest}", home.display())
        }
        (Some(_), _) => {
            return Err(format!(
                "cannot expand the ~ in {text:?}; write the full path"
            ));
        }
        (None, _) => text.to_owned(),
    };
    let missing = Path::new(&path).ancestors().take_while(|it| !it.exists());
    let mut names = missing.filter_map(|ancestor| ancestor.file_name()?.to_str());
    let has_drive = matches!(
        text.as_bytes(),
        [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\' | b'/', ..]
    );
    let cause = names.find_map(mistake);
    match cause.map(|cause| {
        if has_drive {
            "is a Windows path"
        } else {
            cause
        }
    }) {
        Some(cause) => Err(format!(
            "{text:?} {cause}; correct the path, or create it first if this name is intended"
        )),
        None => Ok(path),
    }
}

fn mistake(name: &str) -> Option<&'static str> {
    let is_special = |letter: char| {
        is_invisible(letter) || letter.is_control() || (letter.is_whitespace() && letter != ' ')
    };
    if name.contains(['\r', '\n']) {
        Some("contains a line end, perhaps from a file saved on Windows")
    } else if name.contains(is_special) || name.contains(char::REPLACEMENT_CHARACTER) {
        Some("contains an invisible or invalid character")
    } else if name.starts_with(is_quote) || name.ends_with(is_quote) {
        Some("contains quotes, which no shell has removed")
    } else if name.trim() != name {
        Some("has a space at the start or the end of a name")
    } else if name.contains(" #") {
        Some("contains a comment")
    } else if name.contains('$') || name.starts_with('%') || name == "~" {
        Some("contains a variable, which no shell has expanded")
    } else if has_separator(name) || name.ends_with([',', ';']) {
        Some("looks like a list of paths")
    } else {
        None
    }
}

/// Whether a name has a colon, other than between digits as in a time of day.
fn has_separator(name: &str) -> bool {
    let is_digit = |letter: char| letter.is_ascii_digit();
    name.match_indices(':')
        .any(|(at, _)| !(name[..at].ends_with(is_digit) && name[at + 1..].starts_with(is_digit)))
}
