//! The service that `share` joins: its deployment, and the instructions for its users.

use std::fmt::Write;

use opus_apps::{Access, Allowed, AppKind, AppRef, PermitRole, Spec};
use opus_ipc::{
    client::Client,
    message::{Proto, ServerHost},
};
use opus_runtime::tunnel::Listeners;

use super::{
    args::ShareArgs,
    lookup::{find_permitted, find_service, is_private},
    port::PortMap,
};
use crate::{
    exit::Failure,
    output::warn,
    owner::{OwnedApp, Owner},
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
    pub(super) is_private: bool,
    /// Set if the owner's key is at hand.
    owned: Option<(Owner, OwnedApp)>,
}

/// Deploys the service if it is the user's own, and otherwise looks it up.
pub(super) async fn choose_service(client: &Client, args: &ShareArgs) -> Result<Service, Failure> {
    let permit = args.permit()?;
    let name = match (&args.name, &permit) {
        (Some(name), _) => name.clone(),
        (None, Some(permit)) => find_permitted(client, permit).await?,
        (None, None) => format!("port-{}", args.ports[0].0[0].map.client),
    };
    let invalid = |error: String| Failure::usage(format!("--name {name:?}: {error}"));
    let given = AppRef::from_input(&name).map_err(|error| invalid(error.to_string()))?;
    let mut spec =
        Spec::new(&given.name, AppKind::Service, 1).map_err(|error| invalid(error.to_string()))?;
    // A new key could not own a full name, so only a short name creates one.
    let owner = match (&permit, &args.key, given.names_owner()) {
        (Some(_), ..) => None,
        (None, key, false) => Some(Owner::open(key.as_deref())?),
        (None, Some(key), true) => Some(Owner::load(key)?),
        // Without the key, the service may be open, or the node may have stored a permit.
        (None, None, true) => Owner::load_default()?.filter(|owner| owner.app(&name).is_ok()),
    };
    let Some(owner) = owner else {
        return Service::find(client, &name, args).await;
    };
    owner.app(&name)?;
    spec.access = Some(Access::OWNER_ONLY);
    let restrict = |spec: &mut Spec| {
        if args.private {
            let access = spec.access.get_or_insert(Access::OWNER_ONLY);
            access.serve = Allowed::Owner;
            access.connect = Allowed::Owner;
        }
    };
    restrict(&mut spec);
    let mut deployed = owner.deploy_unless_deployed(client, spec).await?;
    owner.amend(client, &mut deployed, restrict).await?;
    let service = Service::find(client, &deployed.app, args).await?;
    Ok(Service {
        permit: Some(owner.permit(client, &deployed, PermitRole::Serve)),
        owned: Some((owner, deployed)),
        ..service
    })
}

impl Service {
    /// Errors: it is no known service, or it is private and the node would serve every client.
    pub(super) async fn find(
        client: &Client,
        name: &str,
        args: &ShareArgs,
    ) -> Result<Self, Failure> {
        let app = find_service(client, name).await?;
        let has_private_spec = is_private(client, &app).await;
        let is_private = has_private_spec || args.private;
        if is_private {
            warn_of_bypasses(args).await;
        }
        if is_private && !has_private_spec {
            warn("other replicas admit every node until the owner runs share --private");
        }
        Ok(Self {
            app,
            permit: args.permit()?,
            is_private,
            owned: None,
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
    if service.is_private {
        lines.push(format!(
            "  clients:              opus-node forward {app}{forwarded} --permit PERMIT\n  \
             private:              only nodes with a permit can connect"
        ));
        lines.extend(permit_line(service, "a client's permit:", "connect"));
    } else {
        lines.push(format!(
            "  clients at any node:  opus-node forward {app}{forwarded}\n  \
             public:               every node of the network can connect; restrict it \
             with --private"
        ));
    }
    lines.push(format!(
        "  another replica:      opus-node share{shared} --name {app} --permit PERMIT   \
         (from opus-node app permit)"
    ));
    lines.extend(permit_line(service, "its permit:", "serve"));
    lines.join("\n")
}

fn permit_line(service: &Service, label: &str, role: &str) -> Option<String> {
    let (owner, app) = service.owned.as_ref()?;
    Some(format!("  {label:22}{}", owner.permit_command(app, role)))
}
