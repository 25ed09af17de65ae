//! Draws what only the simulator adds to a plan: a hosted site, a held connection, an expulsion.
//!
//! Each has a seed of its own, and none depends on the schedule. Shrinking therefore keeps them.
//! Times count from the beginning of the faults.

use std::{fmt, ops::Range, time::Duration};

use opus_chaos::Plan;
use opus_core::{Rng, Seed};
use rand::{RngExt, seq::IndexedRandom};

/// Nodes that are willing to host, besides the origin. They leave spares for two copies.
const HOSTS: usize = 4;
/// One in this many networks is closed. Each of its connections verifies eight signatures.
const CLOSED_ONE_IN: u32 = 6;

/// What the owners of nodes and applications do. By default, nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct OwnerPlan {
    pub(super) site: Option<SitePlan>,
    pub(super) connection: Option<ConnectionPlan>,
    /// Present if the network is closed.
    pub(super) expulsion: Option<ExpulsionPlan>,
}

/// A hosted site.
#[derive(Clone, Debug)]
pub(super) struct SitePlan {
    /// The node at which the owner deploys. It never dies.
    pub(super) origin: usize,
    /// The other willing nodes.
    pub(super) hosts: Vec<usize>,
    pub(super) copies: u8,
    /// The times of the releases after the first.
    pub(super) updates: Vec<Duration>,
    pub(super) full_disks: Vec<HostTrouble>,
    /// The operator of one host bans the site.
    pub(super) ban: Option<HostTrouble>,
    /// Whether the origin also serves while other nodes do.
    pub(super) is_origin_willing: bool,
    /// The node whose clients create demand for a lease. It never dies.
    pub(super) visitor: usize,
}

/// A period in which a node cannot host.
#[derive(Clone, Debug)]
pub(super) struct HostTrouble {
    pub(super) node: usize,
    pub(super) during: Range<Duration>,
}

/// The nodes at the ends of a connection to the service.
#[derive(Clone, Copy, Debug)]
pub(super) struct ConnectionPlan {
    pub(super) client: usize,
    pub(super) replica: usize,
}

/// The expulsion of a node without programs.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpulsionPlan {
    pub(super) node: usize,
    /// The node that gets the new charter from the owner. It never dies.
    pub(super) announcer: usize,
    pub(super) at: Duration,
}

impl OwnerPlan {
    pub(super) fn draw(plan: &Plan) -> Self {
        let rng_for = |purpose| Seed::new(plan.seed).derive(purpose, 0).rng();
        Self {
            site: draw_site(plan, &mut rng_for("hosted site")),
            connection: draw_connection(plan, &mut rng_for("held connection")),
            expulsion: draw_expulsion(plan, &mut rng_for("expulsion")),
        }
    }
}

impl SitePlan {
    /// The origin and the other willing nodes.
    pub(super) fn nodes(&self) -> impl Iterator<Item = usize> {
        self.hosts.iter().copied().chain([self.origin])
    }
}

impl fmt::Display for OwnerPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(site) = &self.site {
            write!(
                f,
                "\n  Site: from {}, {} copies among {:?}",
                site.origin, site.copies, site.hosts
            )?;
            write!(f, ", updates at {:.1?}", site.updates)?;
            write!(f, ", visited from {}", site.visitor)?;
            if !site.is_origin_willing {
                write!(f, ", with an unwilling origin")?;
            }
            for full in &site.full_disks {
                write!(f, "\n  Full disk: {full}")?;
            }
            if let Some(ban) = &site.ban {
                write!(f, "\n  Ban: {ban}")?;
            }
        }
        if let Some(ConnectionPlan { client, replica }) = self.connection {
            write!(f, "\n  Connection: from {client} to {replica}")?;
        }
        if let Some(ExpulsionPlan {
            node,
            announcer,
            at,
        }) = self.expulsion
        {
            write!(
                f,
                "\n  Expulsion: of {node} through {announcer} at {at:.1?}"
            )?;
        }
        Ok(())
    }
}

impl fmt::Display for HostTrouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {} from {:.1?}", self.node, self.during.start)?;
        if self.during.end < Duration::MAX {
            write!(f, " to {:.1?}", self.during.end)?;
        }
        Ok(())
    }
}

fn draw_site(plan: &Plan, rng: &mut Rng) -> Option<SitePlan> {
    let origin = *plan.clients.choose(rng)?;
    let others: Vec<usize> = (0..plan.nodes.len())
        .filter(|&node| node != origin)
        .collect();
    let hosts: Vec<usize> = others.sample(rng, HOSTS).copied().collect();

    let full_disks = hosts.iter().take(rng.random_range(0..=2));
    let full_disks = full_disks
        .map(|&node| draw_trouble(plan, node, rng))
        .collect();

    let mut updates: Vec<_> = (0..rng.random_range(0..=3))
        .map(|_| draw_time(plan.faulty, rng))
        .collect();
    updates.sort_unstable();
    let copies = rng.random_range(1..=2);
    let banning = *hosts.choose(rng)?;
    Some(SitePlan {
        origin,
        hosts,
        copies,
        updates,
        full_disks,
        ban: rng
            .random_bool(0.5)
            .then(|| draw_trouble(plan, banning, rng)),
        is_origin_willing: rng.random(),
        visitor: *plan.clients.choose(rng)?,
    })
}

fn draw_trouble(plan: &Plan, node: usize, rng: &mut Rng) -> HostTrouble {
    let start = draw_time(plan.faulty, rng);
    // Only lasting trouble forces the root to choose another holder.
    let end = if rng.random() {
        Duration::MAX
    } else {
        start + draw_time(plan.faulty.saturating_sub(start), rng)
    };
    HostTrouble {
        node,
        during: start..end,
    }
}

fn draw_connection(plan: &Plan, rng: &mut Rng) -> Option<ConnectionPlan> {
    let replica = *plan.replicas.choose(rng)?;
    let client = *plan.clients.iter().find(|&&client| client != replica)?;
    Some(ConnectionPlan { client, replica })
}

fn draw_expulsion(plan: &Plan, rng: &mut Rng) -> Option<ExpulsionPlan> {
    if !rng.random_ratio(1, CLOSED_ONE_IN) {
        return None;
    }

    // The founder's expulsion would void all certificates.
    let mut candidates: Vec<usize> = (Plan::SURVIVOR + 1..plan.nodes.len()).collect();
    candidates.retain(|&node| !plan.has_program(node));
    Some(ExpulsionPlan {
        node: *candidates.choose(rng)?,
        announcer: *plan.clients.choose(rng)?,
        at: draw_time(plan.faulty, rng),
    })
}

fn draw_time(period: Duration, rng: &mut Rng) -> Duration {
    period * rng.random_range(0..1_000) / 1_000
}
