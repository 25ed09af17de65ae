//! The estimate of the line, stored with the addresses at which it was made.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
    time::Duration,
};

use opus_config::{
    state::{FileKind, Loaded, StateDir},
    wall_clock::since_1970,
};
use opus_core::codec::{self, Limits};
use opus_runtime::{Core, Handle, LineEstimate, Stopped};
use opus_transport::net::addr::{ip_of, is_global, is_relayed};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

/// Time between two checks for a change.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two writes, so that a changing estimate does not wear out a flash disk.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// Networks stored. Overflow: the others are not compared.
const NETWORKS_MAX: usize = 32;

/// A CBOR [`UplinkRecord`].
const KIND: FileKind = FileKind {
    name: "uplink",
    tag: *b"UPLK",
    version: 1,
    bytes_max: 4 << 10,
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct UplinkRecord {
    bytes_per_s: u64,
    is_measured: bool,
    /// The time of the estimate, in seconds since 1970.
    at_s: u64,
    /// The node's IPv4 addresses and IPv6 networks.
    networks: BTreeSet<String>,
}

/// The estimate in its file.
#[derive(Debug)]
pub(super) struct StoredUplink {
    dir: StateDir,
    saved: UplinkRecord,
    /// The networks in which the node's current estimate was made.
    networks: BTreeSet<String>,
    is_restored: bool,
}

impl StoredUplink {
    /// Reads the estimate of the last run. Without a readable file, the line is unknown.
    pub(super) fn load(dir: StateDir) -> Self {
        let saved: UplinkRecord = match dir.load(&KIND) {
            Ok(Loaded::Good(payload)) => {
                codec::decode(&payload, Limits::STRICT).unwrap_or_default()
            }
            Ok(Loaded::Absent | Loaded::Newer(_) | Loaded::Recovered { .. }) | Err(_) => {
                UplinkRecord::default()
            }
        };
        Self {
            dir,
            networks: saved.networks.clone(),
            saved,
            is_restored: false,
        }
    }

    /// Restores the estimate, forgets it when the node moves, and saves it. Never ends.
    pub(super) async fn keep(&mut self, handle: &Handle) {
        let mut save_from = Instant::now();
        while self.follow(handle).await.is_ok() {
            if save_from <= Instant::now() && self.save(handle).await {
                save_from = Instant::now() + SAVE_INTERVAL;
            }
            sleep(CHECK_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// Saves the estimate if it differs from the stored one by an eighth. Returns whether it does.
    pub(super) async fn save(&mut self, handle: &Handle) -> bool {
        let Ok((line, now)) = handle.ask(|core| (core.line(), core.now())).await else {
            return false;
        };
        let saved = &self.saved;
        let is_same = line.bytes_per_s.abs_diff(saved.bytes_per_s) <= saved.bytes_per_s / 8
            && line.is_measured == saved.is_measured
            && (line.bytes_per_s == 0 || self.networks == saved.networks);
        if is_same || !self.is_restored {
            return false;
        }
        self.saved = UplinkRecord {
            bytes_per_s: line.bytes_per_s,
            is_measured: line.is_measured,
            at_s: since_1970().saturating_sub(line.age(now)).as_secs(),
            networks: self.networks.clone(),
        };
        let (dir, payload) = (self.dir.clone(), codec::encode(&self.saved));
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || dir.save(&KIND, &payload)).await
        {
            tracing::warn!(%error, "failed to save the estimate of the line");
        }
        true
    }

    async fn follow(&mut self, handle: &Handle) -> Result<(), Stopped> {
        let current = handle.ask(|core| networks(core)).await?;
        if current.is_empty() {
            return Ok(());
        }
        let was_restored = std::mem::replace(&mut self.is_restored, true);
        if has_moved(&self.networks, &current) {
            self.networks.clear();
            handle.order(|core| core.restore_line(LineEstimate::default()));
        } else if !was_restored {
            let age = since_1970().saturating_sub(Duration::from_secs(self.saved.at_s));
            let estimate =
                LineEstimate::stored(self.saved.bytes_per_s, self.saved.is_measured, age);
            handle.order(move |core| core.restore_line(estimate));
        }
        adopt(&mut self.networks, current);
        Ok(())
    }
}

/// Whether an address has replaced another. One that only comes or goes may just be discovered
/// late.
fn has_moved(known: &BTreeSet<String>, current: &BTreeSet<String>) -> bool {
    !known.is_subset(current) && !current.is_subset(known)
}

/// Adds the networks of the kinds that `known` lacks. Another one of a known kind may be the
/// successor of an address that has not expired yet.
fn adopt(known: &mut BTreeSet<String>, current: BTreeSet<String>) {
    let kinds: BTreeSet<_> = known.iter().map(|it| kind(it)).collect();
    let room = NETWORKS_MAX.saturating_sub(known.len());
    let is_new = |network: &String| !kinds.contains(&kind(network));
    known.extend(current.into_iter().filter(is_new).take(room));
}

/// Whether `network` is IPv4, and whether it is globally routable.
fn kind(network: &str) -> Option<(bool, bool)> {
    let ip = match u64::from_str_radix(network, 16) {
        Ok(prefix) => Ipv6Addr::from_bits(u128::from(prefix) << 64).into(),
        Err(_) => network.parse::<IpAddr>().ok()?,
    };
    Some((ip.is_ipv4(), is_global(&ip.into())))
}

fn networks(core: &Core) -> BTreeSet<String> {
    let addresses = core.listening().into_iter().chain(core.addresses());
    let ips = addresses
        .filter(|it| !is_relayed(it))
        .filter_map(|it| ip_of(&it));
    ips.filter_map(network).collect()
}

/// The part of `ip` that stays while the node does: privacy addresses change daily within a /64.
fn network(ip: IpAddr) -> Option<String> {
    match ip {
        _ if ip.is_loopback() => None,
        IpAddr::V4(ip) => Some(ip.to_string()),
        IpAddr::V6(ip) => Some(format!("{:016x}", ip.to_bits() >> 64)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(ips: &[&str]) -> BTreeSet<String> {
        ips.iter()
            .filter_map(|ip| network(ip.parse().unwrap()))
            .collect()
    }

    #[test]
    fn new_external_address_is_a_move_once_the_old_one_expires() {
        let mut known = networks(&["192.168.1.11"]);
        for current in [
            &["192.168.1.11", "203.0.113.9"][..],
            &["192.168.1.11", "203.0.113.9", "198.51.100.4"],
        ] {
            assert!(!has_moved(&known, &networks(current)));
            adopt(&mut known, networks(current));
        }
        let current = networks(&["192.168.1.11", "198.51.100.4"]);
        assert!(has_moved(&known, &current));
    }

    #[test]
    fn only_a_replaced_address_is_a_move() {
        let known = networks(&["192.168.1.11", "203.0.113.9", "2001:db8::1"]);
        for (current, is_moved) in [
            (&["127.0.0.1", "192.168.1.11"][..], false),
            (
                &["192.168.1.11", "203.0.113.9", "2001:db8::77", "10.0.0.2"],
                false,
            ),
            (&["192.168.1.11", "198.51.100.4"], true),
            (&["192.168.1.11", "203.0.113.9", "2001:db8:1::1"], true),
        ] {
            assert_eq!(
                has_moved(&known, &networks(current)),
                is_moved,
                "{current:?}"
            );
        }
    }
}
