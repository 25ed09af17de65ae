//! The fuzz target for the headers that the login reads.

use hyper::{
    HeaderMap, Method,
    header::{CACHE_CONTROL, HeaderName, HeaderValue},
};

use super::{headers, link_in};

/// Reads the input as a path and lines of headers. No server gets the cookie of a login, and no
/// shared cache gets a response.
pub fn request(bytes: &[u8]) -> bool {
    let mut lines = bytes.split(|&byte| byte == b'\n');
    let path = String::from_utf8_lossy(lines.next().unwrap_or_default());
    if let Some(Ok(token)) = link_in("", &path) {
        assert!(path.ends_with(&token.to_string()));
    }

    let header = |line: &[u8]| {
        let (name, value) = line.split_at(line.iter().position(|&byte| byte == b':')?);
        let value = HeaderValue::from_bytes(value[1..].trim_ascii());
        HeaderName::from_bytes(name).ok().zip(value.ok())
    };
    let mut map: HeaderMap = lines.filter_map(header).collect();
    let has_token = headers::tokens(&map, "opus-login-0").count() > 0;
    assert!(!has_token || headers::has_login_cookie(&map));
    assert!(
        !headers::is_forged(&Method::GET, &map, true)
            || headers::is_forged(&Method::POST, &map, true)
    );

    headers::strip_cookies(&mut map);
    assert!(!headers::has_login_cookie(&map));
    headers::make_private(&mut map);
    assert!(map[CACHE_CONTROL].as_bytes().starts_with(b"private"));
    has_token
}
