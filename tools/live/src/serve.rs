//! Everything that a relay answers over HTTP, and its part in the service `NAME-web`.

mod admission;
pub(crate) mod listener;
mod paths;
mod replica;
pub(crate) mod reply;
mod site;
mod socket;
#[cfg(test)]
mod tests;
mod uplink;
mod waiting;

use std::{
    convert::Infallible,
    ffi::{OsStr, OsString},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use opus_apps::Permit;
use opus_ipc::{
    client::{Attachment, Client},
    message::NodeStatus,
};
use tokio::{net::TcpListener, sync::watch, time::timeout};

use self::{
    admission::Admission,
    listener::Options,
    replica::Reporter,
    site::{Feeds, Identity, RelaySite},
    uplink::UploadLimit,
    waiting::Waiting,
};
use crate::{
    failure::Failure,
    node::Event,
    peers::{Directory, Peers, Reach, RelayStatus, StatusReader, base_of, ip_of},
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
    /// Permit from `opus-live admit`, for an event with --closed
    #[arg(long)]
    permit: Option<OsString>,
    /// Maximum connections from one /24 or /48; with --url, local addresses are exempt [default:
    /// 512, and none for localhost]
    #[arg(long, value_name = "N")]
    connections_per_block: Option<usize>,
    #[command(flatten)]
    tls: tls::Args,
}

/// A relay's port, before the relay knows the event's owner.
#[derive(Debug)]
pub(crate) struct Listening {
    name: String,
    listener: TcpListener,
    options: Options,
    /// The address at which other relays reach this one.
    direct: SocketAddr,
    /// The base URL from `--url` or `--acme`.
    public: Option<String>,
    up: u64,
    permit: Option<Vec<u8>>,
}

/// A relay's web server, ready to run.
#[derive(Debug)]
pub(crate) struct Web {
    port: Listening,
    identity: Identity,
    replica: Reporter,
    directory: Directory,
    reader: StatusReader,
}

impl Listening {
    /// Checks the options and starts to listen. Errors: an option is invalid, or the port is taken.
    pub(crate) async fn bind(args: Args, client: &Client, name: &str) -> Result<Self, Failure> {
        let given = args.url.as_deref().map(|url| parse_url(url, name));
        let given = given.transpose()?;
        let permit = args.permit.as_deref().map(parse_permit).transpose()?;
        let tls = args.tls.certificate()?;
        let port = if tls.is_some() { 443 } else { 8080 };
        let address = args.listen.unwrap_or((Ipv4Addr::UNSPECIFIED, port).into());
        let failure = |error| listen_failure(address, &error);
        let listener = listener::bind(address).map_err(failure)?;
        let local = listener.local_addr().map_err(failure)?;
        let options = Options {
            admission: Arc::new(Admission::new(args.connections_per_block, given.is_some())),
            uplink: Arc::new(UploadLimit::new(args.up)),
            tls,
        };
        Ok(Self {
            name: name.to_owned(),
            listener,
            options,
            direct: SocketAddr::new(own_ip(client, local.ip()).await, local.port()),
            public: given.or_else(|| args.tls.url(local.port())),
            up: args.up,
            permit,
        })
    }

    /// The URL of the page.
    pub(crate) fn url(&self) -> String {
        format!("{}/{}", self.viewers_base(), self.name)
    }

    /// Awaits `task`. Meanwhile, viewers learn that the event has not started.
    pub(crate) async fn wait<T>(&self, task: impl Future<Output = T>) -> T {
        // The end of the wait closes connections, so a short wait leaves them in the queue.
        tokio::pin!(task);
        if let Ok(done) = timeout(Duration::from_secs(1), &mut task).await {
            return done;
        }
        let status = RelayStatus {
            app: self.name.clone(),
            url: self.url(),
            up: self.up,
            free: self.up,
            ..RelayStatus::default()
        };
        let name = self.name.clone();
        let waiting = Arc::new(Waiting { name, status });
        tokio::select! {
            done = task => done,
            never = self.serve(waiting) => match never {},
        }
    }

    /// Errors: the HTTP client for other relays cannot be created.
    pub(crate) fn into_web(self, client: Client, event: &Event) -> Result<Web, Failure> {
        let identity = Identity {
            event: event.clone(),
            node: client.welcome().node,
            url: self.viewers_base(),
            up: self.up,
        };
        let (port, url, permit) = (self.direct.port(), self.public.clone(), self.permit.clone());
        let directory = Directory::new(client.clone(), event)?.without(port, &identity.url);
        Ok(Web {
            reader: directory.reader(),
            directory,
            replica: Reporter::new(client, &identity, port, url, permit),
            identity,
            port: self,
        })
    }

    fn viewers_base(&self) -> String {
        let direct = || format!("http://{}", self.direct);
        self.public.clone().unwrap_or_else(direct)
    }

    async fn serve(&self, handler: Arc<impl listener::Handler>) -> Infallible {
        listener::serve(&self.listener, handler, self.options.clone()).await
    }
}

impl Web {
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
            certificate: self.port.options.tls.clone(),
        };
        let site = RelaySite::new(self.identity, feeds, self.port.options.clone(), self.reader);
        let site = Arc::new(site);
        tokio::select! {
            failure = self.replica.run(&site) => failure,
            never = self.port.serve(Arc::clone(&site)) => match never {},
            never = site.measure() => never,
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

fn parse_url(url: &str, name: &str) -> Result<String, Failure> {
    let base = base_of(url, name).and_then(|base| match Reach::of_url(&base) {
        Some(_) => Ok(base),
        None => Err("viewers cannot connect to this address"),
    });
    base.map_err(|cause| {
        Failure::usage(format!("--url {url:?}: {cause}")).help("--url https://relay.example.org")
    })
}

fn parse_permit(text: &OsStr) -> Result<Vec<u8>, Failure> {
    let permit = text.to_string_lossy().parse::<Permit>().map_err(|error| {
        let help = "copy the whole line that `opus-live admit` printed";
        Failure::usage(format!("--permit: {error}")).help(help)
    })?;
    Ok(permit.encode())
}

fn listen_failure(address: SocketAddr, error: &io::Error) -> Failure {
    let help = if error.kind() == io::ErrorKind::PermissionDenied {
        "ports below 1024 need the capability CAP_NET_BIND_SERVICE"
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
