//! The fuzz target for the roster's statements. It signs them itself, which a fuzzer cannot.

use opus_apps::owner_of;
use opus_core::{NodeId, codec};

use crate::{Admission, NetworkKey, Statement, statement::Claim};

const KEY: [u8; 32] = [0; 32];
const INVITER: [u8; 32] = [1; 32];
const MEMBER: [u8; 32] = [2; 32];
const GUEST: [u8; 32] = [3; 32];
const NOW_S: u64 = 100;

/// Reads the input as claims, each after a byte for its signer, its node and its length. Only the
/// network's key makes groups or retires, a guest holds no name, and a restart changes nothing.
pub fn statements(mut bytes: &[u8]) -> bool {
    let key = NetworkKey::new("main", KEY);
    let mut admission = inviter(&key);
    let secret = |byte: u8| [KEY, INVITER, MEMBER, GUEST][usize::from(byte % 4)];
    let (mut is_accepted, mut has_key_signed) = (false, false);

    while let Some((&[signer, node, length], rest)) = bytes.split_first_chunk() {
        let (encoded, rest) = rest.split_at(rest.len().min(length.into()));
        bytes = rest;
        let Ok(claim) = codec::decode::<Claim>(encoded, Statement::LIMITS) else {
            continue;
        };
        let signed = Statement::sign(key.network(), &secret(signer), id(secret(node)), claim);
        if let Ok(statement) = Statement::decode(&signed.encode()) {
            is_accepted |= admission.accept(NOW_S, statement, None).is_ok();
            has_key_signed |= secret(signer) == KEY;
        }
    }

    let view = admission.view();
    assert!(has_key_signed || (view.groups.is_empty() && view.retired.is_empty()));
    assert!(has_key_signed || view.expelled.is_empty());
    let mut claimants = view.names.values().filter_map(|name| name.claimant);
    assert!(claimants.all(|node| !view.guests.contains(&node)));

    let mut restarted = inviter(&key);
    let restored = restarted.restore_roster(&admission.encode_roster());
    assert_eq!((restored, restarted.view()), (Ok(()), view));
    is_accepted
}

fn id(secret: [u8; 32]) -> NodeId {
    NodeId(owner_of(&secret))
}

/// An inviter that has admitted a member and a guest.
fn inviter(key: &NetworkKey) -> Admission {
    let mut admission = Admission::new(key.network().clone(), INVITER, None);
    admission.learn(&key.first_charter());
    let permit = key.permit(id(INVITER));
    admission.appoint(0, permit).expect("the permit is valid");

    for (secret, name) in [(MEMBER, "laptop"), (GUEST, "visitor")] {
        let claim = Claim::Invited {
            inviter: id(INVITER),
            name: Some(name.to_owned()),
            code: Some("0123456789ab".to_owned()),
            at_s: 1,
            is_guest: secret == GUEST,
        };
        let statement = Statement::sign(key.network(), &INVITER, id(secret), claim);
        let accepted = admission.accept(NOW_S, statement, None);
        accepted.expect("an inviter has signed it");
    }
    admission
}
