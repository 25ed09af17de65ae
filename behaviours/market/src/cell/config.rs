//! What a trader may use.

use std::time::Duration;

use crate::Money;

/// See the module.
#[derive(Clone, Debug)]
pub struct Config {
    /// The network's name, which each lease is signed for.
    pub network: String,
    /// The node's ed25519 secret, by which it signs leases. `None`: they bear no signature, and no
    /// ledger is sealed, in a simulation where nobody reads them.
    pub secret: Option<[u8; 32]>,
    /// What the clock that all nodes share shows at [`opus_core::Time::ZERO`], milliseconds.
    pub clock_ms: u64,
    /// Slots that this node offers; at most [`crate::exchange::wire::COUNT_MAX`].
    pub slots: u32,
    /// Below this price of a slot and second they rather idle.
    pub reserve: Money,
    /// Of the market's machine, which agents run.
    pub market: crate::exchange::Config,
    /// Applications known. Overflow: the others get no slots.
    pub apps_max: usize,
    /// Connected peers that are listened to. Overflow: further ones are not.
    pub peers_max: usize,
    /// Messages of one peer taken at once after a rest.
    pub messages_burst: u32,
    /// Messages of one peer taken a second. Beyond: dropped, and the peer is penalised.
    pub messages_per_s: u32,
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
                // Hubs vouch for cells, and dicast for their agents: silence is rare, and real.
                silent_rounds: 15,
                // Its own slots count as lost by then, too.
                lapse_rounds: 15,
                // Connections lose nothing while they stand: this is for agents who do not know us
                // yet. Sooner, all that are far away would hear each word twice.
                resend: Duration::from_millis(400),
                ..crate::exchange::Config::default()
            },
            apps_max: 1_024,
            peers_max: 16_384,
            messages_burst: 4_096,
            messages_per_s: 1_024,
        }
    }
}
