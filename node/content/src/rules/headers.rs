//! `_headers`: a path, and below it lines of the form `Name: value` or `! Name`. All rules that
//! match apply.

use super::{
    RuleError, check_count, parse_lines,
    pattern::{IN_VALUE, UrlPattern, Visited},
    words_of,
};

/// Maximum headers of one rule.
const CHANGES_MAX: usize = 100;
/// Maximum size of the headers that all rules add to one response. Overflow: it fails.
const ADDED_BYTES_MAX: usize = 32 << 10;
/// What a header counts besides its name and value, as in HTTP/2.
const HEADER_BYTES: usize = 32;
/// Headers that belong to one hop, or describe the framing of a response.
const RESERVED: [&str; 8] = [
    "connection",
    "content-length",
    "content-range",
    "keep-alive",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The rules of one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct HeaderRules(Vec<(UrlPattern, Vec<HeaderChange>)>);

/// A header that a rule adds or removes.
#[derive(Debug, PartialEq, Eq)]
pub struct HeaderChange {
    /// A valid name in lower case.
    pub name: String,
    /// A valid value. `None` removes the header.
    pub value: Option<String>,
}

impl HeaderRules {
    /// Parses a file as people save it.
    pub fn parse(bytes: &[u8]) -> Result<Self, RuleError> {
        let mut rules: Vec<(UrlPattern, Vec<HeaderChange>)> = Vec::new();
        parse_lines(bytes, |_, text| {
            if ["/", "http://", "https://"]
                .iter()
                .any(|start| text.starts_with(start))
            {
                let [path] = words_of(text)[..] else {
                    return Err("write headers below their path, and a space in it as %20".into());
                };
                check_count(rules.len())?;
                rules.push((UrlPattern::parse(path)?, Vec::new()));
                return Ok(());
            }

            let (_, changes) = rules
                .last_mut()
                .ok_or("a path such as /* must come first")?;
            changes.push(HeaderChange::parse(text)?);
            if changes.len() > CHANGES_MAX
                || changes.iter().map(HeaderChange::bytes).sum::<usize>() > ADDED_BYTES_MAX
            {
                return Err("a path may have at most 100 headers, and 32 KiB of them".into());
            }
            Ok(())
        })?;
        Ok(Self(rules))
    }

    /// The changes for a request, in order. `None`: they are too large.
    pub fn apply(&self, url: Visited<'_>) -> Option<Vec<HeaderChange>> {
        let mut applied = Vec::new();
        let mut room = ADDED_BYTES_MAX;
        for (pattern, changes) in &self.0 {
            let Some(captures) = pattern.matches(url) else {
                continue;
            };
            for HeaderChange { name, value } in changes {
                let value = match value {
                    Some(value) => Some(captures.fill(value, IN_VALUE)?),
                    None => None,
                };
                let change = HeaderChange {
                    name: name.clone(),
                    value,
                };
                room = room.checked_sub(change.bytes())?;
                applied.push(change);
            }
        }
        Some(applied)
    }
}

impl HeaderChange {
    fn parse(text: &str) -> Result<Self, String> {
        let (name, value) = match (text.strip_prefix('!'), text.split_once(':')) {
            (Some(name), _) => (name, None),
            (None, Some((name, value))) => (name, Some(value.trim().to_owned())),
            (None, None) => ("", None),
        };

        let name = name.trim().to_ascii_lowercase();
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if name.is_empty() || !name.bytes().all(is_allowed) {
            return Err("write a path that begins with /, or Name: value, or ! Name".into());
        }
        if name == "basic-auth" {
            return Err("holders can read the password of Basic-Auth; use --private".into());
        }
        if RESERVED.contains(&&*name) || name.starts_with("proxy-") || name.starts_with("opus-") {
            return Err(format!("only the server sets {name}; remove this line"));
        }
        Ok(Self { name, value })
    }

    fn bytes(&self) -> usize {
        HEADER_BYTES + self.name.len() + self.value.as_ref().map_or(0, String::len)
    }
}
