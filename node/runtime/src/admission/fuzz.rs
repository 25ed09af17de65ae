//! The fuzz target for `/opus/member/1`.

use futures::FutureExt;
use opus_apps::owner_of;
use opus_core::NodeId;
use opus_member::{Admission, HelloReply, Membership, NetworkKey, Ticket};

use super::exchange::{read, read_hello};

/// Reads the input as a stranger's messages: to an inviter, and to a node that it has invited.
pub(crate) fn stranger(mut bytes: &[u8]) -> bool {
    let Some(Ok(hello)) = read_hello(&mut bytes).now_or_never() else {
        return false;
    };
    let Some(Ok(reply)) = read::<HelloReply>(&mut bytes).now_or_never() else {
        return false;
    };
    let key = NetworkKey::new("main", [0; 32]);
    let peer = NodeId::from_index(1);
    let mut host = Admission::new(key.network().clone(), [1; 32], None);
    host.learn(&key.first_charter());
    let permit = key.permit(NodeId(owner_of(&[1; 32])));
    host.appoint(0, permit).expect("the permit is valid");
    let ticket = Ticket {
        inviter: peer,
        secret: [0; 16],
    };
    let mut guest = Admission::new(key.network().clone(), [9; 32], Some(ticket));
    for node in [&mut host, &mut guest] {
        let sent = node.answer(0, peer, &hello);
        assert_eq!(sent.certificate, None);
        assert!(
            node.conclude(0, peer, &hello, &sent, reply.clone())
                .is_err()
        );
    }
    assert_eq!(host.membership(), Membership::Member);
    assert_ne!(guest.membership(), Membership::Member);
    true
}
