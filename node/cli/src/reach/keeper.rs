//! The only part of `reach on` that needs root: it keeps the device, the routes and `/etc/hosts`.
//!
//! It gives the device to the node, which thus needs no capability, and reads no packet itself. The
//! device ends with the node, and routes of the kind `unreachable` then fail connections at once.
//! Whatever the node says, only private addresses are routed, and only names in our zones written.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom, Write},
    net::Ipv4Addr,
    path::Path,
    time::Duration,
};

use opus_ipc::{client::Client, message::reach::ReachView};
use opus_reach::{AddressBlock, Ipv4Net, hosts_file, is_private, overlaps, parse_lan};
use opus_runtime::{sys::abort_connections, tunnel::local_subnets};
use tokio::{io::AsyncReadExt, time::sleep};

use super::{
    lock::KeeperLock,
    wait::{CHECK_INTERVAL, eventually},
};
use crate::{
    args::Global,
    connect::connect,
    executor::Signals,
    exit::{Exit, Failure},
    output::warn,
    sys::{
        AsFd,
        device::{self, Route},
    },
};

/// Interval of the questions to the node, and of the attempts to find it again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

struct Keeper<R> {
    node: Global,
    /// Called when the names work. From then on, no failure ends the keeper.
    report: Option<R>,
    address: Option<Ipv4Addr>,
    /// The node's last report, which also holds while the node is stopped.
    wanted: Option<WantedRoutes>,
    routes: Vec<Route>,
    /// The revision of the names in `/etc/hosts`.
    revision: Option<u64>,
    last_warning: Option<String>,
}

struct WantedRoutes {
    block: Ipv4Net,
    lans: Vec<Ipv4Net>,
}

/// Runs until a signal, and then leaves no trace.
pub(super) async fn run(
    socket: String,
    _lock: KeeperLock,
    report: impl FnOnce(&ReachView) -> io::Result<()>,
) -> Result<(), Failure> {
    let mut signals = Signals::fatal()?;
    let mut keeper = Keeper {
        node: Global {
            socket: Some(socket),
            ..Global::default()
        },
        report: Some(report),
        address: None,
        wanted: None,
        routes: Vec::new(),
        revision: None,
        last_warning: None,
    };
    let result = tokio::select! {
        failure = keeper.follow_node() => Err(failure),
        _ = signals.next() => Ok(()),
    };

    keeper
        .address
        .inspect(|&address| abort_connections(address));
    // The node closes the device as soon as it notices the end of its connection.
    eventually(async || !device::exists()).await;
    let cleaned = clean_up().await;
    result.and(cleaned)
}

/// Removes the names and the routes.
pub(super) async fn clean_up() -> Result<(), Failure> {
    let names = write_hosts("").await;
    device::set_routes(&[]).await.map_err(no_device).and(names)
}

/// Returns the block and this machine's address. Errors: it overlaps a local network.
pub(super) fn check_block(view: &ReachView) -> Result<(Ipv4Net, Ipv4Addr), Failure> {
    let block = parse_lan(&view.block).ok().and_then(AddressBlock::new);
    let (block, address) = (block.map(AddressBlock::net).zip(view.address.parse().ok()))
        .filter(|(block, address): &(_, Ipv4Addr)| block.contains(address))
        .ok_or_else(|| Failure::failed("the node has named an invalid address"))?;

    match local_subnets()
        .into_iter()
        .find(|&own| overlaps(own, block))
    {
        None => Ok((block, address)),
        Some(own) => {
            let message = format!("{block} overlaps the local network {}", own.trunc());
            Err(Failure::failed(message).help("set reach.block in opus.toml, and restart the node"))
        }
    }
}

impl<R: FnOnce(&ReachView) -> io::Result<()>> Keeper<R> {
    /// Returns only if the first attempt fails.
    async fn follow_node(&mut self) -> Failure {
        loop {
            let served = self.serve_node().await;
            // The resets of a node that has ended would have had to pass its own device.
            self.address
                .take()
                .inspect(|&address| abort_connections(address));
            match served {
                Err(failure) if self.report.is_some() => return failure,
                served => {
                    let routed = self.revise_routes(None).await;
                    self.warn_of(routed.and(served));
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Serves one run of the node.
    async fn serve_node(&mut self) -> Result<(), Failure> {
        let client = connect(&self.node).await?;
        let (block, address) = check_block(&client.reach().await?)?;
        // An earlier keeper may have been killed together with its node.
        abort_connections(address);
        let (file, index) = device::create(address, block).await.map_err(no_device)?;
        (self.address, self.revision) = (Some(address), None);
        self.routes.clear();

        self.update(&client, block, index).await?;
        let mut control = client.attach_device(file.as_fd()).await?;
        drop(file);
        loop {
            let view = client.reach().await?;
            if let Some(report) = self.report.take_if(|_| view.on) {
                // Connections matter more than a closed output.
                drop(report(&view));
            }
            let is_starting = self.report.is_some();
            tokio::select! {
                _ = control.read_u8() => return Ok(()),
                () = sleep(if is_starting { CHECK_INTERVAL } else { POLL_INTERVAL }) => {}
            }

            // A full disk must not cut connections. `doctor` reports missing names.
            let updated = self.update(&client, block, index).await;
            self.warn_of(updated);
        }
    }

    /// Prints a failure, but not its repetitions, and not that the node is away.
    fn warn_of(&mut self, result: Result<(), Failure>) {
        let failure = result.err().filter(|failure| failure.exit != Exit::NoNode);
        let text = failure.map(|failure| failure.to_string());
        if let Some(text) = text.as_ref().filter(|_| text != self.last_warning) {
            warn(text);
        }
        self.last_warning = text;
    }

    async fn update(&mut self, client: &Client, block: Ipv4Net, index: u32) -> Result<(), Failure> {
        let lans = client.reach().await?.lans.into_iter();
        let lans = lans.filter_map(|lan| parse_lan(&lan.local).ok()).collect();
        self.wanted = Some(WantedRoutes { block, lans });
        self.revise_routes(Some(index)).await?;

        // Tools such as cloud-init replace the whole file.
        let has_block = std::fs::read(hosts_file::PATH).is_ok_and(|it| hosts_file::has_block(&it));
        let known = self.revision.filter(|_| has_block);
        let list = client.hosts(known).await?;
        if known != Some(list.revision) {
            let hosts = list.hosts.iter().filter_map(|host| {
                let address = host.address.parse().ok().filter(|it| block.contains(it))?;
                Some((address, &host.names[..]))
            });
            write_hosts(&hosts_file::block(hosts)).await?;
            self.revision = Some(list.revision);
        }
        Ok(())
    }

    async fn revise_routes(&mut self, index: Option<u32>) -> Result<(), Failure> {
        let wanted = self.wanted.as_ref();
        let routes = wanted.map_or_default(|wanted| wanted.routes(&local_subnets(), index));
        if routes != self.routes {
            device::set_routes(&routes).await.map_err(no_device)?;
            self.routes = routes;
        }
        Ok(())
    }
}

impl WantedRoutes {
    /// The routes of a machine in `subnets`. `index`: that of the device, while the node runs.
    fn routes(&self, subnets: &[Ipv4Net], index: Option<u32>) -> Vec<Route> {
        let mut routes = Vec::new();
        for &lan in &self.lans {
            // A laptop may have moved into that LAN, or into one like it.
            if is_private(lan) && !subnets.iter().any(|&own| overlaps(own, lan)) {
                routes.extend(index.map(|index| (lan, Some(index))));
                routes.push((lan, None));
            }
        }
        // Without this one, the names in `/etc/hosts` could lead to strangers.
        routes.push((self.block, None));
        routes
    }
}

/// Replaces our block. The file may be a mount point, as in containers, so it changes in place.
/// The bytes before the first difference are never written, and a crash cannot damage them.
async fn write_hosts(block: &str) -> Result<(), Failure> {
    let _lock = KeeperLock::wait(KeeperLock::for_hosts).await?;
    let path = Path::new(hosts_file::PATH);
    let write = || {
        if block.is_empty() && !std::fs::read(path).is_ok_and(|it| hosts_file::has_block(&it)) {
            return Ok(());
        }
        let mut file = File::options().read(true).write(true).open(path)?;
        let mut old = Vec::new();
        file.read_to_end(&mut old)?;

        let new = [&hosts_file::without_block(&old), block.as_bytes()].concat();
        let same = old
            .iter()
            .zip(&new)
            .take_while(|(old, new)| old == new)
            .count();
        file.seek(SeekFrom::Start(same as u64))?;
        file.write_all(&new[same..])?;
        file.set_len(new.len() as u64)
    };
    write().map_err(Failure::cannot("write", path))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn no_device(error: io::Error) -> Failure {
    Failure::failed(format!("cannot set up the device: {error}"))
        .help("a container needs /dev/net/tun and NET_ADMIN; `opus-node proxy` needs neither")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lan_yields_to_a_local_subnet_also_without_a_node() {
        let net = |text: &str| text.parse::<Ipv4Net>().unwrap();
        let (block, lan) = (net("10.119.0.0/16"), net("192.168.1.0/24"));
        let wanted = WantedRoutes {
            block,
            lans: vec![lan, net("8.8.8.0/24")],
        };

        let home = [net("192.168.2.7/24")];
        let closed = [(lan, None), (block, None)];
        assert_eq!(wanted.routes(&home, None), closed);
        assert_eq!(
            wanted.routes(&home, Some(3)),
            [(lan, Some(3)), closed[0], closed[1]]
        );

        for index in [None, Some(3)] {
            assert_eq!(
                wanted.routes(&[net("192.168.2.7/16")], index),
                [(block, None)]
            );
        }
    }
}
