//! Configuration of the exchange. The figures in `docs/internals/market.md` use the defaults.

use std::time::Duration;

use opus_core::Backoff;

use crate::Money;

/// Time from the start of a round during which new trades may begin.
pub(crate) const TRADING_WINDOW: Duration = Duration::from_millis(700);

/// Bids per bidder and round.
pub(crate) const BIDS_MAX: u32 = 48;
/// Rounds before a refused bid is retried, unless the price moves by 2%. Doubles after repeated
/// refusals.
pub(crate) const REST_ROUNDS: Backoff<u32> = Backoff::new(4, 64);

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
    /// Holders that a cell asks for one bid, unless the bid is for more slots.
    pub candidates_max: usize,
    /// Rounds without a message after which a cell counts as silent. Regions with slots there then
    /// send a request, and write the slots off if it stays unanswered for the same time.
    pub silent_rounds: u32,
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
            cells_max: 4_096,
            bidders_max: 4_096,
            bidding: BiddingConfig::default(),
            resend: Duration::from_millis(100),
        }
    }
}

impl Config {
    /// The silence after which a cell frees the slots of a region. The region has written them off
    /// by then, so a longer wait would keep them from all bidders.
    pub(crate) fn lapse(&self) -> Duration {
        self.round * self.silent_rounds.saturating_mul(2).saturating_add(1)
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
