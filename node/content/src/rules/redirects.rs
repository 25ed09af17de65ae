//! `_redirects`: lines of the form `FROM TO [STATUS[!]]`. The first one that matches applies.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::{
    RuleError, check_count, parse_lines,
    pattern::{Captures, IN_PATH, IN_VALUE, UrlPattern, Visited, split_placeholder},
    words_of,
};

const IN_TARGET: &AsciiSet = &CONTROLS.add(b'\\');
const NO_CONDITIONS: &str =
    "conditions on the query, country, language, cookie or role are not supported";
const NO_PROXY: &str = "a site cannot proxy to another host; redirect with 302, or share that \
                        server and add it at the gateway with a path";

/// The rules of one file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Redirects(Vec<RedirectRule>);

/// The result of a rule.
#[derive(Debug, PartialEq, Eq)]
pub struct Redirection {
    /// From 300 to 399, the visitor is sent to the target. Otherwise it gets that file.
    pub status: u16,
    /// An encoded URL or path.
    pub target: String,
}

#[derive(Debug, PartialEq, Eq)]
struct RedirectRule {
    line: usize,
    from: UrlPattern,
    to: Box<str>,
    status: u16,
    /// Whether it also applies to files that exist.
    is_forced: bool,
}

impl Redirects {
    /// Parses a file as people save it.
    pub fn parse(bytes: &[u8]) -> Result<Self, RuleError> {
        let mut rules = Vec::new();
        parse_lines(bytes, |line, text| {
            check_count(rules.len())?;
            rules.push(RedirectRule::parse(line, text)?);
            Ok(())
        })?;
        Ok(Self(rules))
    }

    /// Applies the rules to a request. Its `query` is kept, unless the target has one.
    pub fn apply(
        &self,
        url: Visited<'_>,
        query: Option<&str>,
        has_file: bool,
    ) -> Option<Redirection> {
        let mut rules = self.0.iter().filter(|rule| rule.is_forced || !has_file);
        rules.find_map(|rule| rule.apply(&rule.from.matches(url)?, url, query))
    }

    /// The line and the path of each redirect that a file of this path would override.
    pub(crate) fn unforced(&self) -> impl Iterator<Item = (usize, &str)> {
        let rules = self
            .0
            .iter()
            .filter(|rule| !rule.is_forced && rule.status != 200);
        rules.filter_map(|rule| Some((rule.line, rule.from.literal()?)))
    }
}

impl RedirectRule {
    fn parse(line: usize, text: &str) -> Result<Self, &'static str> {
        let words = words_of(text);
        let is_condition = |word: &&str| {
            word.split('/')
                .next()
                .is_some_and(|start| start.contains('='))
        };
        let (from, to, status) = match words[..] {
            _ if words.iter().any(is_condition) => return Err(NO_CONDITIONS),
            [from, to] => (from, to, "301"),
            [from, to, status] => (from, to, status),
            _ => return Err("write FROM TO [STATUS], and a space in a path as %20"),
        };

        let is_forced = status.ends_with('!');
        let Ok(status @ (200 | 301..=303 | 307 | 308 | 401 | 403 | 404 | 410 | 451)) =
            status.trim_end_matches('!').parse()
        else {
            return Err("the status must be 200, 301 to 303, 307, 308, 401, 403, 404, 410 or 451");
        };
        check_target(to, status)?;

        let to = utf8_percent_encode(to, IN_TARGET).to_string().into();
        Ok(Self {
            line,
            from: UrlPattern::parse(from)?,
            to,
            status,
            is_forced,
        })
    }

    fn apply(
        &self,
        captures: &Captures<'_>,
        url: Visited<'_>,
        query: Option<&str>,
    ) -> Option<Redirection> {
        let (path, rest) = self
            .to
            .split_at(self.to.find(['?', '#']).unwrap_or(self.to.len()));
        let mut target = captures.fill(path, IN_PATH)?;
        // Two slashes would begin the name of another host.
        while target.starts_with("//") {
            target.remove(0);
        }

        // `/a /a/` also matches its own target.
        let is_redirect = (300..400).contains(&self.status);
        if is_redirect
            && percent_decode_str(&target)
                .decode_utf8_lossy()
                .strip_prefix('/')
                == Some(url.path)
        {
            return None;
        }

        if let Some(query) = query
            && !rest.starts_with('?')
        {
            target.extend(["?", query]);
        }
        target += &captures.fill(rest, IN_VALUE)?;
        Some(Redirection {
            status: self.status,
            target,
        })
    }
}

fn check_target(to: &str, status: u16) -> Result<(), &'static str> {
    if to.starts_with('/') && !to.starts_with("//") {
        return Ok(());
    }

    let Some(("http" | "https", rest)) = to.split_once("://") else {
        return Err("the target must begin with / or https://");
    };
    if !(300..400).contains(&status) {
        return Err(NO_PROXY);
    }
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    if host.is_empty() || split_placeholder(host).is_some() {
        return Err("the target needs a host without placeholders");
    }
    Ok(())
}
