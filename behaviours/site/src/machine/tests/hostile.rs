//! Tests that arbitrary messages cause neither a panic nor unbounded growth.

use opus_core::{Hint, Wire, codec};
use opus_model::Position;
use rand::RngExt;
use serde_bytes::ByteBuf;

use super::*;
use crate::wire::{
    CARRIED_MAX, CELL_CONTACTS_MAX, DigestEntry, EPOCH_MAX, JoinRefusal, MemberRow, Rank,
    RootAnnouncement,
};
use crate::wire::{Census, Edition, Program, Programs, SENDERS_MAX, SenderRow};
use crate::{CellEvent, config};
use crate::{
    routes::{PORTS_MAX, Port, REPLICAS_MAX, Replica, RouteMessage, Serving},
    wire::{JoinRequest, Welcome},
};

fn pick<T: Copy>(rng: &mut Rng, from: &[T]) -> T {
    from[rng.random_range(0..from.len())]
}

fn fewer_than<T>(rng: &mut Rng, limit: i32, item: impl Fn(&mut Rng) -> T) -> Vec<T> {
    (0..rng.random_range(0..limit)).map(|_| item(rng)).collect()
}

fn wild_number(rng: &mut Rng) -> u64 {
    let large = [EPOCH_MAX, EPOCH_MAX + 1, u64::MAX - 1, u64::MAX];
    pick(rng, &[[0, 1, 2, 70_000], large].concat())
}

fn wild_contact(rng: &mut Rng) -> Contact {
    Contact {
        id: node(rng.random_range(0..6)),
        hint: Hint(vec![7; rng.random_range(0..160)].into()),
    }
}

fn wild_note(rng: &mut Rng, overlay: OverlayId) -> RootAnnouncement {
    RootAnnouncement {
        boots: Some(wild_number(rng)),
        overlay,
        root: wild_contact(rng),
        epoch: wild_number(rng),
        gone: rng.random(),
        revision: pick(rng, &[0, 1, u32::MAX]),
        proof: None,
    }
}

fn wild_rows(rng: &mut Rng) -> Vec<MemberRow> {
    let states = [
        MemberState::Joining,
        MemberState::Joined,
        MemberState::Leaving,
        MemberState::Gone,
    ];
    let row = |rng: &mut Rng| MemberRow {
        member: node(rng.random_range(0..6)),
        role: pick(rng, &[Role::Source, Role::Sink]),
        state: pick(rng, &states),
        generation: wild_number(rng),
        place: None,
        missed: 0,
        is_failing: false,
    };
    fewer_than(rng, 80, row)
}

fn wild_place(rng: &mut Rng) -> Position {
    Position([rng.random(); 3], rng.random(), rng.random())
}

const WILD_RATES: [f32; 5] = [f32::NAN, f32::INFINITY, -1.0, 3.0, f32::MAX];

fn wild_replica(rng: &mut Rng) -> Replica {
    let port = Port {
        udp: rng.random(),
        port: pick(rng, &[0, 1, 80, u16::MAX]),
    };
    let serving = Serving {
        ports: vec![port; rng.random_range(0..20)],
        slots: pick(rng, &[0, 1, u32::MAX]),
        load: Some(pick(rng, &WILD_RATES)),
        ..Serving::default()
    };
    let place = Some(wild_place(rng));
    Replica::new(wild_contact(rng), place, &serving)
}

fn wild_route_message(rng: &mut Rng) -> RouteMessage {
    match rng.random_range(0..7) {
        0 => RouteMessage::Serve(None),
        4 => RouteMessage::Check,
        5 => RouteMessage::Confirm,
        3 => RouteMessage::Meet {
            replica: wild_contact(rng).id,
            guest: wild_contact(rng),
        },
        1 => RouteMessage::Serve(Some((wild_replica(rng), Some(pick(rng, &WILD_RATES))))),
        2 => RouteMessage::Find {
            place: Some(wild_place(rng)),
            asks: pick(rng, &WILD_RATES),
            page: None,
        },
        _ => RouteMessage::Found {
            replicas: fewer_than(rng, 20, wild_replica),
            need: pick(rng, &WILD_RATES),
            settled: rng.random(),
            page: None,
        },
    }
}

fn wild_digest(rng: &mut Rng, overlay: OverlayId) -> Message {
    let count = rng.random_range(0..20);
    let entry = |rng: &mut Rng, index: u64| DigestEntry {
        tie: index,
        overlay: OverlayId(overlay.0.wrapping_add(index)),
        version: wild_number(rng),
        root: rng
            .random::<bool>()
            .then(|| Rank(wild_number(rng), node(1), true, u32::MAX)),
    };
    Message::Digest {
        entries: (0..count).map(|index| entry(rng, index)).collect(),
        more: rng.random(),
        hash: None,
    }
}

fn wild_edition(rng: &mut Rng) -> Edition {
    Edition {
        epoch: wild_number(rng),
        root: pick(rng, &[0, node(0).folded(), node(9).folded()]),
        number: wild_number(rng),
        digest: wild_number(rng),
    }
}

fn wild_program(rng: &mut Rng) -> Program {
    Program {
        index: pick(rng, &[0, 1, 2, u16::MAX]).wrapping_add(rng.random_range(0..40)),
        name: rng
            .random::<bool>()
            .then(|| "n".repeat(rng.random_range(0..66))),
        receives: rng.random(),
    }
}

fn wild_list(rng: &mut Rng, overlay: OverlayId) -> Message {
    let row = |rng: &mut Rng| SenderRow {
        node: wild_contact(rng),
        program: wild_program(rng),
        state: pick(rng, &[MemberState::Joined, MemberState::Gone]),
    };
    let limit = pick(rng, &[8, 80]);
    let rows = fewer_than(rng, limit, row);
    Message::Senders {
        overlay,
        edition: wild_edition(rng),
        twice: rng.random(),
        permits: Vec::new(),
        census: Census {
            rows,
            sinks: u32::MAX,
        },
    }
}

fn wild_join(rng: &mut Rng, overlay: OverlayId) -> Message {
    let kinds = [
        Message::Join,
        Message::Join,
        Message::JoinVia,
        Message::JoinFor,
    ];
    pick(rng, &kinds)(JoinRequest {
        permit: None,
        overlay,
        role: Role::Source,
        contact: wild_contact(rng),
        generation: wild_number(rng),
        uplink: rng.random::<bool>().then(|| crate::Uplink {
            is_line: false,
            proven: rng.random::<bool>().then(|| rng.random()),
            bytes_per_s: wild_number(rng),
            is_default: rng.random(),
        }),
        stranded: rng.random(),
        programs: Programs {
            senders: fewer_than(rng, 70, wild_program),
            listens: rng.random(),
            ended: (0..rng.random_range(0..3)).map(|_| rng.random()).collect(),
        },
    })
}

fn wild_welcome(rng: &mut Rng, overlay: OverlayId) -> Message {
    Message::Welcome(Welcome {
        overlay,
        generation: wild_number(rng),
        epoch: wild_number(rng),
        key: [rng.random(); 32].into(),
        former: None,
        proxied: rng.random_bool(0.2).then(|| crate::wire::ProxiedWelcome {
            member: node(rng.random_range(0..4)),
            may_connect: rng.random(),
        }),
        accepted: (0..rng.random_range(0..3)).collect(),
        members: fewer_than(rng, 40, wild_contact),
        rate: rng.random::<bool>().then(|| opus_overlay::Rate {
            bytes_per_s: pick(rng, &[0, 1, u32::MAX]),
            measured: rng.random(),
        }),
    })
}

fn wild_message(rng: &mut Rng, overlay: OverlayId, spec: &[u8]) -> Message {
    match rng.random_range(0..16) {
        0 => wild_digest(rng, overlay),
        1 => Message::Pull {
            items: vec![overlay; rng.random_range(0..20)],
            after: rng.random::<bool>().then_some(OverlayId(wild_number(rng))),
        },
        2 => {
            let mut signed = spec.to_vec();
            let at = rng.random_range(0..signed.len());
            signed[at] ^= pick(rng, &[0, 1, 128]);
            Message::Have {
                signed: Some(ByteBuf::from(signed)),
                root: Some(wild_note(rng, overlay)),
            }
        }
        3 => Message::Ask {
            overlay,
            standby: rng.random(),
            edition: rng.random::<bool>().then(|| wild_edition(rng)),
            holder: false,
        },
        4 => Message::Answer {
            overlay,
            held: rng.random(),
            former: rng.random::<bool>().then(|| crate::FormerSource {
                source: wild_contact(rng).id,
                key: [3; 32].into(),
            }),
        },
        5 => wild_join(rng, overlay),
        6 => wild_welcome(rng, overlay),
        7 => Message::Refuse {
            member: rng.random_bool(0.2).then(|| node(rng.random_range(0..4))),
            overlay,
            why: pick(
                rng,
                &[JoinRefusal::NotRoot, JoinRefusal::Full, JoinRefusal::Taken],
            ),
            root: Some(wild_note(rng, overlay)),
        },
        8 => Message::Carry {
            place: rng.random::<bool>().then(|| wild_place(rng)),
            overlays: (0..rng.random_range(0..80))
                .map(|index| OverlayId(overlay.0.wrapping_add(index)))
                .collect(),
        },
        9 => Message::Mates {
            overlay,
            members: fewer_than(rng, 10, wild_contact),
        },
        10 => wild_list(rng, overlay),
        11 => Message::Lost {
            overlay,
            root: wild_contact(rng).id,
        },
        12 => Message::Route {
            overlay: OverlayId(overlay.0.wrapping_add(pick(rng, &[0, 0, 1, 300]))),
            word: wild_route_message(rng),
        },
        13 => Message::Refresh { overlay },
        14 => Message::Refreshed,
        _ => Message::Report {
            overlay,
            senders: wild_edition(rng),
            rows: wild_rows(rng),
        },
    }
}

/// Builds a small tree and lets node 9, which is connected to all nodes and the parent of one, send
/// random messages.
fn run(seed: u64, kind: AppKind) -> Net<Site> {
    let mut rng = Seed::new(seed).derive("hostile", 0).rng();
    let (mut net, overlay) = net_with_app(10);
    let mut other = spec("a", 2);
    other.kind = kind;
    if kind == AppKind::MultiSender {
        other.sla.reliability = 0.99;
    }
    deploy(&mut net, 0, &other);
    let service = kind == AppKind::Service;
    let roles = [[Role::Source, Role::Sink], [Role::Peer, Role::Peer]][usize::from(service)];
    attach(&mut net, 0, 1, roles[0]);
    for at in 1..6 {
        attach(&mut net, at, 2, roles[1]);
        let follow = Command::Subscribe { overlay, asks: 1.0 };
        net.command(node(at), follow);
    }
    net.run_for(Duration::from_secs(1));
    edges(&mut net, overlay, 0, None, &[1, 9]);
    edges(&mut net, overlay, 1, Some(0), &[2, 9]);
    edges(&mut net, overlay, 3, Some(9), &[4]);
    for at in 0..6 {
        let events = [
            CellEvent::Up(Contact::bare(node(9))),
            CellEvent::Agent(Contact::bare(node([9, at][usize::from(at % 2 == 0)]))),
        ];
        for event in events {
            net.command(node(at), Command::Cell(event));
        }
    }
    let spec = signed(&other);
    for _ in 0..2_000 {
        let mut message = wild_message(&mut rng, overlay, &spec);
        let to = rng.random_range(0..6);
        if message.check().is_ok() {
            plans::receive(&mut net, to, 9, message);
        }
        net.run_for(Duration::from_millis(rng.random_range(0..200)));
    }
    net
}

#[test]
fn random_messages_cause_no_panic_or_growth() {
    let kinds = [AppKind::Multicast, AppKind::MultiSender, AppKind::Service];
    for (seed, kind) in (0..6).zip(kinds.into_iter().cycle()) {
        let net = run(opus_core::testing::test_seed(seed), kind);
        for id in net.ids() {
            let site = net.machine(id);
            assert!(site.apps().count() <= 1);
            assert!(site.memberships.len() <= 1);
            assert!(
                site.measurements.watches().len() <= 12,
                "{:?}",
                site.measurements.watches()
            );
            assert!(site.services.routes().len() <= config::ROUTES_MAX);
            assert!(site.cell.len() <= 1 + 64 + 2, "{:?}", site.cell);
            for membership in site.memberships.iter() {
                assert!(membership.root.roster.len() <= 10);
            }
        }
    }
}

#[test]
fn validation_rejects_oversized_lists_and_numbers() {
    let overlay = OverlayId(1);
    let row = MemberRow::new(node(1), Role::Sink, MemberState::Joined, 1);
    let mut note = RootAnnouncement::new(overlay, Contact::bare(node(1)), EPOCH_MAX);
    let have = |note: &RootAnnouncement| Message::Have {
        signed: None,
        root: Some(note.clone()),
    };
    assert!(have(&note).check().is_ok());
    note.epoch += 1;
    assert!(have(&note).check().is_err());
    let report = |count| Message::Report {
        overlay,
        senders: Edition::default(),
        rows: vec![row; count],
    };
    assert!(report(64).check().is_ok());
    assert!(report(65).check().is_err());
    let carry = |overlays: Vec<u64>| Message::Carry {
        place: Some(Position([i32::MAX; 3], u32::MAX, 0)),
        overlays: overlays.into_iter().map(OverlayId).collect(),
    };
    let mut valid = carry((1..=64).collect());
    valid.check().unwrap();
    assert_ne!(valid, carry((1..=64).collect()), "the position is clamped");
    assert!(carry((0..=64).collect()).check().is_err());
    assert!(carry(vec![2, 1]).check().is_err());
    assert!(carry(vec![1, 1]).check().is_err());
    let mates = |count| Message::Mates {
        overlay,
        members: vec![Contact::bare(node(1)); count],
    };
    assert!(mates(CELL_CONTACTS_MAX).check().is_ok());
    assert!(mates(CELL_CONTACTS_MAX + 1).check().is_err());
    let entry = DigestEntry {
        tie: 0,
        overlay,
        version: 1,
        root: None,
    };
    let mut twice = Message::Digest {
        entries: vec![entry; 2],
        more: false,
        hash: None,
    };
    assert!(twice.check().is_err());
}

fn longest_contact(id: NodeId) -> Contact {
    let hint = Hint(vec![255; Hint::BYTES_MAX].into());
    Contact { id, hint }
}

fn largest_replica() -> Replica {
    let port = Port {
        udp: true,
        port: u16::MAX,
    };
    let serving = Serving {
        ports: vec![port; PORTS_MAX],
        slots: 1 << 20,
        load: Some(1.0),
        ..Serving::default()
    };
    let contact = longest_contact(NodeId([255; 32]));
    let place = Position([i32::MIN; 3], u32::MAX, u16::MAX).clamped();
    Replica::new(contact, Some(place), &serving)
}

#[test]
fn largest_valid_messages_fit_limits() {
    let overlay = OverlayId(u64::MAX);
    let contact = longest_contact(NodeId([255; 32]));
    let row = MemberRow::new(contact.id, Role::Source, MemberState::Joining, u64::MAX);
    let note = RootAnnouncement {
        overlay,
        root: contact.clone(),
        epoch: EPOCH_MAX,
        gone: false,
        revision: u32::MAX,
        boots: Some(u64::MAX),
        proof: None,
    };
    let largest = [
        Message::Have {
            signed: Some(ByteBuf::from(vec![0; SignedApp::LIMITS.bytes])),
            root: Some(note),
        },
        Message::Welcome(Welcome {
            rate: None,
            proxied: None,
            former: None,
            accepted: vec![u16::MAX; SENDERS_MAX],
            overlay,
            generation: u64::MAX,
            epoch: EPOCH_MAX,
            key: [0; 32].into(),
            members: vec![contact; crate::wire::SAMPLE_MAX],
        }),
        Message::Carry {
            place: Some(Position([i32::MIN; 3], u32::MAX, u16::MAX).clamped()),
            overlays: (0..CARRIED_MAX as u64)
                .map(|index| OverlayId(u64::MAX - CARRIED_MAX as u64 + index))
                .collect(),
        },
        Message::Route {
            overlay,
            word: RouteMessage::Found {
                replicas: vec![largest_replica(); REPLICAS_MAX],
                need: 1.0,
                settled: true,
                page: None,
            },
        },
        Message::Report {
            overlay,
            senders: Edition {
                epoch: u64::MAX,
                root: u64::MAX,
                number: u64::MAX,
                digest: u64::MAX,
            },
            rows: vec![row; crate::wire::ROWS_MAX],
        },
    ];
    for message in largest {
        let bytes = codec::encode(&message);
        let decoded = codec::decode_wire::<Message>(&bytes);
        assert_eq!(decoded, Ok(message), "{}", bytes.len());
    }
}

/// Returns a full sender list in which each sender has its own node, a long hint and `name`.
fn full_list(name: &str) -> Message {
    let row = |at: u32| SenderRow {
        node: longest_contact(node(at)),
        program: Program {
            index: u16::MAX,
            name: Some(name.to_owned()),
            receives: true,
        },
        state: MemberState::Joining,
    };
    let census = Census::fitted((0..64).map(row).collect(), u32::MAX);
    Message::Senders {
        overlay: OverlayId(u64::MAX),
        edition: Edition {
            epoch: EPOCH_MAX,
            root: u64::MAX,
            number: EPOCH_MAX,
            digest: u64::MAX,
        },
        twice: true,
        permits: Vec::new(),
        census,
    }
}

#[test]
fn full_census_fits_limits_with_names_of_any_length() {
    for length in [0, 24, crate::NAME_BYTES_MAX] {
        let message = full_list(&"n".repeat(length));
        assert_eq!(
            codec::decode_wire::<Message>(&codec::encode(&message)),
            Ok(message)
        );
    }
}

#[test]
fn validation_rejects_bad_names() {
    assert!(full_list("two\nlines").check().is_err());
    let too_long = "n".repeat(crate::NAME_BYTES_MAX + 1);
    assert!(full_list(&too_long).check().is_err());
}
