//! Fuzz targets for the daemon's listeners, invitation codes, logins, the rules of sites and
//! exports. `testnet/fuzz` runs them.

mod logins;

use hyper::header::{HeaderName, HeaderValue};
use opus_content::rules::{HeaderRules, Redirects, Visited};

/// A target's name, and its function, which returns whether the input was valid.
type Target = (&'static str, fn(&[u8]) -> bool);

/// The targets of this crate.
pub const TARGETS: &[Target] = &[
    ("dns_query", opus_gateway::names::fuzz::query),
    ("invite_code", crate::invite::fuzz::code),
    ("login_records", logins::records),
    ("login_request", opus_gateway::login::fuzz::request),
    ("page_request", crate::fuzz_request),
    ("site_headers", site_headers),
    ("site_redirects", site_redirects),
    ("state_export", crate::backup::export::fuzz),
];

/// Requests whose paths try to leave a header or the site.
fn hostile_visits() -> [Visited<'static>; 5] {
    [
        "",
        "a/b/",
        "a/\r\nX: \0",
        "a/\\other.test",
        "a/é/:splat.css",
    ]
    .map(|path| Visited {
        is_tls: true,
        host: "a.test",
        path,
    })
}

/// Accepted rules give valid headers, and never change the framing.
fn site_headers(bytes: &[u8]) -> bool {
    let Ok(rules) = HeaderRules::parse(bytes) else {
        return false;
    };
    for change in hostile_visits()
        .into_iter()
        .filter_map(|url| rules.apply(url))
        .flatten()
    {
        assert!(HeaderName::try_from(change.name).is_ok_and(|name| name != "content-length"));
        assert!(HeaderValue::try_from(change.value.unwrap_or_default().as_bytes()).is_ok());
    }
    true
}

/// Accepted rules give a valid `Location`, whose host no visitor chooses.
fn site_redirects(bytes: &[u8]) -> bool {
    let Ok(rules) = Redirects::parse(bytes) else {
        return false;
    };
    for found in hostile_visits()
        .into_iter()
        .filter_map(|url| rules.apply(url, Some("q"), false))
    {
        assert!(!found.target.starts_with("//") && !found.target.contains('\\'));
        assert!(HeaderValue::try_from(found.target.as_bytes()).is_ok());
    }
    true
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_targets_pass_on_corpus_and_mutations() {
        for &target in super::TARGETS {
            opus_fuzz_targets::corpus::replay(target);
        }
    }
}
