//! Fetches segments and lists from other relays and from the source.
//!
//! Volunteers choose their own URLs, so no reply is trusted. A request is a `GET` of a fixed path,
//! follows no redirect, and has limits on its size and time. A body counts only if it matches the
//! owner's signature or a signed digest.

use std::time::Duration;

use bytes::Bytes;
use opus_core::Backoff;
use reqwest::{Response, StatusCode, header::HeaderMap};
use tokio::{
    task::spawn_blocking,
    time::{Instant, timeout, timeout_at},
};

use crate::{
    frame::{LIST_BYTES_MAX, Listing},
    segment::{Digest, TAGS_BYTES_MAX, TRACKS_MAX, Verifier},
    tunnel::{self, Tunnels},
    window::Target,
};

mod feeding;
mod schedule;
#[cfg(test)]
mod tests;

pub(crate) use self::{
    feeding::Feeding,
    schedule::{FetchAction, FetchOutcome, Request, Schedule, Servers},
};

/// Header with a relay's base URL. In a request, it names the sender. In the source's reply with
/// status 503, it names a relay that has the segment.
pub(crate) const RELAY_HEADER: &str = "opus-relay";

/// Header of a request with the sender's route, for referrals to a relay behind a router.
pub(crate) const ROUTE_HEADER: &str = "opus-route";

/// Descriptions per track in the list of the newest ones. Any older ones take a second request.
const NEWEST_LENGTH: u64 = 2;

/// Maximum size of a description in a list, or of a track in its announcement.
const DESCRIPTION_BYTES_MAX: usize = 2_048 + TAGS_BYTES_MAX;

/// Initial time for the headers of a reply. A body may pause for twice as long.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial time for a body, unless it is a segment that lasts longer.
const BODY_TIMEOUT: Duration = Duration::from_secs(4);

/// Time that each byte adds to a download from the source: 32 kbit/s keep it going.
const TIME_PER_BYTE: Duration = Duration::from_micros(250);

/// A verified body.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Body {
    Data(Bytes),
    List(Listing),
}

/// Why a request brought nothing.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FetchError {
    #[error("the server does not have it")]
    Absent,
    /// With the unchecked URL of a relay to ask instead.
    #[error("the server has no capacity")]
    Busy(Option<String>),
    #[error("the server is too slow")]
    TimedOut,
    #[error("the connection failed")]
    Connection,
    #[error("the server replied with status {0}")]
    Status(StatusCode),
    #[error("the body does not match the owner's signature")]
    Invalid,
}

/// Sends requests for one event.
#[derive(Clone, Debug)]
pub(crate) struct Fetcher {
    /// Must not follow redirects.
    pub http: reqwest::Client,
    pub tunnels: Option<Tunnels>,
    pub verifier: Verifier,
    pub own_url: Option<String>,
}

impl Fetcher {
    pub(crate) async fn fetch(&self, request: &Request) -> Result<Body, FetchError> {
        let (path, digest) = resource(&request.target);
        let response = timeout(headers_timeout(request), self.send(request, &path)).await;
        let body = read(response.map_err(|_| FetchError::TimedOut)??, request).await?;
        let verifier = self.verifier.clone();
        // A long list has thousands of signatures.
        let verify = move || match digest {
            Some(digest) => (Digest::of(&body) == digest).then_some(Body::Data(body)),
            None => Listing::decode(&body, &verifier).ok().map(Body::List),
        };
        let body = spawn_blocking(verify).await.ok().flatten();
        body.ok_or(FetchError::Invalid)
    }

    async fn send(&self, request: &Request, path: &str) -> Result<Response, FetchError> {
        let server = &request.server;
        let route = self.tunnels.as_ref().map(Tunnels::own_route);
        let mut headers = HeaderMap::new();
        for (name, value) in [(RELAY_HEADER, &self.own_url), (ROUTE_HEADER, &route)] {
            if let Some(Ok(value)) = value.as_deref().map(str::parse) {
                headers.insert(name, value);
            }
        }
        let response = match &self.tunnels {
            Some(tunnels) if tunnel::is_route(server) => tunnels.get(server, path, headers).await,
            _ => {
                let url = format!("{server}/{}/{path}", self.verifier.name());
                self.http.get(url).headers(headers).send().await.ok()
            }
        };
        let response = response.ok_or(FetchError::Connection)?;
        match response.status() {
            StatusCode::OK => Ok(response),
            StatusCode::NOT_FOUND => Err(FetchError::Absent),
            StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
                let referral = response.headers().get(RELAY_HEADER);
                let referral = referral.and_then(|value| value.to_str().ok());
                Err(FetchError::Busy(referral.map(str::to_owned)))
            }
            status => Err(FetchError::Status(status)),
        }
    }
}

/// Returns the path below the event's name, and the digest of the body if known.
fn resource(target: &Target) -> (String, Option<Digest>) {
    match target {
        Target::Segment(info) => {
            let path = format!("{}/{}", info.track.name, info.file_name());
            (path, Some(info.digest))
        }
        Target::Init(track, init) => {
            let path = format!("{}/{}", track.name, init.file_name());
            (path, Some(init.digest))
        }
        Target::Newest => (format!("window?newest={NEWEST_LENGTH}"), None),
        Target::Older(Some(length)) => (format!("window?newest={length}"), None),
        Target::Older(None) => ("window".to_owned(), None),
    }
}

/// Returns the maximum size of the body. A short list must stay short: while a relay verifies
/// thousands of repeated signatures, it asks no other server for new segments.
pub(crate) fn bytes_max(target: &Target) -> usize {
    let list = |per_track: u64| {
        let rows = usize::try_from(per_track.saturating_add(1)).unwrap_or(usize::MAX);
        LIST_BYTES_MAX.min(rows.saturating_mul(TRACKS_MAX * DESCRIPTION_BYTES_MAX))
    };
    match target {
        Target::Segment(info) => info.length as usize,
        Target::Init(_, init) => init.length as usize,
        Target::Newest => list(NEWEST_LENGTH),
        Target::Older(length) => length.map_or(LIST_BYTES_MAX, list),
    }
}

/// Grows after rounds with timeouts, so that a distant relay still gets its segments.
fn headers_timeout(request: &Request) -> Duration {
    let is_tunnel = tunnel::is_route(&request.server);
    HEADERS_TIMEOUT * (1 + request.timeouts.min(3)) + tunnel::OPEN_WAIT * u32::from(is_tunnel)
}

/// Returns the time for a body of which `received` bytes have arrived. A download from the source
/// continues while it makes progress, because a second attempt would cost its line another copy.
fn body_timeout(request: &Request, received: usize) -> Duration {
    let duration = match &request.target {
        Target::Segment(info) => Duration::from_millis(info.duration_ms.into()),
        Target::Init(..) | Target::Newest | Target::Older(_) => Duration::ZERO,
    };
    let initial = BODY_TIMEOUT.max(duration);

    if request.is_source {
        2 * initial + TIME_PER_BYTE.mul_f64(received as f64)
    } else {
        Backoff::new(initial, 8 * initial).nth(request.timeouts)
    }
}

async fn read(mut response: Response, request: &Request) -> Result<Bytes, FetchError> {
    let started = Instant::now();
    let bytes_max = bytes_max(&request.target);
    let declared = response.content_length().unwrap_or(0);
    let declared = usize::try_from(declared).ok().filter(|it| *it <= bytes_max);
    let mut body = Vec::with_capacity(declared.ok_or(FetchError::Invalid)?);
    loop {
        let stalled = Instant::now() + 2 * headers_timeout(request);
        let deadline = stalled.min(started + body_timeout(request, body.len()));
        let chunk = timeout_at(deadline, response.chunk()).await;
        match chunk.map_err(|_| FetchError::TimedOut)? {
            Ok(Some(chunk)) if body.len() + chunk.len() <= bytes_max => {
                body.extend_from_slice(&chunk);
            }
            Ok(Some(_)) => return Err(FetchError::Invalid),
            // Spare capacity would not count against `--memory`.
            Ok(None) => return Ok(body.into_boxed_slice().into()),
            Err(_) => return Err(FetchError::Connection),
        }
    }
}
