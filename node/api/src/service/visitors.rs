//! `gateway.invite`, `gateway.visitors` and `gateway.revoke`.

use opus_apps::PeerName;
use opus_config::{GateAccess, GateUrl};
use opus_ipc::message::{
    Code, Empty, Fault, Role,
    gateways::{GatewayInvite, GatewayLink, GatewayRevoke, GatewayVisitors, VisitorLine},
};
use opus_member::VisitorError;
use opus_runtime::tunnel::{LOGIN_PATH, LoginDoor, LoginError};

use super::{ctx::ServiceCtx, faults::refused, machines};

/// Lines of one result of `gateway.visitors`, which must fit into a frame.
const PAGE_LINES: usize = 200;

pub(super) async fn invite(ctx: &ServiceCtx, params: GatewayInvite) -> Result<GatewayLink, Fault> {
    let (url, door) = find(ctx, &params.url).await?;
    let token = door.invite(&params.label, params.expires).await;
    let token = token.map_err(|error| failed(&url, &params.label, &error))?;
    tracing::info!(%url, visitor = params.label, "invited a visitor");

    let mut made = GatewayLink::default();
    made.link = format!("{url}{LOGIN_PATH}{token}");
    Ok(made)
}

pub(super) async fn list(
    ctx: &ServiceCtx,
    params: GatewayVisitors,
) -> Result<Vec<VisitorLine>, Fault> {
    let (_, door) = find(ctx, &params.url).await?;
    let mut visitors = door.visitors();
    visitors.sort_by_cached_key(|(_, link)| (link.name.to_lowercase(), link.issued_s));

    let names = machines::names(&ctx.handle, Role::Admin);
    let page = visitors
        .into_iter()
        .skip(params.skip as usize)
        .take(PAGE_LINES);
    let lines = page.map(|(maker, link)| {
        let mut line = VisitorLine::default();
        line.gateway = names
            .get(&maker)
            .cloned()
            .unwrap_or_else(|| PeerName(maker).to_string());
        line.invited = link.issued_s;
        line.expires = link.cookie.is_none().then_some(link.expires_s);
        line.label = link.name;
        line
    });
    Ok(lines.collect())
}

pub(super) async fn revoke(ctx: &ServiceCtx, params: GatewayRevoke) -> Result<Empty, Fault> {
    let (url, door) = find(ctx, &params.url).await?;
    let revoked = door.revoke(&params.label).await;
    revoked.map_err(|error| failed(&url, &params.label, &error))?;
    tracing::info!(%url, visitor = params.label, "revoked a visitor");
    Ok(Empty {})
}

/// Errors: this node has no entry with a login at `url`, or that may not serve.
async fn find(ctx: &ServiceCtx, url: &str) -> Result<(GateUrl, LoginDoor), Fault> {
    let url: GateUrl = url
        .parse()
        .map_err(|cause: String| Fault::new(Code::BadRequest, cause))?;
    let states = ctx.tunnels.gateways().borrow().clone();
    let Some(gate) = states
        .into_iter()
        .map(|state| state.gate)
        .find(|gate| gate.url == url)
    else {
        let msg = format!("this node has no gateway at {url}");
        return Err(Fault::new(Code::NotFound, msg).help("opus-node gateway"));
    };
    let add = format!("opus-node gateway add {} {url}", gate.app);
    if gate.access() != GateAccess::Login {
        let msg = format!("{url} has no login, and serves all visitors");
        return Err(Fault::new(Code::BadRequest, msg).help(format!("{add} --login")));
    }

    let entry = ctx.tunnels.admit_entry(&gate).await.map_err(refused)?;
    let Some(port) = entry.port else {
        let msg = format!(
            "{url} has no port yet, because {} has had no replica",
            gate.app
        );
        return Err(Fault::new(Code::Unavailable, msg).help(format!("{add} --port PORT")));
    };
    let door = ctx
        .tunnels
        .login_door(&url, entry.app, entry.overlay, port)
        .await?;
    Ok((url, door))
}

fn failed(url: &GateUrl, label: &str, error: &LoginError) -> Fault {
    let msg = format!("visitor {label:?} of {url}: {error}");
    match error {
        LoginError::Visitor(VisitorError::Name(_)) => Fault::new(Code::BadRequest, msg),
        LoginError::Visitor(VisitorError::Full) => Fault::new(Code::Quota, msg),
        LoginError::Visitor(VisitorError::Unknown) => {
            Fault::new(Code::NotFound, msg).help(format!("opus-node gateway visitors {url}"))
        }
        LoginError::Link(_) | LoginError::Unanswered | LoginError::Store(_) => {
            Fault::new(Code::Internal, msg)
        }
    }
}
