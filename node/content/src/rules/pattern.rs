//! The URLs that a rule matches, and the texts into which their parts are inserted.
//!
//! A pattern has at most one `*`, and one placeholder in each segment. It therefore matches without
//! backtracking.

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// Maximum length of a text with its insertions, bytes.
const FILLED_BYTES_MAX: usize = 16 << 10;
/// Maximum segments of a pattern.
const SEGMENTS_MAX: usize = 32;
/// Characters that would end a path or a quoted text. Browsers read `\` as `/`.
pub(super) const IN_PATH: &AsciiSet = &CONTROLS
    .add(b' ')
    .add(b'"')
    .add(b'#')
    .add(b'%')
    .add(b'<')
    .add(b'>')
    .add(b'?')
    .add(b'\\')
    .add(b'`');
/// The same in a query or a header.
pub(super) const IN_VALUE: &AsciiSet = &IN_PATH
    .add(b'&')
    .add(b'+')
    .add(b',')
    .add(b';')
    .add(b'=')
    .add(b'\'');

/// The URL of a request.
#[derive(Clone, Copy, Debug)]
pub struct Visited<'a> {
    /// Whether its scheme is `https`.
    pub is_tls: bool,
    /// Its host without a port, in lower case.
    pub host: &'a str,
    /// Its decoded path without the leading slash, and without empty or dot segments.
    pub path: &'a str,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct UrlPattern {
    /// Whether the scheme must be `https`, and the host.
    origin: Option<(bool, Glob)>,
    path: Glob,
}

/// The value of each placeholder, by name.
#[derive(Debug, Default)]
pub(super) struct Captures<'a>(Vec<(&'a str, &'a str)>);

/// A pattern for a host or a path.
#[derive(Debug, PartialEq, Eq)]
struct Glob {
    /// The segments before the `*`, or all.
    head: Box<str>,
    /// The segment with the `*`, and those after it.
    splat: Option<Box<str>>,
    /// The length of the text with which `head` begins.
    literal_bytes: usize,
}

impl UrlPattern {
    pub(super) fn parse(text: &str) -> Result<Self, &'static str> {
        let (origin, path) = match text.split_once("://") {
            Some((scheme @ ("http" | "https"), rest)) => {
                let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
                (
                    Some((scheme == "https", Glob::parse(&host.to_lowercase(), '.')?)),
                    path,
                )
            }
            _ => (
                None,
                text.strip_prefix('/')
                    .ok_or("a path must begin with / or https://")?,
            ),
        };
        if path.contains(['?', '#']) {
            return Err("a rule cannot match a query or a fragment");
        }

        let decoded = percent_decode_str(path.trim_end_matches('/')).decode_utf8_lossy();
        let path = if !path.contains('*') && split_placeholder(path).is_none() {
            Glob {
                literal_bytes: decoded.len(),
                head: decoded.into(),
                splat: None,
            }
        } else if decoded.matches([':', '*']).count() > path.matches([':', '*']).count() {
            return Err("a rule with * or :name cannot match %3A or %2A");
        } else {
            Glob::parse(&decoded, '/')?
        };
        Ok(Self { origin, path })
    }

    /// The only path that it matches, if there is just one.
    pub(super) fn literal(&self) -> Option<&str> {
        let Glob {
            head,
            splat,
            literal_bytes,
        } = &self.path;
        (self.origin.is_none() && splat.is_none() && *literal_bytes == head.len()).then_some(head)
    }

    pub(super) fn matches<'a>(&'a self, url: Visited<'a>) -> Option<Captures<'a>> {
        let mut captures = Captures::default();
        self.path.matches(url.path, '/', &mut captures)?;
        if let Some((is_tls, host)) = &self.origin {
            (*is_tls == url.is_tls).then_some(())?;
            host.matches(url.host, '.', &mut captures)?;
        }
        Some(captures)
    }
}

impl Captures<'_> {
    /// Replaces each known `:name` by its value, `escaped`. `None`: the result is too long.
    pub(super) fn fill(&self, mut template: &str, escaped: &'static AsciiSet) -> Option<String> {
        let mut filled = String::new();
        while let Some([before, name, after]) = split_placeholder(template) {
            filled.push_str(before);
            match self.0.iter().find(|(known, _)| *known == name) {
                Some((_, value)) => filled.extend(utf8_percent_encode(value, escaped)),
                None => filled.extend([":", name]),
            }
            if filled.len() > FILLED_BYTES_MAX {
                return None;
            }
            template = after;
        }
        Some(filled + template)
    }
}

impl Glob {
    fn parse(text: &str, separator: char) -> Result<Self, &'static str> {
        if text.matches('*').count() > 1 {
            return Err("a rule may have only one *; use :name for single segments");
        }
        if text.split(separator).count() > SEGMENTS_MAX {
            return Err("a path may have at most 32 segments");
        }
        let is_ambiguous = |segment: &str| {
            split_placeholder(segment).is_some_and(|[.., after]| {
                segment.contains('*') || split_placeholder(after).is_some()
            })
        };
        if text.split(separator).any(is_ambiguous) {
            return Err("a segment may have only one :name or *");
        }

        let (head, splat) = match text.find('*').map(|star| text[..star].rfind(separator)) {
            None => (text, None),
            Some(None) => ("", Some(text)),
            Some(Some(end)) => (&text[..end], Some(&text[end + 1..])),
        };
        Ok(Self {
            literal_bytes: split_placeholder(head).map_or(head.len(), |[before, ..]| before.len()),
            head: head.into(),
            splat: splat.map(Into::into),
        })
    }

    fn matches<'a>(
        &'a self,
        mut rest: &'a str,
        separator: char,
        captures: &mut Captures<'a>,
    ) -> Option<()> {
        let after = rest.strip_prefix(&self.head[..self.literal_bytes])?;
        if self.splat.is_none() && self.literal_bytes == self.head.len() {
            return after.trim_end_matches(separator).is_empty().then_some(());
        }

        for pattern in self.head.split_terminator(separator) {
            let (segment, after) = rest.split_once(separator).unwrap_or((rest, ""));
            match_segment(pattern, segment, captures)?;
            rest = after;
        }

        let Some((prefix, after)) = self.splat.as_ref().and_then(|splat| splat.split_once('*'))
        else {
            return rest.is_empty().then_some(());
        };
        if !after.is_empty() {
            rest = rest.trim_end_matches(separator);
        }
        let (suffix, tail) = after.split_once(separator).unwrap_or((after, ""));
        for pattern in tail.rsplit_terminator(separator) {
            let (before, segment) = rest.rsplit_once(separator)?;
            match_segment(pattern, segment, captures)?;
            rest = before;
        }

        captures
            .0
            .push(("splat", rest.strip_prefix(prefix)?.strip_suffix(suffix)?));
        Some(())
    }
}

fn match_segment<'a>(
    pattern: &'a str,
    segment: &'a str,
    captures: &mut Captures<'a>,
) -> Option<()> {
    let Some([before, name, after]) = split_placeholder(pattern) else {
        return (pattern == segment).then_some(());
    };

    let value = segment.strip_prefix(before)?.strip_suffix(after)?;
    (!value.is_empty()).then(|| captures.0.push((name, value)))
}

/// The text before the first `:name`, that name, and the text after it.
pub(super) fn split_placeholder(text: &str) -> Option<[&str; 3]> {
    let is_start = |pair: &[u8]| pair[0] == b':' && pair[1].is_ascii_alphabetic();
    let colon = text.as_bytes().windows(2).position(is_start)?;

    let rest = &text[colon + 1..];
    let end = rest.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let (name, after) = rest.split_at(end.unwrap_or(rest.len()));
    Some([&text[..colon], name, after])
}
