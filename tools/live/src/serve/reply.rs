//! Responses. Each one has `Cache-Control` and allows every origin.

use std::ops::Range;

use bytes::Bytes;
use http_body_util::Full;
use hyper::{
    HeaderMap, StatusCode,
    header::{self, HeaderName, HeaderValue},
};

/// Content type of playlists.
pub(crate) const PLAYLIST: &str = "application/vnd.apple.mpegurl";
/// Content type of JSON documents.
pub(crate) const JSON: &str = "application/json";
/// Content type of pages.
pub(crate) const HTML: &str = "text/html; charset=utf-8";
const TEXT: &str = "text/plain; charset=utf-8";

const NO_CACHE: &str = "no-cache";
const IMMUTABLE: &str = "public, max-age=31536000, immutable";
const METHODS: &str = "GET, HEAD, OPTIONS";

/// A response with its whole body in memory.
pub(crate) type Response = hyper::Response<Full<Bytes>>;

/// Status 200 with content that changes.
pub(crate) fn fresh(content_type: &'static str, body: Bytes) -> Response {
    build(StatusCode::OK, content_type, NO_CACHE, body)
}

/// Status 200 with content that never changes.
pub(crate) fn immutable(content_type: &'static str, body: Bytes) -> Response {
    build(StatusCode::OK, content_type, IMMUTABLE, body)
}

/// Like [`immutable`], but only the part that the `Range` header of `request` selects.
pub(crate) fn ranged(request: &HeaderMap, content_type: &'static str, body: Bytes) -> Response {
    let length = body.len();
    let range = request.get(header::RANGE).and_then(|it| it.to_str().ok());
    let (mut response, content_range) = match range.and_then(|it| select(it, length)) {
        None => {
            return with(
                immutable(content_type, body),
                header::ACCEPT_RANGES,
                "bytes",
            );
        }
        Some(part) if part.is_empty() => {
            let status = StatusCode::RANGE_NOT_SATISFIABLE;
            let response = error(status, "the range starts after the end\n");
            (response, format!("bytes */{length}"))
        }
        Some(part) => {
            let text = format!("bytes {}-{}/{length}", part.start, part.end - 1);
            let status = StatusCode::PARTIAL_CONTENT;
            (
                build(status, content_type, IMMUTABLE, body.slice(part)),
                text,
            )
        }
    };
    let value = HeaderValue::try_from(content_range).expect("digits are valid in a header");
    response.headers_mut().insert(header::CONTENT_RANGE, value);
    with(response, header::ACCESS_CONTROL_EXPOSE_HEADERS, "*")
}

/// An error that caches must not reuse.
pub(crate) fn error(status: StatusCode, text: &'static str) -> Response {
    build(status, TEXT, NO_CACHE, Bytes::from_static(text.as_bytes()))
}

/// Status 404.
pub(crate) fn not_found() -> Response {
    error(StatusCode::NOT_FOUND, "not found\n")
}

/// Status 503, which asks the client to retry after a second.
pub(crate) fn unavailable(text: &'static str) -> Response {
    let response = error(StatusCode::SERVICE_UNAVAILABLE, text);
    with(response, header::RETRY_AFTER, "1")
}

/// Status 307, or 404 if `location` is invalid in a header.
pub(crate) fn redirect(location: &str) -> Response {
    let Ok(location) = HeaderValue::from_str(location) else {
        return not_found();
    };
    let mut response = error(StatusCode::TEMPORARY_REDIRECT, "");
    response.headers_mut().insert(header::LOCATION, location);
    response
}

/// The response to `OPTIONS`: scripts may send any header, such as `Range` or `CMCD-Session`.
pub(crate) fn preflight() -> Response {
    let headers = [
        (header::ALLOW, METHODS),
        (header::ACCESS_CONTROL_ALLOW_METHODS, METHODS),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "*"),
        (header::ACCESS_CONTROL_MAX_AGE, "86400"),
    ];
    let response = error(StatusCode::NO_CONTENT, "");
    let add = |response, (name, value)| with(response, name, value);
    headers.into_iter().fold(response, add)
}

/// Status 405.
pub(crate) fn wrong_method() -> Response {
    let response = error(StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n");
    with(response, header::ALLOW, METHODS)
}

/// Adds a header.
pub(crate) fn with(mut response: Response, name: HeaderName, value: &'static str) -> Response {
    let value = HeaderValue::from_static(value);
    response.headers_mut().insert(name, value);
    response
}

fn build(status: StatusCode, kind: &'static str, cache: &'static str, body: Bytes) -> Response {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = [
        (header::CONTENT_TYPE, kind),
        (header::CACHE_CONTROL, cache),
        (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    let add = |response, (name, value)| with(response, name, value);
    headers.into_iter().fold(response, add)
}

/// The bytes that a `Range` header selects, which may be none. A server may ignore the header
/// (RFC 9110, 14.2), so several ranges or invalid syntax give `None`.
fn select(range: &str, length: usize) -> Option<Range<usize>> {
    let (first, last) = range.strip_prefix("bytes=")?.trim().split_once('-')?;
    if first.is_empty() {
        return Some(length.saturating_sub(last.parse().ok()?)..length);
    }
    let first: usize = first.parse().ok()?;
    let last = match last {
        "" => usize::MAX,
        digits => digits.parse().ok().filter(|&last| last >= first)?,
    };
    Some(first..last.saturating_add(1).min(length))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_closed_open_and_suffix_ranges() {
        assert_eq!(select("bytes=2-4", 10), Some(2..5));
        assert_eq!(select("bytes=2-", 10), Some(2..10));
        assert_eq!(select("bytes=2-99", 10), Some(2..10));
        assert_eq!(select("bytes=-3", 10), Some(7..10));
        assert_eq!(select("bytes=-30", 10), Some(0..10));
    }

    #[test]
    fn range_after_the_end_is_empty() {
        for range in ["bytes=10-", "bytes=11-12", "bytes=-0"] {
            assert!(select(range, 10).unwrap().is_empty(), "{range}");
        }
    }

    #[test]
    fn ignores_invalid_and_multiple_ranges() {
        for range in ["bytes=4-2", "bytes=0-1,3-4", "lines=0-1", "bytes=-", ""] {
            assert_eq!(select(range, 10), None, "{range}");
        }
    }
}
