//! A site's `_redirects` and `_headers`, in the formats of Cloudflare Pages and Netlify.
//!
//! Where the two differ, Netlify's meaning applies: the default status is 301, and a file that
//! exists takes precedence unless the status ends with `!`.

use std::io;

pub use self::{
    headers::{HeaderChange, HeaderRules},
    pattern::Visited,
    redirects::{Redirection, Redirects},
};

mod headers;
mod pattern;
mod redirects;
#[cfg(test)]
mod tests;

/// The paths of the two files in a manifest. No request leads to a path with a leading slash.
pub const REDIRECTS_PATH: &str = "/_redirects";
/// See [`REDIRECTS_PATH`].
pub const HEADERS_PATH: &str = "/_headers";

/// Maximum size of each file, bytes.
pub const FILE_BYTES_MAX: usize = 1 << 20;
/// Maximum length of a line, bytes. A content security policy can be long.
const LINE_BYTES_MAX: usize = 8 << 10;
/// Maximum rules of each file. A request is compared with all of them.
const RULES_MAX: usize = 10_000;

/// A rule that cannot be honoured. None of the file's rules applies.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {problem}")]
pub struct RuleError {
    /// Its line, from 1.
    pub line: usize,
    /// The cause, and the remedy.
    pub problem: String,
}

impl From<RuleError> for io::Error {
    fn from(error: RuleError) -> Self {
        Self::other(error)
    }
}

/// Calls `parse` with the number and the text of each line that is neither blank nor a comment.
fn parse_lines(
    bytes: &[u8],
    mut parse: impl FnMut(usize, &str) -> Result<(), String>,
) -> Result<(), RuleError> {
    if bytes.len() > FILE_BYTES_MAX {
        let allowed = bytes[..FILE_BYTES_MAX].split_inclusive(|&byte| byte == b'\n');
        return Err(RuleError {
            line: allowed.count(),
            problem: "the file exceeds 1 MiB here; combine rules with * or :name".to_owned(),
        });
    }

    let text = opus_text::decode(bytes)
        .map_err(|opus_text::DecodeError { line, problem }| RuleError { line, problem })?;
    for (line, text) in (1..).zip(text.lines()) {
        // Build scripts concatenate files, each with its byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        let parsed = if text.is_empty() || text.starts_with('#') {
            Ok(())
        } else if text.len() > LINE_BYTES_MAX {
            Err("it is longer than 8 KiB".to_owned())
        } else if text.contains(|letter: char| letter.is_control() && letter != '\t') {
            Err("it contains a control character".to_owned())
        } else {
            parse(line, text)
        };
        parsed.map_err(|problem| RuleError { line, problem })?;
    }
    Ok(())
}

/// The words of a line, without a comment at its end.
fn words_of(line: &str) -> Vec<&str> {
    line.split_whitespace()
        .take_while(|word| !word.starts_with('#'))
        .collect()
}

fn check_count(rules: usize) -> Result<(), &'static str> {
    if rules >= RULES_MAX {
        return Err("the file has more than 10,000 rules; combine them with * or :name");
    }
    Ok(())
}
