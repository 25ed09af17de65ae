//! The pages of the login. They contain no text of a visitor.

use hyper::{
    Response, StatusCode,
    header::{
        CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue, REFERRER_POLICY,
        WWW_AUTHENTICATE,
    },
};
use opus_runtime::tunnel::LinkError;
use opus_web::{Body, full};

const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; \
                      form-action 'self'; frame-ancestors 'none'";
const STYLE: &str = ":root{color-scheme:light dark;font:1.1rem/1.5 system-ui,sans-serif}\
                     body{max-width:32rem;margin:15vh auto;padding:0 1rem}\
                     button{font:inherit;padding:.5rem 2rem}";
const ASK: &str = "Ask the operator of this site for a new link.";

/// A second click would abandon the response that has the cookie.
pub(super) fn button() -> Response<Body> {
    let form = "<p>This link works once. Use it in the browser in which you want to visit the \
                site.<form method=post onsubmit=\"this.elements[0].disabled=true\">\
                <button>Log in</button></form>";
    page(StatusCode::OK, "You are invited", form)
}

pub(super) fn no_login() -> Response<Body> {
    let text = "<p>Open the link of your invitation in this browser, or ask the operator of this \
                site for one.";
    page(StatusCode::UNAUTHORIZED, "This site needs a login", text)
}

pub(super) fn ended_login() -> Response<Body> {
    let text = format!("<p>It was revoked, or is not for this site. {ASK}");
    page(StatusCode::UNAUTHORIZED, "Your login is not valid", &text)
}

/// `path` is that of the entry.
pub(super) fn bad_link(error: LinkError, path: &str) -> Response<Body> {
    let (title, cause) = match error {
        LinkError::Unknown => (
            "This link is not valid",
            "It is incomplete, was revoked, or is for another site.".to_owned(),
        ),
        LinkError::Used => (
            "This link has been used",
            format!("If that was in this browser, <a href=\"{path}/\">open the site</a>."),
        ),
        LinkError::Expired => (
            "This link has expired",
            "It was not used in time.".to_owned(),
        ),
        LinkError::Busy => return unavailable(),
    };
    page(
        StatusCode::UNAUTHORIZED,
        title,
        &format!("<p>{cause}<p>{ASK}"),
    )
}

pub(super) fn forged() -> Response<Body> {
    let text = "<p>A page of another site has sent this request, so it was not passed on.";
    page(StatusCode::FORBIDDEN, "Request refused", text)
}

pub(super) fn unavailable() -> Response<Body> {
    let text = "<p>The gateway cannot check this login at the moment. Please try again later.";
    page(
        StatusCode::SERVICE_UNAVAILABLE,
        "The login is not available",
        text,
    )
}

pub(super) fn page(status: StatusCode, title: &str, content: &str) -> Response<Body> {
    let mut response = Response::new(full(format!(
        "<!doctype html><html lang=en><meta charset=utf-8>\
         <meta name=viewport content=\"width=device-width,initial-scale=1\">\
         <meta name=robots content=noindex><title>{title}</title><style>{STYLE}</style>\
         <main><h1>{title}</h1>{content}</main></html>\n"
    )));
    *response.status_mut() = status;

    let headers = response.headers_mut();
    for (name, value) in [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CACHE_CONTROL, "private, no-store"),
        (CONTENT_SECURITY_POLICY, POLICY),
        // With `no-referrer`, the form would hide its origin.
        (REFERRER_POLICY, "strict-origin"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if status == StatusCode::UNAUTHORIZED {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Opus-Link"));
    }
    response
}
