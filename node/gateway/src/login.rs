//! The login of an entry: a link gives one browser a cookie, and each request needs that.
//!
//! A request costs one hash and one lookup in a table, which the entry renews every
//! second. Everything below `/.opus/login/` belongs to the ways of getting a cookie.

#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
mod headers;
mod pages;

use std::{collections::BTreeMap, sync::Arc};

use hyper::{
    HeaderMap, Method, Response, StatusCode,
    header::{HeaderValue, LOCATION, SET_COOKIE},
    http::request::Parts,
};
use opus_config::{GateScheme, GateUrl};
use opus_core::Malformed;
use opus_runtime::tunnel::{LOGIN_PATH, LinkError, LoginDoor, LoginError, LoginToken, TokenHash};
use opus_web::Body;

pub(super) use self::headers::{make_private, strip_cookies};
use super::{host::VirtualHost, replicas::header_of};

/// The longest time for which browsers keep a cookie: 400 days.
const COOKIE_AGE_S: u32 = 400 * 86_400;

/// The valid cookies of an entry.
pub(super) struct LoginTable {
    door: LoginDoor,
    cookie_name: String,
    names: BTreeMap<TokenHash, HeaderValue>,
}

/// The login of a request.
pub(super) struct Login {
    pub(super) cookie: TokenHash,
    /// The value of `Opus-Visitor`.
    pub(super) name: HeaderValue,
}

impl LoginTable {
    pub(super) fn new(door: LoginDoor, url: &GateUrl) -> Self {
        let names = door.visitors().into_iter().filter_map(|(_, link)| {
            Some((
                link.cookie?,
                HeaderValue::try_from(link.name.into_bytes()).ok()?,
            ))
        });
        let prefix = if url.scheme == GateScheme::Https {
            headers::SECURE_PREFIX
        } else {
            ""
        };
        Self {
            cookie_name: format!("{prefix}{}{}", headers::COOKIE_PREFIX, door.id().tag()),
            names: names.collect(),
            door,
        }
    }

    pub(super) fn has(&self, cookie: TokenHash) -> bool {
        self.names.contains_key(&cookie)
    }

    fn find(&self, headers: &HeaderMap) -> Option<Login> {
        headers::tokens(headers, &self.cookie_name).find_map(|token| {
            let cookie = token.as_cookie(self.door.id());
            let name = self.names.get(&cookie)?.clone();
            Some(Login { cookie, name })
        })
    }
}

/// Returns the login of a request that may pass. [`answer`] has the response to any other.
pub(super) fn check(host: &VirtualHost, head: &Parts, is_tls: bool) -> Option<Login> {
    let is_link = link_in(&host.gate.url.path, head.uri.path()).is_some();
    if is_link || headers::is_forged(&head.method, &head.headers, is_tls) {
        return None;
    }
    host.upstream.logins()?.find(&head.headers)
}

/// Handles a request that [`check`] has not passed. Its cookie may be newer than the table.
pub(super) async fn answer(
    host: &VirtualHost,
    head: &Parts,
    is_tls: bool,
) -> Result<Login, Box<Response<Body>>> {
    let link = link_in(&host.gate.url.path, head.uri.path());
    if link.is_none() && !headers::has_login_cookie(&head.headers) {
        return Err(pages::no_login().into());
    }
    let table = current_table(host).await.ok_or_else(pages::unavailable)?;

    let page = match (link, table.find(&head.headers)) {
        (None, None) => pages::ended_login(),
        _ if headers::is_forged(&head.method, &head.headers, is_tls) => pages::forged(),
        (None, Some(login)) => return Ok(login),
        (Some(Err(_)), _) => pages::bad_link(LinkError::Unknown, &host.gate.url.path),
        (Some(Ok(link)), _) if head.method == Method::POST => {
            redeem(host, table, link, is_tls).await
        }
        // Chat programs fetch links, so nothing else uses one up.
        (Some(Ok(link)), _) => match table.door.check_link(link) {
            Ok(()) => pages::button(),
            Err(error) => pages::bad_link(error, &host.gate.url.path),
        },
    };
    Err(page.into())
}

/// Reads the records only if they have changed, so that wrong cookies cost the event loop nothing.
async fn current_table(host: &VirtualHost) -> Option<Arc<LoginTable>> {
    let table = host.upstream.logins();
    if table.is_none_or(|table| table.door.is_outdated()) {
        host.upstream.refresh().await.ok();
    }
    host.upstream.logins()
}

async fn redeem(
    host: &VirtualHost,
    table: Arc<LoginTable>,
    link: LoginToken,
    is_tls: bool,
) -> Response<Body> {
    // A request to another gateway must end even if the browser leaves.
    let (url, door) = (&host.gate.url, table.door.clone());
    let redeemed = tokio::spawn(async move { door.redeem(link).await }).await;
    let token = match redeemed {
        Ok(Ok(token)) => token,
        Ok(Err(LoginError::Link(error))) => return pages::bad_link(error, &url.path),
        Ok(Err(error)) => {
            let tunnels = &host.upstream.links.tunnels;
            tunnels.warn_of_name(|| format!("a visitor of {url} cannot log in: {error}"));
            return pages::unavailable();
        }
        Err(_) => return pages::unavailable(),
    };
    tracing::info!(%url, "a visitor has used a link");

    let (name, secure) = (&table.cookie_name, if is_tls { "; Secure" } else { "" });
    let cookie =
        format!("{name}={token}; Path=/; Max-Age={COOKIE_AGE_S}; HttpOnly; SameSite=Lax{secure}");
    let mut response = pages::page(StatusCode::SEE_OTHER, "You are logged in", "");
    let headers = response.headers_mut();
    headers.insert(SET_COOKIE, header_of(cookie));
    headers.insert(LOCATION, header_of(format_args!("{}/", url.path)));
    response
}

/// The token of a link, if `path` is that of one. `prefix` is the path of the entry.
fn link_in(prefix: &str, path: &str) -> Option<Result<LoginToken, Malformed>> {
    Some(path.strip_prefix(prefix)?.strip_prefix(LOGIN_PATH)?.parse())
}
