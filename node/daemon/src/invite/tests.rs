//! Codes, proposals and the choice of addresses.

use libp2p::PeerId;
use opus_config::{Config, Sources, identity::Identity, keys};
use proptest::prelude::*;

use super::*;

fn peer(seed: u8) -> PeerId {
    Identity::from_secret([seed; 32]).peer()
}

fn at(seed: u8, locations: &[&str]) -> Vec<Multiaddr> {
    let full = |location| format!("{location}/p2p/{}", peer(seed)).parse().unwrap();
    locations.iter().map(full).collect()
}

fn small() -> Invite {
    Invite {
        network: "main".to_owned(),
        addresses: at(1, &["/ip4/11.0.0.1/tcp/4801"]),
        authority: None,
        access: Access::Open,
        network_key: None,
        ticket: None,
        proposals: Vec::new(),
    }
}

fn with_proposals(texts: &[&str]) -> Invite {
    let proposals = texts.iter().map(|text| text.parse().unwrap()).collect();
    Invite {
        proposals,
        ..small()
    }
}

#[test]
fn codes_round_trip_within_100_to_200_characters() {
    let mut three = small();
    three.network = "conference".to_owned();
    three
        .addresses
        .extend(at(1, &["/ip4/11.0.0.1/udp/4801/quic-v1"]));
    three
        .addresses
        .extend(at(2, &["/dns4/example.org/tcp/4801"]));
    let secret = Invite {
        authority: Some([3; 32]),
        access: Access::Key([4; 32]),
        ..small()
    };
    let proposals = with_proposals(&[
        "site=Hörsaal 1",
        "carry=all",
        "apps.run=relay",
        "limits.up=200Mbit/s",
        "limits.down=none",
        "limits.month=20TB",
        "limits.connections=500",
    ]);
    let named_secret = Invite {
        network: "conference".to_owned(),
        addresses: at(1, &["/ip4/11.0.0.1/udp/5000/quic-v1"]),
        ..secret.clone()
    };
    let limits = ["limits.up=200Mbit/s", "limits.month=500GiB", "site=hall"];
    let proposing_secret = Invite {
        proposals: with_proposals(&limits).proposals,
        ..secret.clone()
    };
    let unusual = Invite {
        addresses: at(1, &["/ip6/2a00::1/udp/4801/quic-v1", "/ip6/2a00::1/tcp/1"]),
        ..with_proposals(&["site=fifteen letters", "limits.disk=123456789"])
    };
    for invite in [
        small(),
        three,
        secret,
        proposals,
        named_secret,
        proposing_secret,
        unusual,
    ] {
        let code = invite.to_code().unwrap();
        assert!((100..=200).contains(&code.len()), "{code}");
        assert_eq!(code.parse(), Ok(invite));
    }
}

#[test]
fn long_code_keeps_its_best_address() {
    let mut invite = Invite {
        access: Access::Key([4; 32]),
        ..small()
    };
    invite
        .addresses
        .extend(at(2, &["/ip6/2a00::1/tcp/1", "/ip6/2a00::2/tcp/1"]));
    let read: Invite = invite.to_code().unwrap().parse().unwrap();
    assert_eq!(read.addresses, small().addresses);
}

#[test]
fn pasted_code_is_read() {
    let code = small().to_code().unwrap();
    let (head, tail) = code.split_at(70);
    for pasted in [
        format!(" {code}\r\n"),
        format!("> {head}\n> {tail}"),
        format!("“{head}\u{200b}{tail}”."),
        format!("Run:\n> > `opus-node join {head}\n> > {tail} --yes` today"),
        code.to_uppercase(),
    ] {
        assert_eq!(pasted.parse(), Ok(small()), "{pasted}");
    }
}

#[test]
fn every_truncation_and_typo_is_rejected() {
    let code = with_proposals(&["limits.up=200Mbit/s"]).to_code().unwrap();
    for at in 0..code.len() {
        assert!(code[..at].parse::<Invite>().is_err(), "{at}");
        for letter in ["", "a", "7", "0", "é"] {
            let typo = format!("{}{letter}{}", &code[..at], &code[at + 1..]);
            assert!(typo == code || typo.parse::<Invite>().is_err(), "{typo}");
        }
    }
}

#[test]
fn programs_owners_and_paths_cannot_be_proposed() {
    for text in [
        "apps.run=approved",
        "apps.wasm=any",
        "data_dir=/x",
        "site=a\u{1b}[2J",
        "carry",
    ] {
        assert!(text.parse::<Proposal>().is_err(), "{text}");
    }
    assert_eq!(Proposal::decode(2, b"approved"), None);
    assert_eq!(Proposal::decode(200, b""), None);
}

#[test]
fn proposals_are_compared_with_the_defaults() {
    let flags = [(keys::DATA_DIR.key, "/nowhere".into())].into();
    let (_, home) = Config::load(&Sources {
        flags,
        ..Sources::default()
    })
    .unwrap();
    for (text, lends_more) in [
        ("limits.up=11Mbit/s", true),
        ("limits.up=10Mbit/s", false),
        ("limits.month=none", true),
        ("limits.connections=2049", true),
        ("limits.disk=1MB", false),
        ("carry=all", false),
        ("apps.run=relay", false),
        ("site=lab", false),
    ] {
        let proposal: Proposal = text.parse().unwrap();
        assert_eq!(proposal.lends_more_than(&home), lends_more, "{text}");
    }
}

#[test]
fn limits_below_the_needs_of_a_member_are_recognized() {
    for (text, need) in [
        ("limits.memory=1MB", Some("64 MB")),
        ("limits.month=10kB", Some("100 MB")),
        ("limits.apps=1", Some("8")),
        ("limits.up=8kbit/s", Some("64 kbit/s")),
        ("limits.memory=64MB", None),
        ("limits.month=none", None),
        ("carry=nothing", None),
    ] {
        assert_eq!(
            text.parse::<Proposal>().unwrap().unmet_need(),
            need,
            "{text}"
        );
    }
}

#[test]
fn stored_invitation_is_a_valid_configuration() {
    let dir = tempfile::tempdir().unwrap();
    let invite = Invite {
        authority: Some([3; 32]),
        access: Access::Key([4; 32]),
        ..with_proposals(&["site=a\" # \\", "limits.up=none"])
    };
    let stored = invite.store(dir.path()).unwrap();
    let sources = Sources {
        file: Some(stored.config),
        flags: [(keys::DATA_DIR.key, "/nowhere".into())].into(),
        strict: true,
        ..Sources::default()
    };
    let (config, _) = Config::load(&sources).unwrap();
    assert_eq!(config.site.as_deref(), Some("a\" # \\"));
    assert_eq!(config.net.bootstrap, invite.addresses);
    assert_eq!(config.market.authority, invite.authority);
    assert_eq!(config.limits.up_bits_per_s, None);
    assert_eq!(
        Access::from_key_file(&config.net.psk_file.unwrap()).unwrap(),
        invite.access
    );
}

#[test]
fn publicly_dialable_addresses_come_first() {
    let local = at(
        1,
        &[
            "/ip4/127.0.0.1/tcp/1",
            "/ip6/fe80::1/tcp/1",
            "/ip4/172.17.0.1/tcp/1",
        ],
    );
    let lan = at(1, &["/ip4/192.168.1.5/tcp/1"]);
    let public = at(1, &["/ip4/11.0.0.1/udp/1/quic-v1", "/ip4/11.0.0.1/tcp/1"]);
    let bootstrap = at(2, &["/ip4/12.0.0.1/tcp/1"]);
    let at_home = [&local[..], &lan].concat();
    let server = [&public[..], &at_home].concat();
    assert_eq!(
        addresses::choose(&server, &bootstrap, "yes"),
        [&public[1..], &public[..1], &bootstrap].concat()
    );
    assert_eq!(
        addresses::choose(&at_home, &bootstrap, "relayed"),
        [&bootstrap[..], &lan, &local[2..]].concat()
    );
    assert_eq!(addresses::choose(&local[..1], &[], "unknown"), local[..1]);
}

proptest! {
    /// The author of a code can compute its checksum.
    #[test]
    fn altered_content_is_rejected_or_reencodes(at in 0..55_usize, byte: u8) {
        let code = with_proposals(&["limits.up=1Gbit/s"]).to_code().unwrap();
        let mut content = BASE32_NOPAD.decode(code[5..].to_uppercase().as_bytes()).unwrap();
        content.truncate(55);
        content[at] = byte;
        if let Ok(invite) = code::seal(content).parse::<Invite>() {
            prop_assert_eq!(invite.to_code().unwrap().parse(), Ok(invite));
        }
    }
}

#[test]
fn backup_never_replaces_a_newer_invitation() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(JOINED_FILE);
    let store = |text| {
        fs::write(&file, text).unwrap();
        Backup::of(dir.path())
    };

    let (first, second, third) = (store("first"), store("second"), store("third"));
    first.restore(dir.path(), &second).unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "third");

    second.restore(dir.path(), &third).unwrap();
    assert_eq!(fs::read_to_string(&file).unwrap(), "second");
}
