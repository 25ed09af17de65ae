//! The replicas and the clients of the service, and the slots that the clients need.

use opus_chaos::{App, Breach, Observation, Plan};
use opus_core::{OverlayId, Rng};
use opus_site::routes::{
    Exposure, Failover, NewReplica, Offer, Port, SilentNodes, Target, Unreached, latency_ms, weigh,
};

use super::network::WholeNetwork;
use crate::driver::id_of;

/// Lookups per second that need one slot, by the estimate of a root without reports from replicas.
const LOOKUPS_PER_SLOT: u64 = 70;
/// A node reports a change of its demand only if it exceeds this percentage.
const DEMAND_ERROR_PERCENT: u64 = 5;
const PORT: u16 = 80;

/// The clients. At each of their nodes, one request at a time stands for all lookups.
#[derive(Debug)]
pub(super) struct ServiceClients {
    clients: Vec<ServiceClient>,
    rng: Rng,
    /// Lookups per second at each node with a client.
    lookups: u64,
    pub(super) longest_wait_ticks: u64,
}

#[derive(Debug, Default)]
struct ServiceClient {
    node: usize,
    request: Option<Failover>,
    silent: SilentNodes,
    /// Ticks since a request was last served.
    wait_ticks: u64,
}

impl ServiceClients {
    pub(super) fn new(plan: &Plan, rng: Rng) -> Self {
        let client = |&node: &usize| ServiceClient {
            node,
            ..ServiceClient::default()
        };
        Self {
            clients: plan.clients.iter().map(client).collect(),
            rng,
            lookups: 3 * LOOKUPS_PER_SLOT,
            longest_wait_ticks: 0,
        }
    }

    /// Starts a client at a node that has none.
    pub(super) fn add(&mut self, plan: &Plan) {
        let is_free = |&node: &usize| self.clients.iter().all(|it| it.node != node);
        if let Some(node) = (0..plan.nodes.len()).rfind(is_free) {
            self.clients.push(ServiceClient {
                node,
                ..ServiceClient::default()
            });
        }
    }

    pub(super) const fn halve_demand(&mut self) {
        self.lookups /= 2;
    }

    /// Counts the lookups of one tick, and continues the requests.
    pub(super) fn tick(&mut self, network: &mut WholeNetwork<'_>, ticks_per_s: u64) {
        let name = network.name(App::Service);
        let lookups = self.lookups / ticks_per_s;
        for client in &mut self.clients {
            if network.active(client.node).is_none() {
                client.request = None;
                continue;
            }
            network.driver.mutate(client.node, |host, now| {
                host.wired(now, |wiring, machines| {
                    // Until the spec arrives, the request finds no replica.
                    if let Ok((_, service)) = wiring.subscribe(machines, &name, false) {
                        wiring.subscriptions.count(service, lookups);
                    }
                });
            });
            client.wait_ticks += 1;
            if let Some(is_served) = client.poll(network, &mut self.rng) {
                let node = client.node;
                network.record(Observation::Request { node, is_served });
            }
            self.longest_wait_ticks = self.longest_wait_ticks.max(client.wait_ticks);
        }
    }

    /// Checks that the service leases its demand. Each cell with clients may round its part up.
    pub(super) fn check_slots(&self, network: &WholeNetwork<'_>) -> Option<Breach> {
        let (driver, clients) = (&network.driver, self.clients.len() as u64);
        let tenants = driver.hosts().flat_map(|(_, host)| host.trader().tenants());
        let own = tenants.filter(|(bidder, _)| bidder.app == network.overlay(App::Service));
        let leased: u64 = own.map(|(_, slots)| u64::from(slots)).sum();
        let slots = |percent| clients * self.lookups * percent / (100 * LOOKUPS_PER_SLOT);
        let due = slots(100 - DEMAND_ERROR_PERCENT)..=slots(100 + DEMAND_ERROR_PERCENT) + clients;
        let evidence = format!("{leased} slots are leased, not {due:?}");
        (!due.contains(&leased)).then(|| Breach::new("slots", driver.now(), 0, evidence))
    }
}

impl ServiceClient {
    /// Continues or starts a request. Returns whether it was served, once it ends.
    fn poll(&mut self, network: &mut WholeNetwork<'_>, rng: &mut Rng) -> Option<bool> {
        let now = network.driver.local_time(self.node);
        let service = network.overlay(App::Service);
        let fresh = || Failover::new(now, id_of(self.node));
        let mut request = self.request.take().unwrap_or_else(fresh);
        let host = network.active(self.node)?;
        let replicas = host.wiring().subscriptions.replicas(service).to_vec();
        let place = Some(host.probe().coordinate().into());
        let weights = weigh(&replicas, place, latency_ms(host.site(), service));
        loop {
            let id = match request.poll(now, &replicas, &weights, &self.silent, rng) {
                Ok(Some(replica)) => replica.contact.id,
                Ok(None) => break,
                Err(_) => return Some(false),
            };
            match attempt(network, self.node, id.index() as usize) {
                Some(Ok(())) => {
                    request.on_accepted(now, id, &mut self.silent);
                    self.wait_ticks = 0;
                    return Some(true);
                }
                Some(Err(why)) => request.on_refused(now, id, why),
                None => {}
            }
        }
        self.request = Some(request);
        None
    }
}

/// Makes the attached program `att` a replica of `overlay`.
pub(super) fn add_replica(
    network: &mut WholeNetwork<'_>,
    node: usize,
    overlay: OverlayId,
    att: u32,
) {
    let port = Port::from(u32::from(PORT));
    let replica = NewReplica {
        overlay,
        att,
        ports: vec![(port, PORT)],
        exposure: Exposure::Untested(vec![port]),
        leased: false,
        offer: Offer::default(),
    };
    network.driver.mutate(node, |host, now| {
        host.wired(now, |wiring, _| wiring.replicas.insert(replica));
    });
}

/// The reply of the node `to` to a client at `from`, or `None` if no reply arrives.
fn attempt(
    network: &mut WholeNetwork<'_>,
    from: usize,
    to: usize,
) -> Option<Result<(), Unreached>> {
    network.active(to)?;
    let target = Target::first_of(network.overlay(App::Service));
    let driver = &mut network.driver;
    let needs_circuit = driver.is_hidden(from) && driver.is_hidden(to);
    if from != to && (needs_circuit || driver.is_cut(from, to)) {
        return None;
    }
    driver.mutate(to, |host, now| {
        let choice = host.wired(now, |wiring, _| {
            wiring.replicas.choose(now, target, &[], |_| 0)
        });
        choice.map(|_| ())
    })
}
