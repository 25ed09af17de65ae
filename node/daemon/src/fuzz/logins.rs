//! The fuzz target for the records of logins.

use opus_core::{NodeId, codec};
use opus_member::{BelievedDoor, LoginBook, LoginRecord, Statement};

const ME: NodeId = NodeId([0; 32]);
const PEER: NodeId = NodeId([1; 32]);
const OUTSIDER: NodeId = NodeId([2; 32]);
const NOW_S: u64 = 100;

/// Reads the input as records, each after a byte for its signer and one for its length. An outsider
/// admits and ends no visitor, a gateway comes to rest, and a revocation ends all links of a name.
pub(super) fn records(mut bytes: &[u8]) -> bool {
    let mut records = Vec::new();
    while let Some((&[signer, length], rest)) = bytes.split_first_chunk() {
        let (encoded, rest) = rest.split_at(rest.len().min(length.into()));
        if let Ok(record) = codec::decode::<LoginRecord>(encoded, Statement::LIMITS) {
            records.push((NodeId([signer % 3; 32]), record));
        }
        bytes = rest;
    }
    let Some((_, first)) = records.first() else {
        return false;
    };

    let door = BelievedDoor {
        id: first.door(),
        signers: [ME, PEER].into(),
    };
    let believed = records
        .iter()
        .filter(|(node, _)| *node != OUTSIDER)
        .cloned();
    let expected = LoginBook::new(ME, believed).visitors(NOW_S, &door);
    let mut book = LoginBook::new(ME, records);
    assert_eq!(book.visitors(NOW_S, &door), expected);

    book.maintain(NOW_S, &door, None);
    for record in book.take_written() {
        let decoded = codec::decode(&codec::encode(&record), Statement::LIMITS);
        assert_eq!(decoded, Ok(record));
    }
    for (_, link) in expected {
        // Another spelling of the name may be revoked already.
        book.revoke(NOW_S, &door, &link.name).unwrap_or_default();
    }
    book.maintain(NOW_S, &door, None);
    assert_eq!(book.visitors(NOW_S, &door), []);

    book.take_written();
    book.maintain(NOW_S, &door, None);
    assert_eq!(book.take_written(), []);
    true
}
