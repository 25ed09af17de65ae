//! What the login reads in a request, and what it changes in requests and responses.

use hyper::{
    HeaderMap, Method,
    header::{CACHE_CONTROL, COOKIE, HOST, HeaderValue, ORIGIN, UPGRADE},
};
use opus_runtime::tunnel::LoginToken;

/// The names of all login cookies begin with this, after any [`SECURE_PREFIX`].
pub(super) const COOKIE_PREFIX: &str = "opus-login-";
/// Browsers accept such a cookie only over TLS, and from no other host (RFC 6265bis, 4.1.3.2).
pub(super) const SECURE_PREFIX: &str = "__Host-";
/// Directives that let a shared cache store a response. `private` may exempt only some headers.
const SHARING: [&str; 3] = ["public", "s-maxage", "private"];
/// The ends of the headers that overrule `Cache-Control` at some shared caches.
const OVERRULING: [&str; 4] = [
    "-cache-control",
    "surrogate-control",
    "edge-control",
    "x-accel-expires",
];

/// The tokens in the cookies called `name`.
pub(super) fn tokens<'a>(
    headers: &'a HeaderMap,
    name: &'a str,
) -> impl Iterator<Item = LoginToken> + 'a {
    cookies(headers).filter_map(move |cookie| {
        let value = cookie.strip_prefix(name.as_bytes())?.strip_prefix(b"=")?;
        str::from_utf8(value).ok()?.parse().ok()
    })
}

pub(super) fn has_login_cookie(headers: &HeaderMap) -> bool {
    cookies(headers).any(is_login_cookie)
}

/// Removes the cookies of all logins. A browser also sends them to the host's other entries.
pub(crate) fn strip_cookies(headers: &mut HeaderMap) {
    if !has_login_cookie(headers) {
        return;
    }

    let others: Vec<_> = cookies(headers)
        .filter(|one| !is_login_cookie(one))
        .collect();
    match HeaderValue::try_from(others.join(&b"; "[..])) {
        Ok(value) if !value.is_empty() => headers.insert(COOKIE, value),
        Ok(_) | Err(_) => headers.remove(COOKIE),
    };
}

/// Whether a page of another origin tries to change something. `SameSite` stops only other sites,
/// and not a sibling host or another port.
pub(super) fn is_forged(method: &Method, headers: &HeaderMap, is_tls: bool) -> bool {
    let only_reads = matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS);
    if only_reads && !headers.contains_key(UPGRADE) {
        return false;
    }

    let site = headers.get("sec-fetch-site");
    let is_foreign = |origin: &HeaderValue| match site {
        // A page of the site itself may hide its origin, by its referrer policy.
        Some(site) if origin == "null" => site != "same-origin",
        Some(_) | None => !is_own_origin(origin, headers, is_tls),
    };
    site.is_some_and(|site| site != "same-origin" && site != "none")
        || headers.get_all(ORIGIN).iter().any(is_foreign)
}

/// Forbids shared caches to store a response. The browser's own cache keeps its rules.
pub(crate) fn make_private(headers: &mut HeaderMap) {
    let mut rules = Vec::with_capacity(64);
    rules.extend_from_slice(b"private");
    for value in headers.get_all(CACHE_CONTROL) {
        for directive in directives(value.as_bytes()) {
            let name = directive
                .split(|&byte| byte == b'=')
                .next()
                .unwrap_or_default();
            let is_named = |word: &&str| name.trim_ascii().eq_ignore_ascii_case(word.as_bytes());
            if !name.is_empty() && !SHARING.iter().any(is_named) {
                rules.extend_from_slice(b", ");
                rules.extend_from_slice(directive);
            }
        }
    }
    let rules = HeaderValue::try_from(rules).unwrap_or(HeaderValue::from_static("no-store"));
    headers.insert(CACHE_CONTROL, rules);

    let overruling = headers
        .keys()
        .filter(|name| OVERRULING.iter().any(|end| name.as_str().ends_with(end)));
    for name in overruling.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Splits at the commas outside quotes.
fn directives(value: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let is_separator = move |&byte: &u8| {
        is_quoted ^= byte == b'"';
        byte == b',' && !is_quoted
    };
    value.split(is_separator).map(<[u8]>::trim_ascii)
}

/// Each `NAME=VALUE`. The cookies of a server need not be text.
fn cookies(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.get_all(COOKIE).into_iter();
    values
        .flat_map(|value| value.as_bytes().split(|&byte| byte == b';'))
        .map(<[u8]>::trim_ascii)
        .filter(|cookie| !cookie.is_empty())
}

fn is_login_cookie(cookie: &[u8]) -> bool {
    let name = cookie.strip_prefix(SECURE_PREFIX.as_bytes());
    name.unwrap_or(cookie).starts_with(COOKIE_PREFIX.as_bytes())
}

fn is_own_origin(origin: &HeaderValue, headers: &HeaderMap, is_tls: bool) -> bool {
    let (scheme, port): (&[u8], &[u8]) = if is_tls {
        (b"https://", b":443")
    } else {
        (b"http://", b":80")
    };
    let (Some(theirs), Some(ours)) = (origin.as_bytes().strip_prefix(scheme), headers.get(HOST))
    else {
        return false;
    };

    let [theirs, ours] =
        [theirs, ours.as_bytes()].map(|host| host.strip_suffix(port).unwrap_or(host));
    theirs.eq_ignore_ascii_case(ours)
}

#[cfg(test)]
mod tests {
    use hyper::header::HeaderName;

    use super::*;

    fn headers(lines: &str) -> HeaderMap {
        let pairs = lines.lines().map(|line| line.split_once(": ").unwrap());
        pairs
            .map(|(name, value)| {
                (
                    name.parse::<HeaderName>().unwrap(),
                    value.as_bytes().try_into().unwrap(),
                )
            })
            .collect()
    }

    #[test]
    fn server_gets_all_cookies_but_those_of_logins() {
        let token = "ab".repeat(16);
        let mut headers = headers(&format!(
            "cookie: a=é;opus-login-1={token}\ncookie: __Host-opus-login-2=x; b=opus-login-1"
        ));
        let found = |name| {
            tokens(&headers, name)
                .map(|one| one.to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(found("opus-login-1"), [token]);
        assert!(found("opus-login-").is_empty() && found("__Host-opus-login-2").is_empty());

        strip_cookies(&mut headers);
        assert_eq!(headers, self::headers("cookie: a=é; b=opus-login-1"));
    }

    #[test]
    fn other_origins_can_only_read() {
        for (method, lines, is_refused) in [
            (Method::POST, "", false),
            (Method::POST, "origin: https://A.test", false),
            (
                Method::POST,
                "origin: null\nsec-fetch-site: same-origin",
                false,
            ),
            (
                Method::GET,
                "origin: https://b.a.test\nsec-fetch-site: same-site",
                false,
            ),
            (
                Method::GET,
                "origin: https://b.a.test\nupgrade: websocket",
                true,
            ),
            (Method::POST, "origin: null", true),
            (Method::POST, "origin: http://a.test", true),
            (Method::PUT, "origin: https://a.test:8443", true),
            (Method::DELETE, "sec-fetch-site: same-site", true),
        ] {
            let headers = headers(&format!("host: a.test:443\n{lines}"));
            assert_eq!(is_forged(&method, &headers, true), is_refused, "{lines}");
        }
    }

    #[test]
    fn responses_are_private_whatever_the_server_says() {
        for (lines, rules) in [
            ("", "private"),
            (
                "cache-control: Public, max-age=9, s-maxage=9",
                "private, max-age=9",
            ),
            (
                "cache-control: private=\"a, b\"\ncache-control: no-store",
                "private, no-store",
            ),
            (
                "cdn-cache-control: max-age=9\nsurrogate-control: max-age=9",
                "private",
            ),
        ] {
            let mut response = headers(lines);
            make_private(&mut response);
            assert_eq!(response, headers(&format!("cache-control: {rules}")));
        }
    }
}
