//! Tests of spec parsing, validation and signatures.

use std::time::Duration;

use opus_core::codec;
use opus_model::{Class, utility::Shape};
use proptest::prelude::*;

use super::*;

mod permits;
mod tables;

const FULL: &str = r#"
name = "ticker"
kind = "multicast"
version = 1
components = [{ start = "relay" }]
regions = [{ name = "eu", rate = 200 }]
[sla]
curve = "pwl"
points = [[0, 0], [0.5, 80], [1, 100]]
latency_ms = 250
reliability = 0.999
deadline_ms = 400
floor = 2
ceiling = { slots = 40, price = 1.5, budget = 9 }
tier = 2
consistency = "none"
knob = 1.5
drain_ms = 10000
"#;

const SECRET: [u8; 32] = [7; 32];

fn parse_error(text: &str) -> String {
    Spec::from_toml(text).unwrap_err().to_string()
}

/// Returns the full spec with one part replaced.
fn with(part: &str, replacement: &str) -> String {
    assert!(FULL.contains(part), "the full spec lacks {part}");
    FULL.replace(part, replacement)
}

#[test]
fn parses_every_field() {
    let spec = Spec::from_toml(FULL).unwrap();
    assert_eq!(
        (spec.name.as_str(), spec.kind, spec.version),
        ("ticker", AppKind::Multicast, 1)
    );
    assert_eq!(spec.regions[0].name, "eu");
    let sla = &spec.sla;
    assert_eq!(
        sla.curve.shape,
        Shape::Pwl(vec![(0.0, 0.0), (0.5, 80.0), (1.0, 100.0)])
    );
    assert_eq!(
        (sla.latency_ms, sla.deadline_ms, sla.drain_ms),
        (250, 400, 10_000)
    );
    assert_eq!(
        (sla.floor, sla.ceiling_slots, sla.ceiling_price),
        (2, Some(40), Some(1.5))
    );
    assert_eq!(sla.budget, Some(9.0));
    assert_eq!((sla.tier, sla.knob_milli), (2, Some(1_500)));
    assert_eq!(
        spec.class(),
        Class::Timed {
            deadline: Duration::from_millis(400)
        }
    );
}

#[test]
fn minimal_spec_uses_defaults() {
    let spec = Spec::from_toml("name = \"a\"\nkind = \"multicast\"\nversion = 3").unwrap();
    assert_eq!(spec, Spec::new("a", AppKind::Multicast, 3).unwrap());
    assert_eq!(spec.knob_milli(), 1_500);
    assert_eq!(spec.components, [Component::Relay]);
}

#[test]
fn reliability_one_is_the_complete_class() {
    let spec = Spec::from_toml(&with("reliability = 0.999", "reliability = 1")).unwrap();
    assert_eq!(spec.class(), Class::Complete);
}

#[test]
fn error_names_missing_field() {
    for field in ["name", "kind", "version"] {
        let kept: Vec<&str> = FULL
            .lines()
            .filter(|line| !line.starts_with(field))
            .collect();
        let text = kept.join("\n");
        assert_eq!(parse_error(&text), format!("{field} is missing"));
    }
}

/// Invalid specs: a part of the full spec, its replacement, and the start of the expected error.
const BAD: &[(&str, &str, &str)] = &[
    ("ticker", "Ticker", "name may only have"),
    ("name = \"ticker\"", "name = \"\"", "name must have 1 to 32"),
    ("name = \"ticker\"", "name = \"-a\"", "name must not begin"),
    ("multicast", "broadcast", "kind must be multicast"),
    ("version = 1", "version = 0", "version must be at least 1"),
    ("200", "nan", "regions[0].rate must be a finite"),
    ("eu", "e u", "regions[0].name may only"),
    ("relay", "shell", "components.start must be"),
    ("relay", "wasm", "components.digest must be"),
    ("curve = \"pwl\"", "curve = \"cubic\"", "sla.curve must be"),
    ("curve = \"pwl\"", "curve = \"log\"", "sla.a is missing"),
    ("pwl", "linear", "sla.points does not belong"),
    ("250", "0", "sla.latency_ms must be from 1"),
    ("0.999", "1.01", "sla.reliability must be"),
    ("400", "100", "sla.deadline_ms must not be below"),
    ("floor = 2", "floor = 9999999999", "sla.floor is too large"),
    (
        "slots = 40",
        "slots = 0",
        "sla.ceiling.slots must be from 1",
    ),
    ("price = 1.5", "price = -1", "sla.ceiling.price must be"),
    ("tier = 2", "tier = 4", "sla.tier must be from 0 to 3"),
    ("none", "some", "sla.consistency must be"),
    ("knob = 1.5", "knob = 0.9", "sla.knob must be from 1 to 16"),
    ("10000", "3600001", "sla.drain_ms must be"),
];

#[test]
fn error_names_invalid_field() {
    for (part, replacement, expected) in BAD {
        let error = parse_error(&with(part, replacement));
        assert!(error.starts_with(expected), "{replacement}: {error}");
    }
}

#[test]
fn error_names_first_non_concave_points() {
    let points = "points = [[0, 0], [0.5, 0.1], [0.75, 0.2], [1, 0.425]]";
    let error = parse_error(&with("points = [[0, 0], [0.5, 80], [1, 100]]", points));
    assert_eq!(
        error,
        "sla.points: not concave at points 0, 1, 2: slopes 0.2 then 0.4"
    );
}

#[test]
fn rejects_decreasing_or_repeated_points() {
    let line = "points = [[0, 0], [0.5, 80], [1, 100]]";
    let error = parse_error(&with(line, "points = [[0, 0], [0, 80]]"));
    assert_eq!(
        error,
        "sla.points: share does not rise enough before point 1"
    );
    let error = parse_error(&with(line, "points = [[0, 9], [1, 8]]"));
    assert_eq!(error, "sla.points: falls at points 0, 1: slopes -1");
}

#[test]
fn unknown_key_error_suggests_closest_key() {
    let error = parse_error(&with("deadline_ms = 400", "deadlin_ms = 400"));
    assert_eq!(
        error,
        "unknown key sla.deadlin_ms; did you mean sla.deadline_ms?"
    );
    let error = parse_error(&with("slots = 40", "slot = 40"));
    assert_eq!(
        error,
        "unknown key sla.ceiling.slot; did you mean sla.ceiling.slots?"
    );
}

#[test]
fn cbor_round_trips_and_ignores_unknown_keys() {
    let spec = Spec::from_toml(FULL).unwrap();
    let bytes = spec.to_cbor().unwrap();
    assert_eq!(Spec::from_cbor(&bytes).unwrap(), spec);
    // Append an entry to the map, and increment the count in its header.
    let mut more = bytes;
    assert_eq!(more[0] & 0xe0, 0xa0);
    more[0] += 1;
    more.extend_from_slice(b"\x66future\x05");
    assert_eq!(Spec::from_cbor(&more).unwrap(), spec);
}

#[test]
fn spec_with_nan_cannot_be_encoded_or_signed() {
    let mut spec = Spec::from_toml(FULL).unwrap();
    spec.sla.reliability = f64::NAN;
    assert!(spec.to_cbor().is_err());
    assert!(SignedApp::sign(&spec, "main", &SECRET).is_err());
}

#[test]
fn app_reference_round_trips_through_text() {
    let full = AppRef::new("ticker", owner_of(&SECRET));
    let text = full.to_string();
    assert_eq!(text.len(), "ticker.".len() + 52);
    assert_eq!(text.parse::<AppRef>().unwrap(), full);
    let bare: AppRef = "ticker".parse().unwrap();
    assert!(bare.matches(&full) && !full.matches(&bare));
    for bad in [
        "",
        "Ticker",
        "a.b",
        &text.to_uppercase(),
        &text[..text.len() - 1],
    ] {
        assert!(bad.parse::<AppRef>().is_err(), "{bad}");
    }
}

#[test]
fn overlays_differ_by_name_and_by_owner() {
    let overlay = |name, secret| overlay_of(name, &owner_of(&[secret; 32]));
    assert_ne!(overlay("a", 1), overlay("b", 1));
    assert_ne!(overlay("a", 1), overlay("a", 2));
    assert_eq!(overlay("a", 1), overlay("a", 1));
}

#[test]
fn signature_is_bound_to_network() {
    let spec = Spec::from_toml(FULL).unwrap();
    let signed = SignedApp::sign(&spec, "main", &SECRET).unwrap();
    let again = SignedApp::decode(&signed.encode()).unwrap();
    assert_eq!(again, signed);
    let app = again.clone().verify("main").unwrap();
    assert_eq!(app.spec, spec);
    assert_eq!(app.app, AppRef::new("ticker", owner_of(&SECRET)));
    assert_eq!(again.verify("test"), Err(SignedError::Signature));
}

#[test]
fn detects_any_flipped_bit() {
    let spec = Spec::new("a", AppKind::Multicast, 1).unwrap();
    let bytes = SignedApp::sign(&spec, "main", &SECRET).unwrap().encode();
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        let verified = SignedApp::decode(&changed).and_then(|signed| signed.verify("main"));
        assert!(verified.is_err(), "bit {bit}");
    }
}

#[test]
fn signed_form_matches_golden_bytes() {
    let spec = Spec::new("a", AppKind::Multicast, 1).unwrap();
    let signed = SignedApp::sign(&spec, "main", &SECRET).unwrap();
    let bytes = signed.encode();
    assert_eq!(bytes[..12], *b"\x85\x68opus-app\x01\x58");
    assert!(codec::scan(&bytes, SignedApp::LIMITS).is_ok());
    assert_eq!(signed.spec_bytes()[..8], *b"\xa5\x64name\x61a");
}

proptest! {
    #[test]
    fn hostile_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        prop_assert!(SignedApp::decode(&bytes).is_err());
        prop_assert!(Spec::from_cbor(&bytes).is_err());
    }

    #[test]
    fn valid_specs_round_trip_through_cbor(
        version in 1..u64::MAX,
        knob in 1_000..=16_000_u32,
        reliability in 0.0..=1.0,
        rate in 0.0..1e9,
        retired in any::<bool>(),
    ) {
        let mut spec = Spec::new("x", AppKind::Service, version).unwrap();
        spec.sla.knob_milli = Some(knob);
        spec.sla.reliability = reliability;
        spec.retired = retired;
        spec.regions.push(Region { name: "eu".into(), rate });
        let bytes = spec.to_cbor().unwrap();
        prop_assert_eq!(Spec::from_cbor(&bytes).unwrap(), spec);
    }
}
