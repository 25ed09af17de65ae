//! Tests of the books against a reference model, and of tampered chains.

use opus_core::{
    OverlayId,
    pack::{from_bytes, to_bytes},
};
use proptest::prelude::*;

use super::*;
use crate::{Bidder, Cell, Money, Region, Slots};

const NET: &str = "main";

fn signer(seed: u8) -> Signer {
    Signer::new(&[seed; 32], NET)
}

fn bidder(app: u64, cell: u64) -> Bidder {
    Bidder {
        region: Region {
            cell: Cell(cell),
            part: 0,
        },
        app: OverlayId(app),
    }
}

/// Two slots for a whole epoch at 0.25 per second: 5 credits.
fn used(lease: u64, epoch: u64) -> LeaseUsage {
    LeaseUsage {
        lease,
        bidder: bidder(1, 7),
        epoch,
        ended: false,
        slots: Slots(2),
        slot_ms: 20_000,
        price: Money(250_000),
        promised: 900,
        served: 1_000,
        in_time: 900,
        bytes: 64,
    }
}

/// A sealed chain of `epochs` epochs, and its books.
fn chain(epochs: u64) -> (Vec<Record>, Books) {
    let (node, agent) = (signer(1), signer(2));
    let mut books = Books::new(node.node());
    let mut records = vec![books.carry(&node)];
    for epoch in 1..=epochs {
        let (new, refused) = books.charge(&[used(1, epoch), used(2, epoch)], &node);
        assert!(refused.is_empty(), "{refused:?}");
        records.extend(new);
        let seal = agent.seal(&node.node(), epoch, books.head());
        records.push(books.sealed(seal, &node).unwrap());
    }
    (records, books)
}

#[test]
fn charge_is_price_times_time_rounded_down() {
    assert_eq!(charge(Money(250_000), 20_000), Some(Money(5_000_000)));
    assert_eq!(charge(Money(1), 999), Some(Money(0)));
    assert_eq!(charge(Money(1), 2_999), Some(Money(2)));
    assert_eq!(charge(Money(-1), 1_000), None);
    assert_eq!(charge(Money::NEVER, 1), None);
    assert_eq!(charge(Money::MOST, 1_001), None);
}

#[test]
fn refunds_shortfall_from_ten_points_below_promise() {
    let refunded = |promised, in_time| {
        let used = LeaseUsage {
            promised,
            in_time,
            ..used(1, 1)
        };
        refund(Money(9_000_000), &used)
    };
    assert_eq!(refunded(900, 801), Money::ZERO);
    // 90% were promised and 80% delivered, so a ninth is refunded.
    assert_eq!(refunded(900, 800), Money(1_000_000));
    assert_eq!(refunded(900, 0), Money(9_000_000));
    assert_eq!(refunded(0, 0), Money::ZERO);
    let idle = LeaseUsage {
        served: 0,
        in_time: 0,
        ..used(1, 1)
    };
    assert_eq!(refund(Money(9_000_000), &idle), Money::ZERO);
}

#[test]
fn rejects_invalid_usage_and_charges_the_rest() {
    let node = signer(1);
    let mut books = Books::new(node.node());
    let long = LeaseUsage {
        slot_ms: 20_001,
        ..used(3, 1)
    };
    let many = LeaseUsage {
        in_time: 1_001,
        ..used(4, 1)
    };
    let free = LeaseUsage {
        price: Money(-1),
        ..used(5, 1)
    };
    let last = LeaseUsage {
        ended: true,
        ..used(1, 2)
    };
    let all = [used(1, 1), used(1, 1), long, many, free, last, used(1, 3)];
    let (records, refused) = books.charge(&all, &node);
    let why: Vec<String> = refused.iter().map(|(_, error)| error.to_string()).collect();
    assert_eq!(
        why,
        [
            "lease 1: already charged for epoch 1 or later",
            "lease 3: slot time of 20001 ms exceeds the maximum of 20000 ms",
            "lease 4: invalid request counts",
            "lease 5: invalid price",
            "lease 1 has ended",
        ]
    );
    assert_eq!(records.len(), 1);
    assert_eq!(books.earned().charged, 10_000_000);
}

#[test]
fn seal_closes_epoch_and_matches_only_one_head() {
    let (node, agent) = (signer(1), signer(2));
    let (_, mut books) = chain(5);
    let (records, refused) = books.charge(&[used(3, 5)], &node);
    assert!(records.is_empty());
    assert_eq!(refused[0].1, LedgerError::Sealed(5));
    let old = books.head();
    books.charge(&[used(3, 6)], &node);
    let seals = [
        (agent.seal(&node.node(), 6, old), LedgerError::Link),
        (
            agent.seal(&node.node(), 5, books.head()),
            LedgerError::Sealed(5),
        ),
        (
            agent.seal(&node.node(), 7, books.head()),
            LedgerError::Ahead(7),
        ),
        (
            agent.seal(&agent.node(), 6, books.head()),
            LedgerError::Signature,
        ),
        (
            Signer::new(&[2; 32], "other").seal(&node.node(), 6, books.head()),
            LedgerError::Signature,
        ),
    ];
    for (seal, error) in seals {
        let before = books.clone();
        assert_eq!(books.sealed(seal, &node), Err(error));
        assert_eq!(books, before);
    }
}

#[test]
fn audit_detects_any_changed_byte() {
    let (records, books) = chain(2);
    let node = signer(1).node();
    assert_eq!(Books::audit(&records, &node, NET), Ok(books.clone()));
    assert_eq!(books.earned().paid(), 20_000_000);
    for number in 0..records.len() {
        let whole = to_bytes(&records[number]);
        for at in 0..whole.len() {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            let Ok(record) = from_bytes::<Record>(&bytes) else {
                continue;
            };
            let mut forged = records.clone();
            forged[number] = record;
            let found = Books::audit(&forged, &node, NET).unwrap_err();
            // The first record contains its own index, which may be the corrupted byte.
            let record = found.map(|broken| broken.record).filter(|_| number > 0);
            assert_eq!(record.unwrap_or(0), number as u64, "byte {at}: {found:?}");
        }
    }
}

#[test]
fn audit_locates_missing_duplicated_or_swapped_records() {
    let (records, _) = chain(5);
    let node = signer(1).node();
    let link = |record| {
        Err(Some(InvalidRecord {
            record,
            error: LedgerError::Link,
        }))
    };
    let mut fewer = records.clone();
    fewer.remove(3);
    assert_eq!(Books::audit(&fewer, &node, NET), link(3));
    let mut more = records.clone();
    more.insert(4, records[3].clone());
    assert_eq!(Books::audit(&more, &node, NET), link(4));
    let mut other = records.clone();
    other.swap(5, 6);
    assert_eq!(Books::audit(&other, &node, NET), link(5));
    let foreign = Books::audit(&records, &signer(3).node(), NET);
    assert_eq!(foreign.unwrap_err().unwrap().error, LedgerError::Signature);
    assert!(Books::audit(&records, &node, "other").is_err());
    assert_eq!(Books::audit(&records[1..], &node, NET), Err(None));
}

#[test]
fn audit_detects_signed_wrong_amounts() {
    let node = signer(1);
    let mut books = Books::new(node.node());
    let opened = books.carry(&node);
    let mut entry = LedgerEntry::new(used(1, 1)).unwrap();
    entry.charge = entry.charge + Money(1);
    let body = RecordBody::Used(opus_core::pack::Few(vec![entry]));
    let greedy = node.record(books.head().hash, body);
    let found = Books::audit([&opened, &greedy], &node.node(), NET).unwrap_err();
    let text = found.unwrap().to_string();
    assert_eq!(
        text,
        "record 1: lease 1: charged 5.000001, but price and time give 5.000000"
    );
}

/// Books at their size limits, with the largest numbers that do not overflow.
fn full(node: &Signer) -> Books {
    let mut books = Books::new(node.node());
    let far = u64::MAX - 100_000;
    let used = |n: u64| LeaseUsage {
        lease: far + n,
        bidder: bidder(far + n / 3, far + n),
        epoch: far + n,
        ended: n < 2_000,
        ..used(0, 0)
    };
    let all: Vec<LeaseUsage> = (0..8_000).map(used).collect();
    let (_, refused) = books.charge(&all, node);
    assert!(refused.is_empty());
    books
}

#[test]
#[ignore = "slow"]
fn full_books_keep_the_exact_sum_and_fit_a_record() {
    let node = signer(1);
    let mut books = full(&node);
    assert_eq!(books.accounts().count(), ACCOUNTS_MAX);
    assert_eq!(books.earned().charged, 8_000 * 5_000_000);
    assert_eq!(books.balance(), Ok(()));
    let record = books.carry(&node);
    let bytes = to_bytes(&record);
    assert!(bytes.len() <= RECORD_BYTES_MAX, "{}", bytes.len());
    let read: Record = from_bytes(&bytes).unwrap();
    assert_eq!(Books::open(&read), Some(books));
}

#[test]
fn books_that_do_not_balance_are_not_opened() {
    let node = signer(1);
    let (_, books) = chain(5);
    let mut more = to_bytes(&books);
    // The income follows the node ID, the head and the first open epoch.
    let earned = 32 + to_bytes(&books.head()).len() + 1;
    more[earned] += 1;
    let mut more: Books = from_bytes(&more).unwrap();
    assert_eq!(more.earned().charged, books.earned().charged + 1);
    assert_eq!(more.balance(), Err(LedgerError::Carried));
    assert_eq!(Books::open(&more.carry(&node)), None);
}

/// Reference model: the entries that the rules accept.
fn expected(all: &[LeaseUsage]) -> Vec<LeaseUsage> {
    let mut taken: Vec<LeaseUsage> = Vec::new();
    for used in all {
        let of_lease = || taken.iter().filter(|before| before.lease == used.lease);
        let fits = of_lease().all(|before| !before.ended && before.epoch < used.epoch);
        if fits && used.slot_ms <= u64::from(used.slots.0) * 10_000 {
            taken.push(*used);
        }
    }
    taken
}

prop_compose! {
    fn any_used()(
        lease in 0_u64..6, epoch in 0_u64..9, app in 0_u64..3, cell in 0_u64..3,
        ended in prop::bool::weighted(0.2), slots in 0_u32..4, slot_ms in 0_u64..35_000,
        price in 0_i64..3_000_000, promised in 0_u32..=1_000, in_time in 0_u64..=50,
    ) -> LeaseUsage {
        LeaseUsage {
            lease, bidder: bidder(app, cell), epoch, ended, slots: Slots(slots), slot_ms,
            price: Money(price), promised, served: 50, in_time, bytes: 3,
        }
    }
}

proptest! {
    #[test]
    fn books_match_the_reference_model(
        all in prop::collection::vec(any_used(), 0..60), batch in 1_usize..20,
    ) {
        let node = signer(1);
        let mut books = Books::new(node.node());
        let mut records = vec![books.carry(&node)];
        for some in all.chunks(batch) {
            records.extend(books.charge(some, &node).0);
            records.push(books.carry(&node));
        }
        let taken = expected(&all);
        prop_assert_eq!(books.balance(), Ok(()));
        for (account, sums) in books.accounts() {
            let of = taken.iter().filter(|used| Account::Bidder(used.bidder) == *account);
            let (mut charged, mut slot_ms, mut bytes) = (0, 0, 0);
            for used in of {
                let price = u128::from(used.price.0.unsigned_abs());
                charged += price * u128::from(used.slot_ms) / 1_000;
                slot_ms += used.slot_ms;
                bytes += used.bytes;
            }
            prop_assert_eq!(u128::from(sums.charged), charged);
            prop_assert_eq!((sums.slot_ms, sums.bytes), (slot_ms, bytes));
            prop_assert!(sums.refunded <= sums.charged);
        }
        let entries = taken.len() as u64;
        prop_assert_eq!(books.earned().served, 50 * entries);
        prop_assert_eq!(Books::audit(&records, &node.node(), NET), Ok(books));
    }

    #[test]
    fn splitting_time_saves_at_most_a_millionth(price in 0_i64..1 << 24, a: u32, b: u32) {
        let of = |ms: u64| charge(Money(price), ms).unwrap().0;
        let (whole, parts) = (of(u64::from(a) + u64::from(b)), of(a.into()) + of(b.into()));
        prop_assert!(parts <= whole && whole <= parts + 1);
    }

    #[test]
    fn arbitrary_bytes_never_panic(
        bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0_u8..4,
    ) {
        let mut bytes = bytes;
        if let Some(byte) = bytes.get_mut(32) {
            *byte = kind;
        }
        if let Ok(record) = from_bytes::<Record>(&bytes) {
            prop_assert!(record.verify(&signer(1).node(), NET).is_err());
        }
    }
}

#[test]
fn charging_resumes_after_large_clock_correction() {
    let node = signer(1);
    let (_, mut books) = chain(20);
    assert!(
        !books.set_back(21 - SET_BACK),
        "a correction of one minute is waited out"
    );
    assert!(!books.charge(&[used(1, 15)], &node).1.is_empty());
    let before = *books.earned();
    assert!(books.set_back(10));
    let mut records = vec![books.carry(&node)];
    let (charged, refused) = books.charge(&[used(1, 10)], &node);
    assert_eq!(refused, []);
    assert!(!books.charge(&[used(1, 10)], &node).1.is_empty(), "once");
    records.extend(charged);
    let audited = Books::audit(&records, &node.node(), NET).unwrap();
    assert_eq!(audited.earned().charged, before.charged + 5_000_000);
    assert_eq!(audited.earned().epoch, 10);
}
