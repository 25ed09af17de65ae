//! A replica's part of `app.attach`, and `app.report`.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use opus_core::OverlayId;
use opus_ipc::{
    message::{
        AppReport, AttachParams, Code, Fault, Proto, Reported, Role, ServedPort, WorkReport,
    },
    serve::Conn,
};
use opus_runtime::{replicas::SharedPort, tunnel::probe};
use opus_site::routes::{Exposure, NewReplica, Offer, Port, ReplicaReport, Target};
use opus_transport::task::lock;

use crate::service::{attachments::Attachments, ctx::ServiceCtx, request_counts::RequestCounts};

/// Registers the attachment `att` as a replica. The node publishes only its own addresses, so
/// only a URL can send clients to another host.
/// `leased`: whether it runs in leased slots.
pub(in crate::service) async fn serve(
    ctx: &ServiceCtx,
    conn: &Conn,
    overlay: OverlayId,
    att: u32,
    params: &AttachParams,
    leased: bool,
) {
    let of = |it: &ServedPort| {
        let (udp, port) = (it.proto == Proto::Udp, it.port);
        (Port { udp, port }, it.requested())
    };
    let mut ports: Vec<(Port, u16)> = params.ports.iter().map(of).collect();
    let components = ctx.process.components.as_ref();
    let exposure = match components {
        // The clients of a node that is embedded in another program are emulated.
        None => Exposure::Untested(ports.iter().map(|(port, _)| *port).collect()),
        // Under an owner's limit a component listens on loopback, which no client can reach.
        Some(components) if is_component(conn) && components.is_behind_gateways(overlay) => {
            Exposure::Untested(Vec::new())
        }
        Some(_) => Exposure::Tested(None),
    };
    if is_component(conn) {
        let own = components.map_or_default(|it| it.ports_of(overlay));
        ports = own.into_iter().map(|port| own_port(port, &ports)).collect();
    }
    let is_tested = matches!(exposure, Exposure::Tested(_));
    let shared = ports
        .iter()
        .enumerate()
        .map(|(index, &(port, requested))| SharedPort {
            host: params.hosts.get(index).cloned().unwrap_or_default(),
            port,
            requested,
            has_proxy_header: params.proxy_protocol && !port.udp,
            seen: Mutex::default(),
        });
    let shared = shared.collect();
    if let Some((port, requested)) = ports.iter_mut().find(|(port, _)| !port.udp)
        && !is_numbered(params, *port)
    {
        *requested = Target::OWN_PORT;
    }
    let replica = NewReplica {
        overlay,
        att,
        ports,
        exposure,
        leased,
        offer: offer_of(conn, params),
    };
    // A kept share runs in this process, and has stored its server's address if that is unusual.
    let is_kept = conn.peer.pid == Some(std::process::id().cast_signed());
    let conn = conn.id;
    let inserted = ctx
        .handle
        .ask(move |core| core.replicas().insert(conn, replica, shared));
    if inserted.await.is_ok() && is_tested {
        let is_quiet = params.quiet || params.proxy_protocol;
        opus_transport::task::spawn(probe(ctx.handle.clone(), att, is_quiet, is_kept));
    }
}

/// Whether the program states the number under which clients request this TCP port.
fn is_numbered(params: &AttachParams, port: Port) -> bool {
    let is_it = |served: &&ServedPort| served.proto == Proto::Tcp && served.port == port.port;
    let served = params.ports.iter().find(is_it);
    served.is_some_and(|served| served.public.is_some())
}

/// A component's size is its slots, and it must not direct clients to another host in this node's
/// name.
fn offer_of(conn: &Conn, params: &AttachParams) -> Offer {
    let offer = Offer {
        capacity: params.capacity,
        url: params.url.clone(),
    };
    if is_component(conn) {
        Offer::default()
    } else {
        offer
    }
}

fn is_component(conn: &Conn) -> bool {
    conn.peer.role == Role::Component
}

/// A component can name any local port, but clients reach only one that the node opened for it.
fn own_port(number: u16, named: &[(Port, u16)]) -> (Port, u16) {
    let port = Port {
        udp: false,
        port: number,
    };
    let named = named.iter().find(|(it, _)| *it == port);
    named.copied().unwrap_or((port, number))
}

/// Handles `app.report`, and returns the number of a replica's clients.
pub(in crate::service) async fn report(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    served: &Mutex<RequestCounts>,
    conn: &Arc<Conn>,
    params: AppReport,
) -> Result<Reported, Fault> {
    attachments.owned(conn, params.att, |_| ())?;
    let (att, is_ready) = (u32::try_from(params.att).unwrap_or_default(), params.ready);
    if let Some(down) = params.down {
        ctx.handle
            .ask(move |core| core.replicas().set_down(att, down))
            .await?;
    }
    let clients = ctx
        .handle
        .ask(move |core| core.replicas().set_ready(att, is_ready))
        .await?;
    if clients.is_none() && is_ready.is_some() {
        let msg = "only a replica of a service reports `ready`; attach as replica";
        return Err(Fault::new(Code::BadRequest, msg));
    }
    if let Some(work) = params.work {
        record_work(ctx, attachments, served, conn, params.att, work).await?;
    }
    Ok(clients.map_or_else(Reported::default, |count| Reported::new(count as u64)))
}

/// Records a program's work in the last period.
async fn record_work(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    served: &Mutex<RequestCounts>,
    conn: &Arc<Conn>,
    att: u64,
    params: WorkReport,
) -> Result<(), Fault> {
    let overlay = attachments.owned(conn, att, |attachment| attachment.overlay)?;
    lock(served).record(overlay, &params);
    #[expect(clippy::cast_possible_truncation, reason = "from 0 to 1")]
    let report = ReplicaReport {
        period: Duration::from_millis(params.period_ms),
        served: params.served,
        in_time: params.in_time,
        load: params.load.map(|load| load as f32),
        at: ctx.handle.clock().now(),
    };
    let att = u32::try_from(att).unwrap_or_default();
    let stored = ctx
        .handle
        .ask(move |core| core.report(overlay, att, report));
    stored.await?;
    let components = ctx.process.components.as_ref();
    if let Some(components) = components.filter(|_| conn.peer.scope.is_some()) {
        components.reported(overlay, report.period);
    }
    Ok(())
}
