//! The nodes of a plan: their links, configurations, stored specs and restarts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use opus_apps::{AppKind, AppRef, Component, Delivery, SignedApp, Spec, overlay_of, owner_of};
use opus_chaos::{App, Breach, DEADLINE, Misconduct, Observation, Plan, check_safety};
use opus_core::{Contact, Hint, OverlayId, Seed, Time};
use opus_dicast::{Scope, aggregate::KeyId};
use opus_model::Matrix;
use opus_net::{Conditions, Network, Shape};
use opus_site::{AttachOptions, Command, DirectoryCommand, Lending, Role, lending::Connectivity};
use opus_stack::{Config, MachineCommand, Node, Surroundings};
use rand::{RngExt, seq::IndexedRandom};

use super::{
    node::{
        Gate, MemoryStore, NetworkKeys, PieceDisk, PlantedDefect, StoredGate, TunnelEnds,
        WholeMessage, WholeNode,
    },
    owners::OwnerPlan,
};
use crate::{
    driver::{Driver, DriverOptions, Tamper, id_of},
    programs::NETWORK,
};

/// Market slots of each node.
pub(super) const SLOTS: u32 = 4;
/// The name in the spec of the hosted site.
pub(super) const SITE_NAME: &str = "site";
/// Secret key of the owner of all applications.
const OWNER: [u8; 32] = [7; 32];
/// Random public nodes that each node keeps connected, besides the first two nodes.
const NEIGHBOURS: usize = 3;
/// Tolerance of the checker. The relay estimates the age of a frame from measured delays.
const SLACK: Duration = Duration::from_millis(500);

/// How a run differs from the shipped node. Tests plant defects with it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Variant {
    /// See [`DriverOptions::encode`].
    pub(super) encode: bool,
    /// Changes the configuration of every node.
    pub(super) configure: Option<fn(&mut Config)>,
    /// Changes the messages of every node.
    pub(super) tamper: Option<Tamper<WholeMessage>>,
    pub(super) defect: Option<PlantedDefect>,
    /// Omits the [`OwnerPlan`], so that fetch, tunnel and member stay idle.
    pub(super) is_stack_only: bool,
    /// See [`super::Scenario::has_file`].
    pub(super) has_file: bool,
}

/// The simulated nodes, and the history of what was observed at them.
#[derive(Debug)]
pub(super) struct WholeNetwork<'a> {
    pub(super) plan: &'a Plan,
    pub(super) driver: Driver<WholeNode>,
    pub(super) history: Vec<(Time, Observation)>,
    pub(super) seed: Seed,
    /// The configuration that all nodes share.
    pub(super) config: Config,
    pub(super) owners: OwnerPlan,
    /// Present in a closed network.
    pub(super) keys: Option<Arc<NetworkKeys>>,
    /// The beginning of the faults, once they have begun.
    pub(super) faulty_since: Option<Time>,
    /// Whether all faults have ended.
    pub(super) is_calm: bool,
    pub(super) has_file: bool,
    defect: Option<PlantedDefect>,
    disks: Vec<Disk>,
    /// The overlay of each of [`App::ALL`].
    overlays: [OverlayId; 4],
    owner: [u8; 32],
    /// The last attachment id, and the last version of any spec.
    serial: u32,
}

/// What a node keeps across restarts.
#[derive(Clone, Debug, Default)]
struct Disk {
    boots: u64,
    specs: Vec<Vec<u8>>,
    pieces: PieceDisk,
    admission: Option<StoredGate>,
}

impl<'a> WholeNetwork<'a> {
    /// Creates the network without running nodes.
    pub(super) fn new(plan: &'a Plan, owners: OwnerPlan, variant: Variant) -> Self {
        let seed = Seed::new(plan.seed);
        let mut driver = driver_for(plan, variant.encode);
        connect(&mut driver, plan, seed);
        for node in 0..plan.nodes.len() {
            if let Some(tamper) = variant.tamper {
                driver.tamper(node, tamper, seed.derive("tamper", node as u64).rng());
            }
        }
        let mut config = Config::default();
        // With the default of 16, only the largest networks would have a second level.
        config.dicast.size_min = seed.derive("cluster size", 0).rng().random_range(3..=6);
        config.overlays.site.cap = seed.derive("children", 0).rng().random_range(3..=12);
        config.trader.slots = SLOTS;
        config.trader.secret = None;
        if let Some(configure) = variant.configure {
            configure(&mut config);
        }

        let is_closed = owners.expulsion.is_some();
        let keys = is_closed.then(|| Arc::new(NetworkKeys::new(seed, plan.nodes.len())));
        config.overlays.site.charter = keys.as_ref().map(|keys| keys.network.network().charter());
        Self {
            owners,
            keys,
            defect: variant.defect,
            has_file: variant.has_file,
            ..Self::with_driver(plan, driver, config)
        }
    }

    /// Like [`Self::new`], with the caller's routers, mesh and configuration.
    pub(super) fn with_driver(plan: &'a Plan, driver: Driver<WholeNode>, config: Config) -> Self {
        let owner = owner_of(&OWNER);
        Self {
            plan,
            driver,
            history: Vec::new(),
            seed: Seed::new(plan.seed),
            config,
            owners: OwnerPlan::default(),
            keys: None,
            faulty_since: None,
            is_calm: false,
            has_file: false,
            defect: None,
            disks: vec![Disk::default(); plan.nodes.len()],
            overlays: App::ALL.map(|app| overlay_of(app.name(), &owner)),
            owner,
            serial: 0,
        }
    }

    /// Starts a node with its stored data.
    pub(super) fn start(&mut self, node: usize) {
        self.disks[node].boots += 1;
        let Disk {
            boots,
            specs,
            pieces,
            admission,
        } = self.disks[node].clone();
        let seed = self.seed.derive("node", node as u64);
        let is_public = !self.driver.is_hidden(node);
        let helpers = self.driver.kept(node).map(id_of).map(Contact::bare);
        let mut config = self.config.clone();
        config.overlays.site.secret = seed.derive("secret", 0).bytes();
        config.overlays.relay.keys = opus_relay::FrameKeys::simulated(id_of(node));
        config.surroundings = Surroundings {
            bootstrap: vec![id_of(0)],
            has_other_addresses: boots > 1,
            connectivity: Connectivity {
                is_public,
                is_tested: true,
                relays: is_public,
                helpers: helpers.collect(),
            },
            // A store lifts this at its first poll.
            unrunnable: [self.overlay_named(SITE_NAME)].into(),
        };
        let router = self.driver.router_of(node);
        let me = Contact {
            id: id_of(node),
            hint: router.map_or_default(Hint::behind),
        };

        let stack = Node::with_all_machines(config, me.clone(), &seed, boots);
        let tunnels = TunnelEnds::new(seed.derive("tunnels", boots).rng(), self.defect);
        let mut host = WholeNode::new(stack, tunnels);
        if let Some(keys) = &self.keys {
            host.gate = Some(Gate::new(keys, node, admission.as_ref(), seed, self.defect));
        }
        if let Some(site) = &self.owners.site
            && site.nodes().any(|willing| willing == node)
        {
            let rng = seed.derive("store", boots).rng();
            host.store = Some(MemoryStore::new(
                me,
                self.site_name(),
                pieces,
                rng,
                self.defect,
            ));
        }

        if boots == 1 {
            self.driver.start(node, host);
        } else {
            self.driver.restart(node, host);
        }
        for signed in specs {
            let restore = DirectoryCommand::RestoreSpec(signed);
            self.command(node, Command::Directory(restore));
        }
        self.lend(node, self.usual_lending(node));
        self.record(Observation::Up(node));
    }

    /// Ends the process of a node, if it runs. See [`Driver::crash`].
    pub(super) fn stop(&mut self, node: usize, is_silent: bool) {
        if let Some(host) = self.driver.host(node) {
            let specs = host.site().apps().map(|row| row.app.signed.encode());
            let disk = &mut self.disks[node];
            disk.specs = specs.collect();
            disk.admission = host.gate.as_ref().map(Gate::store);
            if let Some(store) = &host.store {
                disk.pieces = store.disk.clone();
            }

            self.driver.crash(node, is_silent);
        }
    }

    /// Deploys a new version of a spec at `node`. Each version changes the knob.
    pub(super) fn deploy(&mut self, app: App, node: usize) {
        self.serial += 1;
        let kind = match app {
            App::Timed | App::Complete => AppKind::Multicast,
            App::Group => AppKind::MultiSender,
            App::Service => AppKind::Service,
        };
        let version = u64::from(self.serial);
        let mut spec = Spec::new(app.name(), kind, version).expect("the name is valid");
        let mut streams = self.plan.streams.iter();
        let is_complete = streams.any(|it| it.app == app && it.is_complete);
        spec.sla.reliability = if is_complete { 1.0 } else { 0.95 };
        spec.sla.deadline_ms = u32::try_from(DEADLINE.as_millis()).expect("it is short");
        spec.sla.knob_milli = Some(1_500 + 500 * (self.serial % 3));
        spec.add_default_delivery();
        if self.plan.is_signed {
            let default = Delivery::default_for(spec.class());
            spec.delivery.get_or_insert(default).signed = true;
        }
        if app == App::Service {
            // Only a service with a program has a demand for slots.
            spec.components = vec![Component::Wasm([1; 32])];
        }
        self.deploy_spec(node, version, &spec);
        self.record(Observation::Deployed { app, node, version });
    }

    /// Signs a spec, and deploys it with the command `id`.
    pub(super) fn deploy_spec(&mut self, node: usize, id: u64, spec: &Spec) {
        let signed = SignedApp::sign(spec, NETWORK, &OWNER).expect("the spec is valid");
        let deploy = Command::Deploy {
            id,
            signed: signed.encode(),
            dry_run: false,
        };
        self.command(node, deploy);
    }

    /// Requests an attachment, and returns its id.
    pub(super) fn attach(
        &mut self,
        node: usize,
        app: App,
        role: Role,
        options: AttachOptions,
    ) -> u32 {
        self.serial += 1;
        let attach = Command::Attach {
            att: self.serial,
            app: self.name(app),
            role,
            options,
        };
        self.command(node, attach);
        self.serial
    }

    /// Replaces the owner's policy of a node.
    pub(super) fn lend(&mut self, node: usize, lending: Lending) {
        self.driver.mutate(node, |host, now| {
            host.wired(now, |wiring, machines| wiring.lend(machines, lending));
        });
    }

    pub(super) fn misbehave(&mut self, node: usize, conduct: Option<Misconduct>) {
        let rng = self.seed.derive("misconduct", node as u64).rng();
        self.driver
            .misbehave(node, conduct, |host| host.relay(), rng);
        for overlay in self.overlays {
            let parent = self.active(node).and_then(|it| it.site().edges(overlay)?.0);
            if let (Some(Misconduct::Complains), Some(peer)) = (conduct, parent) {
                let accusation = opus_overlay::Command::Forged { overlay, peer };
                self.driver
                    .command(node, MachineCommand::Overlay(accusation));
            }
        }
    }

    /// Lowers the rate of all links from `node`.
    pub(super) fn shrink(&mut self, node: usize, kbit_per_s: u32) -> opus_net::ShapeId {
        let others: Vec<usize> = (0..self.driver.len()).filter(|&it| it != node).collect();
        let mut shape = Shape::default();
        shape.conditions.bytes_per_s = Some(bytes_per_s(kbit_per_s));
        let shape = self.driver.shape(&[node], &others, shape);
        shape.expect("few lines shrink at once")
    }

    pub(super) fn command(&mut self, node: usize, command: Command) {
        self.driver.command(node, MachineCommand::Site(command));
    }

    pub(super) fn record(&mut self, record: Observation) {
        self.history.push((self.driver.now(), record));
    }

    /// The policy of a node whose owner has set no limits.
    pub(super) fn usual_lending(&self, node: usize) -> Lending {
        Lending {
            up_limit: Some(bytes_per_s(self.plan.nodes[node].uplink_kbit_per_s)),
            up_is_default: true,
            ..Lending::default()
        }
    }

    /// The node, if it runs and is not paused.
    pub(super) fn active(&self, node: usize) -> Option<&WholeNode> {
        let host = self.driver.host(node);
        host.filter(|_| !self.driver.is_paused(node))
    }

    /// The size of the network that `status` would show at a node; 0 if it has no figure.
    pub(super) fn count_at(&self, node: usize) -> usize {
        let now = self.driver.local_time(node);
        let host = self.active(node);
        let members = host.and_then(|host| host.dicast().view(now, KeyId::MEMBERS, Scope::Root));
        members.map_or(0, |view| usize::try_from(view.count).unwrap_or(usize::MAX))
    }

    /// The breaches in the history, followed by the defects that the driver has found.
    pub(super) fn safety_breaches(&self) -> Vec<Breach> {
        let mut breaches = check_safety(self.plan, &self.history, SLACK);
        for defect in self.driver.defects() {
            breaches.push(Breach::new(
                defect.sentence,
                defect.at,
                defect.node,
                defect.got.clone(),
            ));
        }
        breaches
    }

    /// Whether the faults began at least `at` ago.
    pub(super) fn has_reached(&self, at: Duration) -> bool {
        self.faulty_since
            .is_some_and(|begin| self.driver.now().since(begin) >= at)
    }

    /// The number of a node's starts.
    pub(super) fn boots(&self, node: usize) -> u64 {
        self.disks[node].boots
    }

    pub(super) fn overlay_named(&self, name: &str) -> OverlayId {
        overlay_of(name, &self.owner)
    }

    pub(super) fn site_name(&self) -> AppRef {
        AppRef::new(SITE_NAME, self.owner)
    }

    pub(super) fn name(&self, app: App) -> AppRef {
        AppRef::new(app.name(), self.owner)
    }

    pub(super) const fn overlay(&self, app: App) -> OverlayId {
        self.overlays[app as usize]
    }
}

pub(super) fn bytes_per_s(kbit_per_s: u32) -> u64 {
    u64::from(kbit_per_s) * 125
}

/// Creates a driver with the plan's delays and uplinks.
pub(super) fn driver_for(plan: &Plan, encode: bool) -> Driver<WholeNode> {
    let seed = Seed::new(plan.seed);
    let all: Vec<usize> = (0..plan.nodes.len()).collect();
    let rtt_ms = |one, other| 2e3 * plan.delay(one, other).as_secs_f64();
    let matrix = Matrix::from_fn(all.len(), rtt_ms).expect("the delays are positive");
    let conditions = Conditions {
        jitter: 0.05,
        ..Conditions::default()
    };
    let network = Network::new(matrix.into(), conditions, seed.derive("network", 0));
    let options = DriverOptions {
        encode,
        recent: 0,
        circuits: true,
        count_probes: false,
        ..DriverOptions::default()
    };
    let mut driver = Driver::new(network.expect("the conditions are valid"), options);

    let mut uplinks = BTreeMap::<u32, Vec<usize>>::new();
    for (node, line) in plan.nodes.iter().enumerate() {
        uplinks
            .entry(line.uplink_kbit_per_s)
            .or_default()
            .push(node);
    }
    for (kbit_per_s, nodes) in uplinks {
        let mut shape = Shape {
            conditions,
            ..Shape::default()
        };
        shape.conditions.bytes_per_s = Some(bytes_per_s(kbit_per_s));
        let shaped = driver.shape(&nodes, &all, shape);
        shaped.expect("a plan has few different uplinks");
    }
    driver
}

/// Adds the plan's routers and the neighbour mesh.
fn connect(driver: &mut Driver<WholeNode>, plan: &Plan, seed: Seed) {
    let mut public: Vec<usize> = (0..plan.nodes.len()).collect();
    public.retain(|&node| !plan.nodes[node].is_behind_router);

    let mut rng = seed.derive("mesh", 0).rng();
    for (node, line) in plan.nodes.iter().enumerate() {
        if line.is_behind_router {
            driver.hide(node);
        }
        let neighbours = public.sample(&mut rng, NEIGHBOURS);
        for &peer in neighbours.chain(&[0, Plan::SURVIVOR]) {
            driver.keep(node, peer);
        }
    }
}
