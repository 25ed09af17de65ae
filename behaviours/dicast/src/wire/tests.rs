//! Tests of message sizes and of decoding invalid input.

use opus_core::{
    Hint, LEVELS_MAX, NodeId,
    codec::{decode_wire, encode},
    pack,
};
use opus_model::OptionalPosition;
use proptest::prelude::*;

use super::*;
use crate::{
    aggregate::ValueReport,
    cluster::{Ancestor, EntryStatus, Roster, SLOTS_MAX},
    label::{Label, MemberFlags},
};

const FLAGS: MemberFlags = MemberFlags {
    label: Some(Label([7; 16])),
    ..MemberFlags::of(true)
};

fn entry(index: u32, hint: usize) -> MemberEntry {
    let mut contact = Contact::bare(NodeId([u8::try_from(index).unwrap(); 32]));
    contact.hint.0 = vec![7; hint].into();
    let child = ClusterRef {
        id: u64::MAX,
        epoch: u32::MAX,
    };
    MemberEntry {
        contact,
        incarnation: u64::MAX,
        place: OptionalPosition::at(opus_model::Position([-20_000_000; 3], 20_000_000, 1_000)),
        status: EntryStatus::of(FLAGS, Some(child)).after(u32::MAX),
        size: u32::MAX,
    }
}

fn welcome(entries: usize, hint: usize) -> Welcome {
    let entries = (0..entries).map(|index| (u8::try_from(index).unwrap(), index));
    let roster: Roster = entries
        .map(|(slot, index)| (slot, entry(u32::try_from(index).unwrap(), hint)))
        .collect();
    let cluster = ClusterRef { id: 1, epoch: 1 };
    let view = View {
        cluster,
        level: 2,
        agent: entry(0, hint).contact,
        deputies: Few(vec![0, 1, 2]),
        roster,
    };
    let ancestor = view.ancestor();
    let at = |level| Ancestor {
        level,
        ..ancestor.clone()
    };
    Welcome {
        view,
        slot: 0,
        path: Few((3..=LEVELS_MAX).map(at).collect()),
    }
}

pub(super) fn heartbeat() -> Heartbeat {
    Heartbeat {
        tag: u16::MAX,
        slot: 63,
        seq: 100_000,
        size: 1,
        flags: MemberFlags::of(true),
        place: OptionalPosition::default(),
        child: None,
        keys: u16::MAX,
        echo: Echo {
            number: 100_000,
            dwell: Duration::from_secs(5),
        },
        pushed: 1_000,
        urgent: false,
        lacks_snapshot: false,
        report: None,
    }
}

#[test]
fn heartbeat_is_small() {
    let bytes = encode(&Message::Heartbeat(heartbeat()));
    assert!(bytes.len() <= 20, "{} bytes", bytes.len());
}

#[test]
fn heartbeat_round_trips() {
    let cluster = Heartbeat {
        size: 70_000,
        child: Some(ClusterRef { id: 7, epoch: 3 }),
        ..heartbeat()
    };
    let moved = Heartbeat {
        place: OptionalPosition::at(opus_model::Position([-3, 70_000, 5], 900, 40)),
        urgent: true,
        ..cluster.clone()
    };
    let report = ValueReport {
        number: heartbeat().seq,
        seq: 2,
        ..ValueReport::default()
    };
    let reported = Heartbeat {
        report: Some(report),
        ..heartbeat()
    };
    for heartbeat in [heartbeat(), cluster, moved, reported] {
        let message = Message::Heartbeat(heartbeat);
        assert_eq!(decode_wire::<Message>(&encode(&message)).unwrap(), message);
    }
}

#[test]
fn the_largest_rosters_fit() {
    let up = welcome(SLOTS_MAX, Hint::BYTES_MAX);
    let mut view = up.view.clone();
    view.level -= 1;
    let slots: Vec<u8> = view.roster.iter().map(|(slot, _)| slot).collect();
    for slot in slots {
        view.roster.get_mut(slot).unwrap().status = EntryStatus::of(FLAGS, None).after(u32::MAX);
    }
    let transfer = RoleTransfer {
        old: view.cluster,
        far: Few(vec![view.agent.clone(); TRANSFER_CONTACTS_MAX]),
        view,
        up: Some(up.clone()),
        silences: Few(Vec::new()),
        adjustments: Few(Vec::new()),
        missing: u32::MAX,
        double: u32::MAX,
        barred: Few(vec![NodeId([7; 32]); BARRED_MAX]),
    };
    for largest in [
        Message::Welcome(up),
        Message::RoleTransfer(Box::new(transfer)),
    ] {
        let bytes = encode(&largest);
        let (len, upper) = (bytes.len(), Message::LIMITS.bytes);
        assert!(len <= upper, "{len} bytes");
        assert_eq!(decode_wire::<Message>(&bytes), Ok(largest));
    }
}

#[test]
fn rejects_level_out_of_range() {
    for level in [0, LEVELS_MAX + 1, u8::MAX] {
        let mut valid = welcome(2, 0);
        valid.view.level = level;
        let bytes = encode(&Message::Welcome(valid));
        assert!(decode_wire::<Message>(&bytes).is_err(), "level {level}");
    }
}

#[test]
fn rejects_path_with_overflowing_levels() {
    let mut path = welcome(1, 0).path;
    let first = path.0[0].clone();
    path.0 = vec![first; 2];
    for ancestor in &mut path.0 {
        ancestor.level = u8::MAX;
    }
    let bytes = encode(&Message::Path((7, path)));
    assert!(decode_wire::<Message>(&bytes).is_err());
}

#[test]
fn rejects_inconsistent_messages() {
    type Change = fn(&mut Welcome);
    let changes: [(&str, Change); 4] = [
        ("an empty slot", |it| it.slot = 9),
        ("a node above level 1", |it| {
            it.view.roster.get_mut(1).unwrap().status =
                EntryStatus::of(FLAGS, None).after(u32::MAX);
        }),
        ("a path that skips a level", |it| {
            it.path.0.remove(0);
        }),
        ("a descending path", |it| it.path.0.reverse()),
    ];
    for (what, change) in changes {
        let mut forged = welcome(2, 0);
        change(&mut forged);
        let bytes = encode(&Message::Welcome(forged.clone()));
        assert!(decode_wire::<Message>(&bytes).is_err(), "{what}");
        let transfer = RoleTransfer {
            old: forged.view.cluster,
            view: View {
                level: 1,
                roster: Roster::default(),
                ..forged.view.clone()
            },
            up: Some(forged),
            far: Few(Vec::new()),
            silences: Few(Vec::new()),
            adjustments: Few(Vec::new()),
            missing: 0,
            double: 0,
            barred: Few(Vec::new()),
        };
        let bytes = encode(&Message::RoleTransfer(Box::new(transfer)));
        assert!(
            decode_wire::<Message>(&bytes).is_err(),
            "a role transfer with {what}"
        );
    }
    let takeover = Takeover {
        old: ClusterRef { id: 1, epoch: 1 },
        cluster: ClusterRef { id: 1, epoch: 2 },
        agent: entry(1, 0).contact,
        slot: u8::MAX,
    };
    let bytes = encode(&Message::Takeover(takeover));
    assert!(decode_wire::<Message>(&bytes).is_err());
}

#[test]
fn rejects_slots_out_of_order_or_range() {
    let bytes = pack::to_bytes(&Few::<_, 4>(vec![(3_u8, entry(1, 0)), (2, entry(2, 0))]));
    assert!(pack::from_bytes::<Roster>(&bytes).is_err());
    let bytes = pack::to_bytes(&Few::<_, 4>(vec![(64_u8, entry(1, 0))]));
    assert!(pack::from_bytes::<Roster>(&bytes).is_err());
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(
        kind in 0_u8..48,
        body in proptest::collection::vec(any::<u8>(), 0..300),
    ) {
        let mut bytes = vec![kind];
        bytes.extend(body);
        let wrapped = encode(&serde_bytes::Bytes::new(&bytes));
        if let Ok(message) = decode_wire::<Message>(&wrapped) {
            let again = decode_wire::<Message>(&encode(&message));
            prop_assert_eq!(again, Ok(message));
        }
    }

    #[test]
    fn corrupt_roster_never_panics(
        at in any::<prop::sample::Index>(),
        flip in 1_u8..=255,
    ) {
        let mut bytes = pack::to_bytes(&welcome(20, 8));
        let at = at.index(bytes.len());
        bytes[at] ^= flip;
        if let Ok(read) = pack::from_bytes::<Welcome>(&bytes) {
            prop_assert!(read.view.roster.len() <= SLOTS_MAX);
        }
    }
}
