//! Which addresses and URLs from other nodes this program may use, and the client that uses them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use opus_ipc::message::check_url;
use reqwest::{
    Url,
    dns::{Addrs, Name, Resolve, Resolving},
    redirect::Policy,
};

use crate::failure::Failure;

/// Start of the `User-Agent` of relays and sources.
pub(crate) const AGENT: &str = "opus-live/";

/// The place from which an address is reachable. A client can use addresses with its own reach or
/// a wider one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    /// Loopback.
    Machine,
    /// A private network.
    Network,
    /// Everywhere.
    #[default]
    Internet,
}

impl Reach {
    /// Returns `None` for an address that is never a relay, such as a link-local one.
    pub(crate) fn of(ip: IpAddr) -> Option<Self> {
        let ip = ip.to_canonical();
        let (is_invalid, is_private) = match ip {
            IpAddr::V4(ip) => {
                let [first, second, ..] = ip.octets();
                let is_shared = first == 100 && (64..128).contains(&second);
                let is_reserved = first == 0 || first >= 240;
                (
                    ip.is_link_local() || is_reserved,
                    ip.is_private() || is_shared,
                )
            }
            IpAddr::V6(ip) => (ip.is_unicast_link_local(), ip.is_unique_local()),
        };
        if is_invalid || ip.is_unspecified() || ip.is_multicast() {
            None
        } else if ip.is_loopback() {
            Some(Self::Machine)
        } else if is_private {
            Some(Self::Network)
        } else {
            Some(Self::Internet)
        }
    }

    /// The reach of a URL's host. Names other than `localhost` count as public.
    pub(crate) fn of_url(url: &str) -> Option<Self> {
        let url = Url::parse(url).ok()?;
        let host = url.host_str()?.trim_matches(['[', ']', '.']);
        if host.rsplit('.').next() == Some("localhost") {
            return Self::of(Ipv4Addr::LOCALHOST.into());
        }
        host.parse().map_or(Some(Self::Internet), Self::of)
    }

    /// Whether a client with this reach may connect to `ip`.
    pub(crate) fn allows(self, ip: IpAddr) -> bool {
        Self::of(ip).is_some_and(|reach| reach >= self)
    }
}

/// Returns a relay's URL without a final `/` or `/NAME`. The result is safe in playlists and
/// headers. Errors: it is no plain HTTP or HTTPS URL.
pub(crate) fn base_of(url: &str, name: &str) -> Result<String, &'static str> {
    check_url(url)?;
    let url = Url::parse(url).map_err(|_| "its host or port is invalid")?;
    let path = url.path().trim_end_matches('/');
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte);
    if !matches!(url.scheme(), "http" | "https") {
        return Err("it must start with http:// or https://");
    } else if !path.bytes().all(is_plain) {
        return Err("its path may contain only letters, digits and / - . _ ~");
    }
    let prefix = path.strip_suffix(name).and_then(|it| it.strip_suffix('/'));
    let origin = url.origin().ascii_serialization();
    Ok(format!("{origin}{}", prefix.unwrap_or(path)))
}

/// The IP address at the start of a multiaddress, unless the address leads through another node.
pub(crate) fn ip_of(multiaddress: &str) -> Option<IpAddr> {
    let ip = multiaddress.split('/').nth(2)?.parse().ok();
    ip.filter(|_| !multiaddress.contains("/p2p-circuit"))
}

/// Returns the client for requests to relays and to the source. It follows no redirects, ignores
/// proxies, and resolves names to public addresses only.
pub(crate) fn http_client() -> Result<reqwest::Client, Failure> {
    client_within(Reach::Internet)
}

/// Like [`http_client`], but names may lead to all addresses that `reach` allows.
pub(super) fn client_within(reach: Reach) -> Result<reqwest::Client, Failure> {
    let builder = || {
        reqwest::Client::builder()
            .user_agent(format!("{AGENT}{}", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .no_proxy()
            .dns_resolver(NamesWithin(reach))
    };
    // A machine without root certificates can still use plain HTTP.
    let client = builder().build();
    let client = client.or_else(|_| builder().tls_certs_only([]).build());
    client.map_err(|error| Failure::failed(format!("cannot create an HTTP client: {error}")))
}

/// Returns `None` for a body of more than `bytes_max`. The caller limits the time.
pub(crate) async fn read_body(
    mut response: reqwest::Response,
    bytes_max: usize,
) -> Option<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(chunk) = response.chunk().await.ok()? {
        if body.len() + chunk.len() > bytes_max {
            return None;
        }
        body.extend_from_slice(&chunk);
    }
    Some(body)
}

/// A resolver that keeps a stranger's host name from leading to a local service.
struct NamesWithin(Reach);

impl Resolve for NamesWithin {
    fn resolve(&self, name: Name) -> Resolving {
        let reach = self.0;
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str().to_owned(), 0)).await?;
            let allowed = found.filter(move |it: &SocketAddr| reach.allows(it.ip()));
            Ok(Box::new(allowed) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classifies_hosts_in_every_notation() {
        for (url, expected) in [
            ("https://relay.example.org", Some(Reach::Internet)),
            ("http://192.0.2.1:8080", Some(Reach::Internet)),
            ("http://10.0.0.1", Some(Reach::Network)),
            ("http://[fd00::1]:80", Some(Reach::Network)),
            ("http://a.localhost.", Some(Reach::Machine)),
            ("http://2130706433", Some(Reach::Machine)),
            ("http://[::ffff:127.0.0.1]", Some(Reach::Machine)),
            ("http://169.254.1.1", None),
            ("http://0.0.0.0", None),
        ] {
            assert_eq!(Reach::of_url(url), expected, "{url}");
        }
    }

    #[test]
    fn base_keeps_a_prefix_and_drops_the_name() {
        for (url, expected) in [
            ("https://example.org:443/", "https://example.org"),
            ("https://example.org/hall1", "https://example.org"),
            ("http://hall1", "http://hall1"),
            (
                "http://example.org:81/live/hall1/",
                "http://example.org:81/live",
            ),
            ("http://example.org/myhall1", "http://example.org/myhall1"),
        ] {
            assert_eq!(base_of(url, "hall1").as_deref(), Ok(expected));
        }
    }

    #[test]
    fn rejects_urls_that_could_change_a_request() {
        for url in [
            "ftp://example.org",
            "http://example.org/admin?",
            "http://example.org/admin#",
            "http://user@example.org",
            "http://example.org/a%3Fb",
            "http://example.org/\"\n#EXT-X-ENDLIST",
        ] {
            assert!(base_of(url, "hall1").is_err(), "{url}");
        }
    }

    #[tokio::test]
    async fn body_beyond_the_limit_is_refused() {
        for (bytes_max, expected) in [(4, Some(b"body".to_vec())), (3, None)] {
            let response = hyper::Response::new("body").into();
            assert_eq!(read_body(response, bytes_max).await, expected);
        }
    }

    #[tokio::test]
    async fn names_never_resolve_to_loopback() {
        let resolver = NamesWithin(Reach::Network);
        let found = resolver.resolve("localhost".parse().unwrap()).await;
        assert_eq!(found.unwrap().count(), 0);
    }
}
