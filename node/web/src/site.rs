//! Answers a request for a static site: applies its rules, and finds the file.

use std::{io, sync::Arc};

use hyper::{
    HeaderMap, Method, Response, StatusCode,
    body::Body as _,
    header::{self, HeaderName, HeaderValue},
    http::request::Parts,
};
use opus_content::{
    NameHash,
    rules::{HeaderChange, Redirection, Visited},
};
use opus_fetch::Digest;

pub use self::release::SiteRelease;
use self::{
    file::FileReply,
    names::is_asset,
    select::{folder_location, normal_path},
};
use crate::{
    cache::{Cache, Coding, PieceReader},
    reply::{Body, plain},
    server::NODE_HEADER,
    transfer::Transfer,
};

mod file;
mod names;
mod release;
mod select;
#[cfg(test)]
mod tests;

/// The digest of the manifest that a site's replica serves.
pub const MANIFEST_HEADER: HeaderName = HeaderName::from_static("opus-manifest");
/// The number of requests that a gateway's request stands for.
pub const VISITS_HEADER: HeaderName = HeaderName::from_static("opus-visits");
/// Followed by a digest, the path of a piece at a replica.
pub const PIECE_PATH: &str = "/.opus/piece/";

/// Maximum length of a request's path, bytes.
const PATH_BYTES_MAX: usize = 8 << 10;

/// What a path leads to.
enum PathOutcome {
    /// The file with this number.
    File(StatusCode, usize),
    Redirect(StatusCode, String),
    Failure(StatusCode),
}

/// Answers `request` from `release`.
///
/// Errors: `source` failed to provide the first piece. It provides the others as the body is read.
pub async fn respond(
    request: &Parts,
    is_tls: bool,
    release: &Arc<SiteRelease>,
    cache: &Cache,
    source: &impl PieceReader,
) -> io::Result<Response<Body>> {
    if request.uri.path().len() > PATH_BYTES_MAX {
        return Ok(failure(StatusCode::URI_TOO_LONG));
    }
    let Some(path) = normal_path(request.uri.path()) else {
        return Ok(failure(StatusCode::BAD_REQUEST));
    };
    let host = host_of(request);
    let url = Visited {
        is_tls,
        host: &host,
        path: &path,
    };
    let Some(changes) = release.headers.apply(url) else {
        return Ok(plain(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the rules add too many headers",
        ));
    };

    let found = release.find(&path);
    let mut kept = None;
    if found.is_none()
        && NameHash::of(&path) != NameHash::Absent
        && release.redirects.apply(url, None, true).is_none()
    {
        kept = Box::pin(find_kept(source, release, &path)).await;
    }
    let (holder, outcome) = match &kept {
        Some((number, other)) => (other, PathOutcome::File(StatusCode::OK, *number)),
        None => (release, decide(request, url, release, found)),
    };

    let mut response = match outcome {
        PathOutcome::File(..) | PathOutcome::Failure(_)
            if !matches!(request.method, Method::GET | Method::HEAD) =>
        {
            failure(StatusCode::METHOD_NOT_ALLOWED)
        }
        PathOutcome::File(status, number) => {
            let may_encode = changes
                .iter()
                .all(|change| change.name != "content-encoding");
            let reply = FileReply {
                request,
                path: &path,
                release: holder,
                cache,
                source,
                status,
                may_encode,
            };
            reply.send(number).await?
        }
        PathOutcome::Redirect(status, location) => Response::builder()
            .status(status)
            .header(header::LOCATION, location.as_bytes())
            .body(Body::default())
            .map_err(io::Error::other)?,
        PathOutcome::Failure(status) => failure(status),
    };

    apply_changes(&mut response, changes)?;
    if let header::Entry::Vacant(entry) = response.headers_mut().entry(NODE_HEADER)
        && let Some(node) = source.supplier(release.digest)
    {
        entry.insert(node);
    }
    Ok(response)
}

/// Answers a gateway's request for one piece. Errors: `source` does not have it.
pub async fn respond_with_piece(
    digest: Digest,
    cache: &Cache,
    source: &impl PieceReader,
) -> io::Result<Response<Body>> {
    cache.piece(source, digest, Coding::Identity).await?;
    Ok(Response::new(
        Transfer::new(cache, source, [digest].into_iter(), Coding::Identity).into_body(),
    ))
}

/// Whether a response of [`respond`] needs buffers of its own.
pub fn is_streamed(response: &Response<Body>) -> bool {
    response.body().size_hint().exact().is_none()
}

fn host_of(request: &Parts) -> String {
    let host = request
        .headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok()?.split(':').next());
    host.unwrap_or_default().to_ascii_lowercase()
}

/// The file at `path` in another release than the `served` one, which an open page may need.
async fn find_kept(
    source: &impl PieceReader,
    served: &SiteRelease,
    path: &str,
) -> Option<(usize, Arc<SiteRelease>)> {
    let others = source.other_releases().await.into_iter();
    // The other release is the newer one while an update spreads.
    let mut others = others.filter(|other| served.is_recent() || other.is_recent());
    others.find_map(|other| Some((other.number_of(path)?, other)))
}

/// `found`: the file at the requested path.
fn decide(
    request: &Parts,
    url: Visited<'_>,
    release: &SiteRelease,
    found: Option<usize>,
) -> PathOutcome {
    let query = request.uri.query();
    let is_folder = found.is_none() && release.index_of(url.path).is_some();
    let missing = |status| {
        release
            .page_for_missing(url.path)
            .map_or(PathOutcome::Failure(status), |page| {
                PathOutcome::File(status, page)
            })
    };

    if let Some(Redirection { status, target }) =
        release
            .redirects
            .apply(url, query, found.is_some() || is_folder)
    {
        let status = StatusCode::from_u16(status).expect("the parser knows only valid ones");
        if status.is_redirection() {
            return PathOutcome::Redirect(status, target);
        }

        let target = target.split(['?', '#']).next().and_then(normal_path);
        return match target.and_then(|path| release.find(&path).or_else(|| release.index_of(&path)))
        {
            Some(number) => PathOutcome::File(status, number),
            None => missing(status.max(StatusCode::NOT_FOUND)),
        };
    }

    if is_folder {
        return PathOutcome::Redirect(
            StatusCode::MOVED_PERMANENTLY,
            folder_location(url.path, query),
        );
    }
    let is_route =
        found.is_none() && release.manifest.index.is_spa && !is_asset(url.path, &request.headers);
    match if is_route {
        release.number_of("index.html")
    } else {
        found
    } {
        Some(number) => PathOutcome::File(StatusCode::OK, number),
        None => missing(StatusCode::NOT_FOUND),
    }
}

fn failure(status: StatusCode) -> Response<Body> {
    let mut response = plain(status, &status.to_string());
    if status == StatusCode::METHOD_NOT_ALLOWED {
        response
            .headers_mut()
            .insert(header::ALLOW, HeaderValue::from_static("GET, HEAD"));
    }
    response
}

/// The rules replace the server's headers, and add to each other's.
fn apply_changes(response: &mut Response<Body>, changes: Vec<HeaderChange>) -> io::Result<()> {
    // A browser must not keep the 404 for an asset for a year, nor read it as that asset.
    let is_error = response.status().is_client_error();
    let describes_file =
        |name: &str| matches!(name, "cache-control" | "content-type" | "content-encoding");

    let mut ruled: HeaderMap = HeaderMap::new();
    for HeaderChange { name, mut value } in changes {
        if is_error && describes_file(&name) {
            continue;
        }
        let name = HeaderName::try_from(name).map_err(io::Error::other)?;
        if name != header::VARY {
            response.headers_mut().remove(&name);
        }

        let is_joined = name != header::SET_COOKIE || value.is_none();
        if is_joined && let Some(earlier) = ruled.remove(&name) {
            value = value
                .map(|value| format!("{}, {value}", String::from_utf8_lossy(earlier.as_bytes())));
        }
        if let Some(value) = value {
            // As text, only ASCII would pass.
            ruled.append(name, value.as_bytes().try_into().map_err(io::Error::other)?);
        }
    }

    for (name, value) in &ruled {
        response.headers_mut().append(name, value.clone());
    }
    Ok(())
}
