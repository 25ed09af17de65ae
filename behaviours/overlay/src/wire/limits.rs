//! Limits on the lists and numbers in messages.

/// Maximum number of nodes on a path to the root.
pub const HOPS_MAX: usize = 64;
/// Number of ancestors whose address hints travel with a path. An orphan tries them before the
/// root.
pub const HINTED_HOPS: usize = 6;
/// Maximum number of ancestors in one edge reversal.
pub const HOPS_FLIPPED_MAX: usize = 40;
/// Maximum number of view entries in one gossip message.
pub const ENTRIES_MAX: usize = 16;
/// Maximum number of alternative parents in a refusal.
pub const HINTS_MAX: usize = 4;
/// Maximum RTT. A link slower than one minute is unusable.
pub const RTT_US_MAX: u32 = 60_000_000;
/// Maximum tree delay: about 64 hops of 15 s. Adding an RTT cannot overflow.
pub const DELAY_US_MAX: u32 = 1_000_000_000;
/// Maximum magnitude of a slack: the largest knob times the largest delay.
pub const SLACK_US_MAX: i64 = 16 * DELAY_US_MAX as i64;
/// Valid knob values, in thousandths.
pub const ALPHA_MILLI: std::ops::RangeInclusive<u32> = 1_000..=16_000;
/// Knob value of a tree without a delay bound, such as the tree that underlies a spanner.
pub const UNBOUNDED: u32 = u32::MAX;
/// Maximum number of members that branch sums can cover.
pub const COVERED_MAX: u32 = 1_000_000;
