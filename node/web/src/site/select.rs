//! The decisions of a site: which file, which bytes of it, and in which form (RFC 9110).

use std::ops::Range;

use opus_fetch::manifest::{ListedFile, Manifest};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Characters to escape in a redirect. They include `\`, which browsers read as `/`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_');

pub(super) enum Resolved<'a> {
    File(&'a ListedFile),
    /// A folder without its final slash; holds the right path.
    Redirect(String),
    Missing,
    /// The path leaves the site.
    Invalid,
}

pub(super) fn resolve<'a>(manifest: &'a Manifest, encoded: &str) -> Resolved<'a> {
    let decoded = percent_decode_str(encoded).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            ".." if segments.is_empty() => return Resolved::Invalid,
            ".." => segments.truncate(segments.len() - 1),
            "" | "." => {}
            name => segments.push(name),
        }
    }
    let path = segments.join("/");
    let with_suffix = |suffix| manifest.file([&*path, suffix].concat().trim_start_matches('/'));
    let index = || with_suffix("/index.html").or_else(|| with_suffix("/index.htm"));
    let found = if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        index()
    } else {
        manifest.file(&path).or_else(|| with_suffix(".html"))
    };
    if found.is_none() && index().is_some() {
        return Resolved::Redirect(format!("/{}/", utf8_percent_encode(&path, ESCAPED)));
    }
    let found = found.or_else(|| {
        manifest
            .file("index.html")
            .filter(|_| manifest.index.is_spa)
    });
    found.map_or(Resolved::Missing, Resolved::File)
}

/// The bytes that a `Range` header selects; empty if it is unsatisfiable. `None`: the header is
/// malformed or has several ranges, and is ignored.
pub(super) fn byte_range(header: &str, size: u64) -> Option<Range<u64>> {
    match header.strip_prefix("bytes=")?.trim().split_once('-')? {
        ("", suffix) => Some(size.saturating_sub(suffix.parse().ok()?)..size),
        (first, "") => Some(first.parse().ok()?..size),
        (first, last) => {
            let end = last.parse::<u64>().ok()?.saturating_add(1);
            Some(first.parse().ok()?..end.min(size))
        }
    }
}

/// Whether a list of entity tags includes `tag`, by weak comparison.
pub(super) fn lists_tag(header: &str, tag: &str) -> bool {
    header == "*" || header.contains(tag)
}

pub(super) fn accepts_gzip(header: &str) -> bool {
    header.split(',').any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = weight.trim().trim_start_matches("q=").parse::<f32>();
        coding.trim().eq_ignore_ascii_case("gzip") && weight.is_ok_and(|weight| weight > 0.0)
    })
}

pub(super) fn is_compressible(media_type: &str) -> bool {
    let endings = ["json", "xml", "javascript", "wasm", "ttf", "sfnt", "icon"];
    media_type.starts_with("text/") || endings.iter().any(|it| media_type.ends_with(it))
}
