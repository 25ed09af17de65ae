//! The entries that share ports, each with a host name.

use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::{Gate, GateScheme};
use opus_runtime::tunnel::Tunnels;
use opus_tls::{AcmeOptions, Certificate};
use opus_transport::task::lock;
use tokio::{sync::watch, time::Instant};

use super::{site::VerifiedSite, upstream::Upstream};

/// Time for which a failed request is reported, unless a later one succeeds.
const UNSERVED_TIME: Duration = Duration::from_secs(60);

/// The current entries of all shared ports.
pub(crate) type VirtualHosts = watch::Receiver<Vec<Arc<VirtualHost>>>;

/// An `http`, `https` or `tls` entry.
pub(crate) struct VirtualHost {
    pub(crate) gate: Arc<Gate>,
    pub(crate) certificate: Option<Certificate>,
    pub(crate) upstream: Arc<Upstream>,
    pub(super) site: VerifiedSite,
    /// The time and the cause if the latest request has found no replica.
    pub(super) unserved: Mutex<Option<(Instant, String)>>,
}

impl VirtualHost {
    /// Errors: the certificate or the options for ACME are unusable.
    pub(crate) fn new(gate: Gate, tunnels: Tunnels, data_dir: &Path) -> Result<Self, String> {
        let is_https = gate.url.scheme == GateScheme::Https;
        Ok(Self {
            certificate: is_https.then(|| certificate(&gate, data_dir)).transpose()?,
            upstream: Arc::new(Upstream::new(gate.app.clone(), tunnels)),
            site: VerifiedSite::new(),
            unserved: Mutex::default(),
            gate: Arc::new(gate),
        })
    }

    /// The reason why recent visitors were not served.
    pub(crate) fn failure(&self) -> Option<String> {
        let (at, cause) = lock(&self.unserved).clone()?;
        (at.elapsed() < UNSERVED_TIME).then(|| format!("visitors get 503: {cause}"))
    }

    /// Whether it serves the visitors of `name` at `port`, with or without TLS.
    pub(crate) fn serves(&self, name: &str, port: u16, is_tls: bool) -> bool {
        let url = &self.gate.url;
        url.listen.port() == port
            && is_tls == (url.scheme != GateScheme::Http)
            && url.host.eq_ignore_ascii_case(name.trim_end_matches('.'))
    }
}

fn certificate(gate: &Gate, data_dir: &Path) -> Result<Certificate, String> {
    let host = &gate.url.host;
    let path = |name| gate.options.get(name).map(Into::into);
    if let Some((chain, key)) = path("cert").zip(path("cert-key")) {
        return Certificate::from_files(host, chain, key);
    }
    let options = AcmeOptions {
        contact: gate.options.get("acme-contact").cloned(),
        cache: path("acme-cache"),
        directory: gate.options.get("acme-directory").cloned(),
        root: path("acme-root"),
    };
    Certificate::from_acme(host, options, data_dir.join("acme")).map_err(|it| it.to_string())
}
