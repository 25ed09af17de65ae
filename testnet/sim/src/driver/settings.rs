//! Driver options, counters and defect reports.

use std::time::Duration;

use opus_core::Time;
use serde::{Deserialize, Serialize};

use crate::trace::RECENT_MAX;

/// How messages travel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// Reliable and ordered, as on a connection. Loss shows up as delay.
    #[default]
    Streams,
    /// Each message and frame is lost, duplicated or reordered independently.
    Datagrams,
}

/// Settings of a driver.
#[derive(Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct DriverOptions {
    /// How messages travel.
    pub transport: Transport,
    /// Whether each message is decoded from its bytes at the receiver.
    pub encode: bool,
    /// Whether the whole trace is kept.
    pub record: bool,
    /// Recent events kept per node for failure reports, at most [`crate::trace::RECENT_MAX`]. Zero
    /// saves about 2 kB per node.
    pub recent: usize,
    /// Whether hidden nodes are reachable through circuit relays. Two hidden nodes can then
    /// exchange control messages, but no frames. A public node gets a direct connection, because
    /// the hidden node dials back. Each public node relays within the default quota of a real one.
    pub circuits: bool,
    /// Whether [`SendCounters::probes`] and [`SendCounters::repeated_probes`] are counted. This
    /// needs an entry for each pair of nodes that exchange a ping.
    pub count_probes: bool,
    /// Timeout of a dial across a cut or to a powered-off machine.
    pub dial_timeout: Duration,
    /// Time after which a silent connection breaks. Matches QUIC's idle timeout in libp2p.
    pub silence: Duration,
    /// Time after which an unneeded connection closes. Matches the node's setting.
    pub idle: Duration,
    /// Delay before a lost bootstrap contact is dialled again.
    pub redial: Duration,
}

impl Default for DriverOptions {
    fn default() -> Self {
        Self {
            transport: Transport::Streams,
            encode: false,
            record: false,
            recent: RECENT_MAX,
            circuits: false,
            count_probes: true,
            dial_timeout: Duration::from_secs(10),
            silence: Duration::from_secs(10),
            idle: Duration::from_secs(60),
            redial: Duration::from_secs(5),
        }
    }
}

/// Counters over all nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DriverCounts {
    /// Control messages sent.
    pub messages: u64,
    /// Encoded bytes of these messages. A datagram counts with its sealed size.
    pub message_bytes: u64,
    /// Frame bytes written, including headers.
    pub frame_bytes: u64,
    /// Connections made.
    pub connections: u64,
    /// Most concurrent circuits at one relay.
    pub circuits_peak: usize,
    /// Dials that failed because the relays of a hidden node were full.
    pub circuits_denied: u64,
    /// Dials to a hidden node without a usable reservation.
    pub dials_without_relay: u64,
    /// Circuits that became direct connections.
    pub holes_punched: u64,
    /// Penalties issued by hosts.
    pub penalties: u64,
    /// Messages that did not decode.
    pub malformed: u64,
    /// Commands and messages dropped because the buffer of a stalled node or a cut was full.
    pub overflowed: u64,
}

/// Send counters of one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SendCounters {
    /// Control messages of all protocols.
    pub messages: u64,
    /// Overlay messages.
    pub overlay: u64,
    /// Delay measurements started, counted as pings to a peer that was not pinged recently.
    pub probes: u64,
    /// Measurements of a pair that either end had measured in the last ten minutes, so that a fresh
    /// result existed.
    pub repeated_probes: u64,
    /// Bytes sent for delay measurements: pings, replies and dials made only to measure. See
    /// [`super::account`] for the cost model.
    pub probe_bytes: u64,
}

/// A contract violation by a host, detected by the driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Defect {
    /// Time of the violation.
    pub at: Time,
    /// The offending node.
    pub node: usize,
    /// Statement of the violated contract.
    pub sentence: &'static str,
    /// Observed value.
    pub got: String,
}
