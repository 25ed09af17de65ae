//! Configuration of the probe.

use std::time::Duration;

/// Idle time after which the path to an unwatched, unconnected peer is dropped.
pub(crate) const PATH_IDLE: Duration = Duration::from_secs(120);
/// Ping replies per second, per peer.
pub(crate) const REPLIES_PER_S: u32 = 4;

/// Measurements started per second. Low, because an unconnected peer may cost a dial.
pub(crate) const MEASUREMENTS_PER_S: u32 = 4;
/// Burst of measurements: enough for the landmarks of one overlay.
pub(crate) const MEASUREMENTS_BURST: u32 = 16;
/// Timeout of a ping over a connection.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout of a dial.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// Retries per measurement after a lost ping or connection.
pub(crate) const RETRIES: u8 = 1;
/// How long an unreachable peer is not dialled again, unless it connects.
pub(crate) const UNREACHABLE_FOR: Duration = Duration::from_secs(10);

/// How long to skip datagrams for a peer that only a dial reached, or for all peers after
/// several such cases in a row.
pub(crate) const DATAGRAM_SUSPENSION: Duration = Duration::from_secs(600);

/// Interval between pings to a watched peer, with 10 % jitter in either direction.
pub(crate) const WATCH_INTERVAL: Duration = Duration::from_secs(5);
/// Unanswered intervals after which a watched peer is reported as unreachable.
pub(crate) const SILENT_MAX: u8 = 3;

/// Link probes answered per second, per peer. This is twice the normal rate of four pairs.
pub(crate) const PROBES_PER_S: u32 = 16;
const _: () = assert!(PROBES_PER_S > 8, "must exceed the normal probe rate");
/// Burst of link probes and late replies, per peer. It covers the backlog of a stream that
/// stalls for half a minute.
pub(crate) const PROBES_BURST: u32 = 512;

/// Rates, timeouts and capacities of a [`crate::Probe`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Maximum stored paths. Overflow: the least recently used is dropped.
    pub paths_max: usize,
    /// Maximum connected peers. Overflow: further peers are treated as unconnected.
    pub links_max: usize,
    /// Burst of ping replies, per peer.
    pub replies_burst: u32,
    /// Unix time at [`opus_core::Time::ZERO`] by this node's clock. It aligns slots across nodes.
    pub epoch: Duration,
    /// On-demand measurements.
    pub measure: MeasureConfig,
    /// Pings to and from unconnected peers.
    pub datagram: DatagramConfig,
    /// Maximum watched peers. Overflow: the command is refused.
    pub watched_max: usize,
}

impl Config {
    /// Maximum targets per command. Overflow: the command is refused.
    pub const TARGETS_MAX: usize = 64;
}

impl Default for Config {
    fn default() -> Self {
        Self {
            paths_max: 4_096,
            links_max: 16_384,
            replies_burst: 32,
            epoch: Duration::ZERO,
            measure: MeasureConfig::default(),
            datagram: DatagramConfig::default(),
            watched_max: 512,
        }
    }
}

/// On-demand measurements.
#[derive(Clone, Debug)]
pub struct MeasureConfig {
    /// Counted round trips per measurement, excluding the first after a connect. On most paths, the
    /// minimum of three is within a few per cent of the propagation delay.
    pub pings: u8,
    /// Maximum queued and running measurements. Overflow: the command is refused.
    pub jobs_max: usize,
    /// Maximum requests per measurement. Overflow: the command is refused.
    pub waiters_max: usize,
}

impl Default for MeasureConfig {
    fn default() -> Self {
        Self {
            pings: 3,
            jobs_max: 1_024,
            waiters_max: 64,
        }
    }
}

/// Pings to and from unconnected peers.
#[derive(Clone, Debug)]
pub struct DatagramConfig {
    /// Whether to send and answer datagram pings. Otherwise unconnected peers are dialled. Disable
    /// it if the driver has no datagrams, or if outsiders must learn nothing.
    pub enabled: bool,
    /// Timeout of a datagram ping. Few paths on Earth take 400 ms, and a longer timeout would delay
    /// the detection of a crashed peer.
    pub timeout: Duration,
    /// Datagram replies per second to all peers together. 256 replies are 32 kB.
    pub replies_per_s: u32,
    /// Burst of datagram replies to all peers together.
    pub replies_burst: u32,
    /// Maximum datagram senders tracked. Overflow: the least recently seen is dropped.
    pub senders_max: usize,
}

impl Default for DatagramConfig {
    fn default() -> Self {
        Self {
            enabled: true,
            timeout: Duration::from_millis(400),
            replies_per_s: 256,
            replies_burst: 1_024,
            senders_max: 1_024,
        }
    }
}
