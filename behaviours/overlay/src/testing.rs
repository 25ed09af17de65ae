//! Generates messages for this crate's tests and the fuzzer, including invalid numbers and lists
//! slightly over their limits. With [`Draw::longest`], all lists are as long as a node sends them.

use opus_core::{Contact, OverlayId, testing::Draw};
use opus_model::{Bearings, Position, bearings::LANDMARKS_MAX};

use crate::{
    BranchSums, MeshSums, Message,
    price::Price,
    spanner::wire::{
        self as mesh, Distance, MARKS_MAX, MeshMessage, NEWS_EDGES_MAX, NEWS_ROWS_MAX, ROUTE_MAX,
        ROW_EDGES_MAX, ROWS_MAX,
    },
    wire::{
        Body, Climb, Down, ENTRIES_MAX, Fall, Gossip, GossipEntry, HINTED_HOPS, HINTS_MAX,
        HOPS_FLIPPED_MAX, HOPS_MAX, Heartbeat, Hop, Leave, LeaveReason, OfferKind, ParentOffer,
        Pressure, Purpose, Reason, Reversal, SwitchClaim, SwitchDecision, SwitchReply,
        TreePosition, Turn, Up,
    },
};

/// Draws a peer message, which may be invalid.
pub fn message(draw: &mut Draw<'_>) -> Message {
    Message {
        overlay: OverlayId(u64::from(draw.any::<u8>() >> 6)),
        epoch: draw.small(),
        body: match draw.below(12) {
            9..12 => Body::Mesh(Box::new(mesh(draw))),
            0 => Body::Gossip(Box::new(gossip(draw))),
            1 => Body::Offer(Box::new(offer(draw))),
            2 => Body::Claim(SwitchClaim {
                of: draw.node(),
                serial: draw.small(),
                slack_us: slack(draw),
                seen_us: delay(draw),
            }),
            3..5 => Body::Verdict(Box::new(SwitchReply {
                of: draw.node(),
                serial: draw.small(),
                answer: answer(draw),
            })),
            5 => Body::Beat(Box::new(Heartbeat::Down(down(draw)))),
            6 => Body::Beat(Box::new(Heartbeat::Up(up(draw)))),
            7 => Body::Flip(Box::new(flip(draw))),
            _ => Body::Leave(Leave {
                why: one(
                    draw,
                    &[
                        LeaveReason::Moved,
                        LeaveReason::Goodbye,
                        LeaveReason::NoEdge,
                    ],
                ),
                to: draw.maybe(Draw::contact),
            }),
        },
    }
}

/// Draws a position as a peer might report it, including values far out of range.
pub fn position(draw: &mut Draw<'_>) -> Position {
    Position(draw.any(), draw.any(), draw.any())
}

fn mesh(draw: &mut Draw<'_>) -> MeshMessage {
    match draw.below(9) {
        0 => MeshMessage::Offer(mesh::EdgeOffer {
            serial: draw.small(),
            rtt_us: delay(draw),
            ball: far(draw, ROWS_MAX),
            marks: far(draw, MARKS_MAX),
        }),
        1 => MeshMessage::Verdict(mesh::EdgeReply {
            serial: draw.small(),
            answer: match draw.below(4) {
                0 => mesh::EdgeDecision::Detour(delay(draw)),
                1 => mesh::EdgeDecision::Full,
                2 => mesh::EdgeDecision::NotMember,
                _ => mesh::EdgeDecision::Accept,
            },
        }),
        2 => MeshMessage::Ask(mesh::DetourQuery {
            serial: draw.small(),
            rtt_us: delay(draw),
            ball: far(draw, ROWS_MAX),
        }),
        3 => MeshMessage::Way(mesh::DetourReply {
            serial: draw.small(),
            meet: draw.maybe(|draw| Distance(draw.node().folded(), delay(draw))),
            route: route(draw),
        }),
        4 => MeshMessage::Drop(mesh::DropWalk {
            serial: draw.small(),
            route: route(draw),
            at: draw.any::<u8>() % 4,
            left_us: delay(draw),
            failed: draw.flag(),
        }),
        5 => MeshMessage::Meet(mesh::ProbeRequest {
            contact: draw.contact(),
            route: route(draw),
            at: draw.any::<u8>() % 4,
        }),
        6 => MeshMessage::Clear {
            serial: draw.small(),
        },
        7 => MeshMessage::Gone,
        _ => MeshMessage::News(mesh::TableUpdate {
            since: draw.small().into(),
            upto: draw.small().into(),
            heard: draw.small().into(),
            rows: (0..count(draw, NEWS_ROWS_MAX)).map(|_| row(draw)).collect(),
            marks: (0..count(draw, MARKS_MAX)).map(|_| mark(draw)).collect(),
        }),
    }
}

fn mark(draw: &mut Draw<'_>) -> mesh::LandmarkDistance {
    mesh::LandmarkDistance {
        id: draw.node().folded(),
        us: delay(draw),
        seq: draw.small(),
    }
}

fn row(draw: &mut Draw<'_>) -> mesh::LinkStateRow {
    let edges_max = if draw.is_longest() {
        NEWS_EDGES_MAX / NEWS_ROWS_MAX
    } else {
        ROW_EDGES_MAX
    };
    mesh::LinkStateRow {
        id: draw.node().folded(),
        seq: if draw.share(2) {
            draw.any()
        } else {
            draw.small()
        },
        edges: far(draw, edges_max),
        position: draw.maybe(position),
    }
}

fn far(draw: &mut Draw<'_>, max: usize) -> Vec<Distance> {
    (0..count(draw, max))
        .map(|_| Distance(draw.node().folded(), delay(draw)))
        .collect()
}

fn route(draw: &mut Draw<'_>) -> Vec<u64> {
    (0..count(draw, ROUTE_MAX))
        .map(|_| draw.node().folded())
        .collect()
}

fn one<T: Copy>(draw: &mut Draw<'_>, of: &[T]) -> T {
    of[usize::from(draw.any::<u8>()) % of.len()]
}

/// Draws a list length: usually small, occasionally up to one above the limit.
fn count(draw: &mut Draw<'_>, max: usize) -> usize {
    if draw.is_longest() {
        return max;
    }
    let max = if draw.share(1) { max + 1 } else { 4 };
    usize::from(draw.any::<u8>()) % (max + 1)
}

fn delay(draw: &mut Draw<'_>) -> u32 {
    if draw.share(2) || draw.is_longest() {
        draw.any()
    } else {
        u32::from(draw.any::<u16>())
    }
}

fn slack(draw: &mut Draw<'_>) -> i64 {
    if draw.share(2) {
        draw.any()
    } else {
        i64::from(draw.any::<i16>())
    }
}

fn gossip(draw: &mut Draw<'_>) -> Gossip {
    let purpose = one(draw, &[Purpose::Exchange, Purpose::Ask, Purpose::Answer]);
    let me = standing(draw);
    let entry = |draw: &mut Draw<'_>| GossipEntry {
        contact: draw.contact(),
        rtt_us: draw.maybe(delay),
        direct_us: draw.maybe(delay),
        position: draw.maybe(position).filter(|_| !draw.is_longest()),
        bearings: draw.maybe(bearings),
        price: draw.maybe(price),
    };
    Gossip {
        purpose,
        rtt_us: draw.maybe(delay),
        me,
        entries: (0..count(draw, ENTRIES_MAX)).map(|_| entry(draw)).collect(),
    }
}

fn bearings(draw: &mut Draw<'_>) -> Bearings {
    let marks = (0..count(draw, LANDMARKS_MAX)).map(|_| (draw.any(), delay(draw)));
    Bearings::new(marks.collect::<Vec<(u16, u32)>>())
}

fn flip(draw: &mut Draw<'_>) -> Reversal {
    match draw.below(3) {
        0 => Reversal::Climb(Climb {
            of: draw.node(),
            serial: draw.small(),
            delay_us: delay(draw),
            hops: draw.any(),
            hop: draw.any(),
            best: draw.any(),
            best_us: delay(draw),
        }),
        1 => Reversal::Fall(Fall {
            of: draw.node(),
            serial: draw.small(),
            hops: draw.any(),
        }),
        _ => Reversal::Turn(Turn {
            chain: (0..count(draw, HOPS_FLIPPED_MAX))
                .map(|_| draw.node())
                .collect(),
            delay_us: delay(draw),
        }),
    }
}

fn offer(draw: &mut Draw<'_>) -> ParentOffer {
    let kinds = [
        OfferKind::Cheaper,
        OfferKind::Violator,
        OfferKind::Orphan,
        OfferKind::Turned,
    ];
    ParentOffer {
        starved: None,
        serial: draw.small(),
        kind: one(draw, &kinds),
        leaf: draw.flag(),
        rtt_us: draw.maybe(delay),
        slack_us: slack(draw),
        seen_us: delay(draw),
        hint: draw.contact().hint,
        position: draw.maybe(position),
        lends: draw.flag(),
        cap: draw.maybe(Draw::any),
        full: draw.flag(),
        moving: draw.flag(),
        urgent: draw.flag(),
        failed: draw.flag().then(|| draw.node()),
        stranded: draw.maybe(Draw::any),
        missed: draw.maybe(Draw::any),
    }
}

pub(crate) fn standing(draw: &mut Draw<'_>) -> TreePosition {
    TreePosition {
        progress: None,
        hint: draw.contact().hint,
        position: draw.maybe(position),
        bearings: draw.maybe(bearings),
        direct_us: draw.maybe(delay),
        delay_us: delay(draw),
        rooted: draw.flag(),
        slots: draw.any(),
        version: draw.small(),
        path: (0..count(draw, HOPS_MAX))
            .map(|_| draw.node().folded())
            .collect(),
        price: draw.maybe(price),
        cap: draw.maybe(Draw::any),
        leaf: draw.flag(),
    }
}

fn price(draw: &mut Draw<'_>) -> Price {
    Price {
        half_us: draw.any(),
        provider: draw.small(),
        link_us: draw.maybe(Draw::any),
    }
}

fn answer(draw: &mut Draw<'_>) -> SwitchDecision {
    match draw.below(3) {
        0 => SwitchDecision::Accept(Box::new(down(draw))),
        1 => SwitchDecision::Clear,
        _ => {
            let reasons = [
                Reason::Full,
                Reason::Loop,
                Reason::Busy,
                Reason::Stale,
                Reason::Depth,
                Reason::NoRoot,
                Reason::NotMember,
            ];
            SwitchDecision::Refuse {
                reason: one(draw, &reasons),
                hints: (0..count(draw, HINTS_MAX))
                    .map(|_| draw.contact())
                    .collect(),
                standing: draw.maybe(|draw| Box::new(standing(draw))),
            }
        }
    }
}

pub(crate) fn down(draw: &mut Draw<'_>) -> Down {
    let hop = |draw: &mut Draw<'_>, index| Hop {
        contact: if index >= HINTED_HOPS && draw.is_longest() {
            Contact::bare(draw.node())
        } else {
            draw.contact()
        },
        delay_us: delay(draw),
        version: draw.small(),
        cost_us: draw.maybe(delay),
    };
    let pressures = [
        Pressure::None,
        Pressure::Move,
        Pressure::Yield,
        Pressure::Leave,
    ];
    let mut down = Down {
        alpha_milli: if draw.share(2) { draw.any() } else { 1_500 },
        delay_us: delay(draw),
        version: draw.small(),
        rooted: draw.flag(),
        pressure: one(draw, &pressures),
        members: draw.any(),
        path_serial: draw.small(),
        path: draw.maybe(|draw| (0..count(draw, HOPS_MAX)).map(|at| hop(draw, at)).collect()),
        landmarks_serial: draw.small(),
        landmarks: draw.maybe(|draw| {
            (0..count(draw, LANDMARKS_MAX))
                .map(|_| draw.contact())
                .collect()
        }),
        price: draw.maybe(price),
        edge_us: draw.maybe(delay),
        rate: draw.maybe(|draw| crate::Rate {
            bytes_per_s: draw.small(),
            measured: draw.flag(),
        }),
        evicts: draw.flag(),
    };
    // A node sends either the path or the landmarks.
    if draw.is_longest() {
        if draw.flag() {
            down.path = None;
        } else {
            down.landmarks = None;
        }
    }
    down
}

pub(crate) fn up(draw: &mut Draw<'_>) -> Up {
    Up {
        cap: draw.maybe(Draw::any),
        room: draw.flag(),
        slack_us: slack(draw),
        sums: BranchSums {
            covered: draw.any(),
            cost_us: draw.any(),
            excess_us: draw.any(),
            rdp_max_milli: draw.any(),
            rdp_sum_milli: draw.any(),
            attached: draw.any(),
            violators: draw.any(),
            moves: draw.any(),
            probes: draw.any(),
            age_ms: draw.any(),
            mesh: draw.maybe(|draw| MeshSums {
                edges: draw.any(),
                cost_us: draw.any(),
                degree_max: draw.any(),
                pairs: draw.any(),
                late: draw.any(),
                stretch_max_milli: draw.any(),
            }),
        },
        next_best_us: draw.maybe(delay),
        path_serial: draw.small(),
        landmarks_serial: draw.small(),
        slots: draw.any(),
        rtt_us: delay(draw),
        direct_us: draw.maybe(delay),
        position: draw.maybe(position),
        version: draw.small(),
    }
}
