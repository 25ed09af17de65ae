//! What the two ends of a session report to each other about their paths.

use std::time::Duration;

/// One node's measurements, which show whether a detour may help.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PathOutlook {
    /// Whether the direct path to the peer loses too many packets.
    pub is_direct_lossy: bool,
    /// The same for the way to the relays of all circuits, which points to this node's own line.
    pub is_relay_lossy: bool,
    /// Whether this node's own line has a queue, which no detour avoids.
    pub has_line_queue: bool,
    /// The round trip to the nearest circuit relay other than the peer.
    pub relay_rtt: Option<Duration>,
}

/// The content of the frame `report`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathReport {
    pub(crate) outlook: PathOutlook,
    /// From the dialler: the listener should become reachable through its neighbours.
    pub(crate) seeks_detour: bool,
    /// Whether the sender receives QUIC datagrams on the connection of this substream.
    pub(crate) takes_datagrams: bool,
}

impl PathReport {
    pub(crate) fn decode(flags: u8, relay_rtt_ms: u64) -> Self {
        let relay_rtt = u16::try_from(relay_rtt_ms)
            .ok()
            .map(|ms| Duration::from_millis(ms.into()));

        Self {
            outlook: PathOutlook {
                is_direct_lossy: flags & 1 != 0,
                is_relay_lossy: flags & 2 != 0,
                has_line_queue: flags & 16 != 0,
                relay_rtt,
            },
            seeks_detour: flags & 4 != 0,
            takes_datagrams: flags & 8 != 0,
        }
    }

    pub(crate) fn flags(self) -> u8 {
        u8::from(self.outlook.is_direct_lossy)
            | u8::from(self.outlook.is_relay_lossy) << 1
            | u8::from(self.seeks_detour) << 2
            | u8::from(self.takes_datagrams) << 3
            | u8::from(self.outlook.has_line_queue) << 4
    }

    pub(crate) fn relay_rtt_ms(self) -> u64 {
        self.outlook
            .relay_rtt
            .and_then(|rtt| rtt.as_millis().try_into().ok())
            .unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_report_survives_encoding() {
        for flags in 0..32 {
            for ms in [0, 30, u64::MAX] {
                let report = PathReport::decode(flags, ms);
                assert_eq!((report.flags(), report.relay_rtt_ms()), (flags, ms));
            }
        }
    }
}
