//! The decisions of a site: which path, which bytes, and in which form (RFC 9110).

use std::{borrow::Cow, ops::Range};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

/// Characters to escape in a redirect. They include `\`, which browsers read as `/`.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'/')
    .remove(b'-')
    .remove(b'.')
    .remove(b'_');

/// Decodes a path, and removes its leading slash and its empty and dot segments. `None`: it leaves
/// the root.
pub(super) fn normal_path(encoded: &str) -> Option<Cow<'_, str>> {
    let is_plain = !encoded
        .as_bytes()
        .windows(2)
        .any(|pair| matches!(pair, b"//" | b"/." | [b'%', _]));
    if is_plain {
        return encoded.strip_prefix('/').map(Cow::Borrowed);
    }

    let decoded = percent_decode_str(encoded).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            ".." => segments.truncate(segments.len().checked_sub(1)?),
            "" | "." => {}
            name => segments.push(name),
        }
    }
    if matches!(decoded.rsplit('/').next(), Some("" | "." | "..")) {
        segments.push("");
    }
    Some(segments.join("/").into())
}

/// The target for a folder that was requested without its final slash.
pub(super) fn folder_location(path: &str, query: Option<&str>) -> String {
    let mut location = format!("/{}/", utf8_percent_encode(path, ESCAPED));
    location.extend(query.into_iter().flat_map(|query| ["?", query]));
    location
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

pub(super) fn accepts(header: &str, wanted: &str) -> bool {
    header.split(',').any(|item| {
        let (coding, weight) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = weight.trim().trim_start_matches("q=").parse::<f32>();
        coding.trim().eq_ignore_ascii_case(wanted) && weight.is_ok_and(|weight| weight > 0.0)
    })
}
