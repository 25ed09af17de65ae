//! The entries that share ports, each with a host name.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_apps::PeerName;
use opus_config::{Block, Gate, GateAccess, GateScheme};
use opus_core::NodeId;
use opus_tls::{AcmeOptions, Certificate, SharedChallenge};
use opus_transport::task::lock;
use tokio::{sync::watch, time::Instant};

use super::upstream::Upstream;

/// Time for which a failed request is reported, unless a later one succeeds.
const UNSERVED_TIME: Duration = Duration::from_secs(60);
/// Time for which it sends visitors to other gateways. Without visitors, no request can succeed.
const UNHEALTHY_TIME: Duration = Duration::from_secs(5);

/// The current entries of all shared ports.
pub type VirtualHosts = watch::Receiver<Vec<Arc<VirtualHost>>>;

/// One name of an `http`, `https` or `tls` entry.
pub struct VirtualHost {
    pub gate: Arc<Gate>,
    /// The entry's host, or one that redirects to it.
    pub name: String,
    pub certificate: Option<Certificate>,
    /// The options with which that was made. They may be those of another entry for the name.
    pub tls_options: BTreeMap<String, String>,
    pub upstream: Upstream,
    /// The other gateways of the name.
    pub(super) peers: Vec<NodeId>,
    pub(super) has_login: bool,
    proxies: Vec<Block>,
    /// The time and the cause if the latest request has found no replica.
    pub(super) unserved: Mutex<Option<(Instant, String)>>,
}

impl VirtualHost {
    /// An entry without a certificate.
    pub fn new(gate: Gate, name: &str, upstream: Upstream) -> Self {
        Self {
            name: name.to_owned(),
            certificate: None,
            tls_options: BTreeMap::new(),
            upstream,
            peers: gate
                .list("with")
                .flat_map(str::parse)
                .map(|PeerName(node)| node)
                .collect(),
            has_login: gate.access() == GateAccess::Login,
            proxies: gate.list("trusted-proxy").flat_map(str::parse).collect(),
            unserved: Mutex::default(),
            gate: Arc::new(gate),
        }
    }

    /// Errors: the files or the options for ACME are unusable.
    pub fn new_certificate(&self, data_dir: &Path) -> Result<Certificate, String> {
        let option = |name| self.tls_options.get(name).cloned();
        let path = |name| option(name).map(Into::into);
        if let Some((chain, key)) = path("cert").zip(path("cert-key")) {
            return Certificate::from_files(&self.name, chain, key);
        }

        let options = AcmeOptions {
            contact: option("acme-contact"),
            cache: path("acme-cache"),
            directory: option("acme-directory"),
            root: path("acme-root"),
        };
        let certificate = Certificate::from_acme(&self.name, options, data_dir.join("acme"))
            .map_err(|error| error.to_string())?;
        // Its first order must wait for the peers too.
        certificate.share_challenge((!self.peers.is_empty()).then(SharedChallenge::default));
        Ok(certificate)
    }

    /// The reason why recent visitors were not served.
    pub fn failure(&self) -> Option<String> {
        let (at, cause) = lock(&self.unserved).clone()?;
        (at.elapsed() < UNSERVED_TIME).then(|| format!("visitors get 503: {cause}"))
    }

    pub(super) fn can_serve(&self) -> bool {
        let has_just_failed = lock(&self.unserved)
            .as_ref()
            .is_some_and(|(at, _)| at.elapsed() < UNHEALTHY_TIME);
        self.upstream.has_source(has_just_failed)
            && self
                .certificate
                .as_ref()
                .is_none_or(|certificate| certificate.problem().is_none())
    }

    pub(super) fn is_alias(&self) -> bool {
        self.name != self.gate.url.host
    }

    pub(super) fn trusts(&self, proxy: IpAddr) -> bool {
        self.proxies.iter().any(|block| block.contains(proxy))
    }

    /// Whether it serves the visitors of `name` at `port`, with or without TLS.
    pub(super) fn serves(&self, name: &str, port: u16, is_tls: bool) -> bool {
        let url = &self.gate.url;
        url.listen.port() == port
            && is_tls == (url.scheme != GateScheme::Http)
            && covers_host(&self.name, name)
    }

    /// Whether a request could not tell it from the entry `gate` for `name`.
    pub fn collides_with(&self, gate: &Gate, name: &str) -> bool {
        let (own, other) = (&self.gate.url, &gate.url);
        self.name == name
            && self.serves(name, other.listen.port(), other.scheme != GateScheme::Http)
            && (own.path == other.path || own.scheme != other.scheme)
    }

    /// Of the entries that match, the highest serves: an exact name, and then the longest path.
    pub(super) fn rank(&self) -> (bool, usize) {
        (!self.name.starts_with('*'), self.gate.url.path.len())
    }
}

/// A wildcard stands for one label, as in certificates.
pub fn covers_host(pattern: &str, name: &str) -> bool {
    let name = name.trim_end_matches('.');
    match pattern.strip_prefix("*.") {
        Some(domain) => name
            .split_once('.')
            .is_some_and(|(label, rest)| !label.is_empty() && rest.eq_ignore_ascii_case(domain)),
        None => pattern.eq_ignore_ascii_case(name),
    }
}

/// The server gets the path unchanged, so it must be below `prefix` however the server reads it.
pub(super) fn covers_path(prefix: &str, path: &str) -> bool {
    let Some(prefix) = prefix.strip_prefix('/') else {
        return true;
    };
    let is_below = |path: &str| {
        path.strip_prefix(prefix)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let climbs = || {
        percent_encoding::percent_decode_str(path)
            .decode_utf8_lossy()
            .split(['/', '\\', ';'])
            .any(|segment| segment == "..")
    };
    path.strip_prefix('/').is_some_and(is_below) && !climbs()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_covers_exactly_one_label() {
        let names = ["X.a.Test.", "a.test", "x.y.a.test", "xa.test", ".a.test"];
        assert_eq!(
            names.map(|name| covers_host("*.a.test", name)),
            [true, false, false, false, false]
        );
    }

    #[test]
    fn prefix_covers_whole_segments_that_stay_below_it() {
        for path in ["/api", "/api/", "/api/a..b"] {
            assert!(covers_path("/api", path), "{path}");
        }
        for path in [
            "/",
            "/apiary",
            "/API",
            "/api/../x",
            "/api/%2e%2e%2fx",
            "/api/..;/x",
            "/x/../api",
        ] {
            assert!(
                !covers_path("/api", path) && covers_path("", path),
                "{path}"
            );
        }
    }
}
