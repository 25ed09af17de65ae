//! `route.list`, and the description of a replica that `route.resolve` shares with it.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use opus_core::NodeId;
use opus_ipc::message::{Code, Fault, ListedReplica, ReplicaPage, RouteList, check_url};
use opus_runtime::{Subscription, TablePage};
use opus_site::routes::{Port, Replica, ReplicaSource};
use tokio::time::timeout;

use crate::service::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

/// Interval at which a page is requested again. The first request may only dial the root.
const RETRY: Duration = Duration::from_millis(500);
/// Requests for one page. Their time suffices to replace a root whose connections have closed.
const TRIES: usize = 10;

/// Reads one page of the replicas from the service's root.
pub(in crate::service) async fn list(
    ctx: &ServiceCtx,
    params: RouteList,
) -> Result<ReplicaPage, Fault> {
    let app = parse_app(&params.app)?;
    let after = params.after.as_deref().map(cursor_of).transpose()?;
    let service = ctx.handle.ask(move |core| {
        let service = core.subscribe(&app)?;
        let row = core.site().app(&app)?;
        core.site().check_visible(row.app).map(|()| service)
    });
    let service = service.await?.map_err(refused)?;
    for _ in 0..TRIES {
        let overlay = service.overlay;
        let page = ctx
            .handle
            .ask(move |core| core.list_replicas(overlay, after));
        match timeout(RETRY, page.await?).await {
            Ok(Ok(page)) => return Ok(to_ipc(&page, service.watch().borrow().source)),
            Ok(Err(_)) => {
                let msg = "too many lists of replicas are being read; try again";
                return Err(Fault::new(Code::Busy, msg).retry_ms(1_000));
            }
            Err(_) => {}
        }
    }
    // The last replica of a service was also its root.
    if after.is_none() && service.watch().borrow().replicas.is_empty() {
        return Ok(ReplicaPage::default());
    }
    Err(silent_root(&service))
}

fn cursor_of(text: &str) -> Result<NodeId, Fault> {
    let id = text.parse().ok().and_then(|it| opus_swarm::node_id(&it));
    id.ok_or_else(|| {
        let msg = format!("after must be `next` of the previous page, not {text:?}");
        Fault::new(Code::BadRequest, msg)
    })
}

fn silent_root(service: &Subscription) -> Fault {
    let msg = format!(
        "the root of {} sends no list of replicas: it is unreachable",
        service.app
    );
    Fault::new(Code::Unavailable, msg)
        .help("opus-node resolve")
        .retry_ms(1_000)
}

/// Standbys are left out, because they do not run.
fn to_ipc(page: &TablePage, source: ReplicaSource) -> ReplicaPage {
    let mut nodes = Vec::new();
    for (replica, routes) in page.nodes.iter().filter(|(it, _)| !source.is_standby(it)) {
        let line = |index| describe(replica, index, &routes.ports_of(index));
        nodes.extend(routes.indices().map(line));
    }
    let next = page.next.map(|id| opus_swarm::peer_id(&id).to_string());
    ReplicaPage::new(nodes, next)
}

/// Describes the replica with the number `index` at a node. An invalid URL is left out.
pub(super) fn describe(
    replica: &Replica,
    index: u8,
    ports: &[(Port, Vec<IpAddr>)],
) -> ListedReplica {
    let node = opus_swarm::peer_id(&replica.contact.id).to_string();
    let mut listed = ListedReplica::new(node, ports.iter().flat_map(addresses).collect());
    let offer = replica.offers.get(index).cloned().unwrap_or_default();
    listed.url = offer.url.filter(|url| check_url(url).is_ok());
    listed.capacity = offer.capacity;
    // The load has three decimals, which a conversion from `f32` would blur.
    listed.load = replica.load().map(|it| (f64::from(it) * 1e3).round() / 1e3);
    listed
}

fn addresses((port, ips): &(Port, Vec<IpAddr>)) -> impl Iterator<Item = String> {
    let prefix = if port.udp { "udp:" } else { "" };
    let addresses = ips.iter().map(|&ip| SocketAddr::new(ip, port.port));
    addresses.map(move |address| format!("{prefix}{address}"))
}
