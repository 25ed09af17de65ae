//! `route.resolve` and `route.watch`: the replicas for clients of a service.

use std::{sync::Arc, time::Duration};

use opus_apps::AppRef;
use opus_ipc::{
    message::{Code, Fault, Resolved, ResolvedReplica, RouteResolve},
    serve::Sink,
};
use opus_model::Position;
use opus_runtime::{ChosenReplica, ClientPlace, Subscription};
use opus_site::routes::ReplicaSource;
use tokio::time::{interval, sleep};

pub(super) use self::{
    forward::forward,
    list::list,
    replica::{report, serve},
    tunnel::{admit, open_tunnel, permit},
};
use super::{
    ctx::ServiceCtx,
    faults::{parse_app, refused},
};

mod components;
mod forward;
mod list;
mod replica;
mod tunnel;

/// Default number of replicas in a reply.
const NODES: usize = 3;
/// Validity of a reply. After that, other replicas may be closer or less loaded.
const VALID: Duration = Duration::from_secs(5);
/// Minimum interval between the items of a watch, which batches simultaneous changes.
const WATCH_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A watching client sends requests without lookups, so it counts as one lookup per interval.
const WATCH_COUNT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) async fn resolve(ctx: &ServiceCtx, params: RouteResolve) -> Result<Resolved, Fault> {
    let (service, client) = subscribe_visible(ctx, &params).await?;
    if service.watch().borrow().replicas.is_empty() {
        service.wait(Subscription::FIRST_WAIT).await;
    }
    let drawn = service.ask(wanted(params.n), Some(client));
    if drawn.is_empty() {
        ensure_known(ctx, &service).await?;
        return Err(no_replicas(&service.app));
    }
    Ok(to_ipc(drawn, service.watch().borrow().source))
}

pub(super) async fn watch(ctx: &ServiceCtx, params: RouteResolve, sink: Sink<Resolved>) {
    let (service, client) = match subscribe_visible(ctx, &params).await {
        Ok(followed) => followed,
        Err(fault) => return sink.err(fault),
    };
    if ensure_known(ctx, &service).await.is_err() {
        service.wait(Subscription::FIRST_WAIT).await;
        if let Err(fault) = ensure_known(ctx, &service).await {
            return sink.err(fault);
        }
    }
    let mut found = service.watch();
    let mut counts = interval(WATCH_COUNT_INTERVAL);
    loop {
        let now = found.borrow_and_update().clone();
        let routes = to_ipc(service.draw(&now, wanted(params.n), client), now.source);
        if sink.send(&routes).await.is_err() {
            return;
        }
        sleep(WATCH_INTERVAL_MIN).await;
        loop {
            tokio::select! {
                changed = found.changed() => match changed {
                    Ok(()) => break,
                    Err(_) => return sink.end(Code::Unavailable, "the node is stopping"),
                },
                _ = counts.tick() => service.count(1),
                () = sink.over() => return,
            }
        }
    }
}

/// Errors: the service has no replicas, and this node does not have its spec.
async fn ensure_known(ctx: &ServiceCtx, service: &Subscription) -> Result<(), Fault> {
    let is_served = !service.watch().borrow().replicas.is_empty();
    let app = service.app.clone();
    let known = ctx.handle.ask(move |core| core.site().app(&app).map(drop));
    let known = known.await?.map_err(refused);
    if is_served { Ok(()) } else { known }
}

/// Like [`subscribe`], for a client that gets the replicas' addresses.
async fn subscribe_visible(
    ctx: &ServiceCtx,
    params: &RouteResolve,
) -> Result<(Arc<Subscription>, ClientPlace), Fault> {
    let (service, client) = subscribe(ctx, params).await?;
    let app = service.app.clone();
    let check = ctx.handle.ask(move |core| match core.site().app(&app) {
        Ok(row) => core.site().check_visible(row.app),
        Err(_) => Ok(()),
    });
    check.await?.map_err(refused)?;
    Ok((service, client))
}

async fn subscribe(
    ctx: &ServiceCtx,
    params: &RouteResolve,
) -> Result<(Arc<Subscription>, ClientPlace), Fault> {
    let (app, ip) = (parse_app(&params.app)?, params.client);
    let near = params.near.as_deref().map(peer_of).transpose()?;
    let reply = ctx.handle.ask(move |core| {
        let place = near.map(|(text, id)| {
            let place = core.probe().peer_coordinate(id);
            place.map(Position::from).ok_or_else(|| unmeasured(&text))
        });
        let service = core.subscribe(&app).map_err(refused)?;
        let near = place.transpose()?.or_else(|| core.locate_client(ip?));
        Ok::<_, Fault>((service, ClientPlace { near, ip }))
    });
    reply.await?
}

fn peer_of(text: &str) -> Result<(String, opus_core::NodeId), Fault> {
    let peer = text.parse().ok();
    let id = peer.and_then(|peer| opus_swarm::node_id(&peer));
    let id = id.ok_or_else(|| {
        let msg = format!("near must be the peer id of a node, not {text:?}");
        Fault::new(Code::BadRequest, msg).help("opus-node peers")
    })?;
    Ok((text.to_owned(), id))
}

fn unmeasured(peer: &str) -> Fault {
    let msg = format!("the position of {peer} is unknown; omit `near`");
    Fault::new(Code::NotFound, msg).help("opus-node peers")
}

fn no_replicas(app: &AppRef) -> Fault {
    let msg = format!("nobody serves {app} yet");
    Fault::new(Code::Unavailable, msg)
        .help("opus-node app why")
        .retry_ms(1_000)
}

fn wanted(n: Option<u64>) -> usize {
    n.and_then(|n| usize::try_from(n).ok()).unwrap_or(NODES)
}

fn to_ipc(mut drawn: Vec<ChosenReplica>, source: ReplicaSource) -> Resolved {
    if drawn.iter().any(|it| !source.is_standby(&it.replica)) {
        drawn.retain(|it| !source.is_standby(&it.replica));
    }
    let nodes = drawn.into_iter().map(|drawn| {
        let listed = list::describe(&drawn.replica, drawn.index, &drawn.ports);
        ResolvedReplica::new(listed, f64::from(drawn.share), why(&drawn, source))
    });
    let valid_ms = u64::try_from(VALID.as_millis()).unwrap_or(u64::MAX);
    Resolved::new(nodes.collect(), valid_ms)
}

fn why(drawn: &ChosenReplica, source: ReplicaSource) -> String {
    let far = drawn.trip_ms.map_or_else(
        || "distance unknown".to_owned(),
        |ms| format!("{ms:.1} ms away"),
    );
    let load = drawn.replica.load().map_or_else(
        || "load unknown".to_owned(),
        |load| format!("load {load:.2}"),
    );
    let slots = match drawn.replica.slots {
        0 if source == ReplicaSource::Hosted => "standby: starts for a client".to_owned(),
        0 => "run by its owner".to_owned(),
        1 => "1 slot".to_owned(),
        slots => format!("{slots} slots"),
    };
    let offer = drawn.replica.offers.get(drawn.index);
    let capacity = offer.and_then(|offer| offer.capacity);
    let capacity = capacity.map_or_else(String::new, |it| format!(", capacity {it}"));
    // A replica with more load than the others gets fewer clients.
    let pull = drawn.replica.pull();
    let held = if pull < 0.995 {
        format!(", held back to {:.0} % of its clients", 100.0 * pull)
    } else {
        String::new()
    };
    format!("{far}, {load}, {slots}{capacity}{held}")
}
