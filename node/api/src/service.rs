//! The `opus-ipc/1` service of a running node (docs/reference/ipc.md).
//!
//! The dispatcher of `opus-ipc` decodes, limits and authorises requests. Each method here becomes a
//! request to the event loop or the data plane. Attachments and key values belong to their
//! connection and end with it. To avoid a confused deputy, only admins name a path or an address
//! that the node opens.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_config::settings::Settings;
use opus_ipc::{
    message::{Code, Empty, Fault, Role, Status},
    serve::{Conn, Notice, Request, Service},
};
use opus_runtime::{Handle, direct::Direct, stores::NodeStores, survey::Surveys, tunnel::Tunnels};
use tokio::sync::{Semaphore, watch};

use self::{
    attachments::Attachments, ctx::ServiceCtx, doctor::DiskProbe, flow_ends::FlowEnds, outbox::Job,
    overview::OverviewCache, request_counts::RequestCounts, slow_clients::SlowClients,
    state::CallingProgram,
};
pub use self::{
    ctx::{LogControl, ProcessInfo, StartupWarning},
    shares::{KeptRun, KeptShares},
};
use crate::page::{metrics::Series, overview::Overview};

mod apps;
mod attach;
mod attachments;
pub mod checks;
pub mod clock;
mod commits;
mod config;
mod content;
mod crowd;
mod ctx;
mod dicast;
mod doctor;
mod faults;
mod flow_ends;
mod frames;
mod keys;
mod leases;
mod lists;
mod logs;
mod machines;
mod market;
mod members;
mod metrics;
mod names;
pub mod network;
mod node;
mod outbox;
mod overlays;
mod overview;
mod ping;
mod plan;
mod prices;
mod reach;
mod refresh;
mod request_counts;
pub mod room;
pub(crate) mod routes;
mod running;
mod shares;
mod slow_clients;
mod state;
mod status;
mod transfers;
mod trees;
mod usage;
mod visitors;

/// The service of one node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct NodeService(Arc<ServiceState>);

#[derive(Debug)]
struct ServiceState {
    ctx: Arc<ServiceCtx>,
    attachments: Arc<Attachments>,
    served: Mutex<RequestCounts>,
    commits: Arc<commits::CommitQueues>,
    disk: DiskProbe,
    overview: Arc<OverviewCache>,
    /// The time limit for draining, once a client has asked the node to stop.
    stop: watch::Sender<Option<Duration>>,
}

impl NodeService {
    /// Creates the service of the node behind `handle`.
    pub fn new(handle: Handle, process: ProcessInfo) -> Self {
        if let Some(settings) = &process.settings {
            opus_transport::task::spawn(prices::follow(handle.clone(), settings.watch()));
        }
        let tunnels = Tunnels::new(handle.clone(), process.permits.clone());
        if let Some(state) = process.state.clone() {
            tunnels.open_transfers(&state);
            let settings = process.settings.as_ref().map(Settings::watch);
            opus_runtime::spool::start(handle.data(), state.clone(), settings);
            opus_runtime::content_store::start(
                handle.clone(),
                state,
                process.components.clone(),
                process.specs.clone(),
            );
        }
        Self(Arc::new(ServiceState {
            ctx: Arc::new(ServiceCtx {
                tunnels,
                direct: Arc::new(Direct::start(handle.clone())),
                surveys: Surveys::start(handle.clone()),
                stores: process.state.clone().map(|state| {
                    let (network, specs) = (process.network.clone(), process.specs.clone());
                    NodeStores::start(&handle, state, network, specs)
                }),
                pings: Semaphore::new(ping::PINGS_MAX),
                flow_ends: process.state.as_ref().map_or_default(FlowEnds::open),
                handle,
                process,
                slow_clients: SlowClients::default(),
            }),
            attachments: Arc::default(),
            served: Mutex::default(),
            commits: Arc::default(),
            disk: DiskProbe::default(),
            overview: OverviewCache::new(),
            stop: watch::channel(None).0,
        }))
    }

    /// Whether one of these connections has an attachment that has not ended.
    pub fn is_attached(&self, conns: &[u64]) -> bool {
        self.0.attachments.any_active(conns)
    }

    /// Writes the stores' journals into their files, before the node ends.
    pub async fn settle_stores(&self) {
        if let Some(node) = &self.0.ctx.stores {
            node.stores.settle().await;
        }
    }

    /// The tunnels that all entry points of the node share.
    pub fn tunnels(&self) -> Tunnels {
        self.0.ctx.tunnels.clone()
    }

    /// The status, as an admin sees it. Errors: the node is stopping.
    pub async fn status(&self) -> Result<Status, Fault> {
        status::status(&self.0.ctx, &self.0.disk, Role::Admin).await
    }

    /// The network, for the page. Errors: the node is stopping.
    pub async fn overview(&self) -> Result<Overview, Fault> {
        self.0.overview.read(&self.0.ctx).await
    }

    /// The metrics of this node as `OpenMetrics` text. `series` holds the counters per application
    /// between calls. Errors: the node is stopping.
    pub async fn metrics(&self, series: &mut Series) -> Result<String, Fault> {
        metrics::render(&self.0.ctx, &self.0.disk, &self.0.served, series).await
    }

    /// Records the URL of the page, for `status`.
    pub fn set_page(&self, url: String) {
        self.0.ctx.process.page.get_or_init(|| url);
    }

    /// Whether the current `metrics_allow` admits `client`. An empty list admits loopback and
    /// `own`, the address of this machine that the client connected to.
    pub fn may_scrape(&self, client: IpAddr, own: IpAddr) -> bool {
        metrics::may_scrape(&self.0.ctx, client, own)
    }

    /// Yields the time limit for draining, once a client has asked the node to stop.
    pub fn stop_requested(&self) -> watch::Receiver<Option<Duration>> {
        self.0.stop.subscribe()
    }
}

impl Service for NodeService {
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`dispatch` matches all requests; only the ordered ones are listed here"
    )]
    fn call(&self, conn: &Arc<Conn>, request: Request) {
        let ServiceState {
            ctx, attachments, ..
        } = &*self.0;
        // Requests that must keep their order are queued here. All others run as tasks.
        match request {
            Request::FramesSend(params, reply) => {
                frames::enqueue(attachments, conn, params.att, Job::Send(params, reply));
            }
            Request::BeginFile(params, reply) => {
                frames::enqueue(attachments, conn, params.att, Job::BeginFile(params, reply));
            }
            Request::FramesFlush(params, reply) => {
                frames::enqueue(attachments, conn, params.att, Job::Flush(params, reply));
            }
            Request::DicastDefine(params, reply) => keys::define(ctx, params, reply),
            Request::DicastSet(params, reply) => keys::set(ctx, conn, params, reply),
            Request::DicastUnset(params, reply) => keys::unset(ctx, conn, params, reply),
            Request::MarketWant(params, reply) => market::want(ctx, conn, params, reply),
            // A component's instances share a connection, and each awaits its own calls.
            Request::StateCommit(params, reply) if conn.peer.role != Role::Component => {
                self.0.commits.enqueue(ctx, conn, params, reply);
            }
            request => {
                let (state, conn) = (Arc::clone(&self.0), Arc::clone(conn));
                opus_transport::task::spawn(async move { dispatch(&state, &conn, request).await });
            }
        }
    }

    fn closed(&self, conn: &Arc<Conn>) {
        self.0
            .attachments
            .remove_all_of(&self.0.ctx.handle, conn.id);
        let conn = conn.id;
        self.0.ctx.tunnels.release_run(conn);
        self.0.ctx.handle.order(move |core| core.end_program(conn));
    }

    fn notice(&self, notice: Notice) {
        match notice {
            Notice::SlowConsumer(_) | Notice::Evicted(_) => {
                self.0.ctx.report_slow_client(notice.to_string());
            }
            Notice::Refused { .. } => self.0.ctx.warn(&notice.to_string()),
        }
    }
}

/// Dispatches a request that may run concurrently with others of its connection.
#[rustfmt::skip]
#[expect(clippy::too_many_lines, reason = "one arm for each method")]
async fn dispatch(state: &ServiceState, conn: &Arc<Conn>, request: Request) {
    let ServiceState { ctx, attachments: atts, served, disk, overview, stop, .. } = state;
    let (handle, role) = (&ctx.handle, conn.peer.role);
    let program = CallingProgram { ctx, conn };
    // The calls of stores pin a name when they look it up.
    if !matches!(request,
        Request::NameSet(..)
            | Request::StateGet(..) | Request::StateList(..) | Request::StateCommit(..)
    ) {
        names::pin_on_use(ctx, request.app()).await;
    }

    match request {
        Request::NodeStatus(_, reply) => reply.end(status::status(ctx, disk, role).await),
        Request::NodePeers(_, reply) => reply.end(node::peers(ctx).await),
        Request::NodeEvents(params, sink) => node::events(ctx, &params, sink).await,
        Request::NodeDoctor(_, reply) => {
            reply.end(doctor::run(ctx, disk).await.map_err(Fault::from));
        }
        Request::NodeDrain(params, reply) => {
            let limit = params.ms.map_or(Duration::MAX, Duration::from_millis);
            stop.send_replace(Some(limit));
            reply.ok(&Empty {});
        }
        Request::NodeLogSet(params, reply) => reply.end(node::set_log_filter(ctx, &params)),
        Request::NodeTraffic(params, reply) => reply.end(status::traffic(ctx, params).await),
        Request::NodeUsage(params, reply) => reply.end(usage::usage(ctx, params).await),
        Request::NodeConfig(_, reply) => reply.end(config::show(ctx, role).await),
        Request::NodeConfigCheck(_, reply) => reply.end(config::check(ctx).await),
        Request::NodeReload(_, reply) => reply.end(config::reload(ctx).await),
        Request::NodeLimitSet(params, reply) => reply.end(lists::set(ctx, params).await),
        Request::AppDeploy(params, reply) => {
            let deployed = apps::deploy(ctx, params.signed, params.dry_run == Some(true)).await;
            reply.end(ctx.renamed(deployed));
        }
        Request::AppUpdate(params, reply) => {
            let deployed = apps::deploy(ctx, params.signed, params.dry_run == Some(true)).await;
            reply.end(ctx.renamed(deployed));
        }
        Request::AppRetire(params, reply) => {
            let retired = apps::retire(ctx, params.signed, params.dry_run == Some(true)).await;
            reply.end(ctx.renamed(retired));
        }
        Request::AppProgram(params, reply) => reply.end(apps::program(ctx, params.program).await),
        Request::AppList(params, reply) => reply.end(apps::list(ctx, params).await),
        Request::AppShow(params, reply) => reply.end(apps::show(ctx, &params.app).await),
        Request::AppDetach(params, reply) => {
            reply.end(attach::detach(ctx, atts, conn, params.att).await);
        }
        Request::FramesConfirm(params, reply) => {
            reply.end(frames::confirm(ctx, atts, conn, params.att));
        }
        Request::FramesRecv(params, sink) => frames::recv(ctx, atts, conn, &params, sink).await,
        Request::LeaseWatch(params, sink) => leases::watch(ctx, atts, conn, params.att, sink).await,
        Request::OverlayList(_, reply) => reply.end(overlays::list(ctx).await),
        Request::OverlayShow(params, reply) => reply.end(overlays::show(ctx, &params.app).await),
        Request::OverlayPrices(_, reply) => reply.end(prices::show(ctx).await),
        Request::OverlayPriceSet(params, reply) => reply.end(prices::set(ctx, params).await),
        Request::DicastShow(_, reply) => reply.end(dicast::show(ctx).await),
        Request::DicastView(params, reply) => reply.end(dicast::view(ctx, params).await),
        Request::MarketShow(_, reply) => reply.end(market::show(ctx).await),
        Request::MarketWatch(_, sink) => market::watch(ctx, sink).await,
        Request::AppWhy(params, reply) => reply.end(market::why(ctx, params).await),
        Request::AppLogs(params, sink) => logs::stream(ctx, &params, sink).await,
        Request::AppAttach(params, reply) => attach::attach(ctx, atts, conn, params, reply).await,
        Request::MembershipWatch(params, sink) => {
            members::watch(ctx, atts, conn, params.att, sink).await;
        }
        Request::NameList(_, reply) => reply.end(names::list(ctx).await),
        Request::NameSet(params, reply) => reply.end(ctx.renamed(names::set(ctx, params).await)),
        Request::NameCheck(params, reply) => reply.end(names::check(ctx, &params).await),
        Request::AppPermit(params, reply) => reply.end(apps::permit(ctx, conn, params).await),
        Request::NameForget(params, reply) => {
            reply.end(ctx.renamed(names::forget(ctx, params).await));
        }
        Request::AppReport(params, reply) => {
            reply.end(routes::report(ctx, atts, served, conn, params).await);
        }
        Request::TunnelOpen(params, reply) => routes::open_tunnel(ctx, conn, params, reply).await,
        Request::TunnelPermit(params, reply) => reply.end(routes::permit(ctx, conn, params).await),
        Request::TunnelForward(params, reply) => routes::forward(ctx, conn, params, reply).await,
        Request::RouteResolve(params, reply) => reply.end(routes::resolve(ctx, params).await),
        Request::RouteWatch(params, sink) => routes::watch(ctx, params, sink).await,
        Request::RouteList(params, reply) => reply.end(routes::list(ctx, params).await),
        Request::ShareList(_, reply) => reply.end(ctx.shares().map(KeptShares::list)),
        Request::ShareKeep(params, reply) => {
            reply.end(async { ctx.shares()?.keep(params).await }.await);
        }
        Request::ShareStop(params, reply) => {
            reply.end(async { ctx.shares()?.stop(&params.name).await }.await);
        }
        Request::NetworkShow(_, reply) => reply.end(network::show(handle).await),
        Request::NetworkUpdate(params, reply) => reply.end(network::update(handle, params).await),
        Request::NetworkMachines(query, reply) => reply.end(machines::list(ctx, query).await),
        Request::NetworkAmend(params, reply) => reply.end(machines::amend(handle, params).await),
        Request::NodeFind(params, reply) => reply.end(machines::find(ctx, role, params).await),
        Request::NodeRunning(_, reply) => reply.end(overview.running(ctx).await),
        Request::ContentPut(params, reply) => reply.end(content::put(ctx, params).await),
        Request::ContentWant(params, reply) => reply.end(content::want(ctx, params).await),
        Request::ContentReport(params, reply) => reply.end(content::report(ctx, params)),
        Request::ContentShow(params, reply) => reply.end(content::show(ctx, params).await),
        Request::OverlayTree(params, reply) => {
            reply.end(trees::tree(ctx, role, &params.app).await);
        }
        Request::AppRefresh(params, reply) => reply.end(refresh::refresh(ctx, &params.app).await),
        Request::CrowdShow(params, reply) => reply.end(crowd::show(ctx, &params.app).await),
        Request::ReachShow(_, reply) => reply.end(reach::show(ctx).await.map_err(Fault::from)),
        Request::ReachAllow(params, reply) => reply.end(reach::allow(ctx, params).await),
        Request::ReachRoute(params, reply) => reply.end(reach::route(ctx, conn, params).await),
        Request::ReachNames(params, reply) => reply.end(reach::names(ctx, params).await),
        Request::ReachFind(params, reply) => reply.end(reach::find(ctx, params).await),
        Request::ReachAttach(_, reply) => reach::attach(ctx, reply).await,
        Request::NodeRelay(_, reply) => reply.end(status::relay(ctx).await),
        Request::NodePing(params, reply) => reply.end(ping::ping(ctx, role, params).await),
        Request::StateGet(params, reply) => reply.end(program.get(params).await),
        Request::StateList(params, reply) => reply.end(program.list(params).await),
        Request::StateCommit(params, reply) => reply.end(program.commit(params).await),
        Request::StateShow(params, reply) => reply.end(program.show(params).await),
        Request::StateSecrets(params, reply) => reply.end(program.secrets(params).await),
        Request::StateSetSecret(params, reply) => reply.end(program.set_secret(params).await),
        Request::StateExport(params, reply) => reply.end(program.export(params).await),
        Request::StatePrepare(params, reply) => reply.end(program.prepare(params).await),
        Request::StateLoad(params, reply) => reply.end(program.load(params).await),
        Request::GatewayInvite(params, reply) => reply.end(visitors::invite(ctx, params).await),
        Request::GatewayVisitors(params, reply) => reply.end(visitors::list(ctx, params).await),
        Request::GatewayRevoke(params, reply) => reply.end(visitors::revoke(ctx, params).await),
        Request::TransferBegin(params, reply) => {
            reply.ok(&transfers::begin(ctx, conn, params).await);
        }
        Request::TransferEnd(params, reply) => reply.ok(&transfers::end(ctx, params).await),
        Request::TransferOpen(params, reply) => transfers::open(ctx, params, reply).await,
        Request::TransferAccept(params, reply) => transfers::accept(ctx, params, reply).await,
        Request::TransferConfirm(params, reply) => reply.ok(&transfers::confirm(ctx, params).await),
        Request::FramesSend(..)
        | Request::BeginFile(..)
        | Request::FramesFlush(..)
        | Request::DicastDefine(..)
        | Request::DicastSet(..)
        | Request::DicastUnset(..)
        | Request::MarketWant(..) => {
            request.refuse(Fault::new(Code::Internal, "the request has lost its place in order"));
        }
    }
}
