//! The NATS side: one `nats-server` process per server, joined by leaf node links with mutual TLS.
//!
//! Only leaf node links forward over several hops in NATS. Programs connect without TLS, as they do
//! with Opus.

mod client;

use std::{path::Path, process::Command, time::Duration};

use anyhow::Context;

use super::line::{Line, Meter};
use crate::server::{self, Server, free_ports};

/// The server binary, and a hint on installing it.
const PROGRAM: &str = "nats-server";
const HELP: &str = "on Debian: apt-get install nats-server; or leave it out of --beside";
/// Startup timeout of a server.
const START_LIMIT: Duration = Duration::from_secs(10);

/// Checks that the server is installed.
pub(super) fn check() -> anyhow::Result<()> {
    server::find(PROGRAM, HELP)
}

/// Servers in a line, `relays` of them between the first and the last.
pub(super) async fn start(relays: usize, certs: &Path) -> anyhow::Result<Line> {
    let dir = tempfile::tempdir().context("cannot create the configuration directory")?;
    let count = relays + 2;
    let ports = free_ports(2 * count)?;
    let (clients, links) = ports.split_at(count);
    let mut servers = Vec::new();
    for index in 0..count {
        let above = index.checked_sub(1).map(|above| links[above]);
        let below = (index + 1 < count).then(|| links[index]);
        let text = settings(index, clients[index], below, above, certs);
        let path = dir.path().join(format!("{index}.conf"));
        std::fs::write(&path, text)?;
        let mut command = Command::new(PROGRAM);
        command.arg("-c").arg(&path);
        let log = dir.path().join(format!("{index}.log"));
        let server = Server::start(command, &log)?;
        server.answers(clients[index], START_LIMIT).await?;
        servers.push(server);
    }
    let publisher = client::publisher(clients[0]).await?;
    let subscriber = client::subscriber(clients[count - 1]).await?;
    let middle = servers[1..=relays].iter();
    let meters = middle.map(|server| Meter::Process(server.id())).collect();
    Ok(Line::new(publisher, subscriber, meters, (servers, dir)))
}

/// Returns one server's configuration. `below` is its leaf port, and `above` is its upstream's.
fn settings(
    index: usize,
    clients: u16,
    below: Option<u16>,
    above: Option<u16>,
    certs: &Path,
) -> String {
    let certs = certs.display();
    let tls = format!(
        "tls {{ cert_file: \"{certs}/cert.pem\", key_file: \"{certs}/key.pem\", \
         ca_file: \"{certs}/ca.pem\", verify: true }}"
    );
    let below = below.map(|port| format!("listen: \"127.0.0.1:{port}\"\n{tls}\n"));
    let above =
        above.map(|port| format!("remotes: [{{ url: \"tls://127.0.0.1:{port}\", {tls} }}]\n"));
    let (below, above) = (below.unwrap_or_default(), above.unwrap_or_default());
    format!(
        "server_name: s{index}\nlisten: \"127.0.0.1:{clients}\"\nleafnodes {{\n{below}{above}}}\n"
    )
}
