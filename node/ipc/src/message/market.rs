//! `market.*` and `app.why`: what slots cost, who has them, and why.

use opus_core::Malformed;
use serde::{Deserialize, Serialize};

use super::{Lossy, app::appref};
use crate::body::{bodies, maybe_num, num};

/// `market.show`
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarketShow {}

/// `market.watch`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarketWatch {}

/// `market.want`: slots that an application could use for the requests that come in at this node,
/// until the connection ends or says otherwise.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MarketWant {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
    /// How many; 0: none any more.
    #[serde(with = "num")]
    pub slots: f64,
}

/// `app.why`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppWhy {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
}

/// A figure with hard bounds, for how many nodes of how many it holds, and how old it may be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Approx {
    /// The value.
    #[serde(with = "num")]
    pub v: f64,
    /// At least.
    #[serde(with = "num")]
    pub lo: f64,
    /// At most.
    #[serde(with = "num")]
    pub hi: f64,
    /// Nodes that it is of.
    pub nodes: u64,
    /// Nodes that there are.
    pub of: u64,
    /// At most.
    pub age_ms: u64,
}

/// A lease of a node's slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseLine {
    /// Its number at the node.
    pub id: u64,
    /// Whose.
    pub app: String,
    /// The cell for whose users, 16 hexadecimal digits.
    pub region: String,
    /// How many slots.
    pub slots: u64,
    /// Of one, a second.
    #[serde(with = "num")]
    pub price: f64,
}

/// How far the allotment of all cells is from the best at most.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Certified {
    /// Which epoch; they last ten seconds.
    pub epoch: u64,
    /// What all slots are worth a second, less delay and reserves.
    #[serde(with = "num")]
    pub utility: f64,
    /// What no allotment exceeds.
    #[serde(with = "num")]
    pub bound: f64,
    /// The largest distance to the best, as a share of it; none unless all cells are in it.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub gap: Option<f64>,
    /// Cells in both sums.
    pub cells: u64,
    /// Cells that there are.
    pub of: u64,
}

/// Another cell, as the agent of this one knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CellLine {
    /// 16 hexadecimal digits.
    pub cell: String,
    /// Peer id of its agent.
    pub agent: String,
    /// Of a slot, a second; none: nothing is for sale.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub price: Option<f64>,
    /// Below this its slots rather idle.
    #[serde(with = "num")]
    pub reserve: f64,
}

/// Result of `market.show`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MarketView {
    /// The node's cell, 16 hexadecimal digits; none until its agent has spoken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<String>,
    /// Whether this node is its agent.
    pub agent: bool,
    /// What a slot of the cell costs, a second.
    #[serde(with = "num")]
    pub price: f64,
    /// Slots that this node offers.
    pub slots: u64,
    /// Those that somebody has.
    pub used: u64,
    /// By number.
    pub leases: Vec<LeaseLine>,
    /// Of the last epoch that is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certified: Option<Certified>,
    /// At the agent: cells that this one trades with.
    pub cells: Vec<CellLine>,
}

/// Item of `market.watch`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum MarketItem {
    /// The cell has changed.
    Cell {
        /// 16 hexadecimal digits.
        cell: String,
        /// Of a slot, a second.
        price: Approx,
        /// Slots of the cell that nobody has.
        free: Approx,
        /// See [`Certified`].
        #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
        gap: Option<f64>,
    },
    /// So many were left out.
    Lost {
        /// How many.
        lost: u64,
    },
}

impl Lossy for MarketItem {
    fn lost(lost: u64) -> Self {
        Self::Lost { lost }
    }
}

/// One reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WhyLine {
    /// A cell, 16 hexadecimal digits, or the peer id of a sink.
    pub at: String,
    /// `held`, `below-price`, `ceiling`, `budget`, `consistency`, `no-demand`, `no-cell` or
    /// `settling`; of paths `reached` or `short`.
    pub why: String,
    /// What the next slot would bring there a second, less delay; of paths the attainable share.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub value: Option<f64>,
    /// What a slot costs there.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub price: Option<f64>,
    /// By how much the value is too small.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub short_by: Option<f64>,
    /// Slots that it has there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slots: Option<u64>,
    /// The application that would lose the slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loser: Option<String>,
}

/// Result of `app.why`, for the users of the node's cell.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct WhyView {
    /// Cells in which it has slots.
    pub placed: Vec<WhyLine>,
    /// Others, the cheapest first.
    pub not_placed: Vec<WhyLine>,
    /// At the node of its source: whom its frames reach in time, and how surely.
    pub paths: Vec<WhyLine>,
    /// Slots that its users here could use.
    #[serde(with = "num")]
    pub demand: f64,
    /// Slots that it has for them.
    pub slots: u64,
    /// Set while the application's program keeps failing on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<Failing>,
}

/// A component that has slots on this node and keeps failing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failing {
    /// Consecutive failures.
    pub count: u64,
    /// Cause of the last failure.
    pub cause: String,
    /// Last line that the program printed, without control characters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_line: Option<String>,
}

bodies!(
    MarketShow,
    MarketWatch,
    MarketWant => want,
    AppWhy => why,
    MarketView,
    MarketItem,
    WhyView,
);

fn want(params: &MarketWant) -> Result<(), Malformed> {
    if !(0.0..=1e6).contains(&params.slots) {
        return Err(Malformed::Invalid("slots are from 0 to 1000000"));
    }
    appref(&params.app)
}

fn why(params: &AppWhy) -> Result<(), Malformed> {
    appref(&params.app)
}
