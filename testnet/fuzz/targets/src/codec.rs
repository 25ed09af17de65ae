//! Codec targets: no input may panic, and decoded values must survive a round trip.

use std::fmt::Debug;

use opus_apps::{AppRef, SignedApp, SignedError, Spec};
use opus_core::{
    Contact, Limits, NodeId, Time, Wire,
    codec::{self, decode_wire, encode},
    datagram::{self, Sealer},
    pack::{self, Few, Pack},
};
use opus_dicast::{
    Definition,
    aggregate::{PushedRecord, ValueReport},
    cluster::{Path, View},
};
use opus_relay::{HEADER_BYTES, Header};

/// The type that arbitrary CBOR is decoded into. It has the shapes used by the codec's own tests.
#[derive(Clone, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
enum Sample {
    Number(u64),
    Signed(i64),
    Real(f64),
    Text(String),
    Bytes(#[serde(with = "serde_bytes")] Vec<u8>),
    List(Vec<Sample>),
    Pair(Box<Sample>, Option<Box<Sample>>),
    Fields { a: bool, b: Vec<(u8, i32)> },
}

/// Fuzzes the bounded CBOR codec. Decoding must agree with the scan.
pub fn core_cbor(bytes: &[u8]) {
    let scanned = codec::scan(bytes, Limits::STRICT);
    match codec::decode::<Sample>(bytes, Limits::STRICT) {
        Ok(value) => {
            assert_eq!(scanned, Ok(()), "decoded input that the scan rejects");
            let again = codec::decode::<Sample>(&encode(&value), Limits::STRICT);
            assert_eq!(again, Ok(value));
        }
        Err(error) => assert!(scanned.is_ok() || scanned == Err(error)),
    }
}

/// Fuzzes sealed datagrams. A sealed datagram must open unchanged, and must fail to open if one
/// byte is altered. The first two input bytes select the position and the bits to flip.
pub fn core_datagram(bytes: &[u8]) {
    let [sender, receiver] = [1, 2].map(NodeId::from_index);
    let agree = |_| Some([7; 32]);
    let mut post = Sealer::new(receiver);
    let opened = post.open(Time(1), 0, bytes, agree);
    assert!(opened.is_none_or(|(from, _)| from != receiver));
    let (change, message) = bytes.split_at(bytes.len().min(2));
    let sealed = Sealer::<u8>::new(sender).seal(Time(1), receiver, message, agree);
    let Some(mut sealed) = sealed else {
        assert!(message.len() > datagram::BODY_BYTES);
        return;
    };
    let opened = post.open(Time(2), 1, &sealed, agree);
    assert_eq!(opened, Some((sender, message)));
    if let &[at, bits] = change
        && bits != 0
    {
        sealed[usize::from(at) % datagram::BYTES] ^= bits;
        assert_eq!(post.open(Time(3), 2, &sealed, agree), None);
    }
}

/// Fuzzes packed bodies. Each value has exactly one encoding, unless decoding clamps or sorts it.
pub fn core_pack(bytes: &[u8]) {
    let Some((&kind, body)) = bytes.split_first() else {
        return;
    };
    match kind % 8 {
        0 => packed::<(u64, (i32, Option<u16>))>(body, true),
        1 => packed::<Few<(f64, f32), 9>>(body, true),
        2 => packed::<Few<Contact, 5>>(body, true),
        3 => packed::<ValueReport>(body, false),
        4 => packed::<PushedRecord>(body, false),
        5 => packed::<Definition>(body, false),
        6 => packed::<View>(body, false),
        _ => packed::<Path>(body, true),
    }
}

/// Checks a round trip. `exact` means that decoding neither clamps nor sorts.
fn packed<T: Pack + Debug>(bytes: &[u8], exact: bool) {
    if let Ok(value) = pack::from_bytes::<T>(bytes) {
        let once = pack::to_bytes(&value);
        assert!(!exact || once == bytes, "{value:?} has two encodings");
        let read: T = pack::from_bytes(&once).expect("an encoded value must decode");
        assert_eq!(
            pack::to_bytes(&read),
            once,
            "{value:?} changes on the second round trip"
        );
    }
}

/// Fuzzes dicast messages. The input is the content of the CBOR byte string that wraps a message.
pub fn dicast_wire(bytes: &[u8]) {
    message::<opus_dicast::Message>(&encode(&serde_bytes::Bytes::new(bytes)));
}

/// Fuzzes overlay messages.
pub fn overlay_wire(bytes: &[u8]) {
    message::<opus_overlay::Message>(bytes);
}

/// Fuzzes probe messages and link state reports.
pub fn probe_wire(bytes: &[u8]) {
    message::<opus_probe::Message>(bytes);
    message::<opus_probe::state::LinkStates>(bytes);
}

/// Fuzzes site messages and the envelopes in which simulated nodes send their messages.
pub fn site_wire(bytes: &[u8]) {
    message::<opus_site::Message>(bytes);
    message::<opus_stack::OverlayEnvelope>(bytes);
    message::<opus_stack::DicastEnvelope>(bytes);
}

/// Checks that a decoded message survives a round trip.
fn message<M: Wire + PartialEq>(bytes: &[u8]) {
    if let Ok(read) = decode_wire::<M>(bytes) {
        assert_eq!(
            decode_wire::<M>(&encode(&read)),
            Ok(read),
            "from {bytes:02x?}"
        );
    }
}

/// Fuzzes frame headers. `floor`, `tried`, the plan epoch and the tag are passed through unread.
pub fn relay_header(bytes: &[u8]) {
    let Ok(header) = Header::read(bytes) else {
        return;
    };
    let payload = bytes.len() + 4 - HEADER_BYTES;
    let mut written = header.write(payload)[4..].to_vec();
    written.extend_from_slice(&bytes[HEADER_BYTES - 4..]);
    assert_eq!(Header::read(&written), Ok(header));
}

/// Fuzzes application specs in signed, CBOR and TOML form, and application names.
pub fn site_spec(bytes: &[u8]) {
    match SignedApp::decode(bytes) {
        Ok(signed) => {
            assert_eq!(SignedApp::decode(&signed.encode()).as_ref(), Ok(&signed));
            spec(signed.spec_bytes());
            // The fuzzer cannot forge signatures, so only signed corpus entries can verify.
            let refused = signed.verify("fuzz").is_err_and(|error| match error {
                SignedError::Signature | SignedError::Spec(_) => true,
                SignedError::Malformed(_) => false,
            });
            assert!(refused || bytes.len() > 100);
        }
        Err(_) => spec(bytes),
    }
    if let Ok(text) = std::str::from_utf8(bytes) {
        if let Ok(spec) = Spec::from_toml(text) {
            assert_round_trip(&spec);
        }
        if let Ok(name) = text.parse::<AppRef>() {
            assert_eq!(name.to_string().parse(), Ok(name));
        }
    }
}

fn spec(cbor: &[u8]) {
    if let Ok(spec) = Spec::from_cbor(cbor) {
        assert_round_trip(&spec);
    }
}

fn assert_round_trip(spec: &Spec) {
    // A spec of nearly 8 KiB may grow beyond it when its defaults are written out.
    if let Ok(cbor) = spec.to_cbor() {
        assert_eq!(Spec::from_cbor(&cbor).as_ref(), Ok(spec));
    }
}
