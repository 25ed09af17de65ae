//! Configuration of the exchange. The figures in `docs/internals/market.md` use the defaults.

use std::time::Duration;

use crate::Money;

/// Time from the start of a round during which new trades may begin.
pub(crate) const TRADING_WINDOW: Duration = Duration::from_millis(700);

/// Bids per bidder and round.
pub(crate) const BIDS_MAX: u32 = 48;
/// Rounds before a refused bid is retried, unless the price moves by 2%. Doubles after repeated
/// refusals.
pub(crate) const REST_ROUNDS: u64 = 4;
/// Upper limit of that backoff, in rounds.
pub(crate) const REST_ROUNDS_MAX: u64 = 64;

/// Pending outgoing requests. Overflow: the request is not made in this round.
pub(crate) const CALLS_MAX: usize = 16_384;
/// Incoming requests in progress or remembered. Overflow: the request is ignored, and its
/// sender repeats it.
pub(crate) const TASKS_MAX: usize = 16_384;
/// The same limit per peer.
pub(crate) const TASKS_OF_PEER_MAX: usize = 4_096;

/// Timing, thresholds and limits of one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Interval at which an agent publishes its price and reviews its bidders.
    pub round: Duration,
    /// Maximum offset between the rounds of different agents.
    pub jitter: Duration,
    /// Rounds between two certificates.
    pub epoch_rounds: u64,
    /// Minimum gain per slot for a trade. The default of 0.001 loses 0.04% of the optimum; 0.03
    /// saves half of the moves under drifting demand.
    pub gain_min: Money,
    /// Holders that a cell asks for one bid.
    pub candidates_max: usize,
    /// Rounds without a message from a cell after which the slots held there count as lost.
    pub silent_rounds: u32,
    /// Rounds without a message from a region after which its slots are freed. A live cell has a
    /// new agent by then.
    pub lapse_rounds: u32,
    /// Maximum number of known cells. Overflow: further cells are not traded with.
    pub cells_max: usize,
    /// Maximum number of local bidders. Overflow: `Table` is refused.
    pub bidders_max: usize,
    /// Limits and backoff of the bids of one bidder.
    pub bidding: BiddingConfig,
    /// Retransmission interval. It should exceed the round-trip time on reliable connections: at
    /// 100 ms instead of 400 ms, a flash crowd among 3,000 nodes takes 3.4 million events instead
    /// of 2.6.
    pub resend: Duration,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            round: Duration::from_secs(1),
            jitter: Duration::from_millis(300),
            epoch_rounds: 10,
            gain_min: Money(1_000),
            candidates_max: 7,
            silent_rounds: 3,
            lapse_rounds: 30,
            cells_max: 4_096,
            bidders_max: 4_096,
            bidding: BiddingConfig::default(),
            resend: Duration::from_millis(100),
        }
    }
}

/// Limits and backoff of the bids of one bidder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BiddingConfig {
    /// Slots per bid. A bidder with a large demand requests up to
    /// [`crate::exchange::wire::SLOTS_MAX`].
    pub batch: usize,
    /// Concurrent bids per bidder, each to a different cell.
    pub bids_open_max: usize,
}

impl Default for BiddingConfig {
    fn default() -> Self {
        Self {
            batch: 4,
            bids_open_max: 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ledger::EPOCH_MS;

    #[test]
    fn epoch_length_matches_the_exchange() {
        let config = Config::default();
        let epoch = config.round.as_millis() * u128::from(config.epoch_rounds);
        assert_eq!(epoch, u128::from(EPOCH_MS));
    }
}
