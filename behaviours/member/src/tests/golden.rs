//! The golden bytes of the admission, which may never change, and those of statements.

use opus_core::testing::Golden;

use super::*;
use crate::statement::Claim;

fn certificate() -> Certificate {
    Certificate::sign(key().permit(id(1)), id(2), false, &[1; 32])
}

/// A node of any wire must pass the admission, so not even a new number permits a change here. A
/// new optional field needs a sample in another file.
#[test]
fn admission_messages_may_never_change() {
    let hello = Hello {
        network: key().network().id(),
        version: 2,
        certificate: Some(certificate()),
        ticket: Some([3; 16].into()),
    };
    let reply = HelloReply {
        refusal: Some(Refusal::Expelled),
        certificate: Some(certificate()),
        charter: Some(key().charter(2, [id(3)].into()).unwrap().into()),
        expulsion: Some(key().expulsion(id(2)).encode().into()),
    };

    Golden::new("member")
        .value("Hello", &hello)
        .value("Hello", &node(2, None).1.hello(id(1)))
        .value("HelloReply", &reply)
        .value("HelloReply", &HelloReply::default())
        .variants(&[
            Refusal::OtherNetwork,
            Refusal::Stranger,
            Refusal::Expelled,
            Refusal::Expired,
            Refusal::UsedUp,
            Refusal::Cancelled,
            Refusal::Unknown,
            Refusal::Full,
        ])
        .check();

    // `OPUS_GOLDEN=write` rewrites the file, but not this hash of all that follows the number.
    let (_, samples) = include_str!("../../golden/member.txt")
        .split_once('\n')
        .unwrap();
    assert_eq!(
        &blake3::hash(samples.as_bytes()).to_hex()[..16],
        "2e432eccb7fe5e6a",
        "the messages of /opus/member/1 may never change"
    );
}

#[test]
fn claims_keep_their_golden_bytes() {
    let code = || "0123456789ab".to_owned();
    let description = SelfDescription {
        host: Some("host".to_owned()),
        version: "1.2.3".to_owned(),
        has_left: true,
    };

    Golden::new("claims")
        .variants(&[
            Claim::Inviter(key().permit(id(1))),
            Claim::Certificate(certificate()),
            Claim::Invited {
                inviter: id(1),
                name: Some("laptop".to_owned()),
                code: Some(code()),
                at_s: 1,
                is_guest: false,
            },
            Claim::CodeEnded(code()),
            Claim::Profile(description, 2),
            Claim::Seen(3),
            Claim::Login(login(1)),
            Claim::Renamed("attic".to_owned(), 4),
            Claim::Forgotten(5),
            Claim::Grouped {
                group: "staff".to_owned(),
                is_in: true,
                at_s: 6,
            },
            Claim::CodeGroup {
                code: code(),
                group: "staff".to_owned(),
                uses: 2,
            },
            Claim::Named {
                name: "db".to_owned(),
                owner: [7; 32].into(),
                at_s: 8,
            },
            Claim::Assigned {
                name: "db".to_owned(),
                owner: Some([9; 32].into()),
                at_s: 10,
            },
            Claim::Retired(11),
            Claim::Expelled,
        ])
        .check();
}
