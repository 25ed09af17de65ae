//! Golden bytes of the header, of data frames and of control frames.
//!
//! Keepalives, file notes and the pieces of streams have theirs next to their private encoders.

use opus_core::testing::Golden;
use opus_model::Class;

use super::*;
use crate::{
    bulk::{partners::proof, piece},
    digest::{Digest, Top},
    header::{self, DelayBound, FrameKind, Header, Hop, flow_tag, rewrite, sealed, wire_tag},
    peer::{PendingControl, line_link::LineLink},
    predecessor::{Predecessor, Statement},
    signature::FrameKeys,
};

const OVERLAY: OverlayId = OverlayId(7);
const ME: NodeId = NodeId([1; 32]);
const PARENT: NodeId = NodeId([2; 32]);
const KEY: [u8; 32] = [3; 32];
const NOW: Time = Time(0x0102_0304);

const HEADER: Header = Header {
    hop_seq: 7,
    hop_clock: 9,
    left: 40_000,
    hop_limit: 64,
    kind: FrameKind::Data,
    flags: 0,
    flow: 0x0102_0304_0506_0708,
    seq: 3 << 40 | 1,
    epoch: 0x0201,
    ms: 77,
};

const FLAGS: [(&str, u16); 15] = [
    ("standby", header::FLAG_STANDBY),
    ("ack-now", header::FLAG_ACK_NOW),
    ("complete", header::FLAG_COMPLETE),
    ("last", header::FLAG_LAST),
    ("sealed", header::FLAG_SEALED),
    ("duplicate", header::FLAG_DUPLICATE),
    ("more", header::FLAG_MORE),
    ("continued", header::FLAG_CONTINUED),
    ("predecessor", header::FLAG_PREDECESSOR),
    ("stopped", header::FLAG_STOPPED),
    ("detached", header::FLAG_DETACHED),
    ("midstream", header::FLAG_MIDSTREAM),
    ("left-behind", header::FLAG_MARKED),
    ("piece", header::FLAG_PIECE),
    ("parity", header::FLAG_PARITY),
];

#[test]
fn headers_match_their_golden_bytes() {
    let mut golden = Golden::new("header");

    for byte in 0..=u8::MAX {
        let mut head = HEADER.write(2);
        head[21] = byte;
        if let Ok(header) = Header::read(&head[4..]) {
            golden = golden.bytes(&format!("FrameKind::{:?}", header.kind), &header.write(2));
        }
    }
    for (name, flags) in FLAGS {
        golden = golden.bytes(name, &Header { flags, ..HEADER }.write(2));
    }

    let body = &HEADER.write(0)[4..];
    let bound = DelayBound::after_link(body, Duration::from_millis(3));
    for (name, flags) in [
        ("hop-delay-ack", header::DELAY_ACK),
        ("hop-parallel", header::PARALLEL),
        ("hop-kept", header::KEPT),
        ("hop-delay-bound", bound.hop_flags()),
    ] {
        let hop = Hop {
            seq: 2,
            clock_us: 3,
            left: 4,
            limit: 5,
            flags,
        };
        golden = golden.bytes(name, &rewrite(body, hop));
    }

    golden.check();
}

#[test]
fn data_frames_match_their_golden_bytes() {
    let keys = FrameKeys::new(&KEY);

    Golden::new("data")
        .bytes("flow-tag", &flow_tag(OVERLAY, ME, 2).to_le_bytes())
        .bytes(
            "signed-flow-tag",
            &wire_tag(OVERLAY, ME, 2, true).to_le_bytes(),
        )
        .bytes("program-id", &crate::program_id(ME, 2).0)
        .bytes("frame", &sealed(&KEY, &HEADER, b"payload"))
        .bytes(
            "signed-frame",
            &sealed(&KEY, &HEADER, &keys.sign(&HEADER, b"payload")),
        )
        .bytes("piece", &piece::build(&keys, &HEADER, b"payload"))
        .check();
}

#[test]
fn digests_and_tops_match_their_golden_bytes() {
    let digest = Digest {
        position: Some(100),
        requested_start: None,
        ack: 90,
        stable: 80,
        hop_seen: Some(7),
        has_sink: true,
        credit: Some(9),
        words: vec![0b101],
        branches: vec![11, 12],
        receipts: vec![crate::Receipt::of_branch(
            12,
            85,
            crate::ReceiptState::Behind,
        )],
    };
    let first = Digest {
        requested_start: Some(5),
        ..Digest::default()
    };
    let mut top = Top {
        stable: 4,
        start: Some(5),
        heard: Some(6),
        ..Top::default()
    };
    top.segments.push(3, 9);
    let predecessor = Predecessor {
        seq: 9,
        age: Duration::from_millis(300),
    };
    let statement = Statement::new(NOW, predecessor).by(2 << 40).unwrap();

    Golden::new("digest")
        .bytes("digest", &digest.encode())
        .bytes("first-digest", &first.encode())
        .bytes("top", &top.encode())
        .bytes("statement", &statement.encode(NOW))
        .check();
}

#[test]
fn control_frames_match_their_golden_bytes() {
    let (mut forward, peer) = member();
    let at = forward.tags[&flow_tag(OVERLAY, PARENT, 0)];
    let receiver = &mut forward.peers.get_mut(peer).receiver;
    assert!(receiver.on_query(1_000));

    let mut golden = Golden::new("control");
    for (name, pending) in [
        ("ack", PendingControl::Ack(at, HEADER.seq + 1)),
        ("nack", PendingControl::Nack(at, 9, 0b101)),
        ("cannot", PendingControl::Cannot(at, 9)),
        ("fetch", PendingControl::Fetch(at)),
        ("report", PendingControl::Report),
        ("farewell", PendingControl::Farewell(OVERLAY)),
    ] {
        let mut out = BytesMut::new();
        forward.write_control(NOW, peer, pending, &mut out);
        assert!(!out.is_empty(), "no {name}");
        golden = golden.bytes(name, &out);
    }

    let mut query = BytesMut::new();
    let link = forward
        .peers
        .get_mut(peer)
        .line
        .insert(Box::new(LineLink::new()));
    link.wants_query = true;
    forward.finish_batch(NOW, peer, 1_000, &mut query);

    golden
        .bytes("query", &query)
        .bytes("padding-number", &LineLink::PADDING.to_le_bytes())
        .bytes("crowd-proof", &proof(&KEY, ME, PARENT))
        .check();
}

/// A member of a timed overlay that has one frame, and its link to the source.
fn member() -> (Forward, PeerIndex) {
    let (overlay, deadline) = (OVERLAY, Duration::from_secs(1));
    let mut forward = Forward::new(Config::default(), ME);
    forward.link_up(NOW, PARENT);
    for command in [
        Command::Open {
            overlay,
            class: Class::Timed { deadline },
            key: KEY,
        },
        Command::Root {
            overlay,
            source: PARENT,
        },
        Command::Edges {
            overlay,
            parent: Some(PARENT),
            children: Vec::new(),
        },
    ] {
        forward.command(NOW, command);
    }

    let header = Header {
        flow: flow_tag(OVERLAY, PARENT, 0),
        epoch: 0,
        ..HEADER
    };
    let result = forward.on_frame(NOW, PARENT, sealed(&KEY, &header, b"payload"));
    assert_eq!(result, FrameResult::Accepted);

    let peer = forward.peers.find(PARENT).unwrap();
    (forward, peer)
}
