//! One replica at this node, and the part of it that its clients' tasks share.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use opus_core::{OverlayId, Time};
use opus_site::routes::{Offer, Port};
use tokio_util::sync::CancellationToken;

use super::turns::{Contender, Turn};
use crate::tunnel::Target;

/// A report is valid for this many of its periods.
const REPORT_PERIODS: u32 = 3;

/// The ports and addresses at which a program has accepted clients.
pub type Accepted = BTreeSet<(Port, IpAddr)>;

/// A program that attaches as a replica.
#[derive(Debug)]
pub struct NewReplica {
    /// Its service.
    pub overlay: OverlayId,
    /// Its attachment.
    pub att: u32,
    /// Its connection to the node.
    pub conn: u64,
    /// The ports that tunnels may reach, each with the number that clients request.
    pub ports: Vec<(Port, u16)>,
    /// Which of its addresses clients learn.
    pub exposure: Exposure,
    /// Whether it runs in leased slots. It then serves only while it holds some.
    pub leased: bool,
    /// The capacity and the URL that it states.
    pub offer: Offer,
}

/// Which addresses of a replica are published.
#[derive(Debug)]
pub enum Exposure {
    /// Those that accept connections; `None` before the first test.
    Tested(Option<Accepted>),
    /// These ports at all addresses of the node, without a test.
    Untested(Vec<Port>),
}

/// A program's report of its recent work.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaReport {
    /// The period that the report covers.
    pub period: Duration,
    /// Requests answered in the period.
    pub served: u64,
    /// Requests answered in time.
    pub in_time: u64,
    /// Fraction of the program's capacity in use, 0 to 1.
    pub load: Option<f32>,
    /// Arrival time of the report.
    pub at: Time,
}

/// A replica at this node.
#[derive(Debug)]
pub(super) struct LocalReplica {
    pub(super) spec: NewReplica,
    pub(super) shared: Arc<SharedReplica>,
    /// Its number among the service's replicas at this node. It names the replica in DNS.
    pub(super) index: u8,
    pub(super) report: Option<ReplicaReport>,
    /// When it was last chosen, counted in choices.
    pub(super) chosen_at: u64,
    pub(super) turn: Turn,
}

/// The state of a replica that its clients' tasks see.
#[derive(Debug)]
pub struct SharedReplica {
    /// Its attachment.
    pub att: u32,
    /// Cancelled when its program is gone, or the node has ended its attachment.
    pub died: CancellationToken,
    is_ready: AtomicBool,
    clients: AtomicUsize,
}

/// Counts one client of a replica until dropped.
#[derive(Debug)]
pub struct ReplicaClient(Arc<SharedReplica>);

impl LocalReplica {
    pub(super) fn new(spec: NewReplica, index: u8) -> Self {
        let shared = Arc::new(SharedReplica {
            att: spec.att,
            died: CancellationToken::new(),
            is_ready: true.into(),
            clients: 0.into(),
        });
        Self {
            spec,
            shared,
            index,
            report: None,
            chosen_at: 0,
            turn: Turn::default(),
        }
    }

    /// The port at which the program listens for clients of `target`.
    pub(super) fn port_for(&self, target: Target) -> Option<Port> {
        let mut ports = self.spec.ports.iter();
        let is_target = |(port, requested): &&(Port, u16)| {
            port.udp == target.is_udp && target.port.is_none_or(|it| it == *requested)
        };
        ports.find(is_target).map(|(port, _)| *port)
    }

    pub(super) const fn accepted(&self) -> Option<&Accepted> {
        match &self.spec.exposure {
            Exposure::Tested(accepted) => accepted.as_ref(),
            Exposure::Untested(_) => None,
        }
    }

    /// The last report, unless it has expired.
    pub(super) fn report(&self, now: Time) -> Option<ReplicaReport> {
        let is_fresh = |it: &ReplicaReport| now.since(it.at) < it.period * REPORT_PERIODS;
        self.report.filter(is_fresh)
    }

    pub(super) fn contender(&self, now: Time) -> Contender {
        Contender {
            capacity: self.spec.offer.capacity,
            load_level: self.load_level(now),
            clients: self.shared.clients(),
            turn: self.turn,
            chosen_at: self.chosen_at,
        }
    }

    /// The reported load in quarters, 0 to 3. Finer steps would only follow its noise.
    pub(super) fn load_level(&self, now: Time) -> u8 {
        let load = self.report(now).and_then(|it| it.load).unwrap_or(0.0);
        [0.25, 0.5, 0.75]
            .map(|step| u8::from(load >= step))
            .iter()
            .sum()
    }
}

impl SharedReplica {
    /// Whether it takes new clients.
    pub fn is_ready(&self) -> bool {
        self.is_ready.load(Relaxed)
    }

    pub(super) fn set_ready(&self, is_ready: bool) {
        self.is_ready.store(is_ready, Relaxed);
    }

    pub(super) fn clients(&self) -> usize {
        self.clients.load(Relaxed)
    }
}

impl ReplicaClient {
    pub(super) fn of(replica: &Arc<SharedReplica>) -> Self {
        replica.clients.fetch_add(1, Relaxed);
        Self(Arc::clone(replica))
    }

    /// The client's replica.
    pub fn replica(&self) -> &SharedReplica {
        &self.0
    }
}

impl Drop for ReplicaClient {
    fn drop(&mut self) {
        self.0.clients.fetch_sub(1, Relaxed);
    }
}
