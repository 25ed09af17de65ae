//! Answers a request for a static site.

use std::{io, ops::Range, sync::Arc};

use data_encoding::HEXLOWER;
use hyper::{
    Method, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
    http::{request::Parts, response::Builder},
};
use opus_fetch::manifest::{ListedFile, Manifest, PIECE_BYTES};

use self::select::{Resolved, accepts_gzip, byte_range, is_compressible, lists_tag, resolve};
use crate::{
    cache::{Cache, Coding, PieceReader},
    reply::{Body, full, plain},
    transfer::{FRAME_BYTES, GZIP_FRAMING_BYTES, Transfer},
};

mod select;
#[cfg(test)]
mod tests;

/// Smaller files gain too little from compression.
const GZIP_BYTES_MIN: u64 = 256;

/// Answers `request` from the files of `manifest`.
///
/// Errors: `source` failed to provide the first piece. It provides the others as the body is read.
pub async fn respond(
    request: &Parts,
    manifest: &Arc<Manifest>,
    cache: &Cache,
    source: &impl PieceReader,
) -> io::Result<Response<Body>> {
    let (mut head, selection) = plan(request, manifest);
    let Some(Selection {
        file,
        range,
        coding,
    }) = selection
    else {
        let mut response = head.body(Body::default()).map_err(io::Error::other)?;
        let status = response.status();
        if status.is_client_error() {
            let (text_head, text) = plain(status, &status.to_string()).into_parts();
            response.headers_mut().extend(text_head.headers);
            *response.body_mut() = text;
        }
        return Ok(response);
    };
    let start = usize::try_from(range.start).map_err(io::Error::other)?;
    let length = range.end - range.start;
    if coding == Coding::Identity {
        head = head.header(header::CONTENT_LENGTH, length);
    }
    let first = file.pieces.get(start / PIECE_BYTES);
    let Some(&first) = first.filter(|_| request.method != Method::HEAD) else {
        return head.body(Body::default()).map_err(io::Error::other);
    };
    let first = cache.piece(source, first, coding).await?;
    if coding == Coding::Identity && length == file.bytes && first.bytes.len() <= FRAME_BYTES {
        return head
            .body(full(first.bytes.clone()))
            .map_err(io::Error::other);
    }
    // The list of a large file's pieces is too long to copy for each client.
    let manifest = Arc::clone(manifest);
    let path = file.path.clone();
    let end = usize::try_from(range.end).map_err(io::Error::other)?;
    let pieces = (start / PIECE_BYTES..end.div_ceil(PIECE_BYTES))
        .map_while(move |number| manifest.file(&path)?.pieces.get(number).copied());
    let mut transfer = Transfer::new(cache, source, pieces, coding);
    if coding == Coding::Identity {
        transfer.offset = start % PIECE_BYTES;
        transfer.remaining = length;
    } else if file.pieces.len() == 1 {
        head = head.header(
            header::CONTENT_LENGTH,
            first.bytes.len() + GZIP_FRAMING_BYTES,
        );
    }
    head.body(transfer.into_body()).map_err(io::Error::other)
}

/// The content of a response.
struct Selection<'a> {
    file: &'a ListedFile,
    range: Range<u64>,
    coding: Coding,
}

fn plan<'a>(request: &Parts, manifest: &'a Manifest) -> (Builder, Option<Selection<'a>>) {
    let head = Response::builder();
    if !matches!(request.method, Method::GET | Method::HEAD) {
        let head = head.status(StatusCode::METHOD_NOT_ALLOWED);
        return (head.header(header::ALLOW, "GET, HEAD"), None);
    }
    match resolve(manifest, request.uri.path()) {
        Resolved::File(file) => plan_file(request, file),
        Resolved::Invalid => (head.status(StatusCode::BAD_REQUEST), None),
        Resolved::Redirect(mut location) => {
            if let Some(query) = request.uri.query() {
                location.extend(["?", query]);
            }
            let head = head.status(StatusCode::MOVED_PERMANENTLY);
            (head.header(header::LOCATION, location), None)
        }
        Resolved::Missing => {
            let page = manifest.file("404.html").map(|file| Selection {
                file,
                range: 0..file.bytes,
                coding: Coding::Identity,
            });
            let head = head.header(header::CONTENT_TYPE, "text/html; charset=utf-8");
            (head.status(StatusCode::NOT_FOUND), page)
        }
    }
}

fn plan_file<'a>(request: &Parts, file: &'a ListedFile) -> (Builder, Option<Selection<'a>>) {
    let field = |name: HeaderName| request.headers.get(name)?.to_str().ok();
    let media_type = mime_guess::from_path(&file.path).first_raw();
    let media_type = media_type.unwrap_or("application/octet-stream");
    let tag = ["\"", &HEXLOWER.encode(&file.digest().0[..12]), "\""].concat();
    let range = field(header::RANGE)
        .filter(|_| file.bytes > 0 && field(header::IF_RANGE).is_none_or(|it| it == tag))
        .and_then(|it| byte_range(it, file.bytes));
    let mut head = Response::builder();
    let mut coding = Coding::Identity;
    if file.bytes >= GZIP_BYTES_MIN && is_compressible(media_type) {
        head = head.header(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        if range.is_none() && field(header::ACCEPT_ENCODING).is_some_and(accepts_gzip) {
            coding = Coding::Gzip;
        }
    }
    head = match coding {
        Coding::Identity => head.header(header::ETAG, &tag),
        // A weak tag keeps clients from resuming compressed bytes with a range of plain ones.
        Coding::Gzip => head.header(header::ETAG, format!("W/{tag}")),
    };
    if field(header::IF_MATCH).is_some_and(|it| !lists_tag(it, &tag)) {
        return (head.status(StatusCode::PRECONDITION_FAILED), None);
    }
    if field(header::IF_NONE_MATCH).is_some_and(|it| lists_tag(it, &tag)) {
        return (head.status(StatusCode::NOT_MODIFIED), None);
    }
    if let Some(range) = &range {
        if range.is_empty() {
            let head = head.header(header::CONTENT_RANGE, format!("bytes */{}", file.bytes));
            return (head.status(StatusCode::RANGE_NOT_SATISFIABLE), None);
        }
        let value = format!("bytes {}-{}/{}", range.start, range.end - 1, file.bytes);
        head = head.header(header::CONTENT_RANGE, value);
        head = head.status(StatusCode::PARTIAL_CONTENT);
    }
    head = match coding {
        Coding::Identity => head.header(header::ACCEPT_RANGES, HeaderValue::from_static("bytes")),
        Coding::Gzip => head.header(header::CONTENT_ENCODING, "gzip"),
    };
    head = if media_type.starts_with("text/") {
        head.header(
            header::CONTENT_TYPE,
            [media_type, "; charset=utf-8"].concat(),
        )
    } else {
        head.header(header::CONTENT_TYPE, media_type)
    };
    let range = range.unwrap_or(0..file.bytes);
    (
        head,
        Some(Selection {
            file,
            range,
            coding,
        }),
    )
}
