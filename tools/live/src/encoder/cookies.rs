//! The cookies of the encoder's servers. Each returns only to the origin that has set it.

use reqwest::Url;

/// RFC 6265, 6.1. Overflow: the oldest cookie is dropped, and a longer one is ignored.
const COOKIES_MAX: usize = 50;
const COOKIE_BYTES_MAX: usize = 4_096;

/// Each cookie's scope (an origin and a path), name and value. The newest is first.
#[derive(Debug, Default)]
pub(super) struct Cookies(Vec<[String; 3]>);

impl Cookies {
    /// Stores the value of a `Set-Cookie` header from `url`.
    pub(super) fn set(&mut self, url: &Url, header: &str) {
        let mut parts = header.split(';').filter_map(|it| it.trim().split_once('='));
        let Some((name, value)) = parts.next().filter(|_| header.len() <= COOKIE_BYTES_MAX) else {
            return;
        };
        let path = parts.find(|it| it.0.eq_ignore_ascii_case("path") && it.1.starts_with('/'));
        let (directory, _) = url.path().rsplit_once('/').unwrap_or_default();
        let scope = scope(url, path.map_or(directory, |it| it.1));
        self.0.retain(|it| it[0] != scope || it[1] != name);
        self.0.truncate(COOKIES_MAX - 1);
        if !value.is_empty() {
            self.0.insert(0, [scope, name.to_owned(), value.to_owned()]);
        }
    }

    /// The value of the `Cookie` header for `url`.
    pub(super) fn header(&self, url: &Url) -> Option<String> {
        let target = scope(url, url.path());
        let cookies = self
            .0
            .iter()
            .filter(|[scope, ..]| target.starts_with(scope));
        let pairs: Vec<_> = cookies.map(|it| it[1..].join("=")).collect();
        (!pairs.is_empty()).then(|| pairs.join("; "))
    }
}

fn scope(url: &Url, path: &str) -> String {
    let origin = url.origin().ascii_serialization();
    format!("{origin}{}/", path.trim_end_matches('/'))
}
