//! Tests of permits and proofs.

use opus_core::NodeId;

use super::*;

const NODE_SECRET: [u8; 32] = [9; 32];

fn node() -> NodeId {
    NodeId(owner_of(&NODE_SECRET))
}

fn app(name: &str, serial: u64) -> App {
    let mut spec = Spec::new(name, AppKind::Multicast, 1).unwrap();
    spec.access = Some(Access {
        serial,
        ..Access::OWNER_ONLY
    });
    let signed = SignedApp::sign(&spec, "main", &SECRET).unwrap();
    signed.verify("main").unwrap()
}

/// A permit to send in "news", with serial 2, until second 1,000.
fn permit() -> Permit {
    let claim = PermitClaim {
        node: node(),
        role: PermitRole::Send,
        serial: 2,
        until_s: Some(1_000),
    };
    Permit::sign(claim, "news", "main", &SECRET)
}

#[test]
fn permit_is_bound_to_all_that_it_names() {
    use PermitError::{Expired, OtherApp, OtherNode, OtherRole, Revoked, Signature};
    use PermitRole::{Receive, Send, Serve};
    let (news, me, other) = (app("news", 2), node(), NodeId::from_index(1));
    let revoked = Revoked { permit: 2, spec: 3 };
    let mut listed = news.clone();
    listed.spec.revoked.insert(me);
    for (app, network, node, role, now_s, expected) in [
        (&news, "main", me, Send, 1_060, Ok(())),
        (&news, "main", me, Receive, 0, Ok(())),
        (&app("news", 1), "main", me, Send, 0, Ok(())),
        (&news, "main", me, Send, 1_061, Err(Expired)),
        (&news, "main", me, Serve, 0, Err(OtherRole(Send))),
        (&news, "main", other, Send, 0, Err(OtherNode)),
        (&news, "test", me, Send, 0, Err(Signature)),
        (&app("sport", 2), "main", me, Send, 0, Err(OtherApp)),
        (&app("news", 3), "main", me, Send, 0, Err(revoked)),
        (&listed, "main", me, Send, 0, Err(PermitError::NodeRevoked)),
    ] {
        assert_eq!(permit().verify(app, network, node, role, now_s), expected);
    }
}

#[test]
fn no_changed_permit_is_valid() {
    let (news, bytes) = (app("news", 2), permit().encode());
    assert_eq!(bytes.len(), Permit::BYTES);
    for index in 0..bytes.len() {
        let mut changed = bytes.clone();
        changed[index] ^= 2;
        let verified = Permit::decode(&changed)
            .and_then(|it| it.verify(&news, "main", it.claim().node, it.claim().role, 0));
        assert!(verified.is_err(), "byte {index}");
        assert_eq!(Permit::decode(&bytes[..index]), Err(PermitError::Malformed));
    }
}

#[test]
fn finds_pasted_permits_and_peer_ids_unless_damaged() {
    let peer = PeerName(permit().claim().node);
    for form in [
        "\u{feff}“{head}\u{ad}\u{200b}{tail}”.",
        "On 01-05, Ann wrote:\r\n> > ```text\r\n> > {head}=\r\n> &gt; {tail}\r\n> > ```",
        "run `opus-node x --y <{head}{tail}> 80`, or add {head}-\n{tail} be fed",
    ] {
        let paste = |it: &str| form.replace("{head}", &it[..2]).replace("{tail}", &it[2..]);
        let (text, id) = (permit().to_string().to_uppercase(), peer.to_string());
        assert_eq!(paste(&text).parse(), Ok(permit()), "{form}");
        let other = paste(&text) + " " + &text.replace('F', "E");
        assert_eq!(other.parse::<Permit>(), Err(PermitError::Several));
        let cut = paste(&text[..200]).parse::<Permit>();
        assert_eq!(cut, Err(PermitError::Malformed));
        assert_eq!(PeerName::from_input(&paste(&id)), Ok(peer));
        assert!(PeerName::from_input(&paste(&id[..50])).is_err());
    }
}

#[test]
fn only_the_permitted_node_can_prove_a_statement() {
    let proof = Proof::sign(permit(), b"here", &NODE_SECRET);
    assert!(proof.covers(b"here") && !proof.covers(b"there"));
    assert!(!Proof::sign(permit(), b"here", &SECRET).covers(b"here"));
}
