//! `market.*` and `app.why`: slot prices, leases and placement decisions.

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

/// `market.want`: sets an application's demand at this node until the connection closes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MarketWant {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
    /// Demand in slots. 0 withdraws it.
    #[serde(with = "num")]
    pub slots: f64,
}

/// `app.why`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppWhy {
    /// `name.owner`, or `name` when no other owner has it.
    pub app: String,
}

/// A value with hard bounds, its coverage and its age.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Approx {
    /// The value.
    #[serde(with = "num")]
    pub v: f64,
    /// Lower bound.
    #[serde(with = "num")]
    pub lo: f64,
    /// Upper bound.
    #[serde(with = "num")]
    pub hi: f64,
    /// Number of nodes covered.
    pub nodes: u64,
    /// Total number of nodes.
    pub of: u64,
    /// Maximum age, ms.
    pub age_ms: u64,
}

/// A lease of a node's slots.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseLine {
    /// Its number at the node.
    pub id: u64,
    /// The application that holds it.
    pub app: String,
    /// The cell whose users it serves, as 16 hexadecimal digits.
    pub region: String,
    /// Number of slots.
    pub slots: u64,
    /// Price per slot-second.
    #[serde(with = "num")]
    pub price: f64,
}

/// A bound on the distance between the global allotment and the optimum.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Certified {
    /// The epoch. Each lasts ten seconds.
    pub epoch: u64,
    /// Total value of all slots per second, minus delay costs and reserves.
    #[serde(with = "num")]
    pub utility: f64,
    /// Upper bound on the utility of any allotment.
    #[serde(with = "num")]
    pub bound: f64,
    /// Maximum relative distance from the optimum. Absent unless all cells are covered.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub gap: Option<f64>,
    /// Number of cells covered by both sums.
    pub cells: u64,
    /// Total number of cells.
    pub of: u64,
}

/// Another cell, as the agent of this one knows it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CellLine {
    /// 16 hexadecimal digits.
    pub cell: String,
    /// Peer id of its agent.
    pub agent: String,
    /// Price per slot-second. Absent if nothing is for sale.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub price: Option<f64>,
    /// Reserve price, below which slots stay idle.
    #[serde(with = "num")]
    pub reserve: f64,
}

/// Result of `market.show`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct MarketView {
    /// The node's cell, as 16 hexadecimal digits. Absent until its agent makes contact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cell: Option<String>,
    /// Whether this node is its agent.
    pub agent: bool,
    /// The cell's price per slot-second.
    #[serde(with = "num")]
    pub price: f64,
    /// Slots that this node offers.
    pub slots: u64,
    /// Slots that are leased.
    pub used: u64,
    /// The leases, sorted by id.
    pub leases: Vec<LeaseLine>,
    /// The certificate of the latest known epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certified: Option<Certified>,
    /// The cells that this one trades with. Only the agent lists them.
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
        /// Price per slot-second.
        price: Approx,
        /// Free slots in the cell.
        free: Approx,
        /// See [`Certified`].
        #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
        gap: Option<f64>,
    },
    /// Items were dropped.
    Lost {
        /// Number of dropped items.
        lost: u64,
    },
}

impl Lossy for MarketItem {
    fn lost(lost: u64) -> Self {
        Self::Lost { lost }
    }
}

/// The explanation for one cell or sink.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WhyLine {
    /// A cell, 16 hexadecimal digits, or the peer id of a sink.
    pub at: String,
    /// For cells: `held`, `below-price`, `ceiling`, `budget`, `consistency`, `no-demand`, `no-cell`
    /// or `settling`. For sinks: `reached` or `short`.
    pub why: String,
    /// Marginal value per second minus delay cost, or for sinks the attainable fraction on time.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub value: Option<f64>,
    /// The cell's slot price.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "maybe_num")]
    pub price: Option<f64>,
    /// Amount by which the value falls short of the price.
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
    /// Other cells, cheapest first.
    pub not_placed: Vec<WhyLine>,
    /// On-time delivery per sink. Only the source's node reports it.
    pub paths: Vec<WhyLine>,
    /// Local demand, in slots.
    #[serde(with = "num")]
    pub demand: f64,
    /// Slots held for that demand.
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
