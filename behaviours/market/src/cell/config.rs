//! Configuration of the trader.

use std::time::Duration;

use crate::Money;

/// Maximum number of applications. Overflow: further ones get no slots.
pub(crate) const APPS_MAX: usize = 1_024;
/// Maximum number of connected peers. Overflow: messages of further peers are ignored.
pub(crate) const PEERS_MAX: usize = 16_384;
/// Burst size of the message limit per peer.
pub(crate) const MESSAGES_BURST: u32 = 4_096;
/// Messages per second, per peer. Excess messages are dropped and the peer is penalised.
pub(crate) const MESSAGES_PER_S: u32 = 1_024;

/// Settings and limits of a [`Trader`](super::Trader).
#[derive(Clone, Debug)]
pub struct Config {
    /// The name of the network. It is part of each lease signature.
    pub network: String,
    /// The node's ed25519 secret key. With `None`, for simulations, leases are unsigned and ledgers
    /// are not sealed.
    pub secret: Option<[u8; 32]>,
    /// The system clock at [`opus_core::Time::ZERO`], in milliseconds.
    pub clock_ms: u64,
    /// Slots that this node offers; at most [`crate::exchange::wire::COUNT_MAX`].
    pub slots: u32,
    /// Minimum price per slot and second. Below it, slots stay idle.
    pub reserve: Money,
    /// Configuration of the exchange, which only agents run.
    pub market: crate::exchange::Config,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            network: "main".to_owned(),
            secret: Some([0; 32]),
            clock_ms: 0,
            slots: 4,
            reserve: Money(1_000),
            market: crate::exchange::Config {
                // The slots of a silent region lapse after 15 rounds. That outlasts the replacement
                // of a failed agent, and the epoch between two reports.
                silent_rounds: 7,
                // Connections are reliable, so retransmission only serves agents that do not
                // know this cell yet. With a shorter interval, distant agents would receive
                // each request twice.
                resend: Duration::from_millis(400),
                ..crate::exchange::Config::default()
            },
        }
    }
}
