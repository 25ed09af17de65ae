//! The list of an event's other relays, with their URLs and health.
//!
//! The service `NAME-web` provides addresses, and each relay's `status.json` provides the rest.
//! Entries expire only while the service answers, so the list outlives the service's root and the
//! local node.

mod address;
mod contact;
mod report;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::{StreamExt, stream::FuturesUnordered};
use opus_ipc::{
    client::Client,
    message::{NodePeers, RouteResolve, route::NODES_MAX},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout},
};

use self::contact::STATUS_TIMEOUT;
pub(crate) use self::{
    address::{AGENT, Reach, base_of, http_client, ip_of, read_body},
    contact::{Contact, Peer, StatusReader, VIA},
    report::{RelayState, RelayStatus, SegmentCounts, StreamStatus, ViewerFacts, printable},
};
use crate::{failure::Failure, node::Event};

/// Maximum relays in the list. A node knows as many replicas of a service.
pub(crate) const RELAYS_MAX: usize = 16;
/// Time between two rounds of status requests.
const ROUND: Duration = Duration::from_secs(2);
/// Time between two lookups, which the node answers from its cache.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);
/// Time for a lookup. A call waits while the node is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Lookups without a relay after which it may give way to another one: 10 s.
const ABSENCES_REPLACE: u32 = 20;
/// Lookups without a relay after which it is forgotten: one minute.
const ABSENCES_MAX: u32 = 120;

/// The other relays.
#[derive(Clone, Debug, Default)]
pub(crate) struct Peers {
    /// The relays that have ever answered. Relays that are up come first.
    pub(crate) relays: Vec<Peer>,
    /// The narrowest reach among the peers of the local node. It limits the addresses that others
    /// can make this program use.
    pub(crate) reach: Reach,
    /// The widest reach among the peers of the local node.
    pub(crate) widest: Option<Reach>,
    /// Peer ids of the peers with that reach.
    pub(crate) outside: Vec<String>,
    /// Peer ids of the other nodes in the latest lookup, also of those without a usable address.
    pub(crate) nodes: Vec<String>,
    /// Whether a lookup and its status requests have ended, or the service seems to be empty.
    pub(crate) is_resolved: bool,
}

/// The relays that the service lists. A node behind a router may have no contact.
#[derive(Debug, Default)]
pub(crate) struct Replicas {
    pub(crate) nodes: Vec<String>,
    pub(crate) contacts: Vec<Contact>,
}

/// Maintains [`Peers`].
#[derive(Debug)]
pub(crate) struct Directory {
    client: Client,
    event: Event,
    reader: StatusReader,
    /// The port and the base URL of this program's own relay.
    own: Option<(u16, String)>,
    peers: watch::Sender<Arc<Peers>>,
}

/// The listed relays, by node and port.
#[derive(Debug, Default)]
struct Roster(BTreeMap<(String, u16), Listed>);

#[derive(Debug)]
struct Listed {
    contact: Contact,
    /// Lookups since the last one that returned the relay.
    absences: u32,
    /// When its status was last requested.
    asked: Option<Instant>,
    peer: Option<Peer>,
}

impl Directory {
    /// Returns an empty directory. Errors: the HTTP client cannot be created.
    pub(crate) fn new(client: Client, event: &Event) -> Result<Self, Failure> {
        Ok(Self {
            reader: StatusReader::new(event, client.welcome().node)?,
            client,
            event: event.clone(),
            own: None,
            peers: watch::Sender::default(),
        })
    }

    /// Omits the relay at `port` of the local node, whose base URL for viewers is `url`.
    pub(crate) fn without(mut self, port: u16, url: &str) -> Self {
        self.own = Some((port, url.to_owned()));
        self
    }

    /// A reader that shares this directory's connections.
    pub(crate) fn reader(&self) -> StatusReader {
        self.reader.clone()
    }

    /// Subscribes to the list.
    pub(crate) fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.peers.subscribe()
    }

    /// Keeps the list current.
    pub(crate) async fn run(&self) -> ! {
        let mut roster = Roster::default();
        let mut peers = Peers::default();
        // The node's first lookups fail until its subscription is answered.
        let patient_until = Instant::now() + LOOKUP_TIMEOUT;
        loop {
            let start = Instant::now();
            let found = timeout(LOOKUP_TIMEOUT, self.look_up()).await.ok().flatten();
            let is_resolved = found.is_some() || Instant::now() >= patient_until;
            if let Some(found) = found {
                roster.merge(found.contacts);
                peers.nodes = found.nodes;
            }
            let due = roster.take_due(start);
            if !due.is_empty() || peers.relays.is_empty() {
                drop(timeout(LOOKUP_INTERVAL, self.update_reach(&mut peers)).await);
            }
            let ask = async |contact| (self.reader.find(&contact, STATUS_TIMEOUT).await, contact);
            let mut answers: FuturesUnordered<_> = due.into_iter().map(ask).collect();
            while let Some((peer, contact)) = answers.next().await {
                roster.record(contact, peer);
                peers.relays = roster.peers();
                self.peers.send_replace(Arc::new(peers.clone()));
            }
            peers.relays = roster.peers();
            peers.is_resolved |= is_resolved;
            self.peers.send_replace(Arc::new(peers.clone()));
            sleep_until(start + LOOKUP_INTERVAL).await;
        }
    }

    async fn look_up(&self) -> Option<Replicas> {
        let Replicas {
            mut nodes,
            mut contacts,
        } = sample(&self.client, &self.event).await?;
        let node = self.client.welcome().node;
        nodes.retain(|it| *it != node);
        if let Some((port, url)) = &self.own {
            let is_own = |it: &Contact| it.port == *port || it.port == 0 && it.bases.contains(url);
            contacts.retain(|it| it.node != node || !is_own(it));
        }
        Some(Replicas { nodes, contacts })
    }

    /// Changes nothing while the node has no peers, as after its restart.
    async fn update_reach(&self, peers: &mut Peers) {
        let mut connected = self.client.call(&NodePeers {}).await.unwrap_or_default();
        let ips = || connected.iter().filter_map(|it| ip_of(&it.addr));
        let Some(narrowest) = ips().filter_map(Reach::of).min() else {
            return;
        };
        let own = if_addrs::get_if_addrs().unwrap_or_default();
        let distance = |ip| {
            let is_own = own.iter().any(|it| it.ip() == ip);
            is_own.then_some(Reach::Machine).or(Reach::of(ip))
        };
        peers.reach = narrowest;
        peers.widest = ips().filter_map(distance).max();
        connected.retain(|it| ip_of(&it.addr).and_then(distance) == peers.widest);
        peers.outside = connected.into_iter().map(|it| it.peer).collect();
    }
}

/// A random sample of the relays, or `None` if the node knows none.
pub(crate) async fn sample(client: &Client, event: &Event) -> Option<Replicas> {
    let mut params = RouteResolve::new(event.web());
    params.n = Some(NODES_MAX);
    let mut found = Replicas::default();
    for it in client.call(&params).await.ok()?.nodes {
        found.add(it.node, &it.at, it.url.as_deref(), &event.name);
    }
    Some(found)
}

impl Replicas {
    /// Adds one entry of the service; see [`Contact::all`].
    pub(crate) fn add(&mut self, node: String, at: &[String], url: Option<&str>, name: &str) {
        self.contacts.extend(Contact::all(&node, at, url, name));
        self.nodes.push(node);
    }
}

impl Roster {
    /// Adds the result of a lookup, and forgets the relays that have long been absent.
    fn merge(&mut self, contacts: Vec<Contact>) {
        self.0.retain(|_, listed| {
            listed.absences += 1;
            listed.absences <= ABSENCES_MAX
        });
        for contact in contacts {
            let key = (contact.node.clone(), contact.port);
            if let Some(listed) = self.0.get_mut(&key) {
                (listed.contact, listed.absences) = (contact, 0);
            } else if self.make_room() {
                let listed = Listed {
                    contact,
                    absences: 0,
                    asked: None,
                    peer: None,
                };
                self.0.insert(key, listed);
            }
        }
    }

    /// Returns the relays whose status is due. The base that answered last comes first.
    fn take_due(&mut self, now: Instant) -> Vec<Contact> {
        let mut due = Vec::new();
        for listed in self.0.values_mut() {
            // A relay that has just started offers its playlists within moments.
            let is_starting =
                listed.is_up() && listed.peer.iter().any(|it| !it.status.is_serving());
            let interval = if is_starting { LOOKUP_INTERVAL } else { ROUND };
            if listed.asked.is_none_or(|at| at + interval <= now) {
                listed.asked = Some(now);
                let mut contact = listed.contact.clone();
                let last = listed.peer.as_ref().map(|peer| &peer.base);
                contact.bases.sort_by_key(|base| Some(base) != last);
                due.push(contact);
            }
        }
        due
    }

    fn record(&mut self, contact: Contact, answer: Option<Peer>) {
        let Some(listed) = self.0.get_mut(&(contact.node, contact.port)) else {
            return;
        };
        match (answer, &mut listed.peer) {
            (Some(peer), known) => *known = Some(peer),
            (None, Some(known)) => known.is_up = false,
            (None, None) => {}
        }
    }

    /// One entry for each base, since a relay may return with another node.
    fn peers(&self) -> Vec<Peer> {
        let mut peers: Vec<Peer> = self.0.values().filter_map(|it| it.peer.clone()).collect();
        peers.sort_by(|a, b| (&a.base, !a.is_up).cmp(&(&b.base, !b.is_up)));
        peers.dedup_by(|a, b| a.base == b.base);
        peers.sort_by_key(|peer| !peer.is_up);
        peers
    }

    /// If the roster is full, removes a silent or absent relay. Returns whether it has room.
    fn make_room(&mut self) -> bool {
        if self.0.len() < RELAYS_MAX {
            return true;
        }
        let is_silent = |it: &Listed| it.asked.is_some() && !it.is_up();
        let is_spare = |it: &Listed| is_silent(it) || it.absences > ABSENCES_REPLACE;
        let spare = self.0.iter().filter(|(_, it)| is_spare(it));
        let worst = spare.max_by_key(|(_, it)| (is_silent(it), it.absences));
        let key = worst.map(|(key, _)| key.clone());
        key.is_some_and(|key| self.0.remove(&key).is_some())
    }
}

impl Listed {
    fn is_up(&self) -> bool {
        self.peer.as_ref().is_some_and(|peer| peer.is_up)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A public relay that is live at segment 100.
    pub(crate) fn peer(url: &str, load: f64) -> Peer {
        let status = RelayStatus {
            url: format!("{url}/hall1"),
            state: RelayState::Live,
            load,
            up: 4_000_000,
            stream: StreamStatus {
                newest: Some(100),
                segment_ms: 2_000,
                rate: 1_000_000,
                delay_ms: None,
            },
            ..RelayStatus::default()
        };
        Peer {
            base: url.to_owned(),
            url: url.to_owned(),
            reach: Reach::of_url(url).unwrap(),
            is_up: true,
            is_url_tested: true,
            status: Arc::new(status),
        }
    }

    fn contacts(ports: std::ops::Range<u16>) -> Vec<Contact> {
        let at: Vec<_> = ports.map(|port| format!("192.0.2.1:{port}")).collect();
        Contact::all("node", &at, None, "hall1")
    }

    /// Answers for all due relays, except at the port `dead`.
    fn round(roster: &mut Roster, now: Instant, dead: u16) {
        for contact in roster.take_due(now) {
            let answer = (contact.port != dead).then(|| peer(&contact.bases[0], 0.0));
            roster.record(contact, answer);
        }
    }

    #[test]
    fn relays_stay_without_lookups_and_expire_with_them() {
        let (mut roster, start) = (Roster::default(), Instant::now());
        roster.merge(contacts(1..4));
        round(&mut roster, start, 0);
        assert_eq!(roster.take_due(start + LOOKUP_INTERVAL), []);
        round(&mut roster, start + ROUND * 1_000, 1);
        let up: Vec<_> = roster.peers().iter().map(|it| it.is_up).collect();
        assert_eq!(up, [true, true, false]);
        for _ in 0..=ABSENCES_MAX {
            roster.merge(contacts(2..3));
        }
        assert_eq!(roster.peers(), [peer("http://192.0.2.1:2", 0.0)]);
    }

    #[test]
    fn full_roster_replaces_only_silent_relays() {
        let mut roster = Roster::default();
        roster.merge(contacts(1..40));
        round(&mut roster, Instant::now(), 7);
        roster.merge(contacts(50..60));
        let ports: Vec<_> = roster.0.keys().map(|(_, port)| *port).collect();
        assert_eq!(ports.len(), RELAYS_MAX);
        assert!(!ports.contains(&7) && ports.contains(&50) && !ports.contains(&51));
    }
}
