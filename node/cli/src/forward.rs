//! `forward`: listens on local ports, and carries their clients to a service or a machine.
//!
//! The command binds the ports itself, because the node opens no address on behalf of a program.

pub(super) mod access;
mod opener;
pub(super) mod proxy;
mod report;
mod stdio;
mod tcp;
mod udp;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    str::FromStr,
    sync::Arc,
    time::Duration,
};

use clap::Args;
use opus_ipc::{
    client::{Client, retry},
    message::{NodeStatus, Proto, Role, ShareKeep, TunnelOpen, reach::ReachFind},
};
use opus_runtime::tunnel::{ReplySocket, Tunnels, listen, raise_file_limit};
use serde_json::json;
use tokio::time::timeout;

use self::{
    access::{AccessArgs, denial, explain},
    opener::Opener,
    report::{Reporter, describe},
    tcp::SharedListener,
};
use super::{
    args::Global,
    exit::{Exit, Failure},
    output::note,
    session::{self, Session, SessionArgs},
    share::{
        lookup::{has_replica, retirement},
        port::{PortMap, PortRange, check_distinct},
    },
};

/// Time beyond the patience in which the last attempt to reach the node may report its own error.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

/// Options of `forward`.
#[derive(Args, Clone, Debug)]
pub(super) struct ForwardArgs {
    /// The service or the machine: NAME, NAME.OWNER, NAME.opus, or an address in an added LAN
    app: String,
    /// Its ports: 8080, 6000-6010, or 9000:8080 to listen on 9000 (0: any); add /udp for
    /// UDP. 0 alone leads from any port to the service's first. - or -:22 connects standard input
    /// and output instead
    // Apart from the others, because a list that allows hyphens would swallow the options after it.
    #[arg(value_name = "PORT", allow_hyphen_values = true)]
    first: FirstPort,
    /// More ports
    #[arg(value_name = "PORT")]
    more: Vec<PortRange>,
    /// The address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    listen: IpAddr,
    #[command(flatten)]
    access: AccessArgs,
    /// Let the node run this forward, now and at each start; see `shares`
    #[arg(long)]
    pub(super) keep: bool,
    #[command(flatten)]
    pub(super) session: SessionArgs,
}

impl ForwardArgs {
    /// Errors: the options are invalid, whatever the node.
    pub(super) fn validate(&self) -> Result<(), Failure> {
        let ports = self.ports();
        if self.first.is_stdio && (ports.len() > 1 || self.keep) {
            return Err(Failure::usage(
                "- carries one connection; give no other port, and no --keep",
            ));
        }
        self.access.permit()?;
        check_distinct(&ports)
    }

    /// Returns what the tunnels lead to, in a form whose meaning cannot change.
    async fn destination(&self, client: &Client) -> Result<String, Failure> {
        let ports = self.ports();
        let words: Vec<_> = ports
            .iter()
            .map(|it| format!("{}{}", it.target, it.suffix()))
            .collect();
        let query = ReachFind {
            name: self.app.clone(),
            ports: ports
                .iter()
                .all(|it| it.target != 0)
                .then(|| words.join(" ")),
        };
        let is_for_service = self.access.is_given() || client.welcome().role == Role::Component;
        let found = if is_for_service {
            None
        } else {
            client.call(&query).await?.host
        };
        match found {
            Some(host) if Tunnels::is_host(&host) => Ok(host),
            Some(service) => self.access.enter(client, &service).await,
            None => {
                let name = opus_reach::without_zone(&self.app).unwrap_or(&self.app);
                self.access.enter(client, name).await
            }
        }
    }

    fn ports(&self) -> Vec<PortMap> {
        let ranges = std::iter::once(&self.first.range).chain(&self.more);
        ranges.flat_map(|range| &range.0).copied().collect()
    }
}

/// The first port argument, whose local side may be `-`.
#[derive(Clone, Debug)]
struct FirstPort {
    range: PortRange,
    is_stdio: bool,
}

impl FromStr for FirstPort {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range: PortRange = match text.strip_prefix('-') {
            None => text.parse()?,
            Some(rest) if rest.is_empty() || rest.starts_with([':', '/']) => {
                format!("0{rest}").parse()?
            }
            Some(_) => {
                return Err("no such option; for standard input, write - or -:PORT".to_owned());
            }
        };
        let is_stdio = text.starts_with('-');
        if is_stdio && range.0[0].proto == Proto::Udp {
            return Err("standard input is a stream; use a TCP port".to_owned());
        }
        Ok(Self { range, is_stdio })
    }
}

/// A bound local port.
#[derive(Debug)]
enum Listener {
    Tcp(SharedListener),
    Udp(ReplySocket),
}

pub(super) fn forward(global: &Global, args: &ForwardArgs) -> Result<Exit, Failure> {
    args.validate()?;
    if !args.first.is_stdio {
        raise_file_limit();
        return session::run(global, &args.session, async |session| {
            serve(session, args).await
        });
    }
    session::run_to(io::stderr(), global, &args.session, async |session| {
        let client = session.connect().await?;
        let app = args.destination(&client).await?;
        session.event("ready", json!({"app": app, "listen": ["-"]}), "");
        let opener = Opener::new(client, Reporter::new(session, true));
        match stdio::serve(&opener, &target_of(&app, args.ports()[0])).await {
            Ok(()) => Ok(()),
            Err(failure) => Err(explain(&opener.node, &app, failure).await),
        }
    })
}

/// The command for the node to keep. It has the full name, whose meaning cannot change. It needs
/// no permit, because the node has stored that.
pub(super) async fn to_kept(client: &Client, args: &ForwardArgs) -> Result<ShareKeep, Failure> {
    Ok(ShareKeep {
        kind: "forward".to_owned(),
        app: args.destination(client).await?,
        ports: args.ports().iter().map(ToString::to_string).collect(),
        options: vec![format!("--listen={}", args.listen)],
    })
}

/// Serves the ports. Errors: one cannot be bound, the node stays away, the service is retired, or
/// a permit is missing.
pub(super) async fn serve(session: &Session, args: &ForwardArgs) -> Result<(), Failure> {
    let client = session.connect().await?;
    let ports = args.ports();
    let listeners = ports.iter().map(|&port| bind(args, port));
    let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
    let app = args.destination(&client).await?;
    let opener = Arc::new(Opener::new(client.clone(), Reporter::new(session, false)));
    let (mut addresses, mut lines) = (Vec::new(), Vec::new());
    for ((listener, at), &port) in listeners.into_iter().zip(&ports) {
        let target = target_of(&app, port);
        lines.push(format!("{at} leads to {}", describe(&target)));
        addresses.push(at.to_string());
        let opener = Arc::clone(&opener);
        match listener {
            Listener::Tcp(listener) => drop(tokio::spawn(tcp::serve(listener, opener, target))),
            Listener::Udp(socket) => drop(tokio::spawn(udp::serve(socket, opener, target))),
        }
    }
    let fields = json!({"app": app, "listen": addresses});
    session.event("ready", fields, &lines.join("\n"));
    if Tunnels::is_host(&app) {
        // Its rules may change at any time, and each refusal names its cause.
        return watch_node(&client, session.patience()).await;
    }
    tokio::spawn(suggest_share(client.clone(), app.clone(), ports));
    tokio::select! {
        lost = watch_node(&client, session.patience()) => lost,
        retired = retirement(&client, &app) => Err(retired),
        denied = denial(&client, &app) => Err(denied),
    }
}

fn target_of(app: &str, port: PortMap) -> TunnelOpen {
    TunnelOpen {
        app: app.to_owned(),
        port: (port.target != 0).then_some(port.target),
        proto: Some(port.proto),
    }
}

fn bind(args: &ForwardArgs, port: PortMap) -> Result<(Listener, SocketAddr), Failure> {
    let at = SocketAddr::new(args.listen, port.client);
    let bound = match port.proto {
        Proto::Tcp => listen(at).and_then(|it| {
            Ok((
                it.local_addr()?,
                Listener::Tcp(SharedListener(it.into_std()?)),
            ))
        }),
        Proto::Udp => {
            ReplySocket::bind(at).and_then(|it| Ok((it.local_addr()?, Listener::Udp(it))))
        }
    };
    let (at, listener) = bound.map_err(|error| {
        let message = format!("cannot listen on {at}{}: {error}", port.suffix());
        let help = if error.kind() == io::ErrorKind::AddrNotAvailable {
            "give --listen an address of this machine".to_owned()
        } else {
            let free = PortMap { client: 0, ..port };
            format!("opus-node forward {} {free}", args.app)
        };
        Failure::failed(message).help(help)
    })?;
    Ok((listener, at))
}

/// Prints the command for the other side if it has not been run yet.
async fn suggest_share(client: Client, app: String, ports: Vec<PortMap>) {
    if !has_replica(&client, &app).await {
        let shared = |port: &PortMap| match port.target {
            0 => format!("PORT{}", port.suffix()),
            target => format!("{target}{}", port.suffix()),
        };
        let ports = ports.iter().map(shared).collect::<Vec<_>>().join(" ");
        note(&format!(
            "{app} has no replica yet; add one with: opus-node share {ports} --name {app}"
        ));
    }
}

/// Reconnects whenever the node restarts. Errors: it stays away for `patience`.
async fn watch_node(client: &Client, patience: Duration) -> Result<(), Failure> {
    loop {
        client.lost().await;
        note("the connection to the node was lost; waiting for it");
        let answered = retry(patience, || client.call(&NodeStatus {}));
        let Ok(status) = timeout(patience.saturating_add(LAST_ATTEMPT), answered).await else {
            let message = format!("the node did not come back within {patience:?}");
            return Err(Failure::new(Exit::NoNode, message).help(crate::exit::start_command()));
        };
        status?;
    }
}
