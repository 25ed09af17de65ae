//! The hosts that this node has recently dialled from its listening ports.
//!
//! A router with address-dependent filtering (RFC 4787, section 5) admits only these hosts.
//! Their dial-backs therefore do not prove that strangers can dial the node.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use libp2p::Multiaddr;
use web_time::Instant;

use super::addr::{Stack, ip_of};

/// RFC 4787 recommends that routers keep an unused mapping for five minutes.
const REMEMBERED_FOR: Duration = Duration::from_secs(300);
/// Maximum entries. Overflow: the older half is dropped.
const CONTACTS_MAX: usize = 2_048;

/// The time of the last packet to each dialled host.
#[derive(Debug, Default)]
pub struct DialledHosts(BTreeMap<(IpAddr, Stack), Instant>);

impl DialledHosts {
    /// Records a dial, or a dialled connection that is still open.
    pub fn insert(&mut self, address: &Multiaddr) {
        if self.0.len() >= CONTACTS_MAX {
            let mut times: Vec<Instant> = self.0.values().copied().collect();
            times.sort_unstable();
            self.0.retain(|_, at| *at > times[CONTACTS_MAX / 2]);
        }
        if let Some(key) = ip_of(address).zip(Stack::of(address)) {
            self.0.insert(key, Instant::now());
        }
    }

    /// Whether a router may still admit `ip` over `stack`.
    pub fn contains(&self, ip: IpAddr, stack: Stack) -> bool {
        let last = self.0.get(&(ip, stack));
        last.is_some_and(|at| at.elapsed() < REMEMBERED_FOR)
    }
}
