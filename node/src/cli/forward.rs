//! `forward`: listens on local ports, and carries their clients to a service through tunnels.
//!
//! The command listens itself, because the node opens no address on behalf of a program.

mod opener;
mod udp;

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use clap::Args;
use opus_ipc::{
    client::{Client, retry},
    message::{NodeStatus, Proto},
};
use opus_runtime::tunnel::{ReplySocket, carry, listen, prepare, raise_file_limit};
use serde_json::json;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use self::opener::{Opener, describe};
use super::{
    args::Global,
    exit::{Exit, Failure},
    output::note,
    session::{self, SessionArgs},
    share::{
        lookup::{find_service, has_replica, require_feature, retirement},
        port::{PortMap, check_distinct},
    },
};

/// Pause after a failed `accept`. The likely cause is a lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Time beyond the patience in which the last attempt to reach the node may report its own error.
const LAST_ATTEMPT: Duration = Duration::from_secs(1);

/// Options of `forward`.
#[derive(Args, Clone, Debug)]
pub(super) struct ForwardArgs {
    /// The service: NAME or NAME.OWNER
    app: String,
    /// Ports of the service: 8080, or 9000:8080 to listen on 9000 (0: any); add /udp for UDP.
    /// 0 alone leads from any port to the service's first
    #[arg(value_name = "PORT", required = true)]
    ports: Vec<PortMap>,
    /// The address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    listen: IpAddr,
    #[command(flatten)]
    session: SessionArgs,
}

/// A bound local port.
#[derive(Debug)]
enum Listener {
    Tcp(TcpListener),
    Udp(ReplySocket),
}

pub(super) fn forward(global: &Global, args: &ForwardArgs) -> Result<Exit, Failure> {
    check_distinct(&args.ports)?;
    raise_file_limit();
    session::run(global, &args.session, async |session| {
        let client = session.connect().await?;
        require_feature(&client, "tunnel")?;
        let listeners = args.ports.iter().map(|&port| bind(args, port));
        let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
        let app = find_service(&client, &args.app).await?;
        let opener = Arc::new(Opener::new(client.clone(), app.clone()));
        let (mut addresses, mut lines) = (Vec::new(), Vec::new());
        for ((listener, at), port) in listeners.into_iter().zip(&args.ports) {
            let (opener, target) = (Arc::clone(&opener), port.target);
            match listener {
                Listener::Tcp(listener) => tokio::spawn(accept(listener, opener, target)),
                Listener::Udp(socket) => tokio::spawn(udp::serve(socket, opener, target)),
            };
            let target = describe(port.proto, target);
            lines.push(format!("{at} leads to {target} of {app}"));
            addresses.push(at.to_string());
        }
        let fields = json!({"app": app, "listen": addresses});
        session.event("ready", fields, &lines.join("\n"));
        tokio::spawn(suggest_share(
            client.clone(),
            app.clone(),
            args.ports.clone(),
        ));
        tokio::select! {
            lost = watch_node(&client, session.patience()) => lost,
            retired = retirement(&client, &app) => Err(retired),
        }
    })
}

fn bind(args: &ForwardArgs, port: PortMap) -> Result<(Listener, SocketAddr), Failure> {
    let at = SocketAddr::new(args.listen, port.client);
    let bound = match port.proto {
        Proto::Tcp => listen(at).and_then(|it| Ok((it.local_addr()?, Listener::Tcp(it)))),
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
        Failure::new(Exit::Failed, message).help(help)
    })?;
    Ok((listener, at))
}

#[expect(clippy::infinite_loop, reason = "until the command ends")]
async fn accept(listener: TcpListener, opener: Arc<Opener>, port: u16) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::spawn(connect(stream, Arc::clone(&opener), port))),
            Err(error) => {
                opener.warn(&format!("cannot accept a client: {error}"));
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Carries one client. Anything but a clean end resets its connection, even the end of the process.
async fn connect(stream: TcpStream, opener: Arc<Opener>, port: u16) {
    if let Err(error) = prepare(&stream) {
        tracing::debug!(%error, "client left before its tunnel was requested");
        return;
    }
    if let Some(tunnel) = opener.open(Proto::Tcp, port).await
        && let Err(error) = carry(stream, tunnel).await
    {
        tracing::debug!(%error, "connection cut");
    }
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
            return Err(Failure::new(Exit::NoNode, message).help("opus-node run"));
        };
        status?;
    }
}
