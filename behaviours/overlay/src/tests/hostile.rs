//! Tests of the machine contract, and of peers that violate the protocol.

use std::time::Duration;

use opus_core::{
    Contact, Hint, Input, NodeId, Offence, Rng, Seed, Time, Wire,
    codec::{decode_wire, encode},
    testing::{Draw, contract, feed, fire_until, test_seed},
};
use opus_model::Coordinate;
use proptest::prelude::*;
use rand::RngExt;

use super::{OVERLAY, World, enveloped, id, machine};
use crate::{
    Capacity, Command, Message, OverlayKind, SenderLimit, config,
    testing::{self, down, standing, up},
    wire::{
        Body, COVERED_MAX, DELAY_US_MAX, Down, Gossip, HOPS_MAX, Heartbeat, Hop, OfferKind,
        ParentOffer, Purpose, RTT_US_MAX, SwitchDecision, SwitchReply,
    },
};

/// A random message that passes its check. With `longest`, all lists have their maximum length.
fn message(rng: &mut Rng, longest: bool) -> Message {
    let mut bytes = vec![0; if longest { 16 << 10 } else { 1 << 10 }];
    loop {
        rng.fill(&mut bytes[..]);
        let draw = if longest { Draw::longest } else { Draw::new };
        let mut message = testing::message(&mut draw(&bytes));
        if rng.random_bool(0.95) {
            message.overlay = OVERLAY;
        }
        match message.check() {
            Ok(()) => return message,
            Err(error) => assert!(!longest, "{error}: {message:?}"),
        }
    }
}

proptest! {
    #[test]
    fn valid_message_round_trips_within_eight_kibibytes(seed: u64, longest: bool) {
        let sent = message(&mut Seed::new(seed).rng(), longest);
        let bytes = encode(&sent);
        prop_assert_eq!(decode_wire::<Message>(&bytes), Ok(sent), "{} bytes", bytes.len());
    }

    #[test]
    fn corrupt_bytes_never_panic(
        seed: u64,
        flips in prop::collection::vec((any::<u16>(), any::<u8>()), 1..8),
    ) {
        let mut bytes = encode(&message(&mut Seed::new(seed).rng(), false));
        for (at, value) in flips {
            let at = usize::from(at) % bytes.len();
            bytes[at] = value;
        }
        if let Ok(message) = decode_wire::<Message>(&bytes) {
            let mut again = message.clone();
            again.check().unwrap();
            prop_assert_eq!(again, message);
        }
    }

    #[test]
    #[ignore = "slow"]
    fn any_inputs_keep_the_contract(seed: u64) {
        let seed = Seed::new(test_seed(seed));
        let log = contract::check(|| machine(seed, 1, 0), &inputs(seed, 400));
        prop_assert!(!log.is_empty());
    }
}

#[test]
fn hostile_numbers_are_clamped_and_long_lists_refused() {
    let mut hostile = down(&mut Draw::new(&[]));
    hostile.alpha_milli = 0;
    hostile.delay_us = u32::MAX;
    let mut message = Message {
        overlay: OVERLAY,
        epoch: 0,
        body: Body::Beat(Box::new(Heartbeat::Down(hostile.clone()))),
    };
    message.check().unwrap();
    let Body::Beat(beat) = &message.body else {
        panic!("expected a heartbeat");
    };
    let Heartbeat::Down(clamped) = &**beat else {
        panic!("expected a downward heartbeat");
    };
    assert_eq!(
        (clamped.alpha_milli, clamped.delay_us),
        (1_000, DELAY_US_MAX)
    );
    hostile.path = Some(vec![
        Hop {
            contact: Contact::bare(id(1)),
            delay_us: 0,
            version: 0,
            cost_us: None,
        };
        HOPS_MAX + 1
    ]);
    message.body = Body::Beat(Box::new(Heartbeat::Down(hostile)));
    assert!(message.check().is_err());
}

/// Random commands and messages for node 1, whose root is node 0, in chronological order.
fn inputs(seed: Seed, count: u64) -> Vec<(Time, Input<Command, Message>)> {
    let mut rng = seed.derive("inputs", 0).rng();
    let join = Command::Join {
        id: 1,
        overlay: OVERLAY,
        root: super::contact(0),
        kind: if rng.random_bool(0.5) {
            OverlayKind::Last { alpha_milli: 1_500 }
        } else {
            OverlayKind::Spanner { k_milli: 1_500 }
        },
        cap: 4,
    };
    let mut at = Time::ZERO;
    let mut inputs = vec![(at, Input::Command(join))];
    for _ in 0..count {
        at = at + Duration::from_millis(rng.random_range(0..300));
        let peer = NodeId::from_index(rng.random_range(0..20));
        let input = match rng.random_range(0..14) {
            0 => Input::Connected(peer),
            1 if rng.random_bool(0.3) => Input::Disconnected(peer),
            2 => Input::DialFailed(peer),
            3..=5 => Input::Command(Command::Measured {
                peer: NodeId::from_index(rng.random_range(0..2_000)),
                rtt_us: rng.random_bool(0.9).then(|| rng.random_range(0..90_000)),
                floor_us: rng.random_range(0..99_000),
                coordinate: Some(Coordinate::default()),
            }),
            6 if rng.random_bool(0.2) => Input::Command(Command::Reroot {
                overlay: OVERLAY,
                root: Contact::bare(NodeId::from_index(rng.random_range(0..3))),
            }),
            10 if rng.random_bool(0.2) => Input::Command(Command::Cap {
                overlay: OVERLAY,
                capacity: Capacity {
                    sender_limit: rng.random_bool(0.8).then(|| SenderLimit {
                        copies: rng.random_range(1..3),
                        sends: rng.random_bool(0.2),
                    }),
                    ..Capacity::unlimited(rng.random_range(0..5))
                },
            }),
            8 => Input::Command(Command::Suspect(peer)),
            9 if rng.random_bool(0.3) => Input::Command(Command::Retire(peer)),
            7 => accept(rng.random_range(0..30)),
            _ => Input::Received {
                from: peer,
                message: message(&mut rng, false),
            },
        };
        inputs.push((at, input));
    }
    inputs
}

/// The root's acceptance of the offer with this serial number.
fn accept(serial: u32) -> Input<Command, Message> {
    let down = Down {
        version: 0,
        members: 100,
        ..super::switch::down(0, &[])
    };
    let verdict = SwitchReply {
        of: id(1),
        serial,
        answer: SwitchDecision::Accept(Box::new(down)),
    };
    Input::Received {
        from: id(0),
        message: enveloped(Body::Verdict(Box::new(verdict))),
    }
}

#[test]
#[ignore = "slow"]
fn state_stays_bounded_under_random_messages() {
    let seed = Seed::new(test_seed(11));
    let mut machine = machine(seed, 1, 0);
    let mut largest = 0;
    for (at, input) in inputs(seed, 20_000) {
        fire_until(&mut machine, at);
        feed(&mut machine, at, input);
        largest = largest.max(machine.state_len());
    }
    println!("largest state: {largest} entries");
    assert!(largest < 2_000, "{largest} entries");
}

#[test]
fn ignores_flood_and_penalises_it_once() {
    let mut world = World::new(test_seed(12), 2);
    world.join(0);
    world.net.connect(id(0), id(1));
    let ask = Message {
        overlay: OVERLAY,
        epoch: 0,
        body: Body::Gossip(Box::new(Gossip {
            purpose: Purpose::Ask,
            rtt_us: Some(RTT_US_MAX),
            me: standing(&mut Draw::new(&[])),
            entries: Vec::new(),
        })),
    };
    let most = u64::from(config::MESSAGES_PER_TICK_MAX);
    for _ in 0..2 * most {
        world.net.receive(id(0), id(1), ask.clone());
    }
    assert_eq!(world.net.sent, most);
    let offences: Vec<_> = world.net.penalties.iter().map(|p| (p.2, p.3)).collect();
    assert_eq!(offences, [(id(1), Offence::Flood)]);
}

#[test]
fn clamps_sums_when_a_child_overstates_its_branch() {
    let mut root = machine(Seed::new(1), 0, 0);
    let join = super::join_tree();
    feed(&mut root, Time::ZERO, Input::Command(join));
    feed(&mut root, Time::ZERO, Input::Connected(id(1)));
    let mut deliver = |body| {
        let mut message = enveloped(body);
        message.check().unwrap();
        let from = id(1);
        feed(&mut root, Time::ZERO, Input::Received { from, message });
        root.status(OVERLAY).unwrap()
    };
    let offer = ParentOffer {
        serial: 1,
        rtt_us: Some(1_000),
        slack_us: 0,
        seen_us: 0,
        hint: Hint::default(),
        ..super::switch::parent_offer(OfferKind::Orphan, true)
    };
    let attached = deliver(Body::Offer(Box::new(offer)));
    assert_eq!(attached.children.len(), 1);
    let mut beat = up(&mut Draw::new(&[]));
    beat.sums.covered = u32::MAX;
    let status = deliver(Body::Beat(Box::new(Heartbeat::Up(beat))));
    assert_eq!(status.sums.covered, COVERED_MAX);
}
