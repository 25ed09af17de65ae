//! Messages between the members of a spanner, and their limits.
//!
//! Tables and routes identify nodes by 64 bits ([`ShortId`]). That suffices, because each hop knows
//! the full id of its neighbours. Every list has a limit, and every number is clamped when decoded.
//! A message with all lists full fits into 8 KiB.

use opus_core::{Contact, Malformed};
use opus_model::Position;
use serde::{Deserialize, Serialize};

use crate::wire::{DELAY_US_MAX, RTT_US_MAX};

/// 64 bits of a node's identity ([`opus_core::NodeId::folded`]).
pub type ShortId = u64;

/// Maximum number of rows in a member's table.
pub const ROWS_MAX: usize = 256;
/// Maximum number of edges in a row. A member with more edges lists the shortest.
pub const ROW_EDGES_MAX: usize = 32;
/// Maximum number of rows in one [`TableUpdate`].
pub const NEWS_ROWS_MAX: usize = 48;
/// Maximum number of edges in one [`TableUpdate`]: 300 edges of 15 bytes take 4.5 kB.
pub const NEWS_EDGES_MAX: usize = 300;
/// Number of landmarks. A path via a landmark adds at most twice the distance to the nearest one.
pub const MARKS_MAX: usize = 16;
/// Maximum number of nodes in a route.
pub const ROUTE_MAX: usize = 64;

/// Maximum number of edges at one member. Overflow: offers are refused as full.
pub(super) const EDGES_MAX: usize = 64;

/// Maximum number of measured peers at one member. Overflow: the oldest measurement is evicted.
pub(super) const MEASURED_MAX: usize = 192;

/// A message between two members of a spanner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshMessage {
    /// Proposes an edge.
    Offer(EdgeOffer),
    /// Answers an offer.
    Verdict(EdgeReply),
    /// Carries changed rows of the sender's table. Without rows, it serves as a heartbeat.
    News(TableUpdate),
    /// Asks a neighbour for its half of a detour around the common edge.
    Ask(DetourQuery),
    /// Answers `Ask`.
    Way(DetourReply),
    /// Walks the detour of an edge that is to be dropped, and pins each edge on it.
    Drop(DropWalk),
    /// Confirms to the origin that a walk has arrived, so that the edge can be dropped.
    Clear {
        /// Serial number of the walk.
        serial: u32,
    },
    /// Asks a member that seems close to measure the origin.
    Meet(ProbeRequest),
    /// The sender has no edge to the receiver.
    Gone,
}

/// A proposal to add an edge between sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeOffer {
    /// Serial number, echoed in the reply.
    pub serial: u32,
    /// Measured RTT of the edge, in microseconds.
    pub rtt_us: u32,
    /// The members that the sender reaches over shorter edges; at most [`ROWS_MAX`].
    pub ball: Vec<Distance>,
    /// The sender's distances to landmarks; at most [`MARKS_MAX`].
    pub marks: Vec<Distance>,
}

/// A member and the distance to it over the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Distance(
    /// The member.
    pub ShortId,
    /// Sum of the RTTs on the path, in microseconds.
    pub u32,
);

/// The reply to an edge offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeReply {
    /// Serial number of the offer.
    pub serial: u32,
    /// The decision.
    pub answer: EdgeDecision,
}

/// The decision on an edge offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EdgeDecision {
    /// The edge now exists.
    Accept,
    /// A detour of this length, in microseconds, already satisfies the bound.
    Detour(u32),
    /// The receiver of the offer cannot take another edge.
    Full,
    /// The receiver of the offer is not a member of the spanner.
    NotMember,
}

/// An incremental update of the sender's link-state table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableUpdate {
    /// Version of the sender's table that earlier updates have covered.
    pub since: u64,
    /// Version of the sender's table that this update covers.
    pub upto: u64,
    /// Acknowledges the receiver's table up to this version.
    pub heard: u64,
    /// At most [`NEWS_ROWS_MAX`] rows, with at most [`NEWS_EDGES_MAX`] edges in total.
    pub rows: Vec<LinkStateRow>,
    /// Changed distances to landmarks; at most [`MARKS_MAX`].
    pub marks: Vec<LandmarkDistance>,
}

/// The sender's distance to a landmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LandmarkDistance {
    /// The landmark.
    pub id: ShortId,
    /// Distance over the mesh, in microseconds.
    pub us: u32,
    /// The landmark's sequence number. A newer number supersedes all older distances.
    pub seq: u32,
}

/// The edges of one member, as published by that member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkStateRow {
    /// The member.
    pub id: ShortId,
    /// Sequence number, incremented with each change.
    pub seq: u32,
    /// The neighbours with the RTTs of their edges; at most [`ROW_EDGES_MAX`].
    pub edges: Vec<Distance>,
    /// The member's network coordinate.
    pub position: Option<Position>,
}

/// A request for a detour around the edge between sender and receiver.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetourQuery {
    /// Serial number, echoed in the reply.
    pub serial: u32,
    /// RTT of the edge, in microseconds. The detour may use only shorter edges.
    pub rtt_us: u32,
    /// The members that the sender reaches over shorter edges; at most [`ROWS_MAX`].
    pub ball: Vec<Distance>,
}

/// The shortest detour that the tables of both ends contain together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DetourReply {
    /// Serial number of the request.
    pub serial: u32,
    /// The member where the two halves meet, and the total length of the detour.
    pub meet: Option<Distance>,
    /// The second half: from after the meeting point to the replying member; at most [`ROUTE_MAX`].
    pub route: Vec<ShortId>,
}

/// A walk along the detour of an edge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DropWalk {
    /// Serial number, chosen by the origin.
    pub serial: u32,
    /// The origin, the intermediate nodes and the other end of the edge; 3 to [`ROUTE_MAX`] nodes.
    pub route: Vec<ShortId>,
    /// Index of the receiver in `route`.
    pub at: u8,
    /// Remaining delay budget of the detour, in microseconds.
    pub left_us: u32,
    /// Whether the walk has failed and is returning to its origin.
    pub failed: bool,
}

/// A request for a measurement, routed over the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// The origin, which wants to be measured.
    pub contact: Contact,
    /// The path from the origin to the measuring member; 2 to [`ROUTE_MAX`] nodes.
    pub route: Vec<ShortId>,
    /// Index of the receiver in `route`.
    pub at: u8,
}

impl MeshMessage {
    /// Clamps all numbers. Errors: a list is over its limit, or an index is outside its route.
    pub(crate) fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Offer(offer) => {
                offer.rtt_us = offer.rtt_us.clamp(1, RTT_US_MAX);
                check_distances(&mut offer.marks, MARKS_MAX)?;
                check_distances(&mut offer.ball, ROWS_MAX)
            }
            Self::Verdict(verdict) => {
                if let EdgeDecision::Detour(us) = &mut verdict.answer {
                    *us = (*us).min(DELAY_US_MAX);
                }
                Ok(())
            }
            Self::News(news) => news.check(),
            Self::Ask(ask) => {
                ask.rtt_us = ask.rtt_us.clamp(1, RTT_US_MAX);
                check_distances(&mut ask.ball, ROWS_MAX)
            }
            Self::Way(way) => {
                if let Some(Distance(_, us)) = &mut way.meet {
                    *us = (*us).min(DELAY_US_MAX);
                }
                at_most(way.route.len(), ROUTE_MAX)
            }
            Self::Drop(walk) => {
                walk.left_us = walk.left_us.min(DELAY_US_MAX);
                if walk.route.len() < 3 || usize::from(walk.at) >= walk.route.len() {
                    return Err(Malformed::Invalid("invalid route or index in a walk"));
                }
                at_most(walk.route.len(), ROUTE_MAX)
            }
            Self::Meet(meet) => {
                if usize::from(meet.at) >= meet.route.len() {
                    return Err(Malformed::Invalid(
                        "route index out of range in a probe request",
                    ));
                }
                at_most(meet.route.len(), ROUTE_MAX)?;
                meet.contact.check()
            }
            Self::Clear { .. } | Self::Gone => Ok(()),
        }
    }
}

impl TableUpdate {
    fn check(&mut self) -> Result<(), Malformed> {
        at_most(self.rows.len(), NEWS_ROWS_MAX)?;
        at_most(self.marks.len(), MARKS_MAX)?;
        for mark in &mut self.marks {
            mark.us = mark.us.min(DELAY_US_MAX);
        }
        let edges = self.rows.iter().map(|row| row.edges.len()).sum();
        at_most(edges, NEWS_EDGES_MAX)?;
        for row in &mut self.rows {
            check_edges(&mut row.edges)?;
            row.position = row.position.map(Position::clamped);
        }
        Ok(())
    }
}

/// Validates a row's edges. RTTs are at least 1 µs, because a free edge would create false detours.
fn check_edges(edges: &mut [Distance]) -> Result<(), Malformed> {
    at_most(edges.len(), ROW_EDGES_MAX)?;
    for Distance(_, us) in edges {
        *us = (*us).clamp(1, RTT_US_MAX);
    }
    Ok(())
}

fn check_distances(list: &mut [Distance], max: usize) -> Result<(), Malformed> {
    at_most(list.len(), max)?;
    for Distance(_, us) in list {
        *us = (*us).min(DELAY_US_MAX);
    }
    Ok(())
}

fn at_most(len: usize, max: usize) -> Result<(), Malformed> {
    if len > max {
        return Err(Malformed::Invalid("list too long in a spanner message"));
    }
    Ok(())
}
