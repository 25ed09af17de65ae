//! The ways to reach one relay, and the request for its status.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use futures::{FutureExt, future::select_ok};

use super::{
    address::{Reach, base_of, client_within, read_body},
    report::RelayStatus,
};
use crate::{failure::Failure, node::Event};

/// Header or parameter of a status request: the base URL that it tests from outside, or [`INSIDE`].
pub(crate) const VIA: &str = "opus-via";
const INSIDE: &str = "inside";
/// Time for another relay to return its status.
pub(super) const STATUS_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The problem of a relay that answers, but not at its URL.
const WRONG_URL: &str = "a test of this URL failed, so viewers cannot reach it; check its --url";
/// Maximum addresses that are tried for one relay.
const ADDRESSES_MAX: usize = 4;
/// Maximum size of a status, bytes. A real one has about 600.
const STATUS_MAX: usize = 8 * 1024;

/// A relay that the service lists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Contact {
    /// Peer id of its node.
    pub(crate) node: String,
    /// Its port, which separates the relays of one node. 0 if it has only a URL.
    pub(crate) port: u16,
    /// Base URLs to try, never empty.
    pub(crate) bases: Vec<String>,
    /// The narrowest reach of its addresses. The node has checked these against its dial policy.
    reach: Reach,
}

/// A relay that has answered.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Peer {
    /// The base URL for this program's requests, such as `http://10.0.0.5:8080`.
    pub(crate) base: String,
    /// The base URL for viewers.
    pub(crate) url: String,
    /// The reach of `url`.
    pub(crate) reach: Reach,
    /// Whether it answered the latest request.
    pub(crate) is_up: bool,
    /// Whether it also answered at `url`.
    pub(crate) is_url_tested: bool,
    /// Its latest answer.
    pub(crate) status: Arc<RelayStatus>,
}

/// Reads the status of an event's relays.
#[derive(Clone, Debug)]
pub(crate) struct StatusReader {
    /// A client for each [`Reach`], created on first use.
    clients: Arc<[OnceLock<Option<reqwest::Client>>; 3]>,
    /// Peer id of the local node.
    node: String,
    event: Event,
}

impl Contact {
    /// The relays of one entry of the service: one for each TCP port in `at`.
    pub(crate) fn all(node: &str, at: &[String], url: Option<&str>, name: &str) -> Vec<Self> {
        let new = |port| Self {
            node: node.to_owned(),
            port,
            bases: Vec::new(),
            reach: Reach::Internet,
        };
        let mut ports = BTreeMap::new();
        for address in at.iter().filter_map(|it| it.parse::<SocketAddr>().ok()) {
            let Some(reach) = Reach::of(address.ip()) else {
                continue;
            };
            let port = address.port();
            let contact = ports.entry(port).or_insert_with(|| new(port));
            if contact.bases.len() < ADDRESSES_MAX {
                contact.bases.push(format!("http://{address}"));
                contact.reach = contact.reach.min(reach);
            }
        }
        // Nothing has checked the URL, so it must be public.
        let base = url.and_then(|url| base_of(url, name).ok());
        if let Some(base) = base.filter(|it| Reach::of_url(it) == Some(Reach::Internet))
            && ports.len() <= 1
        {
            let port = ports.keys().next().copied().unwrap_or(0);
            let contact = ports.entry(port).or_insert_with(|| new(port));
            contact.bases.push(base);
        }
        ports.into_values().collect()
    }

    /// Combines a status with the `base` that returned it. Viewers get the relay's own URL, unless
    /// that is invalid, or has a narrower reach than `base`.
    fn peer(&self, base: &str, status: RelayStatus, name: &str) -> Option<Peer> {
        let reach = Reach::of_url(base)?;
        // Many homes use the same private addresses.
        if reach == Reach::Network && status.node != self.node {
            return None;
        }
        let is_plausible = |url: &String| Reach::of_url(url) >= Some(reach);
        let url = base_of(&status.url, name).ok().filter(is_plausible);
        let url = url.unwrap_or_else(|| base.to_owned());
        let status = RelayStatus {
            node: self.node.clone(),
            url: format!("{url}/{name}"),
            ..status
        };
        Some(Peer {
            base: base.to_owned(),
            reach: Reach::of_url(&url)?,
            is_url_tested: url == base,
            url,
            is_up: true,
            status: Arc::new(status),
        })
    }
}

impl StatusReader {
    /// Errors: the HTTP client cannot be created.
    pub(crate) fn new(event: &Event, node: String) -> Result<Self, Failure> {
        let public = Some(client_within(Reach::Internet)?);
        Ok(Self {
            clients: Arc::new([OnceLock::new(), OnceLock::new(), public.into()]),
            node,
            event: event.clone(),
        })
    }

    /// Reads a relay's status, and then tests its URL for viewers. Each step may take `limit`.
    pub(crate) async fn find(&self, contact: &Contact, limit: Duration) -> Option<Peer> {
        let mut peer = self.first_answer(contact, limit).await?;
        if peer.is_url_tested {
            return Some(peer);
        }
        let is_outside = contact.node != self.node && Reach::of_url(&peer.base) >= Some(peer.reach);
        let via = if is_outside { &peer.url } else { INSIDE };
        // A proxy may drop the header, but players need it to pass the query.
        let url = format!("{}?{VIA}={via}", self.url(&peer.url));
        let answer = self.read(url, contact.reach, via, limit).await;
        let status = Arc::make_mut(&mut peer.status);
        if let Some((_, reach)) = answer.filter(|(it, _)| it.node == contact.node) {
            peer.is_url_tested = true;
            peer.reach = reach;
        } else if status.audience.reachable.is_none() && status.is_serving() {
            status.audience.reachable = Some(false);
            status.problems.push(WRONG_URL.to_owned());
        }
        Some(peer)
    }

    /// Returns the status that a viewer with `reach` gets at the base URL `url`.
    pub(crate) async fn visit(&self, url: &str, reach: Reach) -> Option<RelayStatus> {
        let answer = self.read(self.url(url), reach, INSIDE, STATUS_TIMEOUT);
        Some(answer.await?.0)
    }

    fn url(&self, base: &str) -> String {
        format!("{base}/{}/status.json", self.event.name)
    }

    /// Returns the first answer from any of a relay's bases within `limit`. The first base has a
    /// head start, so the others usually get no request.
    async fn first_answer(&self, contact: &Contact, limit: Duration) -> Option<Peer> {
        let is_outside = contact.node != self.node;
        let attempt = async |index: usize, base: &String| {
            let delay = if index == 0 {
                Duration::ZERO
            } else {
                limit / 4
            };
            tokio::time::sleep(delay).await;
            let limit = limit.saturating_sub(delay);
            let via = if is_outside { base } else { INSIDE };
            let status = self.read(self.url(base), Reach::Internet, via, limit).await;
            let peer = status.and_then(|(it, _)| contact.peer(base, it, &self.event.name));
            peer.ok_or(())
        };
        let mut attempts = Vec::new();
        for (index, base) in contact.bases.iter().enumerate() {
            attempts.push(attempt(index, base).boxed());
        }
        Some(select_ok(attempts).await.ok()?.0)
    }

    /// Returns the status at `url` and the reach of its address, if a relay of this event answers
    /// within `limit`. A host name must lead to an address that `allowed` includes.
    async fn read(
        &self,
        url: String,
        allowed: Reach,
        via: &str,
        limit: Duration,
    ) -> Option<(RelayStatus, Reach)> {
        let http = self.clients[allowed as usize].get_or_init(|| client_within(allowed).ok());
        let request = http.as_ref()?.get(url).header(VIA, via);
        let response = request.timeout(limit).send().await;
        let response = response.ok().filter(|it| it.status().is_success())?;
        let reach = Reach::of(response.remote_addr()?.ip());
        self.decode(response).await.zip(reach)
    }

    /// Returns the status in `response`, if it is of this event. The caller limits the time.
    pub(crate) async fn decode(&self, response: reqwest::Response) -> Option<RelayStatus> {
        let body = read_body(response, STATUS_MAX).await?;
        RelayStatus::decode(&body).filter(|it| it.app == self.event.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contacts(at: &[&str], url: Option<&str>) -> Vec<Contact> {
        let at: Vec<_> = at.iter().map(|&it| it.to_owned()).collect();
        Contact::all("node", &at, url, "hall1")
    }

    #[test]
    fn each_tcp_port_is_a_relay() {
        let at = ["10.0.0.1:1", "192.0.2.1:1", "10.0.0.1:2", "udp:10.0.0.1:3"];
        let bases: Vec<_> = contacts(&at, None).into_iter().map(|it| it.bases).collect();
        assert_eq!(bases[0], ["http://10.0.0.1:1", "http://192.0.2.1:1"]);
        assert_eq!(bases[1..], [["http://10.0.0.1:2"]]);
    }

    #[test]
    fn only_a_public_url_becomes_a_contact() {
        assert_eq!(contacts(&[], Some("http://127.0.0.1:631")), []);
        assert_eq!(contacts(&["169.254.1.1:80"], Some("http://10.0.0.1")), []);
        let public = contacts(&[], Some("https://example.org/hall1"));
        assert_eq!(public[0].bases, ["https://example.org"]);
    }

    #[test]
    fn public_relay_cannot_send_viewers_to_local_addresses() {
        let contact = &contacts(&["192.0.2.1:80"], None)[0];
        for (claimed, expected) in [
            ("https://example.org/hall1", "https://example.org"),
            ("http://192.168.0.1/hall1", "http://192.0.2.1:80"),
            ("javascript:alert(1)", "http://192.0.2.1:80"),
        ] {
            let status = RelayStatus {
                url: claimed.to_owned(),
                ..RelayStatus::default()
            };
            let peer = contact.peer(&contact.bases[0], status, "hall1").unwrap();
            assert_eq!(peer.url, expected);
            assert_eq!(peer.status.url, format!("{expected}/hall1"));
        }
    }
}
