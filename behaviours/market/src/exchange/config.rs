//! The constants of the protocol. Defaults are those that docs/market.md gives figures for.

use std::time::Duration;

use crate::Money;

/// What the market machine of one agent may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// How often an agent tells its price and looks at all its pairs.
    pub round: Duration,
    /// Rounds of different agents begin at most this much apart.
    pub jitter: Duration,
    /// From a round's beginning on, no trade is begun any more.
    pub window: Duration,
    /// Rounds between two certificates.
    pub epoch_rounds: u64,
    /// What a trade must gain per slot: below this the market is calm. 0.001: it loses 0.04 % of
    /// the optimum, and 0.03 with drifting demand saves half of the moves.
    pub gain_min: Money,
    /// Slots that one bid asks for at most. Who wants many asks for up to
    /// [`crate::exchange::wire::SLOTS_MAX`].
    pub batch: usize,
    /// Bids of one pair under way, to different cells.
    pub bids_open_max: usize,
    /// Bids of one pair in one round.
    pub bids_max: u32,
    /// Holders that one bid asks in all.
    pub candidates_max: usize,
    /// A refused cell is asked again when its price moved 2 %, or after so many rounds; in the
    /// long run after twice as many each time.
    pub rest_rounds: u64,
    /// The longest such rest.
    pub rest_rounds_max: u64,
    /// What was not answered is sent again after this.
    pub resend: Duration,
    /// Nothing heard of a cell for so many rounds: its slots are lost.
    pub silent_rounds: u32,
    /// Slots of a region that nobody spoke for in so many rounds are free again: by then a cell
    /// that lives has another agent.
    pub lapse_rounds: u32,
    /// Cells that an agent knows. Overflow: not traded with.
    pub cells_max: usize,
    /// Pairs that an agent owns. Overflow: `Table` is refused.
    pub pairs_max: usize,
    /// Requests under way. Overflow: not made in this round.
    pub calls_max: usize,
    /// Requests of others under way or remembered. Overflow: answered with busy.
    pub tasks_max: usize,
    /// The same of one peer.
    pub tasks_of_peer_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            round: Duration::from_secs(1),
            jitter: Duration::from_millis(300),
            window: Duration::from_millis(700),
            epoch_rounds: 10,
            gain_min: Money(1_000),
            batch: 4,
            bids_open_max: 4,
            bids_max: 48,
            candidates_max: 7,
            rest_rounds: 4,
            rest_rounds_max: 64,
            resend: Duration::from_millis(100),
            silent_rounds: 3,
            lapse_rounds: 30,
            cells_max: 4_096,
            pairs_max: 4_096,
            calls_max: 16_384,
            tasks_max: 16_384,
            tasks_of_peer_max: 4_096,
        }
    }
}
