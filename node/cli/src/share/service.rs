//! The service that `share` joins: its deployment, and the instructions for its users.

use std::fmt::Write;

use opus_apps::{Access, AppKind, AppRef, Audience, Circle, PermitRole, Spec};
use opus_ipc::{
    client::Client,
    message::{Proto, ServerHost},
};
use opus_runtime::tunnel::Listeners;

use super::{
    args::ShareArgs,
    choice,
    lookup::{find_permitted, find_service},
    port::PortMap,
};
use crate::{
    audience::Population,
    connect::spec_of,
    exit::Failure,
    output::warn,
    owner::{Owner, check_name},
};

/// Only root may listen below this port.
const UNPRIVILEGED_MIN: u16 = 1_024;

/// Added to a privileged port to suggest one for `forward`, so that 80 becomes 8080.
const UNPRIVILEGED_OFFSET: u16 = 8_000;

/// The service that the server joins.
#[derive(Debug)]
pub(super) struct Service {
    /// The full name.
    pub(super) app: String,
    pub(super) permit: Option<Vec<u8>>,
    pub(super) users: Audience,
    /// Whether this replica is private although the spec is not, for lack of the owner's key.
    pub(super) is_marked: bool,
}

/// Deploys the service if it is the user's own, and otherwise looks it up.
pub(super) async fn choose_service(client: &Client, args: &ShareArgs) -> Result<Service, Failure> {
    let permit = args.permit()?;
    let name = match (&args.name, &permit) {
        (Some(name), _) => name.clone(),
        (None, Some(permit)) => find_permitted(client, permit).await?,
        (None, None) => format!("port-{}", args.ports[0].0[0].map.client),
    };
    let given = AppRef::from_input(&name);
    let given = given.map_err(|error| Failure::usage(format!("--name {name:?}: {error}")))?;
    let population = Population::read(client).await?;

    // A new key could not own a full name, so only a short name creates one.
    let owner = match (&permit, &args.key, given.names_owner()) {
        (Some(_), ..) => None,
        (None, None, false)
            if !args.audience.separate && is_named_replica(client, &population, &name).await =>
        {
            Owner::find_default(client, &name)
                .await
                .map(|(owner, _)| owner)
        }
        (None, key, false) => Some(Owner::open(key.as_deref())?),
        (None, Some(key), true) => Some(Owner::load(key)?),
        // Without the key, an audience may name this node, or it may have stored a permit.
        (None, None, true) => Owner::default_of(&name),
    };
    if let Some(owner) = owner {
        let owner = owner.separate(args.audience.separate);
        return deploy(client, &population, args, &owner, &owner.app(&name)?).await;
    }

    let app = find_service(client, &name).await?;
    if let Some(spec) = spec_of(client, &app).await {
        choice::check_existing(client, &population, args, &app, &spec).await?;
    }
    Service::find(client, &app, args).await
}

/// Whether `name` means a service that names this machine, or its group, as a replica.
async fn is_named_replica(client: &Client, population: &Population, name: &str) -> bool {
    spec_of(client, name).await.is_some_and(|spec| {
        spec.requires(PermitRole::Serve)
            && !spec.retired
            && spec.admits(client.welcome().id, PermitRole::Serve, &population.view)
    })
}

/// Deploys the owner's service `name`, or adds the ports to it.
async fn deploy(
    client: &Client,
    population: &Population,
    args: &ShareArgs,
    owner: &Owner,
    name: &AppRef,
) -> Result<Service, Failure> {
    let (app, known) = (name.to_string(), owner.look_up(client, &name.name).await?);
    let mut first = Spec::new(&name.name, AppKind::Service, 1)
        .map_err(|error| Failure::usage(error.to_string()))?;
    first.access = Some(Access::OWNER_ONLY);
    first.ports = args.ports().map(choice::name_of).collect();

    let is_chosen = !args.audience.to.is_empty() || args.private;
    let keeps_audience = |retired: &Spec| {
        let has_ports = retired.ports.is_superset(&first.ports);
        *retired.users() == Audience::OWNER || (retired.users().is_narrow() && has_ports)
    };
    match &known {
        Some(live) if !live.retired => {}
        Some(retired) if keeps_audience(retired) && !is_chosen => {}
        Some(_) | None => {
            if !args.audience.separate {
                check_name(client, name).await?;
            }
            first.set_users(choice::of_new(client, population, args).await?);
        }
    }

    // Another command may have been faster, with another audience or other ports.
    let mut deployed = owner
        .deploy_unless_known(client, first.clone(), known)
        .await?;
    if deployed.spec.content.is_some() {
        let message = format!("{app} is hosted, so only the nodes that hold its content serve it");
        return Err(Failure::new(crate::exit::Exit::Denied, message).help("choose another --name"));
    }
    choice::check_existing(client, population, args, &app, &deployed.spec).await?;

    let add = |spec: &mut Spec| {
        // A spec from a file keeps its version, because the owner's next file counts on from it.
        if !spec.ports.is_empty() {
            spec.ports.extend(first.ports.iter().cloned());
        }
        if args.private && !spec.is_private() {
            spec.set_users(Audience::OWNER);
        }
    };
    owner.amend(client, &mut deployed, add).await?;

    Ok(Service {
        permit: Some(owner.permit(client, &deployed, PermitRole::Serve)),
        ..Service::find(client, &app, args).await?
    })
}

impl Service {
    /// Errors: it is no known service.
    pub(super) async fn find(
        client: &Client,
        name: &str,
        args: &ShareArgs,
    ) -> Result<Self, Failure> {
        let app = find_service(client, name).await?;
        let spec = spec_of(client, &app).await;
        let users = spec.map_or(Audience::ANY, |spec| spec.users().clone());
        let is_marked = args.private && !users.is_narrow();
        if is_marked || users.is_narrow() {
            warn_of_bypasses(args).await;
        }
        if is_marked {
            warn("other replicas admit every node until the owner runs share --private");
        }

        let is_closed = client.machines(false).await.is_ok();
        Ok(Self {
            app,
            permit: args.permit()?,
            users: if is_marked {
                Audience::OWNER
            } else {
                users.resolved(is_closed)
            },
            is_marked,
        })
    }
}

/// Warns of the ways to a private server that do not lead through its node.
async fn warn_of_bypasses(args: &ShareArgs) {
    if args.url.is_some() {
        warn("a private service does not publish its --url");
    }
    for port in args.ports().filter(|it| it.host == ServerHost::Local) {
        let number = port.map.target;
        if let Some(list) = Listeners::read(port.map.proto == Proto::Udp).await
            && let Some(ip) = list.ips(number).find(|ip| !ip.to_canonical().is_loopback())
        {
            warn(&format!(
                "port {number} is open without a permit at {ip}; let the server listen on 127.0.0.1"
            ));
        }
    }
}

/// Describes the ports, and the commands for clients and further replicas.
pub(super) fn instructions(service: &Service, args: &ShareArgs, servers: &[String]) -> String {
    let app = &service.app;
    let (mut lines, mut forwarded, mut shared) = (Vec::new(), String::new(), String::new());
    for (port, server) in args.ports().zip(servers) {
        let (client, suffix) = (port.map.client, port.map.suffix());
        lines.push(format!(
            "{app}: port {client}{suffix} is served from {server}"
        ));
        let offset = match client {
            0..UNPRIVILEGED_MIN => UNPRIVILEGED_OFFSET,
            _ => 0,
        };
        let remote = PortMap {
            client: client + offset,
            target: client,
            ..port.map
        };
        write!(forwarded, " {remote}").expect("writing into memory cannot fail");
        write!(shared, " {port}").expect("writing into memory cannot fail");
    }

    let users = &service.users;
    let meaning = match users.circle {
        Circle::Anyone => " (every node that can connect to the network)",
        Circle::Owner | Circle::Members | Circle::Omitted | Circle::Any => "",
    };
    lines.push(format!(
        "  audience:         {users}{meaning}\n  \
         clients:          opus-node forward {app}{forwarded}\n  \
         to admit others:  opus-node app access {app} --add WHO\n  \
         another replica:  opus-node app access {app} --role serve --add MACHINE\n  \
         and there:        opus-node share{shared} --name {app}"
    ));
    lines.join("\n")
}
