//! Everything that a relay answers over HTTP, and its part in the service `NAME-web`.

pub(crate) mod admission;
pub(crate) mod listener;
mod paths;
mod reachability;
mod replica;
pub(crate) mod reply;
mod rooms;
mod site;
mod socket;
#[cfg(test)]
mod tests;
mod uplink;

use std::{
    ffi::{OsStr, OsString},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use opus_apps::{AppRef, Permit, overlay_of};
use opus_ipc::{
    client::{Attachment, Client},
    message::NodeStatus,
};
use tokio::{net::TcpListener, sync::watch, time::timeout};

use self::{
    admission::ViewerLimits,
    listener::Options,
    replica::Reporter,
    rooms::{Room, Rooms},
    site::{Feeds, Identity, RelaySite},
    uplink::UploadLimit,
};
use crate::{
    failure::Failure,
    node::Event,
    peers::{Directory, Peers, Reach, base_of, ip_of, printable},
    record, tls, units,
    window::Snapshot,
};

/// Smallest `--up`, bit/s. Below it, not even the status requests of other relays get through.
const UP_MIN: u64 = 10_000;

/// The options of `relay` that concern viewers.
#[derive(Clone, Debug, clap::Args)]
#[group(skip)]
pub(crate) struct Args {
    /// Maximum upload to viewers and other relays, such as 200Mbit/s
    #[arg(long, value_name = "RATE", value_parser = parse_up)]
    up: u64,
    /// Listen address; port 0 selects a free port [default: 0.0.0.0:8080, with --acme 0.0.0.0:443]
    #[arg(long, value_name = "ADDRESS")]
    listen: Option<SocketAddr>,
    /// Public URL for viewers, if the relay is behind a proxy or a router
    #[arg(long)]
    url: Option<String>,
    /// Permit from `opus-live admit`, for an event with --closed; repeat it for each such event
    #[arg(long, allow_hyphen_values = true)]
    permit: Vec<OsString>,
    /// Maximum connections from one /24 or /48; with --url, local addresses are exempt [default:
    /// 512, and none for localhost]
    #[arg(long, value_name = "N")]
    connections_per_block: Option<usize>,
    #[command(flatten)]
    tls: tls::Args,
}

/// A relay's port.
#[derive(Debug)]
pub(crate) struct Listening {
    listener: TcpListener,
    rooms: Arc<Rooms>,
    /// The address at which other relays reach this one.
    direct: SocketAddr,
    /// The base URL from `--url` or `--acme`.
    public: Option<String>,
    permits: Vec<Permit>,
}

/// One event's part of the web server, ready to run.
#[derive(Debug)]
pub(crate) struct Web<'a> {
    port: &'a Listening,
    room: &'a Room,
    identity: Identity,
    replica: Reporter,
    directory: Directory,
}

impl Listening {
    /// Checks the options and starts to listen. Errors: an option is invalid, or the port is taken.
    pub(crate) async fn bind(
        args: &Args,
        client: &Client,
        apps: &[AppRef],
    ) -> Result<Self, Failure> {
        let names: Vec<_> = apps.iter().map(|it| it.name.as_str()).collect();
        if let Some(twice) = (1..names.len()).find(|&it| names[..it].contains(&names[it])) {
            let message = format!("two events have the name {}", names[twice]);
            return Err(Failure::usage(message).help("name it once, or use a second port"));
        }
        let given = args.url.as_deref().map(|url| parse_url(url, &names));
        let given = given.transpose()?;
        let permits = args.permit.iter().map(|it| parse_permit(it));
        let permits = permits.collect::<Result<_, _>>()?;
        let tls = args.tls.certificate()?;
        let port = if tls.is_some() { 443 } else { 8080 };
        let address = args.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, port).into());
        let failure = |error| listen_failure(address, &error, apps);
        let listener = listener::bind(address).map_err(failure)?;
        let local = listener.local_addr().map_err(failure)?;
        let options = Options {
            limits: Arc::new(ViewerLimits::new(
                args.connections_per_block,
                given.is_some(),
            )),
            uplink: Arc::new(UploadLimit::new(args.up)),
            tls,
        };
        let direct = SocketAddr::new(own_ip(client, local.ip()).await, local.port());
        let public = given.or_else(|| args.tls.url(local.port()));
        let url = public.clone().unwrap_or_else(|| format!("http://{direct}"));
        Ok(Self {
            listener,
            rooms: Arc::new(Rooms::new(&names, options, url, args.up)),
            direct,
            public,
            permits,
        })
    }

    /// The URL of an event's page.
    pub(crate) fn url(&self, name: &str) -> String {
        format!("{}/{name}", self.rooms.url)
    }

    /// Answers requests. Until a room's [`Web`] runs, viewers learn that it has not started.
    pub(crate) async fn serve(&self) -> ! {
        let (rooms, options) = (Arc::clone(&self.rooms), self.rooms.options.clone());
        tokio::select! {
            never = listener::serve(&self.listener, rooms, options) => match never {},
            never = self.rooms.measure() => never,
        }
    }

    /// Prepares the room at `index`. Errors: the HTTP client for other relays cannot be created.
    pub(crate) fn web(
        &self,
        index: usize,
        client: Client,
        event: &Event,
    ) -> Result<Web<'_>, Failure> {
        let port = self.direct.port();
        let identity = Identity {
            event: event.clone(),
            node: client.welcome().node,
            url: self.rooms.url.clone(),
            port,
            up: self.rooms.up,
        };
        let overlay = overlay_of(&event.web_name(), &event.owner);
        let permit = self.permits.iter().rfind(|it| it.overlay() == overlay);
        // With one event, any permit is meant for it, and the node explains the mismatch.
        let meant = self.permits.last().filter(|_| self.rooms.all.len() == 1);
        let permit = permit.or(meant).map(Permit::encode);
        Ok(Web {
            directory: Directory::new(client.clone(), event)?.without(port, &identity.url),
            replica: Reporter::new(client, &identity, port, self.public.clone(), permit),
            identity,
            port: self,
            room: &self.rooms.all[index],
        })
    }

    /// Stops serving the room at `index`, and reports the cause in the log and in its status.
    pub(crate) fn close(&self, index: usize, failure: &Failure) {
        let room = &self.rooms.all[index];
        tracing::error!("continuing without {}: {failure}", room.name);
        room.failure.get_or_init(|| printable(&failure.message));
    }
}

impl Web<'_> {
    /// The base URL at which other relays reach this one.
    pub(crate) fn base(&self) -> String {
        format!("http://{}", self.port.direct)
    }

    /// Subscribes to the list of other relays.
    pub(crate) fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.directory.peers()
    }

    /// Serves viewers from `snapshots`. `stream` is the attachment to the event, whose members
    /// include the standbys. Returns only if the node rejects the relay, as for a missing permit.
    pub(crate) async fn run(
        self,
        snapshots: watch::Receiver<Arc<Snapshot>>,
        recording: Option<watch::Receiver<record::Status>>,
        stream: watch::Receiver<Option<Arc<Attachment>>>,
    ) -> Failure {
        let (senders, known_senders) = watch::channel(Vec::new());
        let feeds = Feeds {
            snapshots,
            recording,
            peers: self.directory.peers(),
            senders: known_senders,
            certificate: self.port.rooms.options.tls.clone(),
        };
        let load = Arc::clone(&self.port.rooms.load);
        let site = RelaySite::new(self.identity, feeds, load, self.directory.reader());
        let site = self.room.site.get_or_init(|| Arc::new(site));
        tokio::select! {
            failure = self.replica.run(site) => failure,
            never = site.count_viewers() => never,
            never = site.watch_reachability() => never,
            never = self.directory.run() => never,
            never = replica::watch_senders(stream, senders) => never,
        }
    }
}

fn parse_up(text: &str) -> Result<u64, String> {
    let up = units::rate(text)?;
    if up < UP_MIN {
        return Err(format!(
            "{up} bit/s is too little; add a unit, as in 200Mbit/s"
        ));
    }
    Ok(up)
}

fn parse_url(url: &str, names: &[&str]) -> Result<String, Failure> {
    let url = &opus_apps::pasted::bare(url);
    let last = url.trim_end_matches('/').rsplit('/').next();
    let name = last.filter(|it| names.contains(it)).unwrap_or(names[0]);
    let base = base_of(url, name).and_then(|base| match Reach::of_url(&base) {
        Some(_) => Ok(base),
        None => Err("viewers cannot connect to this address"),
    });
    base.map_err(|cause| {
        Failure::usage(format!("--url {url:?}: {cause}")).help("--url https://relay.example.org")
    })
}

fn parse_permit(text: &OsStr) -> Result<Permit, Failure> {
    text.to_string_lossy().parse::<Permit>().map_err(|error| {
        let help = "copy the whole line that `opus-live admit` printed";
        Failure::usage(format!("--permit: {error}")).help(help)
    })
}

fn listen_failure(address: SocketAddr, error: &io::Error, apps: &[AppRef]) -> Failure {
    let help = if error.kind() == io::ErrorKind::PermissionDenied {
        "ports below 1024 need the capability CAP_NET_BIND_SERVICE"
    } else if error.kind() == io::ErrorKind::AddrInUse {
        let apps: Vec<_> = apps.iter().map(AppRef::to_string).collect();
        &format!(
            "if a relay runs there, restart it with all events in one command: `opus-live relay \
             ITS_EVENTS {} --up RATE`; or choose another address with --listen",
            apps.join(" ")
        )
    } else {
        "choose another address with --listen"
    };
    Failure::failed(format!("cannot listen at {address}: {error}")).help(help)
}

/// The address at which others reach a listener at `bound`. For all interfaces, that is the node's
/// address with the widest reach, since other relays find this one through the node.
async fn own_ip(client: &Client, bound: IpAddr) -> IpAddr {
    if !bound.is_unspecified() {
        return bound;
    }
    let status = timeout(Duration::from_secs(3), client.call(&NodeStatus {})).await;
    let listen = status.ok().and_then(Result::ok).map(|status| status.listen);
    let of_node = listen.iter().flatten().filter_map(|it| ip_of(it)).collect();
    let widest = |ips: Vec<IpAddr>| {
        let usable = |ip: &IpAddr| Reach::of(*ip).is_some() && (ip.is_ipv4() || bound.is_ipv6());
        let ips = ips.into_iter().rev().filter(usable);
        ips.max_by_key(|ip| (Reach::of(*ip), ip.is_ipv4()))
    };
    let of_machine = || {
        let interfaces = if_addrs::get_if_addrs().ok()?;
        widest(interfaces.iter().map(if_addrs::Interface::ip).collect())
    };
    widest(of_node).or_else(of_machine).unwrap_or(match bound {
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    })
}
