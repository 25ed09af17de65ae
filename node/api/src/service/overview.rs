//! Collects the page's [`Overview`]. Trees and replicas come from other nodes, so tasks update them
//! while the page is read, and a slow node delays only its own application.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures::future::join_all;
use opus_apps::{AppKind, PeerName};
use opus_core::{NodeId, Time};
use opus_ipc::message::{
    ContentShow, Fault, ReplicaPage, Role, RouteList, Via, machines::RunningApps,
};
use opus_runtime::{Core, survey::lifetime};
use tokio::{sync::Semaphore, time::timeout};

use super::{content, crowd, ctx::ServiceCtx, machines, network, routes, running, trees};
use crate::page::overview::{AppOverview, NearNode, Overview};

/// Time for which a rendering waits for the updates that it has started.
const PATIENCE: Duration = Duration::from_millis(700);
/// Applications on the page: the most overlays of a node. Overflow: unused services are omitted.
const APPS_MAX: usize = 64;
/// Machines on the page. Overflow: only `members` lists the others.
const MACHINES_MAX: usize = 2_000;
/// The time between the roll calls of an open page. Unused connections still end in between.
const ROLL_INTERVAL: Duration = Duration::from_secs(20);
/// Pages of 16 nodes that are read from a service's root.
const REPLICA_PAGES_MAX: usize = 32;
/// Concurrent surveys. They may all use one connection, whose substreams are limited.
const SURVEYS_MAX: usize = 8;
/// An unconnected node stays on the map for this long after its last reply.
const MEASURED_AGE_MAX: Duration = Duration::from_secs(300);
/// Below this distance between two coordinates, their direction is noise.
const DIRECTION_MS_MIN: f32 = 5.0;

/// The latest tree and replicas of each application on the page.
#[derive(Debug)]
pub(super) struct OverviewCache {
    apps: Mutex<BTreeMap<String, CachedApp>>,
    surveys: Semaphore,
}

#[derive(Debug, Default)]
struct CachedApp {
    latest: Option<(Time, AppOverview)>,
    is_updating: bool,
}

impl OverviewCache {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            apps: Mutex::default(),
            surveys: Semaphore::new(SURVEYS_MAX),
        })
    }

    pub(super) async fn read(self: &Arc<Self>, ctx: &Arc<ServiceCtx>) -> Result<Overview, Fault> {
        let is_closed = ctx.handle.gatekeeper().is_some();
        let mut overview = ctx.handle.ask(move |core| local(core, is_closed)).await?;
        if let Some(gatekeeper) = ctx.handle.gatekeeper().cloned() {
            overview.closed = Some(network::show(&ctx.handle).await?);
            let read = move |core: &mut Core| {
                core.call_roll(ROLL_INTERVAL);
                machines::lines(core, &gatekeeper, None, MACHINES_MAX)
            };
            overview.machines = ctx.handle.ask(read).await?;
        }

        self.complete(ctx, &mut overview.apps).await;
        overview.running = running::summarise(ctx, &overview.apps);
        overview.reach = super::reach::show(ctx).await?;
        Ok(overview)
    }

    /// `node.running`.
    pub(super) async fn running(
        self: &Arc<Self>,
        ctx: &Arc<ServiceCtx>,
    ) -> Result<RunningApps, Fault> {
        let is_closed = ctx.handle.gatekeeper().is_some();
        let mut apps = ctx.handle.ask(move |core| apps(core, is_closed)).await?;
        self.complete(ctx, &mut apps).await;

        let mut running = RunningApps::default();
        running.apps = running::summarise(ctx, &apps);
        Ok(running)
    }

    /// Adds what other nodes have reported, and asks them again where that is due.
    async fn complete(self: &Arc<Self>, ctx: &Arc<ServiceCtx>, apps: &mut [AppOverview]) {
        let clock = ctx.handle.clock();
        let mut updates = Vec::new();
        for app in self.take_due(clock.now(), apps) {
            let update = Arc::clone(self).update(Arc::clone(ctx), app);
            updates.push(opus_transport::task::spawn(update));
        }
        drop(timeout(PATIENCE, join_all(updates)).await);
        let cached = self.lock();
        for app in apps {
            if let Some((at, latest)) = cached.get(&app.app).and_then(|it| it.latest.clone()) {
                app.age_s = clock.now().since(at).as_secs();
                app.tree = latest.tree;
                app.replicas = latest.replicas;
                app.holders = latest.holders;
            }
        }
    }

    /// Forgets all applications but `apps`, and returns those to update.
    fn take_due(&self, now: Time, apps: &[AppOverview]) -> Vec<AppOverview> {
        let mut cached = self.lock();
        cached.retain(|name, _| apps.iter().any(|it| it.app == *name));
        let due = apps.iter().filter(|app| {
            let entry = cached.entry(app.app.clone()).or_default();
            let is_fresh = entry.latest.as_ref().is_some_and(|(at, latest)| {
                let replicas = latest.replicas.iter().flatten().map(|it| it.nodes.len());
                // The more applications, the rarer the updates of each.
                now.since(*at) < lifetime(replicas.sum::<usize>() + 8 * apps.len())
            });
            !is_fresh && !std::mem::replace(&mut entry.is_updating, true)
        });
        due.cloned().collect()
    }

    async fn update(self: Arc<Self>, ctx: Arc<ServiceCtx>, mut app: AppOverview) {
        if app.is_service {
            let (replicas, holders) = tokio::join!(replicas(&ctx, &app.app), holders(&ctx, &app));
            app.replicas = Some(replicas.map_err(|fault| fault.msg));
            app.holders = holders;
        }
        let _permit = self.surveys.acquire().await;
        // It fails only outside the overlay, which `state` explains.
        app.tree = trees::tree(&ctx, Role::App, &app.app).await.ok();
        if let Some(entry) = self.lock().get_mut(&app.app) {
            entry.latest = Some((ctx.handle.clock().now(), app));
            entry.is_updating = false;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, CachedApp>> {
        self.apps.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn replicas(ctx: &ServiceCtx, app: &str) -> Result<ReplicaPage, Fault> {
    let mut all = ReplicaPage::default();
    for _ in 0..REPLICA_PAGES_MAX {
        let page = routes::list(ctx, RouteList::new(app, all.next.take())).await?;
        all.nodes.extend(page.nodes);
        all.next = page.next;
        if all.next.is_none() {
            break;
        }
    }
    Ok(all)
}

/// The nodes that can serve hosted content. `None` if none has answered.
async fn holders(ctx: &ServiceCtx, app: &AppOverview) -> Option<Vec<String>> {
    app.content?;
    let params = ContentShow {
        app: Some(app.app.clone()),
    };
    let lines = content::show(ctx, params).await.ok()?.lines;

    let is_answered = !lines.is_empty();
    let ready = lines
        .into_iter()
        .filter(|line| line.ready && line.role != "spare");
    is_answered.then(|| ready.map(|line| line.node).collect())
}

/// The parts that this node knows without asking.
fn local(core: &mut Core, is_closed: bool) -> Overview {
    let now = core.now();
    let mut apps = apps(core, is_closed);
    let nodes = near_nodes(core);
    let activity = core.activity();
    for app in &mut apps {
        (app.rate_in, app.rate_out) = activity.app_rates(now, &app.app);
    }
    Overview {
        nodes,
        apps,
        history: activity.history(now),
        ..Overview::default()
    }
}

/// The applications in which this node takes part, and all that run in a closed network.
fn apps(core: &Core, is_closed: bool) -> Vec<AppOverview> {
    let takes_part = |overlay| core.site().participation(overlay).is_some();
    let mut rows: Vec<_> = core
        .site()
        .apps()
        .filter(|row| !row.app.spec.retired && core.site().check_visible(row.app).is_ok())
        .collect();
    rows.retain(|row| {
        let is_relevant = is_closed || core.subscription(row.app.overlay).is_some();
        // Reading the replicas subscribes too, so a subscription alone must not list a service.
        let is_service = row.app.spec.kind == AppKind::Service;
        let is_offered = row.root.is_some() && (is_service || is_closed);
        takes_part(row.app.overlay) || (is_offered && is_relevant)
    });
    rows.sort_by_key(|row| (!takes_part(row.app.overlay), &row.app.spec.name));
    let apps = rows.iter().take(APPS_MAX).map(|row| AppOverview {
        app: row.app.app.to_string(),
        is_service: row.app.spec.kind == AppKind::Service,
        is_group: row.app.spec.kind == AppKind::MultiSender,
        content: row
            .app
            .spec
            .content
            .as_ref()
            .map(|content| content.current.kind),
        source: row.root.map(|root| PeerName(root.id).to_string()),
        takes_part: takes_part(row.app.overlay),
        outside: core
            .overlay()
            .status(row.app.overlay)
            .is_none()
            .then_some(row.state),
        partners: crowd::partners(core.data(), row.app.overlay),
        ..AppOverview::default()
    });
    apps.collect()
}

fn near_nodes(core: &Core) -> BTreeMap<String, NearNode> {
    let mut nodes = BTreeMap::new();
    let mut insert = |node, via, rtt_ms| {
        let angle = direction(core, node);
        nodes.insert(PeerName(node).to_string(), NearNode { via, rtt_ms, angle });
    };
    for (node, path) in core.probe().paths(core.now()) {
        if path.age < MEASURED_AGE_MAX {
            insert(node, None, Some(f64::from(path.rtt_smoothed_us) / 1e3));
        }
    }
    for row in core.peer_rows() {
        if let Some(node) = opus_swarm::node_id(&row.peer) {
            insert(
                node,
                Some(if row.relayed { Via::Relay } else { Via::Direct }),
                row.rtt_ms,
            );
        }
    }
    nodes
}

/// The angle towards the coordinate of `node`, in the plane of the first two dimensions.
fn direction(core: &Core, node: NodeId) -> Option<f64> {
    let own = core.probe().coordinate().position_ms();
    let other = core.probe().peer_coordinate(node)?.position_ms();
    let (x, y) = (other[0] - own[0], other[1] - own[1]);
    (x.hypot(y) >= DIRECTION_MS_MIN).then(|| y.atan2(x).into())
}
