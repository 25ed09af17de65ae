//! Frames of one flow, carried as a plan says.

use std::time::Duration;

use opus_core::{NodeId, Seed};
use opus_model::{
    Network,
    flow::{Plan, Reach},
};
use opus_relay::{Config, Install, Terms, parts};

use super::{
    ledger::{Join, Ledger},
    line::{Lines, OUTAGE},
    net::{Net, SEQ_FIRST, flow_of},
};
use crate::driver::id_of;

/// Plans are told again before their minute is over.
const RENEWAL: Duration = Duration::from_secs(50);
/// Cores look this often for plans that ended and frames that nobody needs. Each time wakes a node,
/// and here frames are seconds apart.
const LOOK: Duration = Duration::from_secs(10);
/// The first plan of a flow.
const EPOCH: u64 = 1;

/// Frames that are carried one by one are so many outages apart that each meets other ones.
const OUTAGES_APART: u32 = 3;
/// After so many frames without any loss the cores know of none, and the next goes the usual way.
const SETTLED: u32 = 2;

/// After so many frames it is first asked whether there are enough, and then after each doubling.
const LOOKS_FIRST: u64 = 20_000;

/// Cores are told a deadline that is so much longer, while frames are judged by the true one: time
/// left is written in steps of 10 us, rounded down at each hop, and plans count on ways that take
/// all the time there is.
const ROUNDING: Duration = Duration::from_micros(100);

/// How a flow is carried.
#[derive(Debug)]
pub(super) struct Carriage<'a> {
    /// The network as it is, and the flow.
    pub(super) reach: &'a Reach<'a>,
    /// What each node is told.
    pub(super) parts: Vec<(usize, Install)>,
    pub(super) config: Config,
    pub(super) frames: u32,
    /// Where arrivals are counted, beside the destination.
    pub(super) join: Option<Join>,
    /// How long an outage lasts on average.
    pub(super) outage: Duration,
}

impl<'a> Carriage<'a> {
    pub(super) fn new(reach: &'a Reach<'a>, parts: Vec<(usize, Install)>, frames: u32) -> Self {
        Self {
            reach,
            parts,
            config: Config {
                digest: LOOK,
                ..Config::default()
            },
            frames,
            join: None,
            outage: OUTAGE,
        }
    }

    /// Carries frames that follow each other by `gap`, to the end of the last one's deadline.
    /// `before` each frame, by its number, something may happen to the net.
    pub(super) fn stream(&self, gap: Duration, seed: Seed, before: impl Fn(&mut Net, u32)) -> Net {
        let mut net = self.net(seed);
        let mut renewed = net.now;
        for frame in 0..self.frames {
            before(&mut net, frame);
            self.renew(&mut net, &mut renewed);
            net.send(self.reach.flow.source);
            let until = net.now + gap;
            net.run_until(until);
        }
        // Whoever waits for a missing frame gives it up by then.
        let end = net.now + 2 * self.deadline();
        net.run_until(end);
        net
    }

    /// Carries frames one by one, each in the weather of another moment, until `is_enough` says so
    /// of how many there were and how many of them were not on time; at most `frames`. With `pass`,
    /// those that nothing would hit are counted and not carried, once one before them went the
    /// usual way: what comes of it is the same.
    pub(super) fn one_by_one(
        &self,
        pass: bool,
        is_enough: impl Fn(u64, u64) -> bool,
        seed: Seed,
    ) -> Net {
        let mut net = self.net(seed);
        let mut renewed = net.now;
        // There and back.
        let flight = 2 * self.deadline();
        let apart = flight.max(OUTAGES_APART * self.outage);
        let (mut offered, mut missed, mut calm) = (0, 0, 0);
        let mut enough = LOOKS_FIRST.min(self.frames.into());
        while offered < enough {
            self.renew(&mut net, &mut renewed);
            net.send(self.reach.flow.source);
            let until = net.now + flight;
            net.run_until(until);
            net.change_weather(apart.saturating_sub(flight));
            offered += 1;
            missed += u64::from(!net.ledger.is_on_time());
            calm = if net.is_calm() { calm + 1 } else { 0 };
            if calm >= SETTLED {
                net.note_usual();
            }
            if pass && calm > 0 && net.was_usual() {
                let alike = net.alike(apart, flight).min(enough - offered);
                net.pass(alike);
                let times = u32::try_from(alike).expect("at most all frames");
                net.change_weather(apart * times);
                offered += alike;
            }
            if offered == enough && !is_enough(offered, missed) {
                enough = (2 * enough).min(self.frames.into());
            }
        }
        net
    }

    fn deadline(&self) -> Duration {
        Duration::from_secs_f64(self.reach.flow.deadline_ms / 1e3)
    }

    fn net(&self, seed: Seed) -> Net {
        let Reach { network, flow, .. } = self.reach;
        let deadline = self.deadline();
        let ledger = Ledger::new(SEQ_FIRST, deadline, flow.destination, self.join);
        let ends = (flow.source, flow.destination);
        let mut net = Net::new(
            network.nodes(),
            ends,
            deadline + ROUNDING,
            &self.config,
            ledger,
            Lines::new(network, self.outage, seed),
            seed,
        );
        self.install(&mut net);
        net
    }

    /// Tells each node its part again before the lease is over.
    fn renew(&self, net: &mut Net, renewed: &mut opus_core::Time) {
        if net.now - *renewed >= RENEWAL {
            self.install(net);
            *renewed = net.now;
        }
    }

    fn install(&self, net: &mut Net) {
        let source = self.reach.flow.source;
        let now = net.now;
        for (node, part) in &self.parts {
            let installed = net.forward(*node).install(now, id_of(source), part);
            installed.expect("a plan over the network's own links is lawful");
        }
        let is_followed = net.forward(source).follow(now, flow_of(source), EPOCH);
        assert!(is_followed || self.parts.is_empty(), "it is installed");
    }
}

/// What each node is told of a plan, by its number. `names`: of the nodes that the plan knows.
pub(super) fn told(reach: &Reach<'_>, plan: &Plan, names: &[NodeId]) -> Vec<(usize, Install)> {
    let terms = Terms {
        flow: flow_of(names[reach.flow.source].index() as usize),
        epoch: EPOCH,
        // More than any trial sends: what was delayed may come at once.
        rate: 5_000,
        burst: 100,
    };
    let parts = parts(reach, plan, names, terms).into_iter();
    let parts = parts.map(|(node, part)| (names[node].index() as usize, part));
    parts.collect()
}

/// The nodes of a network as all know them.
pub(super) fn names(network: &Network) -> Vec<NodeId> {
    (0..network.nodes()).map(id_of).collect()
}
