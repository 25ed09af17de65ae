//! The options of `share`.

use std::path::PathBuf;

use clap::Args;
use opus_config::units;
use opus_ipc::message::{As, AttachParams, Proto, ServedPort, ServerHost, check_url};
use opus_site::routes::PORTS_MAX;

use super::{
    health::Check,
    port::{PortMap, ServerPort, ServerRange, check_distinct},
};
use crate::{audience::AudienceArgs, exit::Failure, owner::parse_permit, session::SessionArgs};

/// Options of `share`.
#[derive(Args, Clone, Debug)]
#[command(
    after_help = "A new name or port needs --to or --private. There, the variable \
                  OPUS_SHARE_TO stands for --to."
)]
pub(crate) struct ShareArgs {
    /// Ports of the server: 8080, or 80:8080 if clients request 80; add /udp for UDP. Also
    /// ranges (6000-6010), other hosts (80:nas.local:8080) and sockets (80:unix:/run/app.sock)
    #[arg(value_name = "PORT", required = true)]
    pub(super) ports: Vec<ServerRange>,
    /// Name of the service, deployed unless it exists [default: port-PORT, or the permit's]
    #[arg(long, value_name = "N")]
    pub(super) name: Option<String>,
    /// The owner's key, created if missing [default: opus/owner.key in the configuration directory]
    #[arg(long, value_name = "FILE")]
    pub(super) key: Option<PathBuf>,
    /// Add a replica without the owner's key, with a permit from `app permit`
    #[arg(long, value_name = "P", conflicts_with = "key")]
    pub(super) permit: Option<String>,
    #[command(flatten)]
    pub(super) audience: AudienceArgs,
    /// Admit only the owner, until `app access` adds others. A narrow audience stays as it is
    #[arg(long, conflicts_with = "to")]
    pub(super) private: bool,
    /// Health check: listen (connects only to other hosts), tcp, none, or `http:/PATH` for the
    /// first TCP port and listen for the others
    #[arg(long, value_name = "CHECK", default_value = "listen")]
    pub(super) check: Check,
    /// How long connected clients may continue after a signal, in seconds
    #[arg(long, value_name = "S", default_value_t = 30)]
    pub(super) drain: u64,
    /// Size relative to the other replicas, as a number or a rate such as 200Mbit/s
    #[arg(long, value_name = "C", value_parser = parse_capacity)]
    pub(super) capacity: Option<u64>,
    /// Public URL of the server, for `resolve`: `scheme://host[:port][/path]`
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub(super) url: Option<String>,
    /// Send each TCP client's address to the server, in a PROXY header of version 2
    #[arg(long)]
    pub(super) proxy_protocol: bool,
    /// Let the node run this share, now and at each start; see `shares`
    #[arg(long)]
    pub(crate) keep: bool,
    #[command(flatten)]
    pub(crate) session: SessionArgs,
}

impl ShareArgs {
    /// Errors: the options are invalid, whatever the node.
    pub(crate) fn validate(&self) -> Result<(), Failure> {
        check_ports(&self.ports().map(|port| port.map).collect::<Vec<_>>())?;
        if self.proxy_protocol && self.first_tcp().is_none() {
            return Err(Failure::usage(
                "--proxy-protocol applies to TCP, and all ports are UDP",
            ));
        }
        self.permit().map(drop)
    }

    pub(super) fn ports(&self) -> impl Iterator<Item = &ServerPort> {
        self.ports.iter().flat_map(|range| &range.0)
    }

    pub(super) fn first_tcp(&self) -> Option<usize> {
        self.ports().position(|port| port.map.proto == Proto::Tcp)
    }

    pub(super) fn permit(&self) -> Result<Option<Vec<u8>>, Failure> {
        self.permit.as_deref().map(parse_permit).transpose()
    }

    /// The parameters of `app.attach`, without the permit.
    pub(super) fn params(&self, app: &str) -> AttachParams {
        let mut params = AttachParams::new(app, As::Replica);
        let maps = self.ports().map(|port| port.map);
        params.ports = maps
            .map(|it| ServedPort::new(it.proto, it.target, it.client))
            .collect();
        if self.ports().any(|port| port.host != ServerHost::Local) {
            params.hosts = self.ports().map(|port| port.host.clone()).collect();
        }
        params.capacity = self.capacity;
        params.url.clone_from(&self.url);
        params.proxy_protocol = self.proxy_protocol;
        params.quiet = match self.check {
            Check::Listen | Check::None => true,
            Check::Http(_) => params.ports.len() > 1,
            Check::Tcp => false,
        };
        params
    }
}

fn parse_capacity(text: &str) -> Result<u64, &'static str> {
    let capacity = units::rate(text).ok().filter(|&it| it > 0);
    capacity.ok_or("use a whole number from 1, or a rate such as 200Mbit/s")
}

fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = opus_apps::pasted::bare(text);
    check_url(&url).map(|()| url)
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
