//! Service discovery through Kademlia, where each replica publishes its endpoint.
//!
//! [`opus_site::routes`] decides when to publish and to search, and how long a replica is used
//! after its program has accepted a connection ([`crate::tunnel`]).

use std::sync::Arc;

use ed25519_dalek::SigningKey;
use libp2p::{
    PeerId,
    kad::{GetRecordOk, QueryId, QueryResult, Record, RecordKey},
};
use opus_core::{Contact, NodeId, OverlayId};
use opus_site::routes::{Port, Replica, Serving};
use opus_stack::wiring::Wiring;
use opus_transport::net::endpoint::{self, Endpoint, LIFE_S, Signed};
use tokio::sync::mpsc;

use super::{
    ctx::RuntimeCtx,
    records,
    routes::{Routes, Subscription},
};

/// A search ends after this many endpoints.
const CANDIDATES_MAX: usize = 8;
/// Maximum number of endpoints waiting to be tried. Overflow: a later search finds them again.
const QUEUE_MAX: usize = 64;

/// A service endpoint that has not been tried yet.
#[derive(Debug)]
pub struct EndpointCandidate {
    /// The service.
    pub service: Arc<Subscription>,
    /// The endpoint from the record.
    pub endpoint: Endpoint,
}

impl EndpointCandidate {
    /// The replica that the endpoint describes.
    pub fn replica(&self) -> Replica {
        replica_of(self.endpoint.clone())
    }
}

pub(super) fn replica_of(endpoint: Endpoint) -> Replica {
    let serving = Serving {
        ports: endpoint.ports,
        slots: 1,
        ..Serving::default()
    };
    Replica::new(endpoint.contact, None, &serving)
}

/// Publishes the endpoints of local replicas, and searches for remote endpoints.
#[derive(Debug)]
pub(super) struct Endpoints {
    signer: SigningKey,
    /// Searches in progress; at most one per subscribed service.
    searches: Vec<EndpointSearch>,
    candidates: mpsc::Sender<EndpointCandidate>,
    receiver: Option<mpsc::Receiver<EndpointCandidate>>,
}

impl Endpoints {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        let (candidates, receiver) = mpsc::channel(QUEUE_MAX);
        Self {
            signer: SigningKey::from_bytes(secret),
            searches: Vec::new(),
            candidates,
            receiver: Some(receiver),
        }
    }

    pub(super) fn take_candidates(&mut self) -> Option<mpsc::Receiver<EndpointCandidate>> {
        self.receiver.take()
    }

    /// Publishes the endpoints that are due, and searches for services without announced replicas.
    pub(super) fn poll(&mut self, ctx: &mut RuntimeCtx, wiring: &mut Wiring) {
        if ctx.swarm.behaviour().reach.kad.as_ref().is_none() {
            return;
        }
        let now = ctx.now();
        for (service, mut ports) in wiring.replicas.poll_records(now) {
            // A node may hold hundreds of sites, and each record costs a lookup.
            if ctx.site().is_site(service) {
                continue;
            }
            if ctx.site().is_private(service) {
                ports.clear();
            }
            self.write_endpoint(ctx, service, ports);
        }
        let searches = &self.searches;
        let is_searching = |service| searches.iter().any(|search| search.service == service);
        for service in wiring
            .subscriptions
            .poll_fallback(now, ctx.site(), is_searching)
        {
            self.start_search(ctx, service);
        }
    }

    /// Handles one step of a Kademlia lookup, if it is a search for endpoints.
    pub(super) fn on_search_step(
        &mut self,
        ctx: &mut RuntimeCtx,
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

    fn write_endpoint(&self, ctx: &mut RuntimeCtx, service: OverlayId, ports: Vec<Port>) {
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

    fn start_search(&mut self, ctx: &mut RuntimeCtx, service: OverlayId) {
        let key = RecordKey::new(&endpoint::key_of(&ctx.options.network, service));
        if let Some(kad) = ctx.swarm.behaviour_mut().reach.kad.as_mut() {
            self.searches.push(EndpointSearch {
                query: kad.get_record(key),
                service,
                found: Vec::new(),
            });
        }
    }

    /// Queues the endpoints that are new to this search, to be tried.
    fn try_endpoints(
        &self,
        ctx: &RuntimeCtx,
        routes: &Routes,
        search: &mut EndpointSearch,
        record: &Record,
    ) {
        let network = &ctx.options.network;
        let read = endpoint::read(network, record.key.as_ref(), &record.value);
        let read = read.filter(|(service, _)| *service == search.service);
        let Some((service, (_, signed))) = routes.subscription(search.service).zip(read) else {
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
                // Dropped if the queue is full. In the lab, the queue has no reader.
                drop(
                    self.candidates
                        .try_send(EndpointCandidate { service, endpoint }),
                );
            }
        }
    }
}

#[derive(Debug)]
struct EndpointSearch {
    query: QueryId,
    service: OverlayId,
    /// The nodes whose endpoints were found.
    found: Vec<NodeId>,
}

/// Stores the sender's own endpoint from its record, and returns whether it was stored. Endpoints
/// of third nodes are ignored.
pub(super) fn on_record_offered(ctx: &mut RuntimeCtx, from: PeerId, offered: &Record) -> bool {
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

/// Sends this node's endpoint to the nodes closest to its key, and merges it into the local record.
fn publish_endpoint(ctx: &mut RuntimeCtx, service: OverlayId, own: Signed) {
    let key = endpoint::key_of(&ctx.options.network, service);
    let known = stored_endpoints(ctx, &key);
    let value = endpoint::value_of(service, vec![own.clone()]);
    records::write(ctx, &key, value, None, true);
    let value = endpoint::value_of(service, endpoint::joined(own, known, ctx.now_s()));
    records::write(ctx, &key, value, None, false);
}

fn stored_endpoints(ctx: &mut RuntimeCtx, key: &[u8]) -> Vec<Signed> {
    let known = records::read(ctx, key).unwrap_or_default();
    let known = endpoint::read(&ctx.options.network, key, &known);
    known.map_or_else(Vec::new, |(_, known)| known)
}
