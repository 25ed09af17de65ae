//! Reads the encoder's playlists and segments from files or over HTTP.

use std::{
    error::Error as _,
    ffi::OsStr,
    fmt,
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    str::FromStr,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use clap::{
    builder::{TypedValueParser, ValueParserFactory},
    error::ErrorKind,
};
use reqwest::{
    Response, StatusCode, Url,
    header::{COOKIE, LOCATION, RANGE, SET_COOKIE},
    redirect::Policy,
};
use tokio::task::spawn_blocking;

use super::{cookies::Cookies, manifest::ByteRange, variables::Variables};

/// Longest silence of an encoder's server. A request that hangs holds up its track.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Longest download.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);

const REDIRECTS_MAX: usize = 10;

/// A file or a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    File(PathBuf),
    Http(Url),
}

/// Why a location could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The content exceeds this number of bytes.
    #[error("it is larger than {} MiB", .0 >> 20)]
    TooLarge(usize),
    /// The path is a directory, a pipe or a device.
    #[error("it is not a regular file")]
    NotFile,
}

/// The content of a location.
#[derive(Debug)]
pub(super) struct Content {
    pub(super) data: Bytes,
    /// The location after redirects, against which relative URIs are resolved.
    pub(super) base: Location,
}

/// Reads locations. Clones share connections and cookies.
#[derive(Clone, Debug)]
pub(super) struct Loader {
    /// An error matters only for URLs.
    http: Result<reqwest::Client, String>,
    /// The credentials of this location apply to its whole origin, and to no other.
    from: Location,
    cookies: Arc<Mutex<Cookies>>,
}

impl Location {
    /// Resolves a URI from the playlist at this location.
    ///
    /// Returns `None` for other schemes than HTTP. A server can thus never name a local file.
    pub(super) fn join(&self, uri: &str) -> Option<Self> {
        match self {
            Self::Http(base) => base.join(uri).ok().filter(is_http).map(Self::Http),
            Self::File(_) if uri.contains("://") => uri.parse().ok(),
            Self::File(base) => {
                // ffmpeg writes file names as they are, and other encoders escape them.
                let literal = base.parent().unwrap_or(Path::new("")).join(uri);
                if !uri.contains(['%', '?']) || literal.exists() {
                    return Some(Self::File(literal));
                }
                let base = Url::from_file_path(std::path::absolute(base).ok()?).ok()?;
                base.join(uri).ok()?.to_file_path().ok().map(Self::File)
            }
        }
    }

    /// The parameters of the query. Unlike in a form, `+` is no space.
    pub(super) fn query(&self) -> Variables {
        let Self::Http(mut url) = self.clone() else {
            return Variables::new();
        };
        url.set_query(url.query().map(|it| it.replace('+', "%2B")).as_deref());
        url.query_pairs().into_owned().collect()
    }

    /// The path, without a query.
    pub(super) fn path(&self) -> String {
        match self {
            Self::File(path) => path.to_string_lossy().into_owned(),
            Self::Http(url) => url.path().to_owned(),
        }
    }
}

impl FromStr for Location {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains("://") {
            return Ok(Self::File(text.into()));
        }
        let url = Url::parse(text)
            .map_err(|error| format!("{error}; in a password, write / ? # as %2F %3F %23"))?;
        if is_http(&url) {
            return Ok(Self::Http(url));
        }
        let file = url.to_file_path().ok().filter(|_| url.scheme() == "file");
        file.map(Self::File)
            .ok_or_else(|| "expected the file or the http(s) URL of an HLS playlist".to_owned())
    }
}

/// Parses an argument. Clap's own errors would repeat it, with its password.
#[derive(Clone, Debug)]
pub(crate) struct LocationParser;

impl ValueParserFactory for Location {
    type Parser = LocationParser;

    fn value_parser() -> LocationParser {
        LocationParser
    }
}

impl TypedValueParser for LocationParser {
    type Value = Location;

    fn parse_ref(
        &self,
        _: &clap::Command,
        _: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Location, clap::Error> {
        unwrapped(&value.to_string_lossy())
            .parse()
            .map_err(|cause| {
                let message = format!("invalid value for '--from <PLAYLIST>': {cause}\n");
                clap::Error::raw(ErrorKind::ValueValidation, message)
            })
    }
}

/// Cleans a pasted URL. A file's name and the token of a query may end with any punctuation.
fn unwrapped(text: &str) -> String {
    if !text.contains("://") || text.starts_with(char::is_alphabetic) && text.contains('?') {
        return text.to_owned();
    }
    opus_apps::pasted::bare(text)
}

impl fmt::Display for Location {
    /// Omits credentials and the query, which may be secret, and escapes control characters.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Http(url) = self {
            f.write_str(&url.origin().ascii_serialization())?;
        }
        self.path().escape_debug().fmt(f)
    }
}

impl Loader {
    pub(super) fn new(from: Location) -> Self {
        let builder = || {
            reqwest::Client::builder()
                .no_proxy()
                .redirect(Policy::none())
                .connect_timeout(IDLE_TIMEOUT)
                .read_timeout(IDLE_TIMEOUT)
                .timeout(TOTAL_TIMEOUT)
        };
        // A machine without root certificates can still use plain HTTP.
        let http = builder().build();
        let http = http.or_else(|_| builder().tls_certs_only([]).build());
        Self {
            http: http.map_err(describe),
            from,
            cookies: Arc::default(),
        }
    }

    /// Reads a location, or exactly one range of it. Errors: [`ReadError`].
    pub(super) async fn read(
        &self,
        location: &Location,
        range: Option<ByteRange>,
        bytes_max: usize,
    ) -> Result<Content, ReadError> {
        if range.is_some_and(|range| range.length > bytes_max as u64) {
            return Err(ReadError::TooLarge(bytes_max));
        }
        let content = match location {
            Location::Http(url) => self.download(url, range, bytes_max).await?,
            Location::File(path) => {
                let path = path.clone();
                let read = spawn_blocking(move || read_file(&path, range, bytes_max)).await;
                Content {
                    data: read.map_err(unavailable)??,
                    base: location.clone(),
                }
            }
        };
        if range.is_some_and(|range| range.length != content.data.len() as u64) {
            return Err(unavailable("it ends before its byte range"));
        }
        Ok(content)
    }

    async fn download(
        &self,
        url: &Url,
        range: Option<ByteRange>,
        bytes_max: usize,
    ) -> Result<Content, ReadError> {
        let failed = |error| unavailable(describe(error));
        let (mut response, base) = self.request(url.clone(), range).await?;
        let status = response.status();
        if matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) {
            let help = "check the token, or USER:PASSWORD@ (Basic authentication), in --from";
            return Err(unavailable(format!("the server replied {status}; {help}")));
        }
        if !status.is_success() {
            return Err(unavailable(format_args!("the server replied {status}")));
        }
        // Simple servers ignore the range, and send the whole file.
        let is_whole = status != StatusCode::PARTIAL_CONTENT;
        let mut skip = range.filter(|_| is_whole).map_or(0, |range| range.offset);
        let mut left = range.map_or(u64::MAX, |range| range.length);
        let mut data = Vec::new();
        while left > 0
            && let Some(chunk) = response.chunk().await.map_err(failed)?
        {
            let start = take(&mut skip, chunk.len());
            let length = take(&mut left, chunk.len() - start);
            if data.len() + length > bytes_max {
                return Err(ReadError::TooLarge(bytes_max));
            }
            data.extend_from_slice(&chunk[start..start + length]);
        }
        data.shrink_to_fit();
        Ok(Content {
            data: data.into(),
            base: Location::Http(base),
        })
    }

    /// Follows redirects, each of which may set cookies. Also returns the last URL.
    async fn request(
        &self,
        mut url: Url,
        range: Option<ByteRange>,
    ) -> Result<(Response, Url), ReadError> {
        let cookies = || self.cookies.lock().unwrap_or_else(PoisonError::into_inner);
        for _ in 0..=REDIRECTS_MAX {
            if let Location::Http(from) = &self.from
                && from.origin() == url.origin()
                && url.username().is_empty()
            {
                // Both fail only for URLs without a host.
                _ = url.set_username(from.username());
                _ = url.set_password(from.password());
            }
            let mut request = self.http.as_ref().map_err(unavailable)?.get(url.clone());
            if let Some(ByteRange { offset, length }) = range {
                let last = offset.saturating_add(length).saturating_sub(1);
                request = request.header(RANGE, format!("bytes={offset}-{last}"));
            }
            if let Some(header) = cookies().header(&url) {
                request = request.header(COOKIE, header.as_bytes());
            }
            let response = request
                .send()
                .await
                .map_err(describe)
                .map_err(unavailable)?;
            for header in response.headers().get_all(SET_COOKIE) {
                cookies().set(&url, header.to_str().unwrap_or_default());
            }
            let target = response.headers().get(LOCATION);
            let Some(target) = target.filter(|_| response.status().is_redirection()) else {
                return Ok((response, url));
            };
            let target = url.join(&String::from_utf8_lossy(target.as_bytes())).ok();
            url = target
                .filter(is_http)
                .ok_or_else(|| unavailable("it redirects to no HTTP URL"))?;
        }
        Err(unavailable("it redirects too often"))
    }
}

/// Subtracts up to `available` from `wanted`, and returns the amount.
fn take(wanted: &mut u64, available: usize) -> usize {
    let amount = usize::try_from(*wanted).map_or(available, |wanted| wanted.min(available));
    *wanted -= amount as u64;
    amount
}

fn read_file(path: &Path, range: Option<ByteRange>, bytes_max: usize) -> Result<Bytes, ReadError> {
    // Opening a pipe would block.
    let metadata = path.metadata().map_err(unavailable)?;
    if !metadata.is_file() {
        return Err(ReadError::NotFile);
    }
    let (offset, length) = range.map_or((0, metadata.len()), |it| (it.offset, it.length));
    let capacity = usize::try_from(length).ok().filter(|&it| it <= bytes_max);
    let mut data = Vec::with_capacity(capacity.ok_or(ReadError::TooLarge(bytes_max))?);
    let mut read = || -> io::Result<usize> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(offset))?;
        file.take(length).read_to_end(&mut data)
    };
    read().map_err(unavailable)?;
    Ok(data.into())
}

fn is_http(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
}

fn unavailable(cause: impl fmt::Display) -> ReadError {
    ReadError::Unavailable(cause.to_string())
}

/// The innermost cause. The outer message has only the URL, which may be secret.
fn describe(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes
        .last()
        .map_or_else(|| error.to_string(), ToString::to_string)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(base: &str, uri: &str) -> Option<Location> {
        base.parse::<Location>().unwrap().join(uri)
    }

    #[test]
    fn resolves_relative_and_absolute_uris() {
        for (base, uri, expected) in [
            (
                "http://a/x/m.m3u8?t=1",
                "hi/0.ts?t=2",
                "http://a/x/hi/0.ts?t=2",
            ),
            ("http://a/x/m.m3u8", "/0.ts", "http://a/0.ts"),
            ("http://a/x/m.m3u8", "https://b/0.ts", "https://b/0.ts"),
            ("m.m3u8", "0.ts", "0.ts"),
            ("/x/m.m3u8", "/y/0.ts", "/y/0.ts"),
            ("file:///x/m.m3u8", "a%20b.ts?t=1", "/x/a b.ts"),
            ("/x/m.m3u8", "http://b/0.ts", "http://b/0.ts"),
        ] {
            assert_eq!(joined(base, uri), expected.parse().ok(), "{base} {uri}");
        }
    }

    #[test]
    fn cleans_pasted_urls_but_not_tokens_or_files() {
        assert_eq!(unwrapped("<http://a/m?t=1>."), "http://a/m?t=1");
        assert_eq!(unwrapped("http://a/m?t=1."), "http://a/m?t=1.");
        assert_eq!(unwrapped("<http://a/m(f=hls)>"), "http://a/m(f=hls)");
        assert_eq!(unwrapped("(a)/m"), "(a)/m");
    }

    #[test]
    fn server_cannot_name_a_local_file() {
        assert_eq!(joined("http://a/m.m3u8", "file:///x/owner.key"), None);
    }

    #[test]
    fn messages_omit_secrets_and_control_characters() {
        let shown = |text: &str| text.parse::<Location>().unwrap().to_string();
        assert_eq!(shown("http://u:pw@a:81/m.m3u8?key=1"), "http://a:81/m.m3u8");
        assert_eq!(shown("a\u{1b}[2J.ts"), r"a\u{1b}[2J.ts");
    }
}
