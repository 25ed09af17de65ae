//! The number of members and circuits that a public node relays for, from its owner's limits.

/// Traffic of an idle member at its relay, both directions together.
const MEMBER_BYTES_PER_S: u64 = 400;
/// Idle members may take a quarter of the upload limit. The rest is for their applications.
const UPKEEP_DIVISOR: u64 = 4;
/// Members that any upload limit admits.
const MEMBERS_MIN: usize = 32;
/// A circuit takes about 30 KiB at its relay, so these fit into the memory of one connection.
const CIRCUITS_PER_MEMBER: usize = 4;

/// The limits of a circuit relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RelayQuota {
    /// Maximum nodes with a reservation.
    pub members: usize,
    /// Maximum concurrent circuits.
    pub circuits: usize,
    /// The owner's limit from which both follow.
    pub bound: QuotaBound,
}

/// A limit that can bound a [`RelayQuota`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaBound {
    /// `limits.connections`, which follows from `limits.memory` by default.
    Connections,
    /// `limits.up`.
    Upload,
}

impl RelayQuota {
    /// Maximum circuits of one node at one relay. Each is a substream of their connection, which
    /// has 512.
    pub const CIRCUITS_PER_PEER: usize = 384;
    /// `limits.connections` of a node without settings.
    pub const DEFAULT_CONNECTIONS: u32 = 2_048;
    /// `limits.up` of a node without settings.
    pub const DEFAULT_UP_BYTES_PER_S: u64 = 1_250_000;

    /// The quota of a node with these limits.
    pub fn new(connections: u32, up_bytes_per_s: Option<u64>) -> Self {
        // The last quarter is for public nodes, reachability tests and second transports.
        let by_connections = connections as usize * 3 / 4;
        let by_upload = up_bytes_per_s
            .and_then(|up| usize::try_from(up / UPKEEP_DIVISOR / MEMBER_BYTES_PER_S).ok())
            .map_or(usize::MAX, |members| members.max(MEMBERS_MIN));

        let members = by_connections.min(by_upload);
        let bound = if by_upload < by_connections {
            QuotaBound::Upload
        } else {
            QuotaBound::Connections
        };
        Self {
            members,
            circuits: members * CIRCUITS_PER_MEMBER,
            bound,
        }
    }
}

impl Default for RelayQuota {
    /// The quota of a node without settings.
    fn default() -> Self {
        Self::new(
            Self::DEFAULT_CONNECTIONS,
            Some(Self::DEFAULT_UP_BYTES_PER_S),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_quota_carries_hundreds_of_homes() {
        let quota = RelayQuota::default();

        assert_eq!((quota.members, quota.bound), (781, QuotaBound::Upload));
    }

    #[test]
    fn connection_limit_holds_at_any_rate() {
        for up in [None, Some(1_000), Some(u64::MAX)] {
            let quota = RelayQuota::new(20, up);

            assert_eq!((quota.members, quota.bound), (15, QuotaBound::Connections));
        }
    }

    #[test]
    fn slow_relay_still_takes_a_club() {
        assert_eq!(RelayQuota::new(2_048, Some(1_000)).members, 32);
    }
}
