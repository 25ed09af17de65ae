//! Tunnels to machines and their LANs, and the names and addresses under which programs use them.
//!
//! [`opus_reach`] decides. `directory.rs` resolves names, `client.rs` opens channels, `server.rs`
//! answers them, and `device.rs` puts the TUN device in front of both. This file keeps the rules,
//! the LANs and the addresses.

mod client;
mod device;
mod directory;
mod server;

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    sync::{Arc, Mutex, OnceLock},
};

use opus_config::state::{FileKind, StateDir, StateError};
use opus_core::OverlayId;
use opus_reach::{AddressBlock, AddressBook, HostId, Ipv4Net, LanRoutes, Rules};
use opus_transport::{net::addr::own_subnets, task::lock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

pub use self::{
    client::{HostFailure, HostRequest},
    directory::{Destination, HostList},
    server::outer_address,
};
use super::{
    LimitWarning, Tunnels,
    stored::{Stored, StoredFile},
};

/// The services of channels to a machine, and to its LAN. The id of an application is a hash.
pub(super) const MACHINE: OverlayId = OverlayId(1);
pub(super) const LAN: OverlayId = OverlayId(2);

#[derive(Debug, Default)]
pub(super) struct ReachState {
    file: StoredFile<NetworkHosts>,
    block: OnceLock<AddressBlock>,
    /// Signals each change of the rules or the LANs.
    changes: watch::Sender<()>,
    directory: tokio::sync::Mutex<Option<directory::CachedDirectory>>,
    device: Mutex<Option<Arc<device::Device>>>,
    last_failure: Mutex<Option<client::RecentFailure>>,
    refusals: LimitWarning,
}

/// The file `hosts`.
#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct NetworkHosts {
    rules: Rules,
    lans: LanRoutes,
    addresses: AddressBook,
}

impl Stored for NetworkHosts {
    const KIND: FileKind = FileKind {
        name: "hosts",
        tag: *b"HOST",
        version: 1,
        // With all addresses given, it has 3 MB.
        bytes_max: 8 << 20,
    };
}

impl Tunnels {
    /// Reads the rules and addresses. Blocks. Returns a warning if they were corrupt.
    pub fn open_hosts(
        &self,
        dir: &StateDir,
        block: AddressBlock,
    ) -> Result<Option<String>, StateError> {
        self.reach_state().block.get_or_init(|| block);
        let warning = self.reach_state().file.open(dir)?;
        self.own_address();
        Ok(warning)
    }

    pub fn block(&self) -> AddressBlock {
        let block = self.reach_state().block.get();
        block.copied().unwrap_or_default()
    }

    /// The address of this machine's device.
    pub fn own_address(&self) -> Ipv4Addr {
        let me = HostId::Machine(self.handle.me());
        let slot = self.with_hosts(|hosts| hosts.addresses.assign(me, true));
        self.block().address(slot.unwrap_or_default())
    }

    /// Whether `reach on` is in force.
    pub fn has_device(&self) -> bool {
        self.device().is_some()
    }

    pub fn rules(&self) -> Rules {
        self.with_hosts(|hosts| hosts.rules.clone())
    }

    pub fn lans(&self) -> LanRoutes {
        self.with_hosts(|hosts| hosts.lans.clone())
    }

    /// Changes the rules, and cuts what they no longer allow. The outer error is that of the disk.
    pub async fn change_rules<E>(
        &self,
        change: impl FnOnce(&Rules) -> Result<Rules, E>,
    ) -> io::Result<Result<(), E>> {
        let changed = self.with_hosts(|hosts| change(&hosts.rules).map(|new| hosts.rules = new));
        self.publish(changed).await
    }

    /// Like [`Self::change_rules`]. `change` also gets the blocks that a LAN must not overlap.
    pub async fn change_lans<E>(
        &self,
        change: impl FnOnce(&mut LanRoutes, &[Ipv4Net]) -> Result<(), E>,
    ) -> io::Result<Result<(), E>> {
        let mut taken = local_subnets();
        taken.push(self.block().net());
        let changed = self.with_hosts(|hosts| change(&mut hosts.lans, &taken));
        self.publish(changed).await
    }

    async fn publish<E>(&self, changed: Result<(), E>) -> io::Result<Result<(), E>> {
        if changed.is_ok() {
            self.reach_state().changes.send_replace(());
            self.reach_state().file.save().await?;
        }
        Ok(changed)
    }

    /// Runs `assign`, and returns once its new addresses are on disk.
    async fn with_addresses<T>(&self, assign: impl FnOnce(&mut AddressBook) -> T) -> T {
        let (result, has_grown) = self.with_hosts(|NetworkHosts { addresses, .. }| {
            let before = addresses.hosts().len();
            (assign(addresses), addresses.hosts().len() > before)
        });
        // A full disk must not stop connections, and only a colliding address could change.
        if has_grown && let Err(error) = self.reach_state().file.save().await {
            tracing::warn!(%error, "failed to store the addresses of machines");
        }
        result
    }

    fn with_hosts<T>(&self, call: impl FnOnce(&mut NetworkHosts) -> T) -> T {
        call(&mut self.reach_state().file.content())
    }

    fn device(&self) -> Option<Arc<device::Device>> {
        lock(&self.reach_state().device).clone()
    }

    fn reach_state(&self) -> &ReachState {
        &self.shared.reach
    }
}

/// The IPv4 subnets of this machine's interfaces, without the device. Each keeps its address.
pub fn local_subnets() -> Vec<Ipv4Net> {
    let subnets = own_subnets().into_iter();
    let v4 = subnets.filter_map(|net| match net.addr() {
        IpAddr::V4(ip) => Ipv4Net::new(ip, net.prefix_len()).ok(),
        IpAddr::V6(_) => None,
    });
    v4.collect()
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, codec, testing::Golden};
    use opus_reach::LanRoute;

    use super::*;

    #[test]
    fn the_file_has_its_golden_bytes_and_is_read_back() {
        let (nas, lan) = (NodeId([1; 32]), "192.168.1.0/24".parse().unwrap());
        let mut hosts = NetworkHosts::default();
        let (who, ports) = ("staff".parse().unwrap(), "22 53/udp".parse().unwrap());
        hosts.rules = hosts.rules.with(&who, Some(lan), &ports).unwrap();
        let route = LanRoute {
            local: "10.9.1.0/24".parse().unwrap(),
            remote: lan,
            via: nas,
        };
        hosts.lans.insert(route, &[]).unwrap();
        hosts.addresses.assign(HostId::Machine(nas), true);
        hosts.addresses.assign(HostId::Service(OverlayId(7)), true);

        let bytes = codec::encode(&hosts);
        Golden::new("hosts").bytes("format 1", &bytes).check();
        assert_eq!(NetworkHosts::decode(&bytes), Ok(hosts));
    }
}
