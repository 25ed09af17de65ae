//! An entry of the setting `gateway`: `APP=IP:PORT`, or `APP=SCHEME://HOST[:PORT][?OPTIONS]`.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    str::FromStr,
    sync::LazyLock,
};

use opus_apps::AppRef;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

/// The options of an `https` entry, named like the flags of `gateway add`.
const OPTIONS: &str = "cert, cert-key, acme-contact, acme-cache, acme-directory, acme-root";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%').add(b'&').add(b',').add(b' ');

/// All addresses of this machine. `::` includes IPv4.
static ANY_IP: LazyLock<IpAddr> = LazyLock::new(|| match UdpSocket::bind("[::]:0") {
    Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
    Err(_) => Ipv4Addr::UNSPECIFIED.into(),
});

/// A service, and where its clients reach it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gate {
    pub app: AppRef,
    pub url: GateUrl,
    pub options: BTreeMap<String, String>,
}

/// A port of its own, or a host name at a shared port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateUrl {
    pub scheme: GateScheme,
    /// In lower case. Empty for [`GateScheme::Tcp`].
    pub host: String,
    pub listen: SocketAddr,
}

/// The protocol that a gateway reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateScheme {
    Tcp,
    Http,
    Https,
    /// Only the server name of the handshake.
    Tls,
}

impl FromStr for Gate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parts = text.split_once('=');
        let (app, rest) = parts.ok_or("must be APP=IP:PORT or APP=URL")?;
        let app = AppRef::from_input(&app.to_lowercase()).map_err(|it| format!("{app:?}: {it}"))?;
        let (url, query) = rest.split_once('?').unwrap_or((rest, ""));
        let url: GateUrl = url.parse()?;
        let mut options = BTreeMap::new();
        for option in query.split_terminator('&') {
            let (name, value) = option.split_once('=').unwrap_or_default();
            if url.scheme != GateScheme::Https || !OPTIONS.split(", ").any(|it| it == name) {
                return Err(format!("{option:?}: only https has options: {OPTIONS}"));
            }
            let value = percent_decode_str(value).decode_utf8_lossy();
            options.insert(name.to_owned(), value.into_owned());
        }
        if options.contains_key("cert") != options.contains_key("cert-key") {
            return Err("cert and cert-key need each other".to_owned());
        }
        Ok(Self { app, url, options })
    }
}

impl fmt::Display for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.app, self.url)?;
        for (index, (name, value)) in self.options.iter().enumerate() {
            let mark = if index == 0 { '?' } else { '&' };
            write!(f, "{mark}{name}={}", utf8_percent_encode(value, ESCAPED))?;
        }
        Ok(())
    }
}

impl GateUrl {
    /// Whether the host means the visitor's own machine (RFC 6761, 6.3).
    pub fn is_local(&self) -> bool {
        self.host.rsplit('.').next() == Some("localhost")
            || self.host == "localhost.localdomain"
            || self.host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
    }
}

impl FromStr for GateUrl {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse_url(&text.to_lowercase()).ok_or_else(|| {
            format!(
                "{text:?} is not an address and port, nor a URL without a path; write IP:PORT, or \
                 http://, https:// or tls:// and then HOST[:PORT] in ASCII"
            )
        })
    }
}

impl fmt::Display for GateUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (scheme, default) = match self.scheme {
            GateScheme::Tcp => return self.listen.fmt(f),
            GateScheme::Http => ("http", 80),
            GateScheme::Https => ("https", 443),
            GateScheme::Tls => ("tls", 443),
        };
        match self.listen.port() {
            port if port == default => write!(f, "{scheme}://{}", self.host),
            port => write!(f, "{scheme}://{}:{port}", self.host),
        }
    }
}

fn parse_url(text: &str) -> Option<GateUrl> {
    let (scheme, rest, port) = match text.trim_end_matches('/').split_once("://") {
        Some(("http", rest)) => (GateScheme::Http, rest, "80"),
        Some(("https", rest)) => (GateScheme::Https, rest, "443"),
        Some(("tls", rest)) => (GateScheme::Tls, rest, "443"),
        _ => (GateScheme::Tcp, "", ""),
    };
    let (host, port) = rest.split_once(':').unwrap_or((rest, port));
    let host = host.trim_end_matches('.').to_owned();
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label = |it: &str| (1..=63).contains(&it.len()) && it.bytes().all(is_allowed);
    let listen = match port.parse() {
        Ok(port @ 1..) if host.split('.').all(is_label) => SocketAddr::new(*ANY_IP, port),
        _ => text.parse().ok()?,
    };
    Some(GateUrl {
        scheme,
        host,
        listen,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_entries_to_their_normal_form() {
        let normal = |text: &str| text.parse::<Gate>().map(|it| it.to_string());
        for same in ["kv=127.0.0.1:80", "kv=https://a:8?cert=/A%26&cert-key=B"] {
            assert_eq!(normal(same).unwrap(), same);
        }
        assert_eq!(normal("kv=TLS://A.b.:443/").unwrap(), "kv=tls://a.b");
        let wrong = "kv kv=80 k!=127.0.0.1:80 kv=ftp://a kv=http:// kv=http://a/b kv=http://a:0 \
                     kv=https://a?cert=b kv=https://a?b=c kv=tls://a?acme-root=b";
        for text in wrong.split(' ') {
            assert!(normal(text).is_err(), "{text}");
        }
    }

    #[test]
    fn only_loopback_hosts_are_local() {
        let is_local = |host| {
            format!("http://{host}:8000")
                .parse::<GateUrl>()
                .unwrap()
                .is_local()
        };
        assert_eq!(
            ["LocalHost.", "wiki.localhost", "127.0.0.2"].map(is_local),
            [true; 3]
        );
        assert_eq!(
            ["localhost.example", "mylocalhost", "10.0.0.1"].map(is_local),
            [false; 3]
        );
    }
}
