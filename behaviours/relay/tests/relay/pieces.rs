//! A stream from the source 0, which seven members fetch from each other as pieces.

use std::{cell::Cell, ops::Range, rc::Rc};

use opus_model::Class;
use opus_relay::{Command, Config, Event, Policy};

use crate::net::{
    LOSSLESS, Net, OVERLAY,
    commands::open,
    crowd::{FLAG_PARITY, full_frame},
    id, payload,
    programs::{ms, range},
};

const CLASS: Class = Class::Timed {
    deadline: ms(4_000),
};
const PARENTS: [usize; 7] = [0, 1, 1, 2, 2, 3, 3];
const MEMBERS: Range<usize> = 1..8;
/// Frames in the burst of each second.
const BURST: u64 = 12;

fn network() -> Net {
    Net::new(MEMBERS.end, CLASS, Config::default(), 1, LOSSLESS)
}

/// Builds the tree, and lets the members find partners.
fn start(net: &mut Net) {
    for node in 0..net.nodes.len() {
        let policy = Policy::implied(CLASS).with_failover().with_pieces(1);
        let overlay = OVERLAY;
        net.command(node, Command::Policy { overlay, policy });
    }

    let tree: Vec<_> = [None].into_iter().chain(PARENTS.map(Some)).collect();
    net.start(&tree, MEMBERS);
    net.run_for(ms(5_000));
}

fn started() -> Net {
    let mut net = network();
    start(&mut net);
    net
}

/// Sends `count` bursts, and waits until their deadline. Returns the number of frames.
fn send_bursts(net: &mut Net, count: u64) -> u64 {
    for burst in 0..count {
        let frames: Vec<_> = (burst * BURST..(burst + 1) * BURST)
            .map(full_frame)
            .collect();
        assert_eq!(net.send(0, &frames).unwrap().n, frames.len());
        net.run_for(ms(1_000));
    }

    net.run_for(ms(4_000));
    count * BURST
}

/// Loses all copies of the fifth data piece, and lets `alter` change each copy of a parity piece.
fn lose_one_piece(net: &mut Net, alter: fn(&mut [u8])) -> Rc<Cell<usize>> {
    let losses = Rc::new(Cell::new(0));
    let (counter, mut first) = (Rc::clone(&losses), None);
    net.tamper = Some(Box::new(move |piece| {
        if piece.header.flags & FLAG_PARITY != 0 {
            alter(&mut piece.body);
        }

        let is_lost = piece.header.seq == *first.get_or_insert(piece.header.seq) + 4;
        counter.set(counter.get() + usize::from(is_lost));
        !is_lost
    }));
    losses
}

#[test]
fn stream_reaches_all_members_with_one_copy_from_the_source() {
    let mut net = started();
    let frames = send_bursts(&mut net, 10);

    MEMBERS.for_each(|node| net.assert_whole(node, frames));
    let copies = net.stats(0, 0).copies;
    assert!(100 * copies <= 115 * frames, "{copies} copies of {frames}");
    net.assert_no_offence();
}

#[test]
fn small_frames_share_pieces_and_keep_their_order() {
    let mut net = started();
    for n in 0..300 {
        net.send(0, &[payload(n)]).unwrap();
        net.run_for(ms(10));
    }
    net.run_for(ms(4_000));

    MEMBERS.for_each(|node| assert_eq!(net.numbers(node), range(0..300), "node {node}"));
    assert!(net.stats(0, 0).copies < 60);
}

#[test]
fn forged_piece_of_a_stream_drops_its_sender() {
    let mut net = started();
    net.tamper = Some(Box::new(|piece| {
        piece.body[100] ^= u8::from(piece.from == 7 && piece.to == 4);
        true
    }));
    let frames = send_bursts(&mut net, 5);

    MEMBERS.for_each(|node| net.assert_whole(node, frames));
    let (overlay, peer) = (OVERLAY, id(7));
    assert!(net.has_event(4, &Event::Forged { overlay, peer }));
    assert!(!net.has_partner(4, 7) && net.has_partner(4, 2));
}

#[test]
fn node_without_the_key_gets_no_piece_of_a_stream() {
    let mut net = network();
    net.command(7, Command::Close { overlay: OVERLAY });
    net.command(7, open(CLASS, [9; 32]));
    start(&mut net);
    let frames = send_bursts(&mut net, 3);

    (1..7).for_each(|node| net.assert_whole(node, frames));
    assert!(net.sends.keys().all(|&(_, to)| to != 7), "{:?}", net.sends);
    assert!((0..7).all(|node| !net.has_partner(node, 7)));
}

#[test]
fn lost_piece_is_rebuilt_from_parity() {
    let mut net = started();
    let losses = lose_one_piece(&mut net, |_| {});
    let frames = send_bursts(&mut net, 1);

    assert!(losses.get() > 0);
    MEMBERS.for_each(|node| net.assert_whole(node, frames));
    assert!(
        MEMBERS
            .into_iter()
            .all(|node| net.stats(node, 0).repaired > 0)
    );
}

#[test]
fn forged_parity_rebuilds_nothing() {
    let mut net = started();
    lose_one_piece(&mut net, |parity| parity[100] ^= 1);
    let frames = send_bursts(&mut net, 1);

    let others: Vec<u64> = (0..frames).filter(|&n| n != 4).collect();
    MEMBERS.for_each(|node| assert_eq!(net.numbers(node), others, "node {node}"));
}
