//! Tests of `[delivery]`, `[access]` and other spellings.

use super::*;

fn spec(kind: &str, rest: &str) -> Spec {
    let text = format!("name = \"a\"\nkind = \"{kind}\"\nversion = 1\n{rest}");
    Spec::from_toml(&text).unwrap()
}

const COMPLETE: &str = "sla.reliability = 1\n";

#[test]
fn pasted_characters_are_named_with_their_line() {
    for (line, remedy) in [
        ("kind = “multicast”", "curly quotes such as “"),
        ("version\u{a0}= 1", "space U+00A0"),
        ("version\u{200b} = 1", "invisible character U+200B"),
    ] {
        let text = format!("\u{feff}name = \"a\" # “a”\r\n{line}\r\n");
        let error = Spec::from_toml(&text).unwrap_err().to_string();
        assert!(
            error.contains("line 2") && error.contains(remedy),
            "{error}"
        );
    }
}

#[test]
fn tables_survive_signing() {
    let tables = "[delivery]\nbehind = \"skip\"\npatience_ms = 5\nstall_ms = 8\nkeep_kib = 6\n\
                  keep_s = 7\nsender_copies = 2\nsigned = true\n\
                  [access]\nsend = \"owner\"\nreceive = \"owner\"\nserial = 9";
    let signed = SignedApp::sign(&spec("multicast", tables), "main", &SECRET).unwrap();
    let spec = signed.verify("main").unwrap().spec;
    let delivery = Delivery {
        behind: Behind::Skip,
        patience_ms: 5,
        stall_ms: Some(8),
        keep_kib: 6,
        keep_s: 7,
        sender_copies: Some(2),
        signed: true,
    };
    assert_eq!(spec.delivery, Some(delivery));
    let required = PermitRole::ALL.map(|role| spec.requires(role));
    assert_eq!((required, spec.serial()), ([true, false, true], 9));
}

#[test]
fn only_complete_applications_keep_frames_by_default() {
    let kept = |sla| {
        let delivery = spec("multicast", &format!("{sla}[delivery]")).delivery;
        delivery.unwrap().keep_bytes()
    };
    assert_eq!((kept(COMPLETE), kept("")), (8 << 20, 0));
}

#[test]
fn stalled_receiver_gets_a_minute_unless_the_table_differs() {
    for (table, stall_ms, patience_ms) in [
        ("", 60_000, 2_000),
        ("[delivery]\nkeep_s = 5", 60_000, 2_000),
        ("[delivery]\npatience_ms = 2000", 2_000, 2_000),
        ("[delivery]\nbehind = \"skip\"", 2_000, 2_000),
        ("[delivery]\nstall_ms = \"9 s\"", 9_000, 2_000),
    ] {
        let mut new = spec("multicast", &format!("{COMPLETE}\n{table}"));
        new.add_default_delivery();
        let signed = SignedApp::sign(&new, "main", &SECRET).unwrap();

        let delivery = signed.verify("main").unwrap().spec.delivery.unwrap();
        let waits = [delivery.stall(), delivery.patience()].map(|wait| wait.as_millis());
        assert_eq!(waits, [stall_ms, patience_ms], "{table}");
    }
}

#[test]
fn reliable_group_needs_the_delivery_table() {
    let mut group = spec("multi-sender", COMPLETE);
    assert!(!group.has_many_senders());
    group.add_default_delivery();
    assert!(group.has_many_senders() && group.is_reliable_group());
    let mut timed = spec("multi-sender", "");
    timed.add_default_delivery();
    assert!(timed.delivery.is_none() && !timed.is_reliable_group());
}

#[test]
fn error_names_invalid_key_of_a_table() {
    for (table, expected) in [
        ("delivery.behind = \"drop\"", "delivery.behind must be wait"),
        ("delivery.patience_ms = 0", "delivery.patience_ms must be"),
        ("delivery.keep_kib = 9999999", "delivery.keep_kib must be"),
        ("access.send = \"m e\"", "access.send"),
        ("access.connect = \"owner\"", "access.connect needs"),
        ("access.revoked = [\"12D3KooW\"]", "must be a whole peer id"),
        ("access.sent = \"owner\"", "did you mean access.send?"),
    ] {
        let error = parse_error(&with("[sla]", &format!("{table}\n[sla]")));
        assert!(error.contains(expected), "{table}: {error}");
    }
}

#[test]
fn sender_copies_need_a_timed_tree_and_a_small_number() {
    for (kind, rest, expected) in [
        ("multicast", "delivery.sender_copies = 0", "from 1 to 12"),
        ("multicast", "delivery.sender_copies = 257", "from 1 to 12"),
        ("service", "delivery.sender_copies = 1", "needs kind"),
        ("unicast", "delivery.sender_copies = 1", "needs kind"),
        (
            "multi-sender",
            "delivery.sender_copies = 1\nsla.reliability = 1",
            "needs timed frames",
        ),
    ] {
        let error = parse_error(&format!(
            "name = \"a\"\nkind = \"{kind}\"\nversion = 1\n{rest}"
        ));
        assert!(error.starts_with("delivery.sender_copies"), "{error}");
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn signed_form_omits_unset_sender_copies() {
    let bytes = spec("multicast", "[delivery]").to_cbor().unwrap();
    assert!(!String::from_utf8_lossy(&bytes).contains("sender_copies"));
}

#[test]
fn components_must_not_need_a_permit() {
    let program = format!(
        "components = [{{ start = \"wasm\", digest = \"{:064}\" }}]",
        0
    );
    for (kind, rejected) in [
        ("service", [false, true, false]),
        ("multi-sender", [true, false, true]),
        ("multicast", [false, false, true]),
    ] {
        for (role, rejected) in PermitRole::ALL.into_iter().zip(rejected) {
            let access = format!("access.{role} = \"owner\"");
            let checked = spec(kind, &format!("{program}\n{access}")).check_component_access();
            assert_eq!(checked.is_err(), rejected, "{kind} {role}");
            assert_eq!(spec(kind, &access).check_component_access(), Ok(()));
        }
    }
}

#[test]
fn next_version_must_keep_existing_tables() {
    let follows = |old: &str, next: &str| {
        let checked = spec("multicast", old).check_successor(&spec("multicast", next));
        checked.is_ok()
    };
    let complete = format!("{COMPLETE}[delivery]");
    assert!(!follows("[access]", ""));
    assert!(!follows(&complete, COMPLETE));
    assert!(!follows("delivery.keep_kib = 1", ""));
    assert!(!follows("access.send = \"owner\"", "[access]"));
    assert!(follows("access.send = \"owner\"", "access.send = \"any\""));
    assert!(follows("[access]", "retired = true"));
    assert!(follows(&complete, ""), "a timed version needs no defaults");
}

#[test]
fn accepts_spellings_with_one_meaning() {
    let other = r#"
        name = "ticker"
        Kind = " MULTICAST"
        version = "1"
        retired = "no"
        components = [{ start = "Relay" }]
        regions = [{ name = "eu", rate = "200" }]
        [SLA]
        curve = "PWL"
        points = [["0", 0], ["0,5", 80], [1, "100"]]
        latency-ms = 250.0
        reliability = "99.9 %"
        deadline_ms = "400ms"
        floor = "2"
        ceiling = { slots = "40", price = "1.5", budget = "9" }
        tier = "2"
        consistency = "None"
        knob = "1.5"
        drain_ms = "10 s"
    "#;
    let usual = Spec::from_toml(FULL).unwrap();
    assert_eq!(Spec::from_toml(&format!("\u{feff}{other}")), Ok(usual));
    assert_eq!(
        spec(
            "Multi_Sender",
            "delivery = { keep_kib = \"2 MiB\", keep_s = \"1min\" }"
        ),
        spec(
            "multi-sender",
            "delivery = { keep_kib = 2048, keep_s = 60 }"
        )
    );
    assert!(spec("service", "access.serve = \"OWNER\"").requires(PermitRole::Serve));
}

#[test]
fn rejects_spellings_with_several_meanings() {
    for line in [
        "drain_ms = \"1,000\"",
        "drain_ms = \"1.000\"",
        "drain_ms = 1.5",
        "drain_ms = \"5 m\"",
        "drain_ms = \"ms\"",
        "drain_ms = 1\nDrain_ms = 2",
    ] {
        let error = parse_error(&with("drain_ms = 10000", line));
        assert!(error.contains("drain_ms"), "{line}: {error}");
    }
}

#[test]
fn full_list_of_revoked_nodes_survives_signing() {
    let name = |index| PeerName(opus_core::NodeId::from_index(index)).to_string();
    let names: Vec<String> = (0..200).map(name).collect();
    assert!(names[0].starts_with("12D3KooW"));
    let table = format!("[access]\nserve = \"owner\"\nconnect = \"owner\"\nrevoked = {names:?}");
    let signed = SignedApp::sign(&spec("service", &table), "main", &SECRET).unwrap();
    let mut spec = signed.verify("main").unwrap().spec;
    assert!(spec.is_private() && spec.revoked.len() == REVOKED_MAX);
    spec.revoked.insert(opus_core::NodeId::from_index(200));
    assert!(spec.check().is_err());
}
