//! The runner's loop: follows the settings and the leases, and grants each component its share.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use data_encoding::HEXLOWER;
use opus_api::service::{
    NodeService,
    checks::{bad, good},
};
use opus_apps::Component;
use opus_config::{Apps, Config, HostingScope, MarketOffer, RunPolicy, Trusted};
use opus_core::OverlayId;
use opus_ipc::{message::Check, serve::About};
use tokio::{
    sync::{broadcast::error::RecvError, watch},
    task::{JoinHandle, spawn_blocking},
    time::{MissedTickBehavior, interval},
};

use super::{
    DISK_PER_SLOT, Runner,
    desired::{self, DesiredComponent, Grant, HostPath},
    directory,
    lifecycle::Lifecycle,
    tenant::Tenant,
};

/// File name of the program that runs WebAssembly.
const HOST: &str = "opus-apphost";
const HOST_FIX: &str = "install opus-apphost next to opus-node: in a clone of Opus, run `cargo \
    install --locked --git \"file://$PWD\" opus-apphost`; or set apps.host to its path";

/// Interval between two checks. Specs can change without a lease event.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// State of the loop.
pub(super) struct Supervisor {
    runner: Runner,
    service: NodeService,
    about: About,
    /// The settings as the owner last gave them.
    configured: Option<(Apps, MarketOffer)>,
    /// The part of these settings that this system can carry out.
    apps: Apps,
    /// The program that runs WebAssembly.
    host: HostPath,
    /// Features of the sandbox that this system lacks, once they were probed.
    lacking: Option<Vec<String>>,
    tenants: BTreeMap<OverlayId, TenantTask>,
    /// Applications that have slots but no approved program. Each is reported once.
    refused: BTreeSet<OverlayId>,
}

/// A component's task, and the channel of its grant.
struct TenantTask {
    grant: watch::Sender<Option<Grant>>,
    lifecycle: JoinHandle<()>,
}

impl Runner {
    /// Removes the files that a killed node left, and runs the components that the owner approves.
    /// The task ends after [`Runner::stop`], when no component is left.
    pub fn start(&self, service: NodeService, about: About) -> JoinHandle<()> {
        opus_transport::task::spawn(Supervisor::new(self.clone(), service, about).run())
    }
}

impl Supervisor {
    pub(super) fn new(runner: Runner, service: NodeService, about: About) -> Self {
        Self {
            runner,
            service,
            about,
            configured: None,
            apps: Apps::default(),
            host: Err(String::new()),
            lacking: None,
            tenants: BTreeMap::new(),
            refused: BTreeSet::new(),
        }
    }

    /// Runs until the runner stops and all components have ended.
    pub(super) async fn run(mut self) {
        let inner = Arc::clone(&self.runner.0);
        if let Err(error) = directory::remove(&inner.root) {
            let msg = format!("failed to remove component files of the last run: {error}");
            self.runner.report_event(msg);
        }
        let Ok(mut lease_events) = inner.handle.ask(|core| core.watch_leases()).await else {
            return;
        };
        let (mut stop, mut settings) = (inner.stop.subscribe(), inner.settings.watch());
        let mut hosted = inner.handle.hosting().watch();
        let mut checks = interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let config = Arc::clone(&settings.borrow_and_update());
            self.configure(&config).await;
            let held = hosted.borrow_and_update().clone();
            let is_active =
                runs_programs(&config.apps) || !(self.tenants.is_empty() && held.is_empty());
            if is_active {
                let Ok(desired) = inner.handle.ask(|core| desired::read(core, held)).await else {
                    break;
                };
                self.reconcile(&config, desired).await;
            }
            tokio::select! {
                _ = checks.tick(), if is_active => {}
                event = lease_events.recv() => if matches!(event, Err(RecvError::Closed)) { break },
                Ok(()) = settings.changed() => {}
                Ok(()) = hosted.changed() => {}
                _ = stop.wait_for(|stop| *stop) => break,
            }
        }
        for tenant in self.tenants.values() {
            tenant.grant.send_replace(None);
        }
        for tenant in self.tenants.into_values() {
            // A task that panicked has ended too.
            drop(tenant.lifecycle.await);
        }
    }

    /// Applies changed settings, and passes them to the market.
    async fn configure(&mut self, config: &Config) {
        let configured = (config.apps.clone(), config.market);
        let before = self.configured.replace(configured);
        let handle = self.runner.0.handle.clone();
        let offer = config.market;
        if before.as_ref().is_some_and(|(_, old)| *old != offer) {
            handle.order(move |core| core.set_offer(offer));
        }
        let host = find_host(config.apps.host.clone());
        if before.is_some_and(|(old, _)| old == config.apps) && host == self.host {
            return;
        }
        self.host = host;
        self.apps = config.apps.clone();
        if self.host.is_err() {
            self.apps.wasm = Trusted::NoOwner;
            self.apps.lacks_host = true;
        }
        if runs_programs(&self.apps)
            && let Err(error) = self.runner.spawner()
        {
            self.lacking = Some(vec![error.to_string()]);
            self.apps.approved.clear();
            self.apps.wasm = Trusted::NoOwner;
            self.apps.hosting = HostingScope::None;
        }
        // At once, so that no other application gets slots while the sandbox is probed.
        let apps = self.apps.clone();
        handle.order(move |core| core.set_program_policy(apps));
        if runs_programs(&self.apps) && self.lacking.is_none() {
            let gaps = self.runner.sandbox_gaps().await.cloned();
            self.lacking = Some(gaps.unwrap_or_else(|error| vec![error.to_string()]));
        }
        let check = runs_programs(&config.apps).then(|| self.check_sandbox(&config.apps));
        self.runner.components().set_sandbox(check);
    }

    /// The check of `doctor` for the configured `apps`.
    fn check_sandbox(&self, apps: &Apps) -> Check {
        let needs_host = apps.wasm != Trusted::NoOwner;
        match (&self.lacking, &self.host) {
            (Some(lacking), _) if !lacking.is_empty() => {
                let fix = "run a recent Linux, or run only programs that you trust as your own";
                bad("sandbox", lacking.join("; "), fix.to_owned())
            }
            // A node that hosts only sites is healthy, so it gets a note.
            (_, Err(why)) if needs_host || apps.hosting != HostingScope::None => Check {
                ok: !needs_host,
                ..bad("sandbox", why.clone(), HOST_FIX.to_owned())
            },
            _ => good("sandbox"),
        }
    }

    /// Updates the grant of each component, and starts new components.
    async fn reconcile(&mut self, config: &Config, desired: Vec<DesiredComponent>) {
        let mut grants = BTreeMap::new();
        let mut refused = BTreeSet::new();
        let host = self.host.clone().map_err(|it| format!("{it}; {HOST_FIX}"));
        for app in desired {
            if let Some(grant) = app.grant(&self.apps, &host) {
                grants.insert(app.overlay, (grant, app));
            } else {
                self.report_refused(&app);
                refused.insert(app.overlay);
            }
        }
        self.refused = refused;
        // Hosted processes write no files.
        let all = grants.values().map(|it| &it.0);
        let writers = all.filter(|it| it.held().is_none()).collect();
        let disk_per_slot = self.claim_disk(writers).await;
        for (grant, _) in grants.values_mut() {
            if grant.held().is_none() {
                grant.disk_bytes = disk_per_slot * u64::from(grant.slots.max(1));
            }
            // A port of its own would admit the strangers that the node refuses.
            grant.is_private |= refuses_strangers(config);
            grant.loopback |= grant.is_private;
            // The meter cannot see traffic on a component's own port.
            grant.loopback |= config.is_loopback_only() || config.limits.owner_limits_traffic();
        }
        self.tenants
            .retain(|_, tenant| !tenant.lifecycle.is_finished());
        for (overlay, tenant) in &self.tenants {
            let grant = grants.remove(overlay).map(|(grant, _)| grant);
            tenant.grant.send_if_modified(|before| {
                let changes = *before != grant;
                *before = grant;
                changes
            });
        }
        for (overlay, (grant, app)) in grants {
            let lifecycle = Lifecycle {
                tenant: Arc::new(Tenant::new(self.runner.clone(), app)),
                service: self.service.clone(),
                about: self.about.clone(),
            };
            let (grant, granted) = watch::channel(Some(grant));
            let lifecycle = opus_transport::task::spawn(lifecycle.supervise(granted));
            self.tenants
                .insert(overlay, TenantTask { grant, lifecycle });
        }
    }

    /// Sets disk space aside for these components. Returns the bytes of each slot.
    async fn claim_disk(&self, grants: Vec<&Grant>) -> u64 {
        let slots: u64 = grants.iter().map(|it| u64::from(it.slots.max(1))).sum();
        let programs = grants.iter().filter_map(|grant| grant.wasm());
        let running = programs.map(|digest| HEXLOWER.encode(&digest)).collect();
        let dir = self.runner.0.dir.clone();
        let claim = move || dir.claim_for_components(slots * DISK_PER_SLOT, running);
        spawn_blocking(claim).await.unwrap_or(0) / slots.max(1)
    }

    fn report_refused(&self, app: &DesiredComponent) {
        if let Some(Component::Native(digest) | Component::Wasm(digest)) = app.components.first()
            && !self.refused.contains(&app.overlay)
        {
            let (app, digest) = (&app.app, HEXLOWER.encode(digest));
            let msg = format!("{app} has slots, but its program {digest} is not approved here");
            self.runner.report_event(msg);
        }
    }
}

/// The program that runs WebAssembly: `named`, or the one next to this program.
fn find_host(named: Option<PathBuf>) -> HostPath {
    let own = || std::env::current_exe().unwrap_or_default();
    let path = named.unwrap_or_else(|| own().with_file_name(HOST));
    path.canonicalize().map_err(|error| {
        let path = path.display();
        format!("cannot run WebAssembly: {HOST} is missing at {path}: {error}")
    })
}

fn refuses_strangers(config: &Config) -> bool {
    config.net.network_key.is_some()
        || config.net.psk_file.is_some()
        || !config.net.allow.is_empty()
}

fn runs_programs(apps: &Apps) -> bool {
    apps.run == RunPolicy::Approved || apps.hosting != HostingScope::None
}
