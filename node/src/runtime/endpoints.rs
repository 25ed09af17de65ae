//! Services of which nobody else tells this node where they are: it asks Kademlia, where their
//! replicas have written it.
//!
//! Usually the root of a service says who serves ([`opus_site::routes`]). A node does not hear it
//! while the root is out of its reach, or where it does not know the service: its spec may be on
//! its way, or one too many. Records may be false or old, so nobody is sent to a replica from one
//! before its program has taken a connection ([`crate::tunnel`]); and that holds for
//! [`BELIEVED`].

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use ed25519_dalek::SigningKey;
use libp2p::{
    PeerId,
    kad::{GetRecordOk, QueryId, QueryResult, Record, RecordKey},
};
use opus_core::{Contact, NodeId, OverlayId, Time};
use opus_site::routes::Port;
use tokio::sync::mpsc;

use super::{
    ctx::Ctx,
    records,
    routes::{Followed, Routes},
};
use crate::net::endpoint::{self, Endpoint, LIFE_S, Signed};

/// A replica writes its endpoint again after this time: three times while it holds.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(300);
/// The first time it does so earlier, since a young node knows few who keep records.
const REPUBLISH_FIRST: Duration = Duration::from_secs(10);
/// Endpoints of one look that are tried: it ends then.
const CANDIDATES_MAX: usize = 8;
/// Endpoints that wait until they are tried. Overflow: looked for again later.
const QUEUE_MAX: usize = 64;

/// An endpoint of a service, which nobody has tried yet.
#[derive(Debug)]
pub struct Sought {
    /// For whose clients.
    pub service: Arc<Followed>,
    /// As a record has it.
    pub endpoint: Endpoint,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Endpoints {
    signer: SigningKey,
    /// When the endpoint of each replica of this node is written next, and after which wait.
    due: BTreeMap<OverlayId, (Time, Duration)>,
    /// What is looked for: one at a time for each service that is followed.
    searches: Vec<EndpointSearch>,
    sought: mpsc::Sender<Sought>,
    receiver: Option<mpsc::Receiver<Sought>>,
}

impl Endpoints {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        let (sought, receiver) = mpsc::channel(QUEUE_MAX);
        Self {
            signer: SigningKey::from_bytes(secret),
            due: BTreeMap::new(),
            searches: Vec::new(),
            sought,
            receiver: Some(receiver),
        }
    }

    pub(super) fn sought(&mut self) -> Option<mpsc::Receiver<Sought>> {
        self.receiver.take()
    }

    /// Writes where our replicas are, and looks for those of services that nobody tells us of.
    pub(super) fn poll(
        &mut self,
        ctx: &mut Ctx,
        serving: BTreeMap<OverlayId, Vec<Port>>,
        routes: &mut Routes,
    ) {
        if ctx.swarm.behaviour().reach.kad.as_ref().is_none() {
            return;
        }
        let now = ctx.now();
        self.due.retain(|app, _| serving.contains_key(app));
        for (app, ports) in serving {
            let (at, wait) = self.due.entry(app).or_insert((now, REPUBLISH_FIRST));
            if *at <= now {
                (*at, *wait) = (now + *wait, (*wait * 3).min(REPUBLISH_INTERVAL));
                self.write_endpoint(ctx, app, ports);
            }
        }
        let searches = &self.searches;
        let is_searching = |service| searches.iter().any(|search| search.service == service);
        for service in routes.poll_fallbacks(ctx, now, is_searching) {
            self.start_search(ctx, service);
        }
    }

    /// Has the endpoints of our replicas written again soon: those in Kademlia expire by another
    /// clock.
    pub(super) fn renew(&mut self) {
        self.due.clear();
    }

    /// A lookup goes on, or is over; perhaps one of endpoints.
    pub(super) fn on_search_step(
        &mut self,
        ctx: &mut Ctx,
        routes: &Routes,
        query: QueryId,
        result: &QueryResult,
        last: bool,
    ) {
        let searches = &mut self.searches;
        let Some(at) = searches.iter().position(|search| search.query == query) else {
            return;
        };
        let mut search = searches.swap_remove(at);
        if let QueryResult::GetRecord(Ok(GetRecordOk::FoundRecord(found))) = result {
            self.try_endpoints(ctx, routes, &mut search, &found.record);
        }
        if last {
            return;
        }
        if search.found.len() >= CANDIDATES_MAX
            && let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut()
            && let Some(mut query) = kad.query_mut(&query)
        {
            query.finish();
        }
        self.searches.push(search);
    }

    fn write_endpoint(&self, ctx: &mut Ctx, service: OverlayId, ports: Vec<Port>) {
        let endpoint = Endpoint {
            contact: Contact {
                id: ctx.me,
                hint: ctx.hint.clone(),
            },
            ports,
            until_s: ctx.now_s() + LIFE_S,
        };
        let network = &ctx.options.network;
        let signed = Signed::new(network, service, endpoint, &self.signer);
        publish_endpoint(ctx, service, signed);
    }

    fn start_search(&mut self, ctx: &mut Ctx, service: OverlayId) {
        let key = RecordKey::new(&endpoint::key_of(&ctx.options.network, service));
        if let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut() {
            self.searches.push(EndpointSearch {
                query: kad.get_record(key),
                service,
                found: Vec::new(),
            });
        }
    }

    /// Those that this search has not found before are tried.
    fn try_endpoints(
        &self,
        ctx: &Ctx,
        routes: &Routes,
        search: &mut EndpointSearch,
        record: &Record,
    ) {
        let network = &ctx.options.network;
        let read = endpoint::read(network, record.key.as_ref(), &record.value);
        let read = read.filter(|(service, _)| *service == search.service);
        let Some((service, (_, signed))) = routes.followed(search.service).zip(read) else {
            return;
        };
        let now_s = ctx.now_s();
        for signed in signed {
            if search.found.len() >= CANDIDATES_MAX || search.found.contains(&signed.node()) {
                continue;
            }
            if let Some(endpoint) = signed.verify(network, search.service, now_s) {
                search.found.push(signed.node());
                let service = Arc::clone(&service);
                // Overflow as written at the constant; and in a lab nobody tries them.
                drop(self.sought.try_send(Sought { service, endpoint }));
            }
        }
    }
}

#[derive(Debug)]
struct EndpointSearch {
    query: QueryId,
    service: OverlayId,
    /// Whose endpoints it found.
    found: Vec<NodeId>,
}

/// Another node wants us to keep a record: whether it has an endpoint of its own in it, which
/// is kept then. For others nobody speaks.
pub(super) fn on_record_offered(ctx: &mut Ctx, from: PeerId, offered: &Record) -> bool {
    let (network, key) = (&ctx.options.network, offered.key.as_ref());
    let Some((service, endpoints)) = endpoint::read(network, key, &offered.value) else {
        return false;
    };
    let now_s = ctx.now_s();
    let from = opus_swarm::node_id(&from);
    let mut endpoints = endpoints.into_iter();
    let own = endpoints.find(|signed| Some(signed.node()) == from);
    let own = own.filter(|signed| signed.verify(network, service, now_s).is_some());
    own.is_some_and(|own| {
        let known = stored_endpoints(ctx, key);
        let value = endpoint::value_of(service, endpoint::joined(own, known, now_s));
        records::write(ctx, key, value, offered.expires, false)
    })
}

/// Our own endpoint goes to the nodes nearest to its key, and stands beside those of others
/// that we keep.
fn publish_endpoint(ctx: &mut Ctx, service: OverlayId, own: Signed) {
    let key = endpoint::key_of(&ctx.options.network, service);
    let known = stored_endpoints(ctx, &key);
    let value = endpoint::value_of(service, vec![own.clone()]);
    records::write(ctx, &key, value, None, true);
    let value = endpoint::value_of(service, endpoint::joined(own, known, ctx.now_s()));
    records::write(ctx, &key, value, None, false);
}

fn stored_endpoints(ctx: &mut Ctx, key: &[u8]) -> Vec<Signed> {
    let known = records::read(ctx, key).unwrap_or_default();
    let known = endpoint::read(&ctx.options.network, key, &known);
    known.map_or_else(Vec::new, |(_, known)| known)
}
