//! `app.attach` and `app.detach`: local programs join and leave applications.

use std::{fs, sync::Arc, time::Duration};

use opus_apps::{AppRef, Permit};
use opus_ipc::{
    message::{self, As, AttachParams, Attached, Code, Empty, Fault, Lease, LeaseKind, ServerHost},
    serve::{Conn, Reply},
};
use opus_runtime::Core;
use opus_site::{AttachOptions, Ending, Role};
use tokio::time::Instant;

use super::{
    attachments::{Attachment, Attachments},
    ctx::ServiceCtx,
    faults::{month_used_up, parse_app, refused},
    leases,
    outbox::{Outbox, ProgramSender},
    routes,
};

/// A request that seems to have taken longer means that the clock has jumped.
const REQUEST_DELAY_MAX: Duration = Duration::from_secs(30);

pub(super) async fn attach(
    ctx: &Arc<ServiceCtx>,
    attachments: &Arc<Attachments>,
    conn: &Arc<Conn>,
    params: AttachParams,
    reply: Reply<Attached>,
) {
    let attached = match request(ctx, conn, &params, &reply).await {
        Ok(Some(attached)) => attached,
        Ok(None) => return,
        Err(fault) => return reply.err(fault),
    };
    match set_up(ctx, attachments, conn, params, attached).await {
        Ok(attached) if reply.is_over() => {
            // The client is gone, and `closed` may have run before the attachment was registered.
            attachments.remove(&ctx.handle, attached.att);
        }
        result => reply.end(result),
    }
}

/// Asks the site manager for an attachment. A standby may wait for any time. `None`: the client
/// has stopped waiting, and the request is withdrawn.
async fn request(
    ctx: &ServiceCtx,
    conn: &Arc<Conn>,
    params: &AttachParams,
    reply: &Reply<Attached>,
) -> Result<Option<opus_runtime::Attached>, Fault> {
    in_scope(conn, &params.app)?;
    let app: AppRef = parse_app(&params.app)?;
    check_params(ctx, conn, params)?;
    let received = Instant::now();
    let (role, mut options) = (role_of(params.role), options_of(params));
    // Components run as the node's user, but act for an application's owner.
    let is_user = conn.peer.role != message::Role::Component;
    let stored = is_user.then(|| ctx.process.permits.of_user(conn.peer.uid));
    let (flow_ends, after) = (ctx.flow_ends.clone(), params.after);
    let data = Arc::clone(ctx.handle.data());
    let requested = ctx.handle.ask(move |core| {
        if !options.since.is_zero() {
            // The event loop of a starting node may take a while.
            options.since = options.since.saturating_add(received.elapsed());
        }
        let overlay = core.site().app(&app).ok().map(|row| row.app.overlay);
        if let Some(overlay) = overlay.filter(|_| role != Role::Sink) {
            for (source, predecessor) in flow_ends.predecessors(overlay, after) {
                data.set_predecessor(overlay, source, predecessor);
            }
        }
        let stored = stored.iter().flatten();
        let stored = stored.filter(|permit| Some(permit.overlay()) == overlay);
        options.permits.extend(stored.map(Permit::encode));
        (!core.is_cut_off(&app)).then(|| core.attach(app, role, options))
    });
    let (att, answer) = requested.await?.ok_or_else(month_used_up)?;
    let attached = tokio::select! {
        answer = answer => answer.map_err(|_| opus_runtime::Stopped)?,
        () = reply.over() => {
            ctx.handle.order(move |core| core.detach(att));
            return Ok(None);
        }
    };
    let attached = attached.map_err(refused)?;
    if let Some(after) =
        after.filter(|after| role != Role::Sink && !opus_relay::precedes_first_frame(after.seq))
    {
        ctx.handle
            .data()
            .continue_stream(attached.overlay, after.src);
    }
    let given = params.permit.as_deref().filter(|_| is_user);
    if let Some(Ok(permit)) = given.map(|it| Permit::decode(&Permit::input_bytes(it))) {
        let app = attached.app.clone();
        let valid = move |core: &mut Core| core.is_valid_permit(&app, &permit).then_some(permit);
        if let Some(permit) = ctx.handle.ask(valid).await? {
            ctx.process.permits.keep(conn.peer.uid, permit).await;
        }
    }
    Ok(Some(attached))
}

/// Rejects parameters that do not fit the program or its role.
fn check_params(ctx: &ServiceCtx, conn: &Conn, params: &AttachParams) -> Result<(), Fault> {
    if params.lease.is_some() && conn.peer.role != message::Role::Component {
        let msg = "only a component that the node started has a lease; attach without one";
        return Err(Fault::new(Code::Denied, msg));
    }
    // The node connects with its own rights, which other users and components must not borrow.
    if !params.hosts.is_empty() && conn.peer.role != message::Role::Admin {
        let fault = Fault::new(
            Code::Denied,
            "only an admin shares another host or a Unix socket",
        );
        return Err(fault.help("run it as the node's user, or join the group opus-admin"));
    }
    for host in &params.hosts {
        if let ServerHost::Unix(path) = host
            && let Ok(own) = fs::canonicalize(&ctx.process.socket)
            && fs::canonicalize(path).is_ok_and(|it| it == own)
        {
            let msg = format!("{path} is the node's own socket; every client would be an admin");
            return Err(Fault::new(Code::Denied, msg));
        }
    }
    if params.role != As::Replica && !params.ports.is_empty() {
        let msg = "only a replica of a service names ports; attach as replica";
        return Err(Fault::new(Code::BadRequest, msg));
    }
    Ok(())
}

fn options_of(params: &AttachParams) -> AttachOptions {
    AttachOptions {
        holder: false,
        resume: params.resume.map(|resume| (resume.src, resume.seq)),
        positions: params.positions.iter().map(|it| (it.src, it.seq)).collect(),
        last: u32::try_from(params.last.unwrap_or(0)).unwrap_or(u32::MAX),
        name: params.name.clone(),
        standby: params.standby,
        permits: params
            .permit
            .iter()
            .map(|it| Permit::input_bytes(it))
            .collect(),
        private: params.private,
        since: time_since_first_attach(params, opus_config::wall_clock::since_1970()),
        whole: params.whole,
        confirms: params.confirms,
    }
}

/// Adds the delay of the request to `since_ms`. Without it, a receiver would miss the frames that
/// were sent within that delay after it first attached.
fn time_since_first_attach(params: &AttachParams, since_1970: Duration) -> Duration {
    let Some(stated) = params.since_ms.map(Duration::from_millis) else {
        return Duration::ZERO;
    };

    let delay = params
        .sent_unix_ms
        .and_then(|sent_ms| since_1970.checked_sub(Duration::from_millis(sent_ms)))
        .filter(|&delay| delay <= REQUEST_DELAY_MAX);
    stated.saturating_add(delay.unwrap_or_default())
}

/// Gives a confirmed attachment its lease and its ports, and registers it.
async fn set_up(
    ctx: &Arc<ServiceCtx>,
    attachments: &Arc<Attachments>,
    conn: &Arc<Conn>,
    params: AttachParams,
    attached: opus_runtime::Attached,
) -> Result<Attached, Fault> {
    let lease = match &params.lease {
        Some(named) => leases::lease_of(ctx, attached.overlay, named).await,
        None => Ok(Lease::edge(attached.overlay.0.to_be_bytes().to_vec())),
    };
    let (overlay, att) = (attached.overlay, attached.att);
    if conn.peer.role == message::Role::Component {
        ctx.handle.order(move |core| core.mark_component(att));
    }
    let lease = match lease {
        Ok(lease) => lease,
        Err(fault) => {
            ctx.handle.order(move |core| core.detach(att));
            return Err(fault);
        }
    };
    if params.role == As::Replica {
        let is_leased = lease.kind == LeaseKind::Market;
        routes::serve(ctx, conn, overlay, att, &params, is_leased).await;
    }
    Ok(register(ctx, attachments, conn, &params, attached, lease).await?)
}

async fn register(
    ctx: &Arc<ServiceCtx>,
    attachments: &Arc<Attachments>,
    conn: &Arc<Conn>,
    params: &AttachParams,
    attached: opus_runtime::Attached,
    lease: Lease,
) -> Result<Attached, opus_runtime::Stopped> {
    let node = ctx.handle.ask(|core| core.peer_id().to_string()).await?;
    let att = u64::from(attached.att);
    let role = role_of(params.role);
    let sender = || ProgramSender::new(ctx, attached.overlay, attached.id, &attached.spec);
    let outbox = (role != Role::Sink).then(|| Outbox::open(sender()));
    let mut attachment = Attachment::new(conn.id, attached.overlay, role, outbox);
    (attachment.wants_notices, attachment.wants_marks) = (params.notices, params.marks);
    // Register it before starting the watcher, which may find that it has already ended.
    attachments.insert(att, attachment);
    let (weak_ctx, weak_attachments) = (Arc::downgrade(ctx), Arc::downgrade(attachments));
    let program = Arc::clone(conn);
    let watcher = opus_transport::task::spawn(async move {
        let ended = attached.ended.await;
        let (Ok(why), Some(ctx), Some(attachments)) =
            (ended, weak_ctx.upgrade(), weak_attachments.upgrade())
        else {
            return;
        };
        if why == Ending::Slow {
            ctx.report_slow_client(format!("{} stream=frames.recv: {why}", describe(&program)));
        }
        attachments.mark_ended(att, why);
    });
    attachments.set_watcher(att, watcher);
    Ok(Attached {
        att,
        app: attached.app.to_string(),
        node,
        id: attached.id,
        lease,
    })
}

pub(super) async fn detach(
    ctx: &ServiceCtx,
    attachments: &Attachments,
    conn: &Arc<Conn>,
    att: u64,
) -> Result<Empty, Fault> {
    attachments.owned(conn, att, |_| ())?;
    attachments.remove(&ctx.handle, att);
    // The reply promises that another program can become the source, so wait for the event loop.
    ctx.handle.ask(|_| ()).await?;
    Ok(Empty {})
}

/// Identifies a program in the log.
fn describe(conn: &Conn) -> String {
    let pid = conn
        .peer
        .pid
        .map_or_else(|| "-".to_owned(), |pid| pid.to_string());
    format!("app={:?} pid={pid}", conn.app)
}

/// Rejects a component that names another application than its own.
fn in_scope(conn: &Arc<Conn>, app: &str) -> Result<(), Fault> {
    match &conn.peer.scope {
        Some(scope) if scope != app => Err(Fault::new(
            Code::Denied,
            format!("this component belongs to {scope} only"),
        )),
        Some(_) | None => Ok(()),
    }
}

const fn role_of(role: As) -> Role {
    match role {
        As::Source => Role::Source,
        As::Sink => Role::Sink,
        As::Peer | As::Replica => Role::Peer,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absence_includes_only_a_plausible_delay_of_the_request() {
        let now = Duration::from_secs(100);
        for (since_ms, sent_unix_ms, expected_ms) in [
            (Some(500), Some(99_700), 800),
            (Some(500), None, 500),
            (Some(500), Some(u64::MAX), 500),
            (Some(500), Some(0), 500),
            (None, Some(99_700), 0),
        ] {
            let mut params = AttachParams::new("feed.owner", As::Sink);
            params.since_ms = since_ms;
            params.sent_unix_ms = sent_unix_ms;

            let absence = time_since_first_attach(&params, now);
            assert_eq!(absence.as_millis(), expected_ms, "{params:?}");
        }
    }
}
