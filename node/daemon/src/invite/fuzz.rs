//! The fuzz target for invitation codes.

use super::{Invite, code};

/// Reads the input as a code, and as the content of a code, whose author can compute the checksum.
pub(crate) fn code(bytes: &[u8]) -> bool {
    let typed = String::from_utf8_lossy(bytes).parse::<Invite>();
    let Ok(invite) = typed.or_else(|_| code::seal(bytes.to_vec()).parse()) else {
        return false;
    };
    let code = invite
        .to_code()
        .expect("a code's addresses fit into a code");
    let again: Invite = code.parse().expect("a written code is valid");
    // Writing drops the last addresses of a long code.
    let addresses = invite.addresses[..again.addresses.len()].to_vec();
    assert_eq!(
        again,
        Invite {
            addresses,
            ..invite
        }
    );
    true
}
