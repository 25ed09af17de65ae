//! An entry of the setting `gateway`: `APP=IP:PORT`, or
//! `APP=SCHEME://HOST[:PORT][/PATH][?OPTIONS]`.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    str::FromStr,
    sync::LazyLock,
};

use opus_apps::{AppRef, PeerName};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use super::Block;

/// The options of an `https` entry, named like the flags of `gateway add`.
const TLS_OPTIONS: &str = "cert, cert-key, acme-contact, acme-cache, acme-directory, acme-root";
/// Those of `http` and `https`. Spaces separate the values of a list.
const WEB_OPTIONS: &str = "redirect-from, trusted-proxy, dns, with, login";
/// Those of all entries.
const OPTIONS: &str = "port, public";
/// Maximum values of a list.
const LIST_MAX: usize = 32;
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
    /// In lower case. Empty for [`GateScheme::Tcp`]. It may begin with `*.`.
    pub host: String,
    /// The prefix of its requests, such as `/api`. Empty for all.
    pub path: String,
    pub listen: SocketAddr,
}

/// The visitors that an entry serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GateAccess {
    /// `public=off`: all, but none while the audience of the service is narrow.
    WhileWide,
    /// All, whatever the audience.
    Public,
    /// `login=on`: those with a login.
    Login,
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
            let is_among = |names: &str| names.split(", ").any(|known| known == name);
            let is_known = match url.scheme {
                GateScheme::Https => is_among(TLS_OPTIONS) || is_among(WEB_OPTIONS),
                GateScheme::Http => is_among(WEB_OPTIONS),
                GateScheme::Tcp | GateScheme::Tls => false,
            };
            if !is_known && !is_among(OPTIONS) {
                return Err(format!(
                    "{option:?}: all entries have {OPTIONS}; http has {WEB_OPTIONS}; only https \
                     has {TLS_OPTIONS}"
                ));
            }
            let value = percent_decode_str(value).decode_utf8_lossy();
            options.insert(name.to_owned(), value.into_owned());
        }
        if options.contains_key("cert") != options.contains_key("cert-key") {
            return Err("cert and cert-key need each other".to_owned());
        }

        let gate = Self { app, url, options };
        gate.check()?;
        Ok(gate)
    }
}

impl Gate {
    /// The values of an option.
    pub fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        self.options
            .get(name)
            .into_iter()
            .flat_map(|values| values.split_whitespace())
    }

    /// The options that determine its certificate.
    pub fn tls_options(&self) -> BTreeMap<String, String> {
        let mut options = self.options.clone();
        options.retain(|name, _| TLS_OPTIONS.split(", ").any(|known| known == name));
        options
    }

    /// Whether the node answers DNS for its hosts.
    pub fn has_dns(&self) -> bool {
        self.options.contains_key("dns")
    }

    /// The port of the service, if the setting states it.
    pub fn port(&self) -> Option<u16> {
        self.options.get("port")?.parse().ok()
    }

    pub fn set_port(&mut self, port: u16) {
        self.options.insert("port".to_owned(), port.to_string());
    }

    /// An entry that states nothing is public.
    pub fn access(&self) -> GateAccess {
        self.stated_access().unwrap_or(GateAccess::Public)
    }

    pub fn stated_access(&self) -> Option<GateAccess> {
        if self.options.contains_key("login") {
            return Some(GateAccess::Login);
        }
        Some(match self.options.get("public")?.as_str() {
            "on" => GateAccess::Public,
            _ => GateAccess::WhileWide,
        })
    }

    /// Call it for an entry that states none.
    pub fn set_access(&mut self, access: GateAccess) {
        let (name, value) = match access {
            GateAccess::WhileWide => ("public", "off"),
            GateAccess::Public => ("public", "on"),
            GateAccess::Login => ("login", "on"),
        };
        self.options.insert(name.to_owned(), value.to_owned());
    }

    fn check_access(&self) -> Result<(), String> {
        let url = &self.url;
        for (name, value) in &self.options {
            let expected = match name.as_str() {
                "port" if self.port().is_none() => "a number up to 65535",
                "public" if !matches!(value.as_str(), "on" | "off") => "on or off",
                "login" if value != "on" => "on",
                _ => continue,
            };
            return Err(format!("{name}: {value:?} is not {expected}"));
        }

        if self.access() != GateAccess::Login {
            Ok(())
        } else if self.options.contains_key("public") {
            Err("login and public exclude each other".to_owned())
        } else if url.scheme != GateScheme::Https && !url.is_local() {
            Err(format!(
                "a login needs https or the host localhost, because {url} would show its cookies"
            ))
        } else if url.host.starts_with('*') {
            Err(format!(
                "a login belongs to one host; add an entry for each host of {url}"
            ))
        } else {
            Ok(())
        }
    }

    fn check(&self) -> Result<(), String> {
        self.check_access()?;
        let check_list = |name: &str, expected: &str, is_valid: &dyn Fn(&str) -> bool| match self
            .list(name)
            .find(|value| !is_valid(value))
        {
            Some(value) => Err(format!("{name}: {value:?} is not {expected}")),
            None if self.list(name).count() > LIST_MAX => {
                Err(format!("{name} has more than {LIST_MAX} values"))
            }
            None => Ok(()),
        };
        check_list(
            "redirect-from",
            "another host name in lower case",
            &|host| is_host(host) && host != self.url.host,
        )?;
        check_list("trusted-proxy", "an address or a block", &|block| {
            block.parse::<Block>().is_ok()
        })?;
        check_list("with", "a peer id", &|peer| {
            peer.parse::<PeerName>().is_ok()
        })?;
        check_list("dns", "on", &|value| value == "on")?;

        let host = &self.url.host;
        let is_name = !host.starts_with('*') && host.parse::<IpAddr>().is_err();
        if self.has_dns()
            && (!is_name || self.url.is_local() || host.rsplit('.').next() == Some("opus"))
        {
            return Err(format!("dns needs a public host name, which {host} is not"));
        }
        if host.starts_with('*') && self.options.contains_key("redirect-from") {
            return Err("redirect-from cannot lead to a wildcard".to_owned());
        }
        Ok(())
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
        parse_url(text).ok_or_else(|| {
            format!(
                "{text:?} is not an address and port, nor a URL; write IP:PORT, or \
                 http://, https:// or tls:// and then HOST[:PORT][/PATH] in ASCII"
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
            port if port == default => write!(f, "{scheme}://{}{}", self.host, self.path),
            port => write!(f, "{scheme}://{}:{port}{}", self.host, self.path),
        }
    }
}

fn parse_url(text: &str) -> Option<GateUrl> {
    let Some((scheme, rest)) = text.trim_end_matches('/').split_once("://") else {
        return Some(GateUrl {
            scheme: GateScheme::Tcp,
            host: String::new(),
            path: String::new(),
            listen: text.parse().ok()?,
        });
    };
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let (scheme, port) = match &*scheme.to_lowercase() {
        "http" => (GateScheme::Http, "80"),
        "https" => (GateScheme::Https, "443"),
        "tls" if path.is_empty() => (GateScheme::Tls, "443"),
        _ => return None,
    };

    let (host, port) = authority.split_once(':').unwrap_or((authority, port));
    let host = host.trim_end_matches('.').to_lowercase();
    let listen = SocketAddr::new(*ANY_IP, port.parse().ok().filter(|&port| port > 0)?);
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.~@".contains(&byte);
    let is_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_allowed);
    let is_valid = is_host(host.strip_prefix("*.").unwrap_or(&host))
        && path.split('/').skip(1).all(is_segment);
    is_valid.then(|| GateUrl {
        scheme,
        host,
        path: path.to_owned(),
        listen,
    })
}

fn is_host(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
    text.split('.')
        .all(|label| (1..=63).contains(&label.len()) && label.bytes().all(is_allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_entries_to_their_normal_form() {
        let normal = |text: &str| text.parse::<Gate>().map(|it| it.to_string());
        for same in [
            "kv=127.0.0.1:80",
            "kv=https://a:8?cert=/A%26&cert-key=B",
            "kv=http://*.a:8/Api/v1?trusted-proxy=10.0.0.0/8%20::1",
            "kv=https://a?dns=on&redirect-from=www.a",
            "kv=127.0.0.1:80?port=5432&public=off",
            "kv=https://a?login=on&port=0",
            "kv=http://localhost?login=on",
        ] {
            assert_eq!(normal(same).unwrap(), same);
        }
        assert_eq!(normal("kv=TLS://A.b.:443/").unwrap(), "kv=tls://a.b");
        let wrong = "kv kv=80 k!=127.0.0.1:80 kv=ftp://a kv=http:// kv=tls://a/b kv=http://a:0 \
                     kv=https://a?cert=b kv=https://a?b=c kv=tls://a?acme-root=b kv=http://a/../b \
                     kv=http://a.*.b kv=http://a.opus?dns=on kv=http://a?with=b \
                     kv=http://a?redirect-from=a kv=http://a?trusted-proxy=b kv=tls://a?port= \
                     kv=tls://a?port=65536 kv=http://a?public=no kv=http://a?login=on \
                     kv=https://a?login=off kv=https://a?login=on&public=on kv=tls://a?login=on \
                     kv=https://*.a?login=on kv=127.0.0.1:80?login=on";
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
