//! Limits on the number of connections, in total and per address block.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use opus_keys::sys::raise_file_limit;
use opus_places::{Admission, Claimant};

use crate::peers::Reach;

/// Default maximum of connections from one address block. A viewer needs about two, and a whole
/// venue may share one address. An eighth of a lower total stays free for other blocks.
const PER_BLOCK: usize = 512;
/// Maximum connections. Each takes about 20 KiB.
const TOTAL_MAX: u64 = 65_536;
/// Open files reserved for the node's socket, requests to other relays, and recordings.
const FILES_RESERVED: u64 = 128;

/// The open connections of a listener.
#[derive(Debug)]
pub(crate) struct ViewerLimits {
    pub(super) total_max: usize,
    /// The limit that the volunteer has set.
    per_block_max: Option<usize>,
    is_behind_proxy: bool,
    pub(super) admission: Admission,
    refused: AtomicU64,
}

impl ViewerLimits {
    /// Raises the process's limit on open files, and derives the total from it.
    ///
    /// Behind a proxy, local addresses have no limit per block. The default limit also exempts
    /// `127.0.0.1` and `::1`, from which the node's tunnels connect.
    pub(crate) fn new(per_block_max: Option<usize>, is_behind_proxy: bool) -> Self {
        let files = raise_file_limit(TOTAL_MAX + FILES_RESERVED);
        let total = files.saturating_sub(FILES_RESERVED).max(files / 2);
        Self {
            total_max: usize::try_from(total).unwrap_or(usize::MAX),
            per_block_max,
            is_behind_proxy,
            admission: Admission::default(),
            refused: 0.into(),
        }
    }

    /// Returns the block of a new connection, or `None` if it exceeds a limit.
    pub(super) fn check(&self, ip: IpAddr) -> Option<Claimant> {
        let is_proxy = self.is_behind_proxy && Reach::of(ip).is_some_and(|it| it < Reach::Internet);
        let is_localhost = ip.to_canonical() == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
        let is_exempt = is_proxy || is_localhost && self.per_block_max.is_none();
        let block = Claimant::visitor(if is_exempt {
            Ipv4Addr::LOCALHOST.into()
        } else {
            block_of(ip)
        });
        let per_block_max = self
            .per_block_max
            .unwrap_or(PER_BLOCK.min(self.total_max - self.total_max / 8));

        let is_block_full = !is_exempt && self.admission.places().count_of(block) >= per_block_max;
        if self.open() >= self.total_max || is_block_full {
            let refused = self.refused.fetch_add(1, Relaxed) + 1;
            if refused.is_power_of_two() {
                tracing::warn!(
                    refused,
                    open = self.open(),
                    open_max = self.total_max,
                    "refusing connections; raise `ulimit -n` or --connections-per-block"
                );
            }
            return None;
        }
        Some(block)
    }

    /// Number of open connections.
    pub(crate) fn open(&self) -> usize {
        self.admission.places().count()
    }

    /// Number of connections refused so far.
    pub(crate) fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }
}

/// The /24 or /48 of an address.
pub(crate) fn block_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V4(ip) => Ipv4Addr::from_bits(ip.to_bits() & (u32::MAX << 8)).into(),
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 80)).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(limits: &ViewerLimits, ip: &str) -> Option<opus_places::ClientPermit> {
        limits
            .admission
            .try_admit(limits.check(ip.parse().unwrap())?, limits.total_max)
    }

    #[test]
    fn full_block_admits_again_after_a_close() {
        let admission = ViewerLimits::new(Some(2), false);
        let first = admit(&admission, "192.0.2.1").unwrap();
        let second = admit(&admission, "::ffff:192.0.2.2").unwrap();
        assert!(admit(&admission, "192.0.2.3").is_none());
        assert!(admit(&admission, "198.51.100.1").is_some());
        drop(first);
        assert!(admit(&admission, "192.0.2.3").is_some());
        drop(second);
        assert_eq!((admission.open(), admission.refused()), (0, 1));
    }

    #[test]
    fn localhost_and_the_proxy_have_only_the_total_limit() {
        for (ip, limit, is_behind_proxy, expected) in [
            ("127.0.0.1", None, false, 600),
            ("127.0.1.1", None, false, PER_BLOCK),
            ("127.0.0.1", Some(1), false, 1),
            ("10.0.0.1", Some(1), true, 600),
            ("10.0.0.1", None, false, PER_BLOCK),
            ("2001:db8::1", Some(1), true, 1),
        ] {
            let mut admission = ViewerLimits::new(limit, is_behind_proxy);
            admission.total_max = 600;
            let open: Vec<_> = (0..700).filter_map(|_| admit(&admission, ip)).collect();
            assert_eq!(open.len(), expected, "{ip}");
        }
    }

    #[test]
    fn one_block_leaves_room_within_a_low_total() {
        let mut admission = ViewerLimits::new(None, false);
        admission.total_max = 128;
        let _greedy: Vec<_> = (0..200)
            .filter_map(|_| admit(&admission, "192.0.2.1"))
            .collect();
        assert!(admit(&admission, "198.51.100.1").is_some());
    }
}
