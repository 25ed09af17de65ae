//! Tests of the machine contract, and of peers that violate the protocol.

use std::time::Duration;

use opus_core::{
    Contact, Hint, Input, NodeId, Offence, OverlayId, Rng, Seed, Time, Wire,
    codec::{decode_wire, encode},
    testing::{contract, test_seed},
};
use opus_model::{Bearings, Coordinate, Position, bearings::LANDMARKS_MAX};
use proptest::prelude::*;
use rand::RngExt;

use super::{OVERLAY, World, feed, fire_due, id, machine};
use crate::{
    Command, Config, Kind, MeshSums, Message, Sums,
    price::Price,
    spanner::words::{
        self, Far, MARKS_MAX, Mesh, NEWS_EDGES_MAX, NEWS_ROWS_MAX, ROUTE_MAX, ROWS_MAX,
    },
    wire::{
        Answer, Beat, Body, COVERED_MAX, Claim, Climb, DELAY_US_MAX, Down, ENTRIES_MAX, Entry,
        Fall, Flip, Gossip, HINTS_MAX, HOPS_FLIPPED_MAX, HOPS_MAX, Hop, Leave, Offer, OfferKind,
        Parting, Pressure, Purpose, RTT_US_MAX, Reason, Standing, Turn, Up, Verdict,
    },
};

/// A random message with unclamped numbers. With `longest`, all lists have their maximum length.
fn message(rng: &mut Rng, longest: bool) -> Message {
    let body = match rng.random_range(0..12) {
        9..12 => Body::Mesh(Box::new(mesh_message(rng, longest))),
        0 => Body::Gossip(Box::new(Gossip {
            purpose: [Purpose::Exchange, Purpose::Ask, Purpose::Answer][rng.random_range(0..3)],
            rtt_us: rng.random_bool(0.5).then(|| rng.random()),
            me: standing(rng, longest),
            entries: (0..len(rng, ENTRIES_MAX, longest))
                .map(|_| entry(rng, longest))
                .collect(),
        })),
        1 => Body::Offer(Box::new(Offer {
            serial: rng.random(),
            kind: [OfferKind::Cheaper, OfferKind::Violator, OfferKind::Orphan]
                [rng.random_range(0..3)],
            leaf: rng.random(),
            rtt_us: rng.random_bool(0.5).then(|| rng.random()),
            slack_us: rng.random(),
            seen_us: rng.random(),
            hint: contact(rng, longest).hint,
            position: Some(position(rng)),
            lends: rng.random(),
            cap: rng.random_bool(0.5).then(|| rng.random()),
            full: rng.random(),
            moving: rng.random(),
        })),
        2 => Body::Claim(Claim {
            of: node(rng),
            serial: rng.random_range(0..4),
            slack_us: rng.random(),
            seen_us: rng.random(),
        }),
        3 => Body::Verdict(Box::new(Verdict {
            of: node(rng),
            serial: rng.random_range(0..4),
            answer: answer(rng, longest),
        })),
        4 => Body::Beat(Box::new(Beat::Down(down(rng, longest)))),
        5 | 6 => Body::Beat(Box::new(Beat::Up(up(rng)))),
        7 => Body::Flip(Box::new(flip(rng, longest))),
        _ => Body::Leave(Leave {
            why: [Parting::Moved, Parting::Goodbye, Parting::NoEdge][rng.random_range(0..3)],
            to: rng.random_bool(0.5).then(|| contact(rng, longest)),
        }),
    };
    Message {
        overlay: if longest || rng.random_bool(0.95) {
            OVERLAY
        } else {
            OverlayId(rng.random())
        },
        epoch: rng.random(),
        body,
    }
}

/// A random spanner message.
fn mesh_message(rng: &mut Rng, longest: bool) -> Mesh {
    let far = |rng: &mut Rng, max| -> Vec<Far> {
        let len = len(rng, max, longest);
        let far = |_| Far(node(rng).folded(), rng.random());
        (0..len).map(far).collect()
    };
    let route = |rng: &mut Rng, least: usize| -> Vec<u64> {
        let len = len(rng, ROUTE_MAX, longest).max(least);
        (0..len).map(|_| node(rng).folded()).collect()
    };
    match rng.random_range(0..9) {
        0 => Mesh::Offer(words::Offer {
            serial: rng.random_range(0..4),
            rtt_us: rng.random(),
            ball: far(rng, ROWS_MAX),
            marks: far(rng, MARKS_MAX),
        }),
        1 => Mesh::Verdict(words::Verdict {
            serial: rng.random_range(0..4),
            answer: [
                words::Answer::Accept,
                words::Answer::Detour(u32::MAX),
                words::Answer::Full,
                words::Answer::NotMember,
            ][rng.random_range(0..4)],
        }),
        2 | 3 => Mesh::News(news(rng, longest)),
        4 => Mesh::Ask(words::Ask {
            serial: rng.random(),
            rtt_us: rng.random(),
            ball: far(rng, ROWS_MAX),
        }),
        5 => Mesh::Way(words::Way {
            serial: rng.random_range(0..4),
            meet: rng
                .random_bool(0.7)
                .then(|| Far(node(rng).folded(), rng.random())),
            route: route(rng, 0),
        }),
        6 => {
            let route = route(rng, 3);
            Mesh::Drop(words::Walk {
                serial: rng.random_range(0..4),
                at: u8::try_from(rng.random_range(0..route.len())).unwrap(),
                route,
                left_us: rng.random(),
                failed: rng.random(),
            })
        }
        7 => {
            let route = route(rng, 2);
            Mesh::Meet(words::Meet {
                contact: contact(rng, longest),
                at: u8::try_from(rng.random_range(0..route.len())).unwrap(),
                route,
            })
        }
        _ if rng.random_bool(0.5) => Mesh::Clear { serial: 1 },
        _ => Mesh::Gone,
    }
}

fn news(rng: &mut Rng, longest: bool) -> words::News {
    let rows = len(rng, NEWS_ROWS_MAX, longest);
    let edges = NEWS_EDGES_MAX / NEWS_ROWS_MAX;
    let row = |rng: &mut Rng| words::Row {
        id: node(rng).folded(),
        seq: rng.random(),
        edges: (0..len(rng, edges, longest))
            .map(|_| Far(node(rng).folded(), rng.random()))
            .collect(),
        position: Some(position(rng)),
    };
    words::News {
        since: rng.random_range(0..3),
        upto: rng.random(),
        heard: rng.random(),
        rows: (0..rows).map(|_| row(rng)).collect(),
        marks: (0..len(rng, MARKS_MAX, longest))
            .map(|_| words::Mark {
                id: node(rng).folded(),
                us: rng.random(),
                seq: rng.random(),
            })
            .collect(),
    }
}

fn len(rng: &mut Rng, max: usize, longest: bool) -> usize {
    if longest {
        max
    } else {
        rng.random_range(0..=max)
    }
}

fn node(rng: &mut Rng) -> NodeId {
    NodeId::from_index(rng.random_range(0..20))
}

fn contact(rng: &mut Rng, longest: bool) -> Contact {
    let mut hint = Hint(vec![0; len(rng, Hint::BYTES_MAX, longest)].into());
    rng.fill(&mut hint.0[..]);
    Contact {
        id: node(rng),
        hint,
    }
}

fn position(rng: &mut Rng) -> Position {
    Position(rng.random(), rng.random(), rng.random())
}

fn entry(rng: &mut Rng, longest: bool) -> Entry {
    Entry {
        contact: contact(rng, longest),
        rtt_us: Some(rng.random()),
        direct_us: Some(rng.random()),
        position: None,
        bearings: Some(bearings(rng, longest)),
        price: Some(Price::any(rng)),
    }
}

fn bearings(rng: &mut Rng, longest: bool) -> Bearings {
    let marks = len(rng, LANDMARKS_MAX, longest);
    let marks: Vec<(u16, u32)> = (0..marks)
        .map(|_| (rng.random(), rng.random_range(0..1_000_000)))
        .collect();
    Bearings::new(marks)
}

fn standing(rng: &mut Rng, longest: bool) -> Standing {
    Standing {
        hint: contact(rng, longest).hint,
        position: Some(position(rng)),
        bearings: Some(bearings(rng, longest)),
        direct_us: Some(rng.random()),
        delay_us: rng.random(),
        rooted: rng.random(),
        slots: rng.random(),
        version: rng.random(),
        path: (0..len(rng, HOPS_MAX, longest))
            .map(|_| node(rng).folded())
            .collect(),
        price: Some(Price::any(rng)),
        cap: Some(rng.random()),
        leaf: rng.random(),
    }
}

fn answer(rng: &mut Rng, longest: bool) -> Answer {
    match rng.random_range(0..3) {
        0 => Answer::Accept(Box::new(down(rng, longest))),
        1 => Answer::Clear,
        _ => Answer::Refuse {
            reason: [
                Reason::Full,
                Reason::Loop,
                Reason::Busy,
                Reason::Stale,
                Reason::NoRoot,
            ][rng.random_range(0..5)],
            hints: (0..len(rng, HINTS_MAX, longest))
                .map(|_| contact(rng, longest))
                .collect(),
            standing: Some(Box::new(standing(rng, longest))),
        },
    }
}

fn down(rng: &mut Rng, longest: bool) -> Down {
    let hops = len(rng, HOPS_MAX, longest);
    let hop = |index: usize| Hop {
        contact: if index < crate::wire::HINTED_HOPS {
            contact(rng, longest)
        } else {
            Contact::bare(node(rng))
        },
        delay_us: rng.random(),
        version: rng.random(),
        cost_us: Some(rng.random()),
    };
    let path: Vec<Hop> = (0..hops).map(hop).collect();
    let marks = len(rng, LANDMARKS_MAX, longest);
    let landmarks = (0..marks).map(|_| contact(rng, longest)).collect();
    let (path, landmarks) = if rng.random() {
        (Some(path), None)
    } else {
        (None, Some(landmarks))
    };
    Down {
        alpha_milli: rng.random(),
        delay_us: rng.random(),
        version: rng.random(),
        rooted: rng.random(),
        pressure: [
            Pressure::None,
            Pressure::Move,
            Pressure::Yield,
            Pressure::Leave,
        ][rng.random_range(0..4)],
        members: rng.random(),
        path_serial: rng.random(),
        path,
        landmarks_serial: rng.random(),
        landmarks,
        price: Some(Price::any(rng)),
        edge_us: Some(rng.random()),
        rate: Some(crate::Rate {
            bytes_per_s: rng.random(),
            measured: rng.random(),
        }),
        evicts: rng.random(),
    }
}

fn flip(rng: &mut Rng, longest: bool) -> Flip {
    match rng.random_range(0..3) {
        0 => Flip::Climb(Climb {
            of: node(rng),
            serial: rng.random(),
            delay_us: rng.random(),
            hops: rng.random(),
            hop: rng.random(),
            best: rng.random(),
            best_us: rng.random(),
        }),
        1 => Flip::Fall(Fall {
            of: node(rng),
            serial: rng.random(),
            hops: rng.random(),
        }),
        _ => Flip::Turn(Turn {
            chain: (0..len(rng, HOPS_FLIPPED_MAX, longest))
                .map(|_| node(rng))
                .collect(),
            delay_us: rng.random(),
        }),
    }
}

fn up(rng: &mut Rng) -> Up {
    Up {
        cap: rng.random_bool(0.5).then(|| rng.random()),
        room: rng.random(),
        slack_us: rng.random(),
        sums: Sums {
            covered: rng.random(),
            cost_us: rng.random(),
            excess_us: rng.random(),
            rdp_max_milli: rng.random(),
            rdp_sum_milli: rng.random(),
            attached: rng.random(),
            violators: rng.random(),
            moves: rng.random(),
            probes: rng.random(),
            age_ms: rng.random(),
            mesh: rng.random_bool(0.5).then(|| MeshSums {
                edges: rng.random(),
                cost_us: rng.random(),
                degree_max: rng.random(),
                pairs: rng.random(),
                late: rng.random(),
                stretch_max_milli: rng.random(),
            }),
        },
        next_best_us: Some(rng.random()),
        path_serial: rng.random(),
        landmarks_serial: rng.random(),
        slots: rng.random(),
        rtt_us: rng.random(),
        direct_us: Some(rng.random()),
        position: Some(position(rng)),
        version: rng.random(),
    }
}

proptest! {
    #[test]
    fn valid_message_round_trips_within_eight_kibibytes(seed: u64, longest: bool) {
        let mut sent = message(&mut Seed::new(seed).rng(), longest);
        sent.check().unwrap();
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
    fn any_inputs_keep_the_contract(seed: u64) {
        let seed = Seed::new(test_seed(seed));
        let log = contract::check(|| machine(seed, 1, 0), &inputs(seed, 400));
        prop_assert!(!log.is_empty());
    }
}

#[test]
fn hostile_numbers_are_clamped_and_long_lists_refused() {
    let mut rng = Seed::new(1).rng();
    let mut hostile = down(&mut rng, false);
    hostile.alpha_milli = 0;
    hostile.delay_us = u32::MAX;
    let mut message = Message {
        overlay: OVERLAY,
        epoch: 0,
        body: Body::Beat(Box::new(Beat::Down(hostile.clone()))),
    };
    message.check().unwrap();
    let Body::Beat(beat) = &message.body else {
        panic!("expected a heartbeat");
    };
    let Beat::Down(clamped) = &**beat else {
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
    message.body = Body::Beat(Box::new(Beat::Down(hostile)));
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
            Kind::Last { alpha_milli: 1_500 }
        } else {
            Kind::Spanner { k_milli: 1_500 }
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
            8 => Input::Command(Command::Suspect(peer)),
            9 if rng.random_bool(0.3) => Input::Command(Command::Retire(peer)),
            7 => accept(rng.random_range(0..30)),
            _ => {
                let mut message = message(&mut rng, false);
                message.check().unwrap();
                Input::Received {
                    from: peer,
                    message,
                }
            }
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
        ..super::commit::down(0, &[])
    };
    let verdict = Verdict {
        of: id(1),
        serial,
        answer: Answer::Accept(Box::new(down)),
    };
    Input::Received {
        from: id(0),
        message: Message {
            overlay: OVERLAY,
            epoch: 1,
            body: Body::Verdict(Box::new(verdict)),
        },
    }
}

#[test]
fn state_stays_bounded_under_random_messages() {
    let seed = Seed::new(test_seed(11));
    let mut machine = machine(seed, 1, 0);
    let mut largest = 0;
    for (at, input) in inputs(seed, 20_000) {
        while fire_due(&mut machine, at) {}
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
            me: standing(&mut Seed::new(1).rng(), false),
            entries: Vec::new(),
        })),
    };
    let most = u64::from(Config::default().messages_per_tick_max);
    for _ in 0..2 * most {
        let input = Input::Received {
            from: id(1),
            message: ask.clone(),
        };
        world.net.input(id(0), input);
    }
    assert_eq!(world.net.sent, most);
    let offences: Vec<_> = world.net.penalties.iter().map(|p| (p.2, p.3)).collect();
    assert_eq!(offences, [(id(1), Offence::Flood)]);
}

#[test]
fn clamps_sums_when_a_child_overstates_its_branch() {
    let mut root = machine(Seed::new(1), 0, 0);
    let join = Command::Join {
        id: 1,
        overlay: OVERLAY,
        root: super::contact(0),
        kind: Kind::Last { alpha_milli: 1_500 },
        cap: 4,
    };
    feed(&mut root, Time::ZERO, Input::Command(join));
    feed(&mut root, Time::ZERO, Input::Connected(id(1)));
    let mut deliver = |body| {
        let mut message = Message {
            overlay: OVERLAY,
            epoch: 1,
            body,
        };
        message.check().unwrap();
        let from = id(1);
        feed(&mut root, Time::ZERO, Input::Received { from, message });
        root.status(OVERLAY).unwrap()
    };
    let offer = Offer {
        cap: None,
        full: false,
        moving: false,
        serial: 1,
        kind: OfferKind::Orphan,
        leaf: true,
        rtt_us: Some(1_000),
        slack_us: 0,
        seen_us: 0,
        hint: Hint::default(),
        position: None,
        lends: false,
    };
    let attached = deliver(Body::Offer(Box::new(offer)));
    assert_eq!(attached.children.len(), 1);
    let mut beat = up(&mut Seed::new(1).rng());
    beat.sums.covered = u32::MAX;
    let status = deliver(Body::Beat(Box::new(Beat::Up(beat))));
    assert_eq!(status.sums.covered, COVERED_MAX);
}
