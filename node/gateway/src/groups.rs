//! Connects each [`GatewayGroup`] with its peers, its certificate and this node's health.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_core::NodeId;
use opus_runtime::{gateway_reports, tunnel::Tunnels};
use opus_site::gateways::{
    ADDRESSES_MAX, GatewayGroup, GatewayHealth, GatewayReport, GatewayState, NAMES_MAX,
    REPORT_INTERVAL, spare_upload,
};
use opus_swarm::meter::Direction;
use opus_tls::SharedChallenge;
use opus_transport::task::{lock, spawn};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::host::{VirtualHost, VirtualHosts};

/// Interval at which a changed state is noticed.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The groups of this node's entries with `--dns` or `--with`. Cheap to clone.
#[derive(Clone, Debug)]
pub struct GatewayGroups {
    tunnels: Tunnels,
    table: Arc<Mutex<GroupTable>>,
}

/// The records of a delegated name, for one query.
pub struct GatewayZone {
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) servers: Vec<(NodeId, Vec<IpAddr>)>,
}

#[derive(Debug, Default)]
struct GroupTable {
    by_name: BTreeMap<String, NamedGroup>,
    is_leaving: bool,
}

#[derive(Debug)]
struct NamedGroup {
    group: GatewayGroup,
    has_dns: bool,
}

/// The state of each name that a peer shares.
type NamedStates = Vec<(String, GatewayState)>;

/// The last report to one peer.
struct SentReport {
    at: Instant,
    states: NamedStates,
    task: JoinHandle<()>,
}

/// This node's health, and the bytes that it had uploaded by then.
struct HealthSample {
    at: Instant,
    uploaded: u64,
    health: GatewayHealth,
}

impl GatewayGroups {
    pub fn new(tunnels: Tunnels) -> Self {
        Self {
            tunnels,
            table: Arc::default(),
        }
    }

    /// Follows `hosts` until dropped.
    pub async fn run(self, hosts: VirtualHosts) {
        let handle = self.tunnels.handle();
        let is_named = |peer| {
            lock(&self.table)
                .by_name
                .values()
                .flat_map(|named| named.group.peers())
                .any(|named| named == peer)
        };
        let on_report = |peer, GatewayReport(states)| {
            for (name, state) in states {
                if let Some(named) = lock(&self.table).by_name.get_mut(&name) {
                    named.group.on_state(handle.clock().now(), peer, state);
                }
            }
        };
        tokio::join!(
            gateway_reports::receive(handle, is_named, on_report),
            self.report(hosts)
        );
    }

    /// Resolvers choose the `id` of a query at random.
    pub(crate) fn zone(&self, name: &str, id: u16) -> Option<GatewayZone> {
        let table = lock(&self.table);
        let group = &table.by_name.get(name).filter(|named| named.has_dns)?.group;
        let random =
            u64::from_le_bytes(blake3::hash(&id.to_le_bytes()).as_bytes().as_chunks().0[0]);
        Some(GatewayZone {
            addresses: group
                .answer(self.tunnels.handle().clock().now(), random)
                .to_vec(),
            servers: group
                .servers()
                .map(|(node, ips)| (node, ips.to_vec()))
                .collect(),
        })
    }

    pub fn silent_peer(&self, name: &str) -> Option<NodeId> {
        lock(&self.table)
            .by_name
            .get(name)?
            .group
            .silent_peer(self.tunnels.handle().clock().now())
    }

    /// Sends further visitors to the peers. Returns whether any takes them.
    pub fn leave(&self) -> bool {
        let now = self.tunnels.handle().clock().now();
        let mut table = lock(&self.table);
        table.is_leaving = true;
        table
            .by_name
            .values()
            .any(|named| named.has_dns && named.group.has_successor(now))
    }

    async fn report(&self, mut hosts: VirtualHosts) -> Option<()> {
        let mut sent: BTreeMap<NodeId, SentReport> = BTreeMap::new();
        let mut sample = self.sample(None).await?;
        loop {
            if sample.at.elapsed() >= REPORT_INTERVAL {
                sample = self.sample(Some(&sample)).await?;
            }
            let reports = self.update(&hosts.borrow_and_update(), &sample.health);
            sent.retain(|peer, _| reports.contains_key(peer));

            for (peer, states) in reports {
                let is_due = |last: &SentReport| {
                    last.task.is_finished()
                        && (last.states != states || last.at.elapsed() >= REPORT_INTERVAL)
                };
                if sent.get(&peer).is_none_or(is_due) {
                    sent.insert(peer, self.send(peer, states));
                }
            }

            if lock(&self.table).by_name.is_empty() {
                hosts.changed().await.ok()?;
            } else {
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    fn send(&self, peer: NodeId, states: NamedStates) -> SentReport {
        let handle = self.tunnels.handle().clone();
        let reports: Vec<_> = states
            .chunks(NAMES_MAX)
            .map(|states| GatewayReport(states.to_vec()))
            .collect();
        let task = spawn(async move {
            for report in reports {
                gateway_reports::send(&handle, peer, report).await;
            }
        });
        SentReport {
            at: Instant::now(),
            states,
            task,
        }
    }

    async fn sample(&self, last: Option<&HealthSample>) -> Option<HealthSample> {
        let handle = self.tunnels.handle();
        let facts = handle.ask(|core| {
            (
                opus_runtime::widest_ips(core.ips().for_clients()),
                core.line(),
                core.site().is_draining(),
            )
        });
        let (mut addresses, line, is_draining) = facts.await.ok()?;
        addresses.truncate(ADDRESSES_MAX);

        let meter = handle.traffic().meter();
        let uploaded = meter.totals().up;
        let used = last.map_or(0, |last| {
            u128::from(uploaded.saturating_sub(last.uploaded)) * 1_000
                / last.at.elapsed().as_millis().max(1)
        });
        let limit = meter
            .rate(Direction::Up)
            .filter(|limit| !limit.is_default)
            .map(|limit| limit.bytes_per_s);
        let capacity = limit
            .into_iter()
            .chain(line.is_measured.then_some(line.bytes_per_s))
            .min();
        let spare = if self.tunnels.clients().is_crowded() {
            0
        } else {
            spare_upload(capacity, used.try_into().ok()?)
        };

        let can_serve =
            !is_draining && !addresses.is_empty() && handle.traffic().admission().borrow().is_open;
        Some(HealthSample {
            at: Instant::now(),
            uploaded,
            health: GatewayHealth {
                addresses,
                can_serve,
                spare,
            },
        })
    }

    /// Brings the groups in line with `hosts`, and returns the report for each peer.
    fn update(
        &self,
        hosts: &[Arc<VirtualHost>],
        node: &GatewayHealth,
    ) -> BTreeMap<NodeId, NamedStates> {
        let mut by_name: BTreeMap<&str, Vec<&VirtualHost>> = BTreeMap::new();
        for host in hosts {
            by_name.entry(&host.name).or_default().push(host);
        }

        let (me, now) = (
            self.tunnels.handle().me(),
            self.tunnels.handle().clock().now(),
        );
        let mut table = lock(&self.table);
        let mut before = std::mem::take(&mut table.by_name);
        let mut reports: BTreeMap<NodeId, NamedStates> = BTreeMap::new();
        for (name, mut hosts) in by_name {
            let certificates: Vec<_> = hosts
                .iter()
                .filter_map(|host| host.certificate.as_ref())
                .collect();
            hosts.retain(|host| host.gate.has_dns() || !host.peers.is_empty());
            let mut shared = None;

            if !hosts.is_empty() {
                let mut group = before
                    .remove(name)
                    .map_or_else(|| GatewayGroup::new(me), |named| named.group);
                group.set_peers(
                    now,
                    &hosts
                        .iter()
                        .flat_map(|host| host.peers.clone())
                        .collect::<Vec<_>>(),
                );
                let mut health = node.clone();
                health.can_serve &= !table.is_leaving && hosts.iter().all(|host| host.can_serve());
                let challenge = certificates
                    .iter()
                    .find_map(|certificate| certificate.own_challenge());

                let state = group.update(now, health, challenge).clone();
                for peer in group.peers() {
                    reports
                        .entry(peer)
                        .or_default()
                        .push((name.to_owned(), state.clone()));
                }
                shared = Some(SharedChallenge {
                    presented: group.presented(),
                    is_everywhere: group.is_unanimous(now),
                });
                let has_dns = hosts.iter().any(|host| host.gate.has_dns());
                table
                    .by_name
                    .insert(name.to_owned(), NamedGroup { group, has_dns });
            }

            for certificate in certificates {
                certificate.share_challenge(shared);
            }
        }
        reports
    }
}
