//! The methods of the feature `reach`, and tunnels whose `app` is a host.

use std::{io, net::SocketAddr};

use opus_apps::{AppRef, Audience, PeerName};
use opus_core::NodeId;
use opus_ipc::{
    message::{
        Code, Fault, Proto, Role, TunnelOpen, TunnelOpened,
        reach::{
            FoundHost, HostLine, HostPage, LanLine, ReachAllow, ReachFind, ReachNames, ReachRoute,
            ReachView, RuleLine,
        },
    },
    serve::{Conn, TunnelReply},
    tunnel::descriptor,
};
use opus_member::names::{ID_LETTERS, short_label};
use opus_reach::{
    HostDirectory, Ipv4Net, LanError, LanRoute, PortSet, RuleError, ZONES, parse_lan,
};
use opus_runtime::{
    Stopped,
    permits::PermitScope,
    sys::device::DeviceFile,
    tunnel::{Destination, HostFailure, HostRequest, Reached, Tunnels, Unreached},
};
use tokio::io::AsyncReadExt;

use super::{ctx::ServiceCtx, machines, network::require_not_expelled};

/// Hosts in one reply, which then stays within the limits of a message.
const PAGE_MAX: usize = 500;

const NO_FIRST_PORT: &str = "a machine has no first port; name one, as in -:22 or 2222:22";

pub(super) async fn show(ctx: &ServiceCtx) -> Result<ReachView, Stopped> {
    let (tunnels, me) = (&ctx.tunnels, ctx.handle.me());
    // In an open network, the address also puts this machine into the directory.
    let address = tunnels.own_address();
    let label = tunnels.host_directory().await?.label(me);

    let (rules, lans) = (tunnels.rules(), tunnels.lans());
    let rules = rules.all().iter().map(|rule| RuleLine {
        who: rule.who.to_string(),
        lan: rule.lan.map(|lan| lan.to_string()),
        ports: rule.ports.to_string(),
    });
    let lans = lans.all().iter().map(|route| LanLine {
        lan: route.remote.to_string(),
        via: PeerName(route.via).to_string(),
        local: route.local.to_string(),
    });
    Ok(ReachView {
        on: tunnels.has_device(),
        block: tunnels.block().net().to_string(),
        address: address.to_string(),
        name: label.unwrap_or_else(|| PeerName(me).to_string()) + ZONES[0],
        rules: rules.collect(),
        lans: lans.collect(),
    })
}

pub(super) async fn allow(ctx: &ServiceCtx, params: ReachAllow) -> Result<ReachView, Fault> {
    let who: Audience = (params.who.parse()).map_err(|it| invalid(format!("the audience {it}")))?;
    let who = who.resolved(ctx.handle.gatekeeper().is_some());
    let lan = params.lan.as_deref().map(parse_lan).transpose();
    let ports = params
        .ports
        .as_deref()
        .map(str::parse::<PortSet>)
        .transpose();
    let (lan, ports) = (lan.map_err(invalid)?, ports.map_err(invalid)?);
    if ports.is_none() && !params.remove {
        return Err(invalid("a rule needs ports, or `all`"));
    }

    let is_void = |lan: &Ipv4Net| {
        let ends = [lan.hosts().next(), lan.hosts().next_back()];
        ends.into_iter()
            .flatten()
            .all(|ip| ctx.tunnels.is_beyond_lan(ip))
    };
    if let Some(lan) = lan.filter(|lan| !params.remove && is_void(lan)) {
        let fault = invalid(format!(
            "{lan} is this machine, or leads back into Opus, and so is no LAN"
        ));
        return Err(fault.help("name only ports; for a server on loopback, use `opus-node share`"));
    }

    let changed = ctx.tunnels.change_rules(|rules| match &ports {
        Some(ports) if !params.remove => rules.with(&who, lan, ports),
        ports => rules.without(&who, lan, ports.as_ref()),
    });
    changed
        .await
        .map_err(unsaved)?
        .map_err(|error| match error {
            RuleError::Absent => {
                Fault::new(Code::NotFound, error.to_string()).help("opus-node allow")
            }
            RuleError::TooMany => Fault::new(Code::Quota, error.to_string()),
            RuleError::Owner | RuleError::Within(_) => invalid(error),
        })?;
    Ok(show(ctx).await?)
}

pub(super) async fn route(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: ReachRoute,
) -> Result<ReachView, Fault> {
    if ctx.tunnels.has_device() && conn.peer.uid != Some(0) {
        let fault = Fault::new(Code::Denied, "only root may change this machine's routes");
        return Err(fault.help("the same command with sudo"));
    }
    let remote = parse_lan(&params.lan).map_err(invalid)?;
    let local = params.local.as_deref().map_or(Ok(remote), parse_lan);
    let via = params
        .via
        .as_deref()
        .map(machines::parse_peer)
        .transpose()?;
    let local = local.map_err(invalid)?;
    if via == Some(ctx.handle.me()) {
        return Err(invalid(
            "that is this machine; name the one in the other LAN",
        ));
    }

    if via.is_none() && !params.remove {
        return Err(invalid("a LAN needs the machine that leads there"));
    }

    let changed = ctx.tunnels.change_lans(|lans, taken| match via {
        Some(via) if !params.remove => lans.insert(LanRoute { local, remote, via }, taken),
        via => lans.remove(remote, via),
    });
    changed.await.map_err(unsaved)?.map_err(|error| {
        let is_taken = matches!(error, LanError::Overlap(..) | LanError::Public(_));
        invalid(error).help(if is_taken {
            format!(
                "give it free private addresses: --as 10.9.0.0/{}",
                local.prefix_len()
            )
        } else {
            "opus-node reach".to_owned()
        })
    })?;
    Ok(show(ctx).await?)
}

pub(super) async fn names(ctx: &ServiceCtx, params: ReachNames) -> Result<HostPage, Fault> {
    let list = ctx.tunnels.list_hosts().await?;
    let count = if params.unless == Some(list.revision) {
        0
    } else {
        PAGE_MAX
    };
    let page = list.hosts.iter().skip(params.skip as usize).take(count);
    let hosts = page.map(|(address, names)| HostLine {
        address: address.to_string(),
        names: names.clone(),
    });
    Ok(HostPage {
        revision: list.revision,
        hosts: hosts.collect(),
    })
}

/// A name without a zone keeps its meaning for applications. It leads to a machine if it has no
/// other, or for ports that the machine's own service is not known to have.
pub(super) async fn find(ctx: &ServiceCtx, params: ReachFind) -> Result<FoundHost, Fault> {
    let ReachFind { name, ports } = params;
    let ports: Option<PortSet> = ports.map(|it| it.parse()).transpose().map_err(invalid)?;
    let host = if Tunnels::is_host(&name) {
        name
    } else if let Some(host) = ports.as_ref().and(machine_of(ctx, &name).await?) {
        host
    } else {
        return Ok(FoundHost::default());
    };

    let (machine, service) = match resolve(ctx, &host).await? {
        Destination::Named(named) => match named.machine {
            Some(node) => (Some(machine_name(ctx, node).await?), named.service),
            None => (None, named.service),
        },
        Destination::Lan { .. } => (Some(host), None),
    };
    let host = match (machine, service, ports) {
        (_, None, None) => return Err(invalid(NO_FIRST_PORT)),
        (Some(host), Some(app), Some(ports)) if !ctx.tunnels.announces(&app, &ports).await => {
            Some(host)
        }
        (host, service, _) => service.map(|app| app.to_string()).or(host),
    };
    Ok(FoundHost { host })
}

/// The machine with this name, unless the name means an application other than its service.
async fn machine_of(ctx: &ServiceCtx, name: &str) -> Result<Option<String>, Fault> {
    let Ok(machine) = machines::select(ctx, Role::App, name, ID_LETTERS).await else {
        return Ok(None);
    };
    let app = AppRef::from_input(name).ok();
    let is_free = ctx.handle.ask(move |core| {
        let meant = app.and_then(|app| core.site().app(&app).ok());
        let own = HostDirectory::service_of(core.site().roster(), machine);
        meant.is_none_or(|row| Some(&row.app.app) == own.as_ref())
    });
    if !is_free.await? {
        return Ok(None);
    }
    Ok(Some(machine_name(ctx, machine).await?))
}

/// Serves the device that the program passes, until that program closes its connection.
pub(super) async fn attach(ctx: &ServiceCtx, reply: TunnelReply) {
    if ctx.tunnels.has_device() {
        return reply.err(Fault::new(Code::Busy, "this node has a device already"));
    }
    let view = match show(ctx).await {
        Ok(view) => view,
        Err(stopped) => return reply.err(stopped.into()),
    };
    let opened = TunnelOpened {
        app: view.name,
        node: PeerName(ctx.handle.me()).to_string(),
    };
    let program = reply.accept(&opened).await;
    let Some((mut control, _)) = program.and_then(|program| program.into_raw().ok()) else {
        return;
    };

    let served = async {
        let passed = descriptor::receive_from_program(&control).await?;
        let file = DeviceFile::new(passed.ok_or(io::ErrorKind::NotFound)?)?;
        ctx.tunnels.run_device(file, control.read_u8()).await
    };
    if let Err(error) = served.await {
        ctx.warn(&format!("the device of `reach on` has failed: {error}"));
    }
}

/// Connects one client of a tunnel whose `app` is a host.
pub(super) async fn connect(
    ctx: &ServiceCtx,
    conn: &Conn,
    params: &TunnelOpen,
    client: Option<SocketAddr>,
) -> Result<Reached, Fault> {
    require_not_expelled(&ctx.handle)?;
    let scope = match conn.peer.role {
        Role::Admin => PermitScope::All,
        Role::App => PermitScope::User(conn.peer.uid),
        Role::Component => return Err(Fault::new(Code::Denied, "a component reaches no machine")),
    };
    let request = HostRequest {
        to: resolve(ctx, &params.app).await?,
        port: params.port,
        is_udp: params.proto == Some(Proto::Udp),
    };
    if request.port.is_none()
        && !matches!(&request.to, Destination::Named(host) if host.service.is_some())
    {
        return Err(invalid(NO_FIRST_PORT));
    }

    let reached = ctx.tunnels.connect_host(&request, client, scope).await;
    reached.map_err(|HostFailure { why, cause, fix }| {
        let code = match why {
            Unreached::Unavailable => Code::Unavailable,
            Unreached::NoPort => Code::NotFound,
            Unreached::Full => Code::Quota,
            Unreached::Denied => Code::Denied,
        };
        Fault::new(code, cause).help(fix)
    })
}

async fn resolve(ctx: &ServiceCtx, host: &str) -> Result<Destination, Fault> {
    let found = ctx.tunnels.resolve_host(host).await?;
    found.ok_or_else(|| {
        let msg = format!("{host} is no machine, service or LAN that this node knows");
        Fault::new(Code::Unavailable, msg).help("opus-node reach")
    })
}

/// A name that no other machine can take over.
async fn machine_name(ctx: &ServiceCtx, node: NodeId) -> Result<String, Stopped> {
    let peer = PeerName(node).to_string();
    let label = ctx.tunnels.host_directory().await?.label(node);
    let label = label.unwrap_or_else(|| short_label(&peer));
    Ok(format!("{label}.{peer}{}", ZONES[0]))
}

fn invalid(cause: impl std::fmt::Display) -> Fault {
    Fault::new(Code::BadRequest, cause.to_string())
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn unsaved(error: io::Error) -> Fault {
    let msg = format!("the change is in force, but ends with the node: {error}");
    Fault::new(Code::Internal, msg).help("make room on the disk; the next change stores it too")
}
