//! The market: agents of cells trade slots by what they are worth, until no trade gains anything.
//!
//! A *cell* is a cluster of nodes near each other. Its agent keeps the book of the cell's slots,
//! and owns the *pairs* of each application and the cell's *region*: what further slots are worth
//! to them, and what they hold where. There is no centre, and nobody knows the whole market.
//!
//! # How it works
//!
//! - *Prices are hints.* A cell asks its reserve while a slot is free, else what the cheapest
//!   holder would leave one for: by giving it up, or by moving at what other cells ask. Prices come
//!   late and lost. An answer is fresh, so *a price yields only to a newer version*.
//! - *A trade stands on a verified gain.* The buyer bids values. The cell asks its holders what
//!   they would lose, a holder may ask one cell further, and each names costs from its true state.
//!   All that say yes keep what they promised until they hear `Commit` or `Abort` (`sale.rs`,
//!   `concede.rs`, `deal.rs`).
//! - *Order-free.* A buyer takes no lock: its agent values it again when the answer is there. Of
//!   each pair one trade at a time may take slots away, and beside it only buys commit, which lower
//!   its loss. Moves keep the number of slots. So in whatever order trades commit, each gains at
//!   least what was verified.
//! - *Each message may be lost, doubled or late.* Requests are sent until answered and carried out
//!   once (`calls.rs`). Nothing waits without a deadline, and who is busy says so at once.
//! - *Swaps.* A move names where it comes from; a holder that is better off there takes that slot
//!   itself. Two pairs of one agent exchange cells without asking anybody (`redeal.rs`).
//! - *Calm.* A trade must gain more than `Config::gain_min` a slot, and what it costs to move
//!   running ones. Who was refused asks again when the price moved, or ever later.
//! - *Certificate.* Whatever prices are taken, they bound what any allotment can be worth. Each
//!   epoch all agents add up the same prices, and know how far from the best they are
//!   (`certify.rs`).
//! - *Deaths.* The leases that nodes signed are the truth. A new agent sells what they say is free,
//!   and buys once the other cells have told what its pairs hold there (`renew.rs`).
//!
//! The node brings prices by dicast ([`Event::Priced`], [`Command::Heard`]), signs leases as the
//! book says, and compiles tables of values from utility curves, which this crate does not know.
//!
//! # Weaknesses
//!
//! - A chain displaces one pair and moves one, not more: the last ten-thousandth of the optimum may
//!   need longer chains.
//! - Whoever dies between two steps of a trade leaves it torn: no slot is sold twice, but for some
//!   rounds a pair may have fewer than it paid for.
//! - A lying cell can sell slots that it has not, a lying region name any value. Signatures say
//!   who.
//! - A run of rounds and epochs is counted by a shared clock; agents that are seconds apart certify
//!   nothing, and trade on.
//!
//! Source: Opus 2 and 3.2.

mod apart;
mod book;
mod calls;
mod certify;
mod cheapest;
mod command;
mod concede;
mod config;
mod deal;
mod explain;
mod give;
mod gone;
mod heir;
mod holding;
mod local;
mod luck;
mod machine;
mod missing;
mod redeal;
mod renew;
mod round;
mod sale;
mod send;
mod tell;
mod view;
pub mod wire;

pub use self::{
    command::{Certificate, Command, Event, Lead, Limit, Moved, Refusal},
    config::Config,
    explain::{Offer, Standing},
    machine::Market,
    wire::Message,
};
