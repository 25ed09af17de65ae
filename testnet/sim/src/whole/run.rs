//! One run of a plan, through its three phases.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use opus_chaos::{App, Breach, Observation, Plan, check_recovery};
use opus_core::Time;
use opus_site::Event;
use opus_stack::NodeEvent;

use super::{
    WholeOutcome,
    agents::AgentFault,
    audiences::AudienceChanges,
    connection::EchoConnection,
    expulsion::Expulsion,
    faults::ActiveFaults,
    hosting::HostedSite,
    invariants::{Invariants, check_hierarchy},
    network::{Variant, WholeNetwork},
    owners::OwnerPlan,
    service::{ServiceClients, add_replica},
    streams::StreamPrograms,
};
use crate::hierarchy::Hierarchy;

/// Ticks of the programs per second. A sender sends one frame in each.
pub(super) const TICKS_PER_S: u64 = 2;
pub(super) const TICK: Duration = Duration::from_millis(1_000 / TICKS_PER_S);
/// Interval between the first starts of two nodes.
const START_INTERVAL: Duration = Duration::from_millis(70);
/// Time for which everything must work.
const WINDOW: Duration = Duration::from_secs(10);
/// Interval at which faulty agents lose their roles, and a further node gets a client.
const AGENT_INTERVAL: Duration = Duration::from_secs(5);

/// The nodes, their programs and the checks.
#[derive(Debug)]
pub(super) struct WholeRun<'a> {
    network: WholeNetwork<'a>,
    programs: StreamPrograms,
    clients: ServiceClients,
    site: Option<HostedSite>,
    connection: Option<EchoConnection>,
    expulsion: Option<Expulsion>,
    audiences: Option<AudienceChanges>,
    faults: ActiveFaults,
    invariants: Invariants,
    breaches: Vec<Breach>,
    ticks: u32,
}

impl<'a> WholeRun<'a> {
    pub(super) fn new(plan: &'a Plan, owners: OwnerPlan, variant: Variant) -> Self {
        let network = WholeNetwork::new(plan, owners, variant);
        let expulsion = network.owners.expulsion.zip(network.keys.as_ref());
        Self {
            programs: StreamPrograms::new(plan),
            clients: ServiceClients::new(plan, network.seed.derive("clients", 0).rng()),
            site: None,
            connection: network.owners.connection.map(EchoConnection::new),
            expulsion: expulsion.map(|(plan, keys)| Expulsion::new(plan, keys)),
            audiences: network.owners.expulsion.map(|expulsion| {
                let mut rng = network.seed.derive("audiences", 0).rng();
                AudienceChanges::draw(plan, expulsion.announcer, &mut rng)
            }),
            faults: ActiveFaults::default(),
            invariants: Invariants::new(&network),
            breaches: Vec::new(),
            ticks: 0,
            network,
        }
    }

    /// Runs the plan. Returns its measurements, and the breaches in order of time.
    pub(super) fn play(
        mut self,
        recovery: Duration,
        agents: Option<AgentFault>,
    ) -> (WholeOutcome, Vec<Breach>) {
        // A panic is a finding like any other, and needs its seed and its schedule.
        let recovered = catch_unwind(AssertUnwindSafe(|| self.run_phases(recovery, agents)));
        let (plan, driver) = (self.network.plan, &self.network.driver);
        let mut breaches = self.breaches;
        if recovered.is_err() {
            let evidence = "see the message of the panic".to_owned();
            breaches.push(Breach::new("panic", driver.now(), 0, evidence));
        }
        breaches.extend(self.network.safety_breaches());
        breaches.sort_by_key(|breach| breach.at);
        let outcome = WholeOutcome {
            nodes: plan.nodes.len(),
            height: Hierarchy::of(driver).census(driver).height,
            faults: plan.schedule.len(),
            recovered_s: recovered.ok().flatten().map(|after| after.as_secs()),
            longest_wait_ms: agents
                .map_or(0, |_| self.clients.longest_wait_ticks * 1_000 / TICKS_PER_S),
            penalties: driver.counts().penalties,
            virtual_s: driver.now().since(Time::ZERO).as_secs(),
            events: driver.trace.events(),
            trace_hash: driver.trace.hash(),
            ..WholeOutcome::default()
        };
        (outcome, breaches)
    }

    /// Returns the time of calm after which everything worked.
    fn run_phases(&mut self, recovery: Duration, agents: Option<AgentFault>) -> Option<Duration> {
        let plan = self.network.plan;
        for node in 0..plan.nodes.len() {
            self.network.start(node);
            self.run_until(self.network.driver.now() + START_INTERVAL);
        }
        for app in App::ALL {
            self.network.deploy(app, 0);
        }
        self.site = self.network.owners.site.clone().map(HostedSite::new);
        self.settle(recovery)?;

        let begin = self.network.driver.now();
        self.network.faulty_since = Some(begin);
        if let Some(fault) = agents {
            self.clients.longest_wait_ticks = 0;
            while self.network.driver.now() < begin + plan.faulty {
                fault.inject(&mut self.network);
                self.clients.add(plan);
                self.run_until(self.network.driver.now() + AGENT_INTERVAL);
            }
            let failing = check_recovery(plan, &self.network.history, begin);
            // Counts may waver while agents change.
            self.breaches
                .extend(failing.into_iter().filter(|it| it.promise != "count"));
            return Some(Duration::ZERO);
        }
        for edge in plan.edges() {
            self.run_until(begin + edge.at);
            let (network, programs) = (&mut self.network, &mut self.programs);
            if edge.is_start {
                self.faults.start(edge.fault, network, programs);
            } else {
                self.faults.end(edge.fault, network, programs);
            }
        }
        self.run_until(begin + plan.faulty);

        self.network.is_calm = true;
        self.clients.halve_demand();
        self.settle(recovery)
    }

    /// Runs until everything has worked for a window, and returns the time before that window.
    /// Reports what does not work in the window after `limit`.
    fn settle(&mut self, limit: Duration) -> Option<Duration> {
        let begin = self.network.driver.now();
        let mut waited = Duration::ZERO;
        loop {
            self.run_until(begin + waited + WINDOW);
            let network = &self.network;
            let mut failing = check_recovery(network.plan, &network.history, begin + waited);
            failing.extend(check_hierarchy(network));
            failing.extend(self.clients.check_slots(network));
            if let Some(site) = &self.site {
                failing.extend(site.check_recovery(network));
            }
            if let Some(expulsion) = &self.expulsion {
                failing.extend(expulsion.check_recovery(network));
            }
            if let (Some(audiences), Some(expelled)) = (&self.audiences, network.owners.expulsion) {
                failing.extend(audiences.check_recovery(network, expelled.node));
            }

            if failing.is_empty() {
                return Some(waited);
            }
            if waited >= limit {
                self.breaches.extend(failing);
                return None;
            }
            waited = limit.min(waited + WINDOW / 5);
        }
    }

    fn run_until(&mut self, until: Time) {
        loop {
            let tick = Time::ZERO + TICK * self.ticks;
            self.handle_events();
            if self.network.driver.step(tick.min(until)) {
                continue;
            }
            if tick > until {
                return;
            }
            self.faults.tick(&mut self.network);
            self.programs.tick(&mut self.network);
            self.clients.tick(&mut self.network, TICKS_PER_S);
            self.tick_owners();
            if u64::from(self.ticks).is_multiple_of(TICKS_PER_S) {
                self.poll_nodes();
                let breaches = self.invariants.check(&self.network, &self.faults);
                self.breaches.extend(breaches);
            }
            self.ticks += 1;
        }
    }

    fn tick_owners(&mut self) {
        if let Some(expulsion) = &mut self.expulsion {
            self.breaches.extend(expulsion.tick(&mut self.network));
        }
        if let Some(audiences) = &mut self.audiences {
            self.breaches.extend(audiences.tick(&mut self.network));
        }
        if let Some(site) = &mut self.site {
            self.breaches.extend(site.tick(&mut self.network));
        }
        if let Some(connection) = &mut self.connection {
            connection.tick(&mut self.network);
        }
    }

    fn handle_events(&mut self) {
        let network = &mut self.network;
        while let Some((node, event)) = network.driver.poll_event() {
            self.programs.on_event(network, &event);
            if let Some(site) = &mut self.site {
                site.on_event(network, node, &event);
            }
            if let NodeEvent::Site(Event::Attached { att, overlay, .. }) = event
                && overlay == network.overlay(App::Service)
            {
                add_replica(network, node, overlay, att);
            }
        }
    }

    /// Records what `status` would show at each node.
    fn poll_nodes(&mut self) {
        let network = &mut self.network;
        for node in 0..network.driver.len() {
            let Some(host) = network.active(node) else {
                continue;
            };
            let count = network.count_at(node);
            let versions = App::ALL.map(|app| {
                let spec = host.site().spec(network.overlay(app));
                let version = spec.map_or(0, |spec| spec.version);
                Observation::Version { app, node, version }
            });
            network.record(Observation::Count { node, count });
            for record in versions {
                network.record(record);
            }
        }
    }
}
