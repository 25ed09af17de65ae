//! `share`: offers a local server as a replica of a service.
//!
//! The node connects clients to the server itself. This command holds the attachment, checks the
//! server's health, and drains its clients before it ends.

mod health;
pub(super) mod lookup;
pub(super) mod port;

use std::{convert::Infallible, fmt::Write, path::PathBuf, pin::pin, time::Duration};

use clap::Args;
use futures::future::join_all;
use opus_apps::{Access, AppKind, AppRef, PermitRole, Spec};
use opus_config::units;
use opus_ipc::{
    client::{Attachment, CallError, Client},
    message::{As, AttachParams, Proto, ServedPort, check_url},
};
use serde_json::json;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::{
    health::{Check, Health},
    lookup::{find_permitted, find_service, require_feature},
    port::{PortMap, check_distinct},
};
use super::{
    args::Global,
    exit::{Exit, Failure},
    output::note,
    owner::{Owner, parse_permit},
    session::{self, Session, SessionArgs},
};

/// Maximum ports of one replica, as in `app.attach`.
const PORTS_MAX: usize = 16;

/// Interval of the queries for the remaining clients, and pause before attaching again.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Only root may listen below this port.
const UNPRIVILEGED_MIN: u16 = 1_024;

/// Added to a privileged port to suggest one for `forward`, so that 80 becomes 8080.
const UNPRIVILEGED_OFFSET: u16 = 8_000;

/// Options of `share`.
#[derive(Args, Clone, Debug)]
pub(super) struct ShareArgs {
    /// Ports of the server: 8080, or 80:8080 if clients request 80; add /udp for UDP
    #[arg(value_name = "PORT", required = true)]
    ports: Vec<PortMap>,
    /// Name of the service, deployed unless it exists [default: port-PORT, or the permit's]
    #[arg(long, value_name = "N")]
    name: Option<String>,
    /// The owner's key, created if missing [default: opus/owner.key in the configuration directory]
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,
    /// Add a replica without the owner's key, with a permit from `app permit`
    #[arg(long, value_name = "P", conflicts_with = "key")]
    permit: Option<String>,
    /// Health check of TCP ports: tcp, none, or `http:/PATH` for the first and tcp for the others
    #[arg(long, value_name = "CHECK", default_value = "tcp")]
    check: Check,
    /// How long connected clients may continue after a signal, in seconds
    #[arg(long, value_name = "S", default_value_t = 30)]
    drain: u64,
    /// Size relative to the other replicas, as a number or a rate such as 200Mbit/s
    #[arg(long, value_name = "C", value_parser = parse_capacity)]
    capacity: Option<u64>,
    /// Public URL of the server, for `resolve`: `scheme://host[:port][/path]`
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    url: Option<String>,
    #[command(flatten)]
    session: SessionArgs,
}

/// The service that the server joins.
#[derive(Debug)]
struct Service {
    /// The full name.
    app: String,
    permit: Option<Vec<u8>>,
    /// The command that prints a permit for another node, if the owner's key is at hand.
    permit_command: Option<String>,
}

/// A replica that follows the health of its server.
#[derive(Debug)]
struct Replica<'a> {
    session: &'a Session,
    client: Client,
    args: &'a ShareArgs,
    service: Service,
    /// The latest attachment, which may have ended.
    attachment: Option<Attachment>,
}

pub(super) fn share(global: &Global, args: &ShareArgs) -> Result<Exit, Failure> {
    check_ports(&args.ports)?;
    let permit = args.permit.as_deref().map(parse_permit).transpose()?;
    session::run(global, &args.session, async |session| {
        let client = session.connect().await?;
        require_feature(&client, "ports")?;
        if args.capacity.is_some() || args.url.is_some() {
            require_feature(&client, "routes")?;
        }
        let mut replica = Replica {
            session,
            service: choose_service(&client, args, permit).await?,
            client,
            args,
            attachment: None,
        };
        let (health, is_healthy) = watch::channel(vec![false; args.ports.len()]);
        let stop = session.defer_stop();
        tokio::select! {
            Err(failure) = replica.serve(is_healthy) => return Err(failure),
            _ = check_all(session, args, &health) => {}
            () = stop => {}
        }
        replica.drain(Duration::from_secs(args.drain)).await;
        Ok(())
    })
}

fn parse_capacity(text: &str) -> Result<u64, &'static str> {
    let capacity = units::rate(text).ok().filter(|&it| it > 0);
    capacity.ok_or("use a whole number from 1, or a rate such as 200Mbit/s")
}

fn parse_url(text: &str) -> Result<String, &'static str> {
    check_url(text).map(|()| text.to_owned())
}

fn check_ports(ports: &[PortMap]) -> Result<(), Failure> {
    if ports.len() > PORTS_MAX {
        let message = format!("{} ports; a replica has at most {PORTS_MAX}", ports.len());
        return Err(Failure::usage(message));
    }
    if let Some(port) = ports.iter().find(|port| port.client == 0) {
        let message = format!("{port}: clients cannot request port 0");
        return Err(Failure::usage(message).help("name the server's port: opus-node share 8080"));
    }
    check_distinct(ports)
}

/// Deploys the service if it is the user's own, and otherwise looks it up.
async fn choose_service(
    client: &Client,
    args: &ShareArgs,
    permit: Option<Vec<u8>>,
) -> Result<Service, Failure> {
    let name = match (&args.name, &permit) {
        (Some(name), _) => name.clone(),
        (None, Some(permit)) => find_permitted(client, permit).await?,
        (None, None) => format!("port-{}", args.ports[0].client),
    };
    let invalid = |error: String| Failure::usage(format!("--name {name:?}: {error}"));
    let given = name
        .parse::<AppRef>()
        .map_err(|error| invalid(error.to_string()))?;
    let mut spec =
        Spec::new(&given.name, AppKind::Service, 1).map_err(|error| invalid(error.to_string()))?;
    // A new key could not own a full name, so only a short name creates one.
    let owner = match (&permit, &args.key, given.owner) {
        (Some(_), ..) => None,
        (None, key, None) => Some(Owner::open(key.as_deref())?),
        (None, Some(key), Some(_)) => Some(Owner::load(key)?),
        // Without the key, the service may be open, or the node may have stored a permit.
        (None, None, Some(_)) => Owner::load_default()?.filter(|owner| owner.app(&name).is_ok()),
    };
    let Some(owner) = owner else {
        return Ok(Service {
            app: find_service(client, &name).await?,
            permit,
            permit_command: None,
        });
    };
    owner.app(&name)?;
    spec.access = Some(Access::OWNER_ONLY);
    let deployed = owner.deploy_unless_deployed(client, spec).await?;
    Ok(Service {
        permit: Some(owner.permit(client, &deployed, PermitRole::Serve)),
        permit_command: Some(owner.permit_command(&deployed, PermitRole::Serve)),
        app: deployed.app,
    })
}

impl Replica<'_> {
    /// Keeps the replica attached. Errors: the node refuses it, or stays away for too long.
    async fn serve(
        &mut self,
        mut health: watch::Receiver<Vec<bool>>,
    ) -> Result<Infallible, Failure> {
        let mut params = AttachParams::new(&self.service.app, As::Replica);
        let served = |port: &PortMap| ServedPort::new(port.proto, port.target, port.client);
        params.ports = self.args.ports.iter().map(served).collect();
        params.permit.clone_from(&self.service.permit);
        (params.capacity, params.url) = (self.args.capacity, self.args.url.clone());
        loop {
            let attach = || self.client.attach_with(params.clone());
            self.attachment = Some(self.client.retry_for(&params.app, attach).await?);
            let ended = self.follow(&mut health).await;
            let attachment = self.attachment.take();
            match (ended, attachment) {
                (Err(error), _) if !error.is_transient() => return Err(error.into()),
                (Err(CallError::Lost(_)), _) | (_, None) => {
                    note("the connection to the node was lost; waiting for it");
                }
                // If the attachment has ended for good, the next attach reports the reason.
                (_, Some(attachment)) => drop(attachment.detach().await),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reports the server's health to the node until the attachment ends.
    async fn follow(&self, health: &mut watch::Receiver<Vec<bool>>) -> Result<(), CallError> {
        let Some(attachment) = &self.attachment else {
            return Ok(());
        };
        // The stream of leases lasts as long as the attachment.
        let mut leases = attachment.leases().await?;
        let mut ended = pin!(async {
            while leases.next().await.transpose()?.is_some() {}
            Ok(())
        });
        let mut is_announced = false;
        loop {
            let is_ready = health
                .borrow_and_update()
                .iter()
                .all(|&is_healthy| is_healthy);
            attachment.set_ready(is_ready).await?;
            if is_ready && !is_announced {
                is_announced = true;
                self.announce(&attachment.attached().node);
            }
            tokio::select! {
                biased;
                ended = &mut ended => return ended,
                _ = health.changed() => {}
            }
        }
    }

    /// Sends new clients elsewhere, and waits up to `limit` for the connected ones.
    async fn drain(&self, limit: Duration) {
        let Some(attachment) = &self.attachment else {
            return;
        };
        let emptied = async {
            let mut is_noted = false;
            while let Ok(reported) = attachment.set_ready(false).await
                && let Some(clients @ 1..) = reported.clients
            {
                if !std::mem::replace(&mut is_noted, true) {
                    note(&format!(
                        "waiting up to {limit:?} for connected clients: {clients}"
                    ));
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        // The clients of a lost node are gone with it.
        tokio::select! {
            biased;
            () = self.client.lost() => {}
            _ = timeout(limit, emptied) => {}
        }
    }

    fn announce(&self, node: &str) {
        let port = |port: &PortMap| {
            let to = format!("127.0.0.1:{}", port.target);
            json!({"port": port.client, "proto": port.proto, "to": to})
        };
        let ports: Vec<_> = self.args.ports.iter().map(port).collect();
        let fields = json!({"app": self.service.app, "node": node, "ports": ports});
        let text = instructions(&self.service, &self.args.ports);
        self.session.event("ready", fields, &text);
    }
}

/// Describes the ports, and the commands for clients and further replicas.
fn instructions(service: &Service, ports: &[PortMap]) -> String {
    let app = &service.app;
    let (mut lines, mut forwarded, mut shared) = (Vec::new(), String::new(), String::new());
    for &port in ports {
        let (client, suffix, target) = (port.client, port.suffix(), port.target);
        lines.push(format!(
            "{app}: port {client}{suffix} is served from 127.0.0.1:{target}"
        ));
        let offset = match client {
            0..UNPRIVILEGED_MIN => UNPRIVILEGED_OFFSET,
            _ => 0,
        };
        let remote = PortMap {
            client: client + offset,
            target: client,
            ..port
        };
        write!(forwarded, " {remote}").expect("writing into memory cannot fail");
        write!(shared, " {port}").expect("writing into memory cannot fail");
    }
    lines.push(format!(
        "  clients at any node:  opus-node forward {app}{forwarded}"
    ));
    lines.push(format!(
        "  another replica:      opus-node share{shared} --name {app} --permit PERMIT   \
         (from opus-node app permit)"
    ));
    let permit = service.permit_command.iter();
    lines.extend(permit.map(|command| format!("  its permit:           {command}")));
    lines.join("\n")
}

/// Checks all ports forever, and publishes whether each is healthy.
async fn check_all(
    session: &Session,
    args: &ShareArgs,
    all: &watch::Sender<Vec<bool>>,
) -> Vec<Infallible> {
    let first_tcp = args.ports.iter().position(|port| port.proto == Proto::Tcp);
    let checks = args.ports.iter().enumerate().map(|(index, &port)| {
        let check = match (port.proto, &args.check) {
            (Proto::Udp, _) => Check::None,
            (Proto::Tcp, Check::Http(_)) if first_tcp != Some(index) => Check::Tcp,
            (Proto::Tcp, check) => check.clone(),
        };
        let publish = move |is_healthy| {
            all.send_if_modified(|all| {
                std::mem::replace(&mut all[index], is_healthy) != is_healthy
            });
        };
        check_port(session, port, check, publish)
    });
    join_all(checks).await
}

#[expect(clippy::infinite_loop, reason = "until the command ends")]
async fn check_port(
    session: &Session,
    port: PortMap,
    check: Check,
    publish: impl Fn(bool),
) -> Infallible {
    let (mut health, client) = (Health::default(), port.client);
    loop {
        let started = Instant::now();
        let result = check.run(port.target).await;
        match (health.record(result.is_ok()), result) {
            (false, _) => {}
            (true, Ok(())) => {
                let text = format!("port {client} is healthy");
                session.event("healthy", json!({"port": client}), &text);
            }
            (true, Err(why)) => {
                let text = format!("port {client} is out of service: {why}");
                session.event("unhealthy", json!({"port": client, "why": why}), &text);
            }
        }
        publish(health.is_healthy());
        sleep_until(started + health.interval()).await;
    }
}
