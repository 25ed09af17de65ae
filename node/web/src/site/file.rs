//! The response with one file: validators, ranges and compression (RFC 9110).

use std::{io, ops::Range, sync::Arc};

use bytes::Bytes;
use data_encoding::HEXLOWER;
use hyper::{
    HeaderMap, Method, Response, StatusCode,
    header::{self, HeaderName, HeaderValue},
    http::request::Parts,
};
use opus_content::NameHash;
use opus_fetch::{
    Digest,
    manifest::{ListedFile, PIECE_BYTES},
};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    SiteRelease, failure,
    names::{has_own_charset, is_compressible, media_type},
    select::{accepts, byte_range, lists_tag},
};
use crate::{
    cache::{Cache, Coding, PINS_MAX, PieceReader},
    reply::{Body, full},
    server::NODE_HEADER,
    transfer::{FRAME_BYTES, GZIP_FRAMING_BYTES, Transfer},
};

/// Smaller files gain too little from compression.
const COMPRESSED_BYTES_MIN: u64 = 256;
/// Brotli needs the whole file before the first byte. Larger ones get gzip, piece by piece.
const BROTLI_BYTES_MAX: u64 = 8 << 20;
/// The codings that a request may accept, the best first, each with the ending of a ready file.
const CODINGS: [(Coding, &str, &str); 2] =
    [(Coding::Brotli, "br", ".br"), (Coding::Gzip, "gzip", ".gz")];
/// Room for the server's own headers.
const HEADERS_USUAL: usize = 10;

/// What all responses with one file have in common.
#[derive(Debug)]
pub(super) struct FileFacts {
    digest: Digest,
    tag: HeaderValue,
    /// For compressed forms. It keeps clients from resuming those with a range of plain bytes.
    weak_tag: HeaderValue,
    content_type: HeaderValue,
    is_immutable: bool,
    is_compressible: bool,
    /// For each of [`CODINGS`], the file in which the owner has supplied it.
    ready_forms: [Option<usize>; 2],
}

pub(super) struct FileReply<'a, S> {
    pub(super) request: &'a Parts,
    /// The requested path.
    pub(super) path: &'a str,
    pub(super) release: &'a Arc<SiteRelease>,
    pub(super) cache: &'a Cache,
    pub(super) source: &'a S,
    pub(super) status: StatusCode,
    /// Not if a rule states the file's coding.
    pub(super) may_encode: bool,
}

/// A body and its length, if that is known.
type SizedBody = (Body, Option<u64>);

/// Cached bytes that a slow client may hold beyond their eviction.
struct PinnedBytes {
    bytes: Bytes,
    _pin: OwnedSemaphorePermit,
}

impl<S: PieceReader> FileReply<'_, S> {
    pub(super) async fn send(&self, number: usize) -> io::Result<Response<Body>> {
        let file = self.file(number);
        let facts = match self.release.facts[number].get() {
            Some(facts) => facts,
            None => Box::pin(self.examine(number)).await?,
        };
        let tag = facts.tag.to_str().unwrap_or_default();
        let range = self
            .condition(header::RANGE)
            .filter(|_| {
                file.bytes > 0
                    && self
                        .condition(header::IF_RANGE)
                        .is_none_or(|known| known == tag)
            })
            .and_then(|range| byte_range(range, file.bytes));

        if self
            .condition(header::IF_MATCH)
            .is_some_and(|tags| !lists_tag(tags, tag))
        {
            return Ok(failure(StatusCode::PRECONDITION_FAILED));
        }
        let mut response = self.head(file, facts);
        if let Some(tags) = self
            .condition(header::IF_NONE_MATCH)
            .filter(|tags| lists_tag(tags, tag))
        {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            if tags.starts_with("W/") {
                response
                    .headers_mut()
                    .insert(header::ETAG, facts.weak_tag.clone());
            }
        } else if range.as_ref().is_some_and(Range::is_empty) {
            response = failure(StatusCode::RANGE_NOT_SATISFIABLE);
            response.headers_mut().insert(
                header::CONTENT_RANGE,
                value_of(format!("bytes */{}", file.bytes)),
            );
        } else {
            self.add_body(&mut response, number, facts, range).await?;
        }

        if let Some(node) = file
            .pieces
            .first()
            .and_then(|&first| self.source.supplier(first))
        {
            response.headers_mut().insert(NODE_HEADER, node);
        }
        Ok(response)
    }

    async fn examine(&self, number: usize) -> io::Result<&FileFacts> {
        let file = self.file(number);
        let media_type = media_type(&file.path);
        let mut is_utf8 = media_type.starts_with("text/");
        if let (Some(&first), "text/html" | "text/css" | "text/xml") =
            (file.pieces.first(), media_type)
        {
            is_utf8 = !has_own_charset(
                &self
                    .cache
                    .piece(self.source, first, Coding::Identity)
                    .await?
                    .bytes,
            );
        }

        let digest = file.digest();
        let tag = HEXLOWER.encode(&digest.0[..12]);
        let facts = FileFacts {
            digest,
            tag: value_of(format!("\"{tag}\"")),
            weak_tag: value_of(format!("W/\"{tag}\"")),
            content_type: value_of(
                [media_type, if is_utf8 { "; charset=utf-8" } else { "" }].concat(),
            ),
            is_immutable: NameHash::of(&file.path) == NameHash::Certain,
            is_compressible: file.bytes >= COMPRESSED_BYTES_MIN && is_compressible(media_type),
            ready_forms: CODINGS
                .map(|(.., ending)| self.release.number_of(&[&file.path, ending].concat())),
        };
        Ok(self.release.facts[number].get_or_init(|| facts.into()))
    }

    fn head(&self, file: &ListedFile, facts: &FileFacts) -> Response<Body> {
        let mut headers = HeaderMap::with_capacity(HEADERS_USUAL);
        // A rewrite may lead to another file after the next update.
        let caching = if facts.is_immutable && file.path == self.path {
            const { HeaderValue::from_static("max-age=31536000, immutable") }
        } else {
            const { HeaderValue::from_static("no-cache") }
        };
        headers.insert(header::CACHE_CONTROL, caching);
        headers.insert(header::ETAG, facts.tag.clone());
        if facts.is_compressible || facts.ready_forms != [None; 2] {
            headers.insert(
                header::VARY,
                const { HeaderValue::from_static("Accept-Encoding") },
            );
        }

        let mut response = Response::new(Body::default());
        *response.headers_mut() = headers;
        *response.status_mut() = self.status;
        response
    }

    async fn add_body(
        &self,
        response: &mut Response<Body>,
        number: usize,
        facts: &FileFacts,
        range: Option<Range<u64>>,
    ) -> io::Result<()> {
        let size = self.file(number).bytes;
        let mut encoded = None;
        if let Some(range) = &range {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
            response.headers_mut().insert(
                header::CONTENT_RANGE,
                value_of(format!("bytes {}-{}/{size}", range.start, range.end - 1)),
            );
        } else if self.may_encode
            && let Some(accepted) = self.field(header::ACCEPT_ENCODING)
        {
            encoded = Box::pin(self.encoded(number, facts, accepted)).await?;
        }

        let headers = response.headers_mut();
        let (body, length) = if let Some((name, body)) = encoded {
            headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static(name));
            headers.insert(header::ETAG, facts.weak_tag.clone());
            body
        } else {
            headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
            self.body(number, range.unwrap_or(0..size), Coding::Identity)
                .await?
        };

        headers.insert(header::CONTENT_TYPE, facts.content_type.clone());
        if let Some(length) = length {
            headers.insert(header::CONTENT_LENGTH, length.into());
        }
        *response.body_mut() = body;
        Ok(())
    }

    /// The best `accepted` form, and the name of its coding.
    async fn encoded(
        &self,
        number: usize,
        facts: &FileFacts,
        accepted: &str,
    ) -> io::Result<Option<(&'static str, SizedBody)>> {
        let file = self.file(number);
        for ((coding, name, _), ready) in CODINGS.into_iter().zip(facts.ready_forms) {
            let body = match ready {
                _ if !accepts(accepted, name) => None,
                Some(ready) => Some(
                    self.body(ready, 0..self.file(ready).bytes, Coding::Identity)
                        .await?,
                ),
                None if !facts.is_compressible => None,
                None if coding == Coding::Gzip => {
                    Some(self.body(number, 0..file.bytes, coding).await?)
                }
                None if file.bytes > BROTLI_BYTES_MAX => None,
                None => self
                    .cache
                    .brotli(self.source, file, facts.digest)
                    .await?
                    .and_then(|bytes| self.shared(bytes, 0)),
            };
            if let Some(body) = body {
                return Ok(Some((name, body)));
            }
        }
        Ok(None)
    }

    async fn body(
        &self,
        number: usize,
        range: Range<u64>,
        coding: Coding,
    ) -> io::Result<SizedBody> {
        let file = self.file(number);
        let start = usize::try_from(range.start).map_err(io::Error::other)?;
        let end = usize::try_from(range.end).map_err(io::Error::other)?;
        let mut length = (coding == Coding::Identity).then_some(range.end - range.start);
        let first = file.pieces.get(start / PIECE_BYTES);
        let Some(&first) = first.filter(|_| self.request.method != Method::HEAD) else {
            return Ok((Body::default(), length));
        };

        let first = self.cache.piece(self.source, first, coding).await?;
        if length == Some(file.bytes)
            && first.bytes.len() == end
            && let Some(body) = self.shared(first.bytes.clone(), PINS_MAX / 2)
        {
            return Ok(body);
        }

        // The list of a large file's pieces is too long to copy for each client.
        let release = Arc::clone(self.release);
        let pieces = (start / PIECE_BYTES..end.div_ceil(PIECE_BYTES))
            .map_while(move |piece| release.manifest.files()[number].pieces.get(piece).copied());
        let mut transfer = Transfer::new(self.cache, self.source, pieces, coding);
        if let Some(length) = length {
            transfer.offset = start % PIECE_BYTES;
            transfer.remaining = length;
        } else if file.pieces.len() == 1 {
            length = Some((first.bytes.len() + GZIP_FRAMING_BYTES) as u64);
        }
        Ok((transfer.into_body(), length))
    }

    /// Cached bytes as a body without a copy, if that leaves `reserved` pins.
    fn shared(&self, mut bytes: Bytes, reserved: usize) -> Option<SizedBody> {
        let length = bytes.len();
        if length > FRAME_BYTES {
            bytes = Bytes::from_owner(PinnedBytes {
                _pin: self.cache.pin(length, reserved)?,
                bytes,
            });
        }
        Some((full(bytes), Some(length as u64)))
    }

    fn file(&self, number: usize) -> &ListedFile {
        &self.release.manifest.files()[number]
    }

    fn field(&self, name: HeaderName) -> Option<&str> {
        self.request.headers.get(name)?.to_str().ok()
    }

    /// A header that does not apply to error pages.
    fn condition(&self, name: HeaderName) -> Option<&str> {
        if self.status == StatusCode::OK {
            self.field(name)
        } else {
            None
        }
    }
}

impl AsRef<[u8]> for PinnedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

fn value_of(text: String) -> HeaderValue {
    text.try_into().expect("it has only visible ASCII")
}
