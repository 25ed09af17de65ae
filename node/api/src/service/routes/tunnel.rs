//! `tunnel.open`: turns a program's connection into a connection to a replica.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use opus_apps::Permit;
use opus_ipc::{
    message::{
        Code, Empty, Fault, Proto, Role, RouteResolve, TunnelOpen, TunnelOpened, TunnelParams,
        TunnelPermit,
    },
    serve::{Conn, TunnelReply},
    tunnel::Tunnel,
};
use opus_places::{Claimant, Door};
use opus_runtime::{
    Core, Subscription,
    permits::PermitScope,
    tunnel::{ClientPermit, Reached, Target, Tunnels, Unreached},
};
use tokio::time::timeout;

use super::{components, ensure_known, subscribe};
use crate::service::{ctx::ServiceCtx, faults::refused, network::require_not_expelled, reach};

/// How long a client waits while the node is at its limit on clients.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Suggested delay before a refused client tries again, milliseconds.
const RETRY_MS: u64 = 1_000;

/// A client that has reached a replica.
pub(super) struct Connected {
    pub(super) replica: Reached,
    /// The program's connection, after the reply.
    pub(super) program: Tunnel,
    pub(super) permit: ClientPermit,
}

/// Connects the client and carries its bytes, until both directions have ended.
pub(in crate::service) async fn open_tunnel(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: TunnelParams,
    reply: TunnelReply,
) {
    if params.https.is_some() {
        return reply.err(not_hosted());
    }
    if let Some(scope) = &conn.peer.scope
        && !components::have_one_owner(scope, &params.app)
    {
        let msg = format!("this component belongs to {scope} only");
        return reply.err(Fault::new(Code::Denied, msg));
    }
    let is_udp = params.proto == Some(Proto::Udp);
    let Some(connected) = connect(ctx, conn, &params.target(), params.permit, None, reply).await
    else {
        return;
    };
    let carried = ctx
        .tunnels
        .carry_program(connected.program, is_udp, connected.replica);
    if let Err(error) = connected.permit.during(carried).await {
        tracing::debug!(app = params.app, %error, "a client's tunnel was cut");
    }
}

/// Connects one client, and replies. Returns `None` after a fault, or if the program has left.
pub(super) async fn connect(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: &TunnelOpen,
    given: Option<Vec<u8>>,
    client: Option<SocketAddr>,
    reply: TunnelReply,
) -> Option<Connected> {
    let attempt = async {
        if Tunnels::is_host(&params.app) {
            let permit = admit(ctx, client).await?;
            let host = Box::pin(reach::connect(ctx, conn, params, client)).await?;
            return Ok((params.app.clone(), permit, host));
        }
        let service = service_of(ctx, conn, &params.app, given).await?;
        let permit = admit(ctx, client).await?;
        let replica = reach(ctx, &service, params, client).await?;
        Ok((service.app.to_string(), permit, replica))
    };
    let reached = tokio::select! {
        reached = attempt => reached,
        () = reply.over() => return None,
    };
    let (app, permit, replica) = match reached {
        Ok(reached) => reached,
        Err(fault) => {
            reply.err(fault);
            return None;
        }
    };
    let opened = TunnelOpened {
        app,
        node: opus_swarm::peer_id(&replica.node).to_string(),
    };
    Some(Connected {
        replica,
        program: reply.accept(&opened).await?,
        permit,
    })
}

/// The fault for a `tunnel.open` with `https`, which only the socket of a hosted process serves.
fn not_hosted() -> Fault {
    let msg = "the node connects only hosted components to HTTPS servers";
    Fault::new(Code::Unsupported, msg).help("omit `https`, or connect to the server yourself")
}

/// Handles `tunnel.permit`.
pub(in crate::service) async fn permit(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: TunnelPermit,
) -> Result<Empty, Fault> {
    service_of(ctx, conn, &params.app, params.permit).await?;
    Ok(Empty {})
}

/// Subscribes to a service, and stores the `given` permit if it is valid.
///
/// Errors: the service is unknown, or the program may not connect.
pub(super) async fn service_of(
    ctx: &ServiceCtx,
    conn: &Conn,
    app: &str,
    given: Option<Vec<u8>>,
) -> Result<Arc<Subscription>, Fault> {
    require_not_expelled(&ctx.handle)?;
    let (service, _) = subscribe(ctx, &RouteResolve::new(app)).await?;
    if service.watch().borrow().replicas.is_empty() && ensure_known(ctx, &service).await.is_err() {
        service.wait(Subscription::FIRST_WAIT).await;
        ensure_known(ctx, &service).await?;
    }
    let given = given.as_deref().map(Permit::input_bytes);
    let store = &ctx.process.permits;
    if given.is_some() && conn.peer.role != Role::Component {
        store.set_admin(conn.peer.uid, conn.peer.role == Role::Admin);
    }
    let caller = conn.peer.scope.as_deref().unwrap_or_default();
    let stored = match conn.peer.role {
        Role::Admin => store.of_service(service.overlay, PermitScope::All),
        Role::App => store.of_service(service.overlay, PermitScope::User(conn.peer.uid)),
        // Components run as the node's user, but act for an application's owner.
        Role::Component => {
            let mut stored = store.of_service(service.overlay, PermitScope::All);
            if !stored.is_empty() && !components::may_use_permits(ctx, caller, app).await? {
                stored.clear();
            }
            stored
        }
    };
    let new = given
        .as_ref()
        .filter(|it| conn.peer.role != Role::Component && !stored.contains(it));
    let permits = given.iter().cloned().chain(stored).collect();
    let verdict = ctx.tunnels.authorize(&service, permits).await;
    verdict.map_err(refused)?;
    if let Some(Ok(permit)) = new.map(|it| Permit::decode(it)) {
        let app = service.app.clone();
        let valid = move |core: &mut Core| core.is_valid_permit(&app, &permit).then_some(permit);
        if let Some(permit) = ctx.handle.ask(valid).await? {
            store.keep(conn.peer.uid, permit).await;
        }
    }
    Ok(service)
}

pub(in crate::service) async fn admit(
    ctx: &ServiceCtx,
    client: Option<SocketAddr>,
) -> Result<ClientPermit, Fault> {
    let claimant = Claimant::new(Door::Program, client.map(|at| at.ip()));
    // A client that waits holds up the listener's backlog, which only this machine may do.
    let permit = if client.is_none() || claimant.is_localhost() {
        timeout(ADMISSION_TIMEOUT, ctx.tunnels.admit(claimant))
            .await
            .ok()
    } else {
        ctx.tunnels.try_admit(claimant)
    };
    permit.ok_or_else(|| {
        Fault::new(Code::Quota, "this node has reached its limit on clients")
            .help("raise limits.clients, or the limit that the node's log names")
            .retry_ms(RETRY_MS)
    })
}

pub(super) async fn reach(
    ctx: &ServiceCtx,
    service: &Arc<Subscription>,
    params: &TunnelOpen,
    client: Option<SocketAddr>,
) -> Result<Reached, Fault> {
    let target = Target {
        service: service.overlay,
        port: params.port,
        is_udp: params.proto == Some(Proto::Udp),
    };
    let replica = ctx.tunnels.connect(service, target, client).await;
    if matches!(replica, Err(Unreached::Unavailable)) {
        let nodes: Vec<_> = service
            .watch()
            .borrow()
            .replicas
            .iter()
            .map(|it| it.contact.id)
            .collect();
        let obstacle = ctx.handle.ask(move |core| core.paths().obstacle(&nodes));
        if let Ok(Some((cause, fix))) = obstacle.await {
            let msg = format!("no replica of {} accepts clients: {cause}", service.app);
            return Err(Fault::new(Code::Unavailable, msg)
                .retry_ms(RETRY_MS)
                .help(fix));
        }
    }
    replica.map_err(|why| fault_of(why, service, target))
}

fn fault_of(why: Unreached, service: &Subscription, target: Target) -> Fault {
    let app = &service.app;
    match why {
        Unreached::Unavailable => {
            let msg = format!("no replica of {app} accepts clients");
            let fault = Fault::new(Code::Unavailable, msg).retry_ms(RETRY_MS);
            fault.help(format!("opus-node resolve {app}"))
        }
        Unreached::NoPort => {
            let proto = if target.is_udp { "UDP" } else { "TCP" };
            let port = target.port.map_or_else(
                || format!("a {proto} port"),
                |port| format!("{proto} port {port}"),
            );
            Fault::new(Code::NotFound, format!("no replica of {app} has {port}"))
                .help("use a port that the replicas offer, as `opus-node share` prints it")
        }
        Unreached::Denied => {
            let msg = format!("the replicas of {app} are private, and refuse this node");
            Fault::new(Code::Denied, msg).help(format!(
                "its owner admits this machine with: opus-node app access {app} --add MACHINE"
            ))
        }
        Unreached::Full => {
            let msg = format!("the replicas of {app} have reached their limit on clients");
            let fault = Fault::new(Code::Quota, msg).retry_ms(RETRY_MS);
            fault.help("raise limits.clients at their nodes, or add a replica")
        }
    }
}
