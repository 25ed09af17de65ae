//! `reach`: turns the names of machines on and off, lists them, and adds the LANs of others.

mod keeper;
mod lock;
mod wait;

use std::{
    io::{self, Write},
    net::{Ipv4Addr, UdpSocket},
    path::Path,
};

use opus_apps::PeerName;
use opus_daemon::systemd::is_booted;
use opus_ipc::{
    client::Client,
    message::{
        NodeStatus,
        reach::{HostLine, ReachRoute, ReachView},
    },
};
use opus_reach::{ZONES, parse_lan};
use serde_json::json;

use self::{lock::KeeperLock, wait::eventually};
use super::{
    args::Global,
    audience::Population,
    connect::{connect, names_node},
    executor::{blocking, run_to_end},
    exit::{Exit, Failure},
    output::{Output, note, table},
    service,
};

/// Options of `reach`.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct ReachArgs {
    /// on, off, or the LAN of another machine, such as 192.168.1.0/24 [default: list the names]
    #[arg(value_name = "on|off|LAN")]
    what: Option<String>,
    /// The machine in that LAN; it must `allow` this one there
    #[arg(long, value_name = "MACHINE", requires = "what")]
    via: Option<String>,
    /// Use other addresses for the LAN here, such as 10.9.1.0/24, if both homes have its block
    #[arg(long = "as", value_name = "BLOCK", requires = "via")]
    local: Option<String>,
    /// Forget the LAN
    #[arg(long, requires = "what", conflicts_with = "local")]
    remove: bool,
    /// With on: run until stopped, as without systemd
    #[arg(long, requires = "what", conflicts_with_all = ["via", "remove"])]
    foreground: bool,
}

pub(super) fn reach(
    global: &Global,
    args: &ReachArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let is_for_lan = args.via.is_some() || args.remove;
    match args.what.as_deref() {
        None => blocking(list(global, output)),
        Some("on") if !is_for_lan => run_to_end(turn_on(global, args.foreground, output)),
        Some("off") if !is_for_lan => run_to_end(turn_off(output)),
        Some(lan) if is_for_lan => blocking(route(global, lan, args, output)),
        Some(_) => Err(
            Failure::usage("write on, off, or a LAN with --via or --remove")
                .help("opus-node reach 192.168.1.0/24 --via nas"),
        ),
    }
}

async fn list(global: &Global, output: &mut Output) -> Result<Exit, Failure> {
    let client = connect(global).await?;
    let view = client.reach().await?;
    let mut hosts = client.hosts(None).await?.hosts;
    hosts.sort_by(|one, other| one.names.cmp(&other.names));

    let mut document = json!(view);
    document["hosts"] = json!(hosts);
    output.done(&document, |to| {
        show_state(to, &view)?;
        writeln!(to)?;
        let row = |host: &HostLine| {
            let name = host.names.first().cloned().unwrap_or_default() + ZONES[0];
            vec![name, host.address.clone()]
        };
        table(to, &["NAME", "ADDRESS"], hosts.iter().map(row))?;
        writeln!(to)?;
        show_lans(to, &view)
    })
}

async fn turn_on(global: &Global, foreground: bool, output: &mut Output) -> Result<Exit, Failure> {
    require_root()?;
    if foreground || !is_booted() {
        let Some(lock) = KeeperLock::acquire()? else {
            return report_running(&find_node(global).await?, output).await;
        };
        // After a power cut, the names would otherwise lead to the default route.
        keeper::clean_up().await?;
        let socket = socket_of(&find_node(global).await?).await?;
        let report = |view: &ReachView| {
            output.result(view, |to| show_state(to, view))?;
            output.flush()
        };
        return keeper::run(socket, lock, report).await.map(|()| Exit::Done);
    }

    let client = find_node(global).await?;
    let view = client.reach().await?;
    if !view.on {
        keeper::check_block(&view)?;
        service::install_reach(Path::new(&socket_of(&client).await?))?;
        if !eventually(async || client.reach().await.is_ok_and(|view| view.on)).await {
            return Err(service::abandon_reach());
        }
    }
    report_running(&client, output).await
}

async fn report_running(client: &Client, output: &mut Output) -> Result<Exit, Failure> {
    if !eventually(async || client.reach().await.is_ok_and(|view| view.on)).await {
        let failure = Failure::failed("`reach on` runs for another node of this machine");
        return Err(failure.help("sudo opus-node reach off"));
    }
    let view = client.reach().await?;
    output.done(&view, |to| show_state(to, &view))
}

/// Needs no node, and also removes what a killed keeper has left.
async fn turn_off(output: &mut Output) -> Result<Exit, Failure> {
    require_root()?;
    service::remove_reach()?;
    KeeperLock::stop_holder();
    let _lock = KeeperLock::wait(KeeperLock::acquire).await?;
    keeper::clean_up().await?;
    output.done(&json!({"on": false}), |to| {
        writeln!(to, "names are off; the rules of `allow` stay in force")
    })
}

async fn route(
    global: &Global,
    lan: &str,
    args: &ReachArgs,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let parse = |text| parse_lan(text).map_err(|error| Failure::usage(error.to_string()));
    let local = parse(lan).and(parse(args.local.as_deref().unwrap_or(lan)))?;
    let client = find_node(global).await?;
    let via = match args.via.as_deref() {
        Some(via) => Some(one_machine(&client, via, args.remove).await?),
        None => None,
    };

    let request = ReachRoute {
        lan: lan.to_owned(),
        via,
        local: args.local.clone(),
        remove: args.remove,
    };
    let view = client.call(&request).await?;
    let host = local.hosts().next().unwrap_or(local.addr());
    let is_routed = view
        .lans
        .iter()
        .any(|it| parse_lan(&it.local).is_ok_and(|it| it.contains(&host)));
    let is_applied = async || leaves_from(host, &view.address) == is_routed;
    if view.on && !eventually(is_applied).await {
        let message = format!("the LAN is stored, but another route for {local} goes first");
        return Err(Failure::failed(message).help(format!("ip route get {host}")));
    } else if !view.on && !args.remove {
        note("names are off, so only `proxy` and `forward` reach it; see `opus-node reach on`");
    }
    output.done(&view, |to| show_lans(to, &view))
}

async fn one_machine(client: &Client, text: &str, may_have_left: bool) -> Result<String, Failure> {
    let population = Population::read(client).await?;
    let audience = if may_have_left {
        population.audience(client, text).await?
    } else {
        population.grantees(client, text).await?
    };
    let peer = audience
        .machines
        .first()
        .map(|&node| PeerName(node).to_string());
    let peer = peer.filter(|peer| *peer == audience.to_string());
    peer.ok_or_else(|| Failure::usage("--via takes one machine").help("opus-node members"))
}

/// Whether the kernel sends packets for `host` from this address.
fn leaves_from(host: Ipv4Addr, address: &str) -> bool {
    let source = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((host, 1))?;
        socket.local_addr()
    });
    source.is_ok_and(|source| source.ip().to_string() == address)
}

/// Under `sudo`, the node may be that of the calling user.
async fn find_node(global: &Global) -> Result<Client, Failure> {
    let failure = match connect(global).await {
        Err(failure) if failure.exit == Exit::NoNode && !names_node(global) => failure,
        found => return found,
    };
    let Some(data_dir) = service::data_dir_of_sudo_user() else {
        return Err(failure);
    };
    let of_user = Global {
        data_dir: Some(data_dir),
        ..global.clone()
    };
    connect(&of_user).await.map_err(|_| failure)
}

async fn socket_of(client: &Client) -> Result<String, Failure> {
    let socket = client.call(&NodeStatus {}).await?.socket;
    Ok(socket)
}

fn require_root() -> Result<(), Failure> {
    if opus_keys::sys::is_root() {
        return Ok(());
    }
    let failure = Failure::new(
        Exit::Denied,
        "only root may change the device and /etc/hosts",
    );
    Err(failure.help("the same command with sudo; `opus-node proxy` needs no root"))
}

fn show_state(to: &mut dyn Write, view: &ReachView) -> io::Result<()> {
    let ReachView { name, address, .. } = view;
    if view.on {
        writeln!(to, "names are on; this machine is {name}, {address}")
    } else {
        writeln!(
            to,
            "names are off; to let all programs use them: sudo opus-node reach on"
        )
    }
}

fn show_lans(to: &mut dyn Write, view: &ReachView) -> io::Result<()> {
    if view.lans.is_empty() {
        return writeln!(to, "this machine reaches no other LAN");
    }
    let rows = (view.lans.iter()).map(|it| vec![it.lan.clone(), it.via.clone(), it.local.clone()]);
    table(to, &["LAN", "VIA", "HERE"], rows)
}
