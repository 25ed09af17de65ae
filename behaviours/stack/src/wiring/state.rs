//! The part of the wiring that has state, and the order and intervals of its polls.

use std::time::Duration;

use opus_apps::{App, AppRef};
use opus_core::{Contact, OverlayId, Rng, Time};
use opus_dicast::{Dicast, label::Label};
use opus_market::cell::{self, AppFilter, Trader};
use opus_probe::Probe;
use opus_relay::{FlowId, FlowStats};
use opus_site::{
    Lending, Refusal, Site, Traffic,
    cell::CellWatcher,
    lending::{self, Connectivity, Lender},
    routes::{HostedReplicas, NodeAddresses, ReplicaReport, Subscriptions},
    summary::{PUBLISH_INTERVAL, Publisher},
};

use super::{
    MachineCommand,
    hierarchy::{Hierarchy, KnownPeers},
    market::{self, AppTracker, Grants, PositionTracker},
    measure::Survey,
};

/// Interval between two calls of [`Wiring::poll`].
pub const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A node with all machines, as the wiring sees it: the daemon, or a simulated node.
pub trait WiredNode {
    /// The current time.
    fn now(&self) -> Time;
    /// The machines whose state the wiring reads.
    fn machines(&self) -> MachineRefs<'_>;
    /// Passes a command to its machine immediately.
    fn command(&mut self, command: MachineCommand);
    /// The relay's counters, by flow.
    fn flows(&self) -> Vec<(FlowId, FlowStats)>;
    /// The traffic that the relay has received, and all bytes that have counted against the upload
    /// limit.
    fn traffic(&self) -> (Traffic, u64);
    /// The context in which grants are verified.
    fn grants(&self) -> Grants<'_>;
    /// The peers through which the node can find the hierarchy.
    fn known_peers(&self) -> KnownPeers;
    /// Stores the addresses of a node that is about to be measured.
    fn introduce(&mut self, _contact: &Contact) {}
    /// The node's IP addresses.
    fn addresses(&self) -> NodeAddresses {
        NodeAddresses::default()
    }
    /// The only applications that may lease slots here, or none to allow all.
    fn only(&self) -> &[OverlayId] {
        &[]
    }
    /// Whether the node can run the application.
    fn runs(&self, _app: &App) -> bool {
        true
    }
    /// Reports that [`Self::only`] names an application that cannot run here.
    fn warn_unrunnable(&self, _app: OverlayId) {}
}

/// The machines whose state the wiring reads.
#[derive(Clone, Copy, Debug)]
pub struct MachineRefs<'a> {
    /// Path measurement.
    pub probe: &'a Probe,
    /// The hierarchy.
    pub dicast: &'a Dicast,
    /// The market.
    pub trader: &'a Trader,
    /// The site manager.
    pub site: &'a Site,
}

/// The parts that connect the machines of a whole node. The daemon and [`crate::Node`] each have
/// one.
#[derive(Debug)]
pub struct Wiring {
    /// The services that local clients use.
    pub subscriptions: Subscriptions,
    /// The replicas at this node. Changes take effect with [`Self::announce`] or the next poll.
    pub replicas: HostedReplicas,
    /// One [`POLL_INTERVAL`] for each poll so far.
    uptime: Duration,
    is_draining: bool,
    hierarchy: Hierarchy,
    /// Whether other nodes can dial this one, as far as it knows.
    is_dialable: bool,
    cell: CellWatcher,
    publisher: Publisher,
    position: PositionTracker,
    survey: Survey,
    apps: AppTracker,
    lender: Lender,
    /// The applications that may lease slots here, as last reported to the trader.
    filter: AppFilter,
}

impl Wiring {
    /// `label`: the node's site in dicast.
    pub fn new(label: Option<Label>, rng: Rng) -> Self {
        Self {
            subscriptions: Subscriptions::default(),
            replicas: HostedReplicas::default(),
            uptime: Duration::ZERO,
            is_draining: false,
            hierarchy: Hierarchy::new(label, rng),
            is_dialable: true,
            cell: CellWatcher::default(),
            publisher: Publisher::default(),
            position: PositionTracker::default(),
            survey: Survey::default(),
            apps: AppTracker::default(),
            lender: Lender::default(),
            filter: AppFilter::default(),
        }
    }

    /// Passes on the changes that no event reports. Call it at the start, and then at
    /// [`POLL_INTERVAL`].
    pub fn poll(&mut self, node: &mut dyn WiredNode, connectivity: &Connectivity) {
        self.is_dialable = connectivity.is_public || !connectivity.is_tested;
        self.update_fitness(node);
        let start = self.hierarchy.poll(self.uptime, || node.known_peers());
        deliver(node, start, MachineCommand::Dicast);
        self.poll_position(node);
        // The trader must know which applications may lease slots before it learns of new ones.
        self.report_lending(node);
        for command in self.apps.poll(node.machines().site, &node.grants()) {
            node.command(command);
        }
        let help = self.lender.update_help(connectivity);
        if !help.is_empty() {
            let helpers = opus_site::Command::Helpers(connectivity.helpers.clone());
            node.command(MachineCommand::Site(helpers));
        }
        deliver(node, help, MachineCommand::Help);
        let (renewals, demands) = self.subscriptions.poll(node.machines().site);
        deliver(node, renewals, MachineCommand::Site);
        for (app, slots) in demands {
            node.command(MachineCommand::Trader(cell::Command::Demand { app, slots }));
        }
        self.announce(node);
        let MachineRefs { dicast, trader, .. } = node.machines();
        if trader.has_on_demand()
            && let Some((member, command)) =
                self.survey.poll(dicast, self.subscriptions.has_demand())
        {
            node.introduce(&member);
            node.command(MachineCommand::Probe(command));
        }
        if (self.uptime.as_secs()).is_multiple_of(PUBLISH_INTERVAL.as_secs()) {
            self.publish_summary(node);
            let MachineRefs { dicast, site, .. } = node.machines();
            let mut changes = site.outdated_cell_members(dicast);
            changes.extend(self.cell.poll(dicast));
            deliver(
                node,
                changes.into_iter().map(opus_site::Command::Cell),
                MachineCommand::Site,
            );
        }
        self.uptime += POLL_INTERVAL;
    }

    /// Handles a connected peer that turns out to support dicast.
    pub fn on_neighbour(&mut self, node: &mut dyn WiredNode, neighbour: Contact) {
        let commands = self
            .hierarchy
            .on_neighbour(neighbour, || node.known_peers());
        deliver(node, commands, MachineCommand::Dicast);
    }

    /// Handles an event of dicast, except for the measurements of [`super::from_dicast`].
    pub fn on_dicast_event(&mut self, node: &mut dyn WiredNode, event: &opus_dicast::Event) {
        if let Some(change) = self.cell.on_event(event) {
            node.command(MachineCommand::Site(opus_site::Command::Cell(change)));
            self.poll_position(node);
        } else if matches!(event, opus_dicast::Event::WantSeeds) {
            let seeds = self.hierarchy.offer_seeds(&node.known_peers());
            deliver(node, seeds, MachineCommand::Dicast);
        }
    }

    /// Handles an event of the site manager that is no command for another machine.
    pub fn on_site_event(&mut self, node: &mut dyn WiredNode, event: &opus_site::Event) {
        if let opus_site::Event::Replicas {
            overlay,
            replicas,
            need,
        } = event
        {
            self.subscriptions.on_replicas(*overlay, replicas, *need);
        } else if let opus_site::Event::Ended { att, .. } = event
            && self.replicas.remove(*att)
        {
            self.announce(node);
        }
    }

    /// Subscribes to a service for local clients, and returns its full name and its overlay.
    /// `has_fallback`: whether the node can search Kademlia.
    ///
    /// Errors: the application is unknown, retired or not a service. State is unchanged.
    pub fn subscribe(
        &mut self,
        node: &mut dyn WiredNode,
        app: &AppRef,
        has_fallback: bool,
    ) -> Result<(AppRef, OverlayId), Refusal> {
        let site = node.machines().site;
        let (app, service) = self.subscriptions.resolve(site, app, has_fallback)?;
        let command = self.subscriptions.subscribe(service);
        deliver(node, command, MachineCommand::Site);
        Ok((app, service))
    }

    /// Reports the replicas that take new clients to the site manager.
    pub fn announce(&mut self, node: &mut dyn WiredNode) {
        let MachineRefs { site, trader, .. } = node.machines();
        let slots = |app| market::slots_of(trader, app);
        let commands = self
            .replicas
            .announce(node.now(), &node.addresses(), slots, |app| {
                site.is_hosted(app)
            });
        deliver(node, commands, MachineCommand::Site);
    }

    /// Records an attached program's report of its work.
    pub fn report(
        &mut self,
        node: &mut dyn WiredNode,
        app: OverlayId,
        att: u32,
        report: ReplicaReport,
    ) {
        let served = cell::Command::Served(app, [report.served, report.in_time]);
        node.command(MachineCommand::Trader(served));
        // A node may host hundreds of sites, whose reports can wait for the next poll.
        if self.replicas.set_report(app, att, report) && !node.machines().site.is_hosted(app) {
            self.announce(node);
        }
    }

    /// Sets the owner's policy and limits. A change takes effect immediately.
    pub fn lend(&mut self, node: &mut dyn WiredNode, policy: Lending) {
        if self.lender.set_policy(policy) {
            self.report_lending(node);
        }
        self.update_fitness(node);
    }

    /// Reports a change of the applications that may lease slots here to the trader.
    pub fn update_filter(&mut self, node: &mut dyn WiredNode) {
        let MachineRefs { site, trader, .. } = node.machines();
        let runnable = lending::runnable(site, node.only(), |app| node.runs(app));
        let may_lease = |app| lending::may_lease(site, app, market::slots_of(trader, app));
        let allowed = runnable
            .iter()
            .map(|(&app, &runs)| (app, runs && may_lease(app)));
        let is_named = !node.only().is_empty();
        let only = is_named || !site.carries_any();
        let tenants = trader.tenants().map(|(bidder, _)| bidder.app);
        let filter = self.filter.updated(&allowed.collect(), only, tenants);
        if self.filter == filter {
            return;
        }
        self.filter = filter.clone();
        node.command(MachineCommand::Trader(cell::Command::Serve(filter)));
        for (&app, _) in runnable.iter().filter(|(_, runs)| is_named && !**runs) {
            node.warn_unrunnable(app);
        }
    }

    /// Leaves all overlays, the market and the hierarchy, handing over children and agent roles.
    pub fn drain(&mut self, node: &mut dyn WiredNode) {
        self.is_draining = true;
        node.command(MachineCommand::Site(opus_site::Command::Drain));
        node.command(MachineCommand::Trader(cell::Command::Drain));
        node.command(MachineCommand::Dicast(self.hierarchy.leave()));
    }

    /// An agent must accept its members' connections, have the uplink for them, and be no guest.
    fn update_fitness(&mut self, node: &mut dyn WiredNode) {
        let site = node.machines().site;
        let is_fit = self.is_dialable && !site.is_narrow() && !site.is_guest();
        let change = self.hierarchy.set_fit(is_fit);
        deliver(node, change, MachineCommand::Dicast);
    }

    fn poll_position(&mut self, node: &mut dyn WiredNode) {
        let MachineRefs { dicast, probe, .. } = node.machines();
        if let Some(command) = self.position.poll(dicast, &probe.coordinate()) {
            node.command(command);
        }
    }

    fn report_lending(&mut self, node: &mut dyn WiredNode) {
        let (traffic, uploaded) = node.traffic();
        let report = self.lender.report(node.now(), uploaded, traffic);
        deliver(node, report, MachineCommand::Site);
        self.update_filter(node);
    }

    /// Publishes the changed values of the site summary, while the node is in a cluster.
    fn publish_summary(&mut self, node: &mut dyn WiredNode) {
        let machines = node.machines();
        if self.is_draining || machines.dicast.leaf().is_none() {
            return;
        }
        let flows = node.flows();
        let mut summary = machines.site.summary(flows.iter().map(|(_, stats)| stats));
        summary.market = market::trade_summary(machines.trader);
        let commands = self.publisher.update(summary, machines.dicast);
        deliver(node, commands, MachineCommand::Dicast);
    }
}

fn deliver<C>(
    node: &mut dyn WiredNode,
    commands: impl IntoIterator<Item = C>,
    address: fn(C) -> MachineCommand,
) {
    for command in commands {
        node.command(address(command));
    }
}
