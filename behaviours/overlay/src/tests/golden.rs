//! Golden bytes of the protocol `overlay`.

use opus_core::{Contact, Hint, NodeId, testing::Golden};
use opus_model::{Bearings, Position};

use super::OVERLAY;
use crate::{
    BranchSums, MeshSums,
    price::Price,
    spanner::wire::{
        DetourQuery, DetourReply, Distance, DropWalk, EdgeDecision, EdgeOffer, EdgeReply,
        LandmarkDistance, LinkStateRow, MeshMessage, ProbeRequest, TableUpdate,
    },
    wire::{
        Body, Climb, Down, Fall, Gossip, GossipEntry, Heartbeat, Hop, Leave, LeaveReason, Message,
        NewestFrame, OfferKind, ParentOffer, Pressure, Purpose, Rate, Reason, Reversal,
        SwitchClaim, SwitchDecision, SwitchReply, TreePosition, Turn, Up,
    },
};

const NODE: NodeId = NodeId([1; 32]);
const POSITION: Option<Position> = Some(Position([3, -4, 5], 6, 7));
const PRICE: Option<Price> = Some(Price {
    half_us: 2,
    provider: 3,
    link_us: Some(4),
});

#[test]
fn messages_match_their_golden_bytes() {
    use Reason::{Busy, Depth, Full, Loop, NoRoot, NotMember, Stale};

    let message = Message {
        overlay: OVERLAY,
        epoch: 2,
        body: Body::Mesh(Box::new(MeshMessage::Gone)),
    };
    let refusal = SwitchDecision::Refuse {
        reason: Full,
        hints: vec![contact()],
        standing: Some(Box::new(tree_position())),
    };

    Golden::new("overlay")
        .value("Message", &message)
        .variants(&bodies())
        .variants(&[Heartbeat::Down(down()), Heartbeat::Up(up())])
        .variants(&[
            SwitchDecision::Accept(Box::new(down())),
            SwitchDecision::Clear,
            refusal,
        ])
        .variants(&reversals())
        .variants(&[Purpose::Exchange, Purpose::Ask, Purpose::Answer])
        .variants(&[
            OfferKind::Cheaper,
            OfferKind::Violator,
            OfferKind::Orphan,
            OfferKind::Turned,
        ])
        .variants(&[Full, Loop, Busy, Stale, Depth, NoRoot, NotMember])
        .variants(&[
            Pressure::None,
            Pressure::Move,
            Pressure::Yield,
            Pressure::Leave,
        ])
        .variants(&[
            LeaveReason::Moved,
            LeaveReason::Goodbye,
            LeaveReason::NoEdge,
        ])
        .variants(&mesh_messages())
        .variants(&[
            EdgeDecision::Accept,
            EdgeDecision::Detour(2),
            EdgeDecision::Full,
            EdgeDecision::NotMember,
        ])
        .check();
}

fn bodies() -> [Body; 8] {
    let entry = GossipEntry {
        contact: contact(),
        rtt_us: Some(2),
        direct_us: Some(3),
        position: POSITION,
        bearings: Some(Bearings::new([(4, 5_000)])),
        price: PRICE,
    };
    let plain = Up {
        sums: BranchSums::default(),
        cap: None,
        room: false,
        ..up()
    };

    [
        Body::Gossip(Box::new(Gossip {
            purpose: Purpose::Exchange,
            rtt_us: Some(2),
            me: tree_position(),
            entries: vec![entry],
        })),
        Body::Offer(Box::new(offer())),
        Body::Claim(SwitchClaim {
            of: NODE,
            serial: 2,
            slack_us: -3,
            seen_us: 4,
        }),
        Body::Verdict(Box::new(SwitchReply {
            of: NODE,
            serial: 2,
            answer: SwitchDecision::Clear,
        })),
        Body::Flip(Box::new(Reversal::Fall(Fall {
            of: NODE,
            serial: 2,
            hops: 0,
        }))),
        Body::Beat(Box::new(Heartbeat::Up(plain))),
        Body::Leave(Leave {
            why: LeaveReason::Moved,
            to: Some(contact()),
        }),
        Body::Mesh(Box::new(MeshMessage::Gone)),
    ]
}

fn offer() -> ParentOffer {
    ParentOffer {
        serial: 2,
        kind: OfferKind::Orphan,
        leaf: true,
        rtt_us: Some(3),
        slack_us: -4,
        seen_us: 5,
        hint: contact().hint,
        position: POSITION,
        lends: true,
        cap: Some(6),
        full: true,
        moving: true,
        stranded: Some(7),
        missed: Some(3),
        urgent: true,
        failed: Some(NODE),
        starved: Some(8),
    }
}

fn tree_position() -> TreePosition {
    TreePosition {
        hint: contact().hint,
        position: POSITION,
        bearings: Some(Bearings::new([(2, 3_000)])),
        direct_us: Some(4),
        delay_us: 5,
        rooted: true,
        slots: 6,
        version: 7,
        path: vec![8],
        price: PRICE,
        cap: Some(9),
        leaf: true,
        progress: Some(NewestFrame {
            flow: 10,
            top: 11,
            age_ms: 12,
            missed: 13,
        }),
    }
}

fn down() -> Down {
    let hop = Hop {
        contact: contact(),
        delay_us: 2,
        version: 3,
        cost_us: Some(4),
    };

    Down {
        alpha_milli: 1_500,
        delay_us: 5,
        version: 6,
        rooted: true,
        pressure: Pressure::Move,
        members: 7,
        path_serial: 8,
        path: Some(vec![hop]),
        landmarks_serial: 9,
        landmarks: Some(vec![contact()]),
        price: PRICE,
        edge_us: Some(10),
        rate: Some(Rate {
            bytes_per_s: 11,
            measured: true,
        }),
        evicts: true,
    }
}

fn up() -> Up {
    let mesh = MeshSums {
        edges: 2,
        cost_us: 3,
        degree_max: 4,
        pairs: 6,
        late: 5,
        stretch_max_milli: 1_200,
    };
    let sums = BranchSums {
        covered: 9,
        cost_us: 8,
        excess_us: 7,
        rdp_max_milli: 1_300,
        rdp_sum_milli: 6_600,
        attached: 6,
        violators: 5,
        moves: 4,
        probes: 3,
        age_ms: 2,
        mesh: Some(mesh),
    };

    Up {
        slack_us: -2,
        sums,
        next_best_us: Some(3),
        path_serial: 4,
        landmarks_serial: 5,
        slots: 6,
        rtt_us: 7,
        direct_us: Some(8),
        position: POSITION,
        version: 9,
        cap: Some(10),
        room: true,
    }
}

fn reversals() -> [Reversal; 3] {
    [
        Reversal::Climb(Climb {
            of: NODE,
            serial: 2,
            delay_us: 3,
            hops: 6,
            hop: 5,
            best: 4,
            best_us: 7,
        }),
        Reversal::Fall(Fall {
            of: NODE,
            serial: 2,
            hops: 3,
        }),
        Reversal::Turn(Turn {
            chain: vec![NODE],
            delay_us: 2,
        }),
    ]
}

fn mesh_messages() -> [MeshMessage; 9] {
    let (near, far) = (Distance(11, 12), Distance(13, 14));
    let row = LinkStateRow {
        id: 5,
        seq: 6,
        edges: vec![near],
        position: POSITION,
    };
    let mark = LandmarkDistance {
        id: 7,
        us: 8,
        seq: 9,
    };

    [
        MeshMessage::Offer(EdgeOffer {
            serial: 2,
            rtt_us: 3,
            ball: vec![near],
            marks: vec![far],
        }),
        MeshMessage::Verdict(EdgeReply {
            serial: 2,
            answer: EdgeDecision::Accept,
        }),
        MeshMessage::News(TableUpdate {
            since: 2,
            upto: 3,
            heard: 4,
            rows: vec![row],
            marks: vec![mark],
        }),
        MeshMessage::Ask(DetourQuery {
            serial: 2,
            rtt_us: 3,
            ball: vec![near],
        }),
        MeshMessage::Way(DetourReply {
            serial: 2,
            meet: Some(far),
            route: vec![3, 4],
        }),
        MeshMessage::Drop(DropWalk {
            serial: 2,
            route: vec![3, 4, 5],
            at: 1,
            left_us: 6,
            failed: true,
        }),
        MeshMessage::Clear { serial: 2 },
        MeshMessage::Meet(ProbeRequest {
            contact: contact(),
            route: vec![2, 3],
            at: 1,
        }),
        MeshMessage::Gone,
    ]
}

fn contact() -> Contact {
    Contact {
        id: NODE,
        hint: Hint(b"hint".to_vec().into()),
    }
}
