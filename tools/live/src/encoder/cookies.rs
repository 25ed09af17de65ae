//! The cookies of the encoder's servers. Each returns only to the origin that has set it.

use reqwest::Url;

/// RFC 6265, 6.1. Overflow: the oldest cookie is dropped, and a longer one is ignored.
const COOKIES_MAX: usize = 50;
const COOKIE_BYTES_MAX: usize = 4_096;

/// The stored cookies. The newest is first.
#[derive(Debug, Default)]
pub(super) struct Cookies(Vec<Cookie>);

#[derive(Debug)]
struct Cookie {
    /// An origin and a path, which ends with a slash.
    scope: String,
    name: String,
    value: String,
}

impl Cookies {
    /// Stores the value of a `Set-Cookie` header from `url`.
    pub(super) fn set(&mut self, url: &Url, header: &str) {
        if header.len() > COOKIE_BYTES_MAX {
            return;
        }
        let mut pairs = header
            .split(';')
            .filter_map(|part| part.trim().split_once('='));
        let Some((name, value)) = pairs.next() else {
            return;
        };

        let path =
            pairs.find(|(key, path)| key.eq_ignore_ascii_case("path") && path.starts_with('/'));
        let (directory, _) = url.path().rsplit_once('/').unwrap_or_default();
        let scope = scope(url, path.map_or(directory, |(_, path)| path));

        self.0.retain(|old| old.scope != scope || old.name != name);
        if !value.is_empty() {
            let (name, value) = (name.to_owned(), value.to_owned());
            self.0.insert(0, Cookie { scope, name, value });
            self.0.truncate(COOKIES_MAX);
        }
    }

    /// The value of the `Cookie` header for `url`.
    pub(super) fn header(&self, url: &Url) -> Option<String> {
        let target = scope(url, url.path());
        let cookies = self
            .0
            .iter()
            .filter(|cookie| target.starts_with(&cookie.scope));
        let pairs: Vec<_> = cookies
            .map(|cookie| format!("{}={}", cookie.name, cookie.value))
            .collect();
        (!pairs.is_empty()).then(|| pairs.join("; "))
    }
}

fn scope(url: &Url, path: &str) -> String {
    let origin = url.origin().ascii_serialization();
    format!("{origin}{}/", path.trim_end_matches('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cookie_returns_only_within_its_origin_and_path() {
        let url = Url::parse("http://studio.test/hls/hi.m3u8").unwrap();
        let mut cookies = Cookies::default();
        for header in ["near=old", "near=1", "wide=2; Path=/", "gone=3", "gone="] {
            cookies.set(&url, header);
        }

        let header = |target| cookies.header(&url.join(target).unwrap());
        assert_eq!(header("1.ts").unwrap(), "wide=2; near=1");
        assert_eq!(header("/hls2/1.ts").unwrap(), "wide=2");
        assert_eq!(header("http://studio.test:81/hls/1.ts"), None);
    }

    #[test]
    fn number_and_size_of_cookies_are_bounded() {
        let url = Url::parse("http://studio.test/").unwrap();
        let mut cookies = Cookies::default();
        for number in 0..=COOKIES_MAX {
            cookies.set(&url, &format!("c{number}=1"));
        }
        cookies.set(&url, &format!("long={}", "x".repeat(COOKIE_BYTES_MAX)));

        let header = cookies.header(&url).unwrap();
        assert!(
            header.starts_with("c50=1;") && header.ends_with("; c1=1"),
            "{header}"
        );
    }
}
