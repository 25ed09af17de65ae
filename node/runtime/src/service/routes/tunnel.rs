//! `tunnel.open`: turns a program's connection into a connection to a replica.

use std::time::Duration;

use opus_ipc::{
    message::{Code, Fault, Proto, ResolveParams, TunnelOpen, TunnelOpened},
    serve::{Conn, TunnelReply},
};
use tokio::time::timeout;

use super::{FIRST_WAIT, ensure_known, subscribe};
use crate::{
    runtime::Subscription,
    service::ctx::ServiceCtx,
    tunnel::{ClientPermit, Reached, Target, Unreached},
};

/// How long a client waits while the node is at its limit on clients.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);
/// Suggested delay before a refused client tries again, milliseconds.
const RETRY_MS: u64 = 1_000;

/// A client that has reached a replica.
struct Connected {
    replica: Reached,
    /// The service's full name.
    app: String,
    _permit: ClientPermit,
}

/// Connects the client and carries its bytes, until both directions have ended.
pub(in crate::service) async fn open_tunnel(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: TunnelOpen,
    reply: TunnelReply,
) {
    if let Some(scope) = conn.peer.scope.as_ref().filter(|it| **it != params.app) {
        let msg = format!("this component belongs to {scope} only");
        return reply.err(Fault::new(Code::Denied, msg));
    }
    let is_udp = params.proto == Some(Proto::Udp);
    let connected = tokio::select! {
        connected = connect(ctx, &params, is_udp) => connected,
        () = reply.over() => return,
    };
    let connected = match connected {
        Ok(connected) => connected,
        Err(fault) => return reply.err(fault),
    };
    let opened = TunnelOpened {
        app: connected.app,
        node: opus_swarm::peer_id(&connected.replica.node).to_string(),
    };
    let Some(client) = reply.accept(&opened).await else {
        return;
    };
    let carried = ctx.tunnels.carry_program(client, is_udp, connected.replica);
    if let Err(error) = carried.await {
        tracing::debug!(app = opened.app, %error, "a client's tunnel was cut");
    }
}

async fn connect(ctx: &ServiceCtx, params: &TunnelOpen, is_udp: bool) -> Result<Connected, Fault> {
    let (service, _) = subscribe(ctx, &ResolveParams::new(&params.app)).await?;
    if service.watch().borrow().replicas.is_empty() && ensure_known(ctx, &service).await.is_err() {
        service.wait(FIRST_WAIT).await;
        ensure_known(ctx, &service).await?;
    }
    let tunnels = &ctx.tunnels;
    let permit = timeout(ADMISSION_TIMEOUT, tunnels.admit()).await;
    let permit = permit.map_err(|_| {
        Fault::new(Code::Quota, "this node has reached its limit on clients")
            .help("raise limits.clients, or the limit that the node's log names")
            .retry_ms(RETRY_MS)
    })?;
    let target = Target {
        service: service.overlay,
        port: params.port,
        is_udp,
    };
    let replica = tunnels.connect(&service, target, None).await;
    Ok(Connected {
        replica: replica.map_err(|why| fault_of(why, &service, target))?,
        app: service.app.to_string(),
        _permit: permit,
    })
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
        Unreached::Full => {
            let msg = format!("the replicas of {app} have reached their limit on clients");
            let fault = Fault::new(Code::Quota, msg).retry_ms(RETRY_MS);
            fault.help("raise limits.clients at their nodes, or add a replica")
        }
    }
}
