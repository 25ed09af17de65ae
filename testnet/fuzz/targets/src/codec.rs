//! Codec targets: no input may panic, and decoded values must survive a round trip.

use std::fmt::Debug;

use opus_apps::{AppRef, Permit, SignedApp, SignedError, SignedGrant, Spec, SpecError};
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
use opus_samples::{kv::Store, lowloss::Beat, ticker::Tick};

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
pub fn core_cbor(bytes: &[u8]) -> bool {
    let scanned = codec::scan(bytes, Limits::STRICT);
    match codec::decode::<Sample>(bytes, Limits::STRICT) {
        Ok(value) => {
            assert_eq!(scanned, Ok(()), "decoded input that the scan rejects");
            let again = codec::decode::<Sample>(&encode(&value), Limits::STRICT);
            assert_eq!(again, Ok(value));
        }
        Err(error) => assert!(scanned.is_ok() || scanned == Err(error)),
    }
    scanned.is_ok()
}

/// Fuzzes sealed datagrams. A sealed datagram must open unchanged, and must fail to open if one
/// byte is altered. The first two input bytes select the position and the bits to flip.
pub fn core_datagram(bytes: &[u8]) -> bool {
    let [sender, receiver] = [1, 2].map(NodeId::from_index);
    let agree = |_| Some([7; 32]);
    let mut post = Sealer::new(receiver);
    let opened = post.open(Time(1), 0, bytes, agree);
    assert!(opened.is_none_or(|(from, _)| from != receiver));
    let (change, message) = bytes.split_at(bytes.len().min(2));
    let sealed = Sealer::<u8>::new(sender).seal(Time(1), receiver, message, agree);
    let Some(mut sealed) = sealed else {
        assert!(message.len() > datagram::BODY_BYTES);
        return false;
    };
    let opened = post.open(Time(2), 1, &sealed, agree);
    assert_eq!(opened, Some((sender, message)));
    if let &[at, bits] = change
        && bits != 0
    {
        sealed[usize::from(at) % datagram::BYTES] ^= bits;
        assert_eq!(post.open(Time(3), 2, &sealed, agree), None);
    }
    true
}

/// Fuzzes packed bodies. Each value has exactly one encoding, unless decoding clamps or sorts it.
pub fn core_pack(bytes: &[u8]) -> bool {
    let Some((&kind, body)) = bytes.split_first() else {
        return false;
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
fn packed<T: Pack + Debug>(bytes: &[u8], exact: bool) -> bool {
    let Ok(value) = pack::from_bytes::<T>(bytes) else {
        return false;
    };
    let once = pack::to_bytes(&value);
    assert!(!exact || once == bytes, "{value:?} has two encodings");
    let read: T = pack::from_bytes(&once).expect("an encoded value must decode");
    assert_eq!(pack::to_bytes(&read), once, "{value:?} changes again");
    true
}

/// Checks that a decoded message survives a round trip. The input is also tried as the content of
/// a byte string, which is the form of packed messages.
pub fn message<M: Wire + PartialEq>(bytes: &[u8]) -> bool {
    let wrapped = encode(&serde_bytes::Bytes::new(bytes));
    let Ok(read) = decode_wire::<M>(bytes).or_else(|_| decode_wire(&wrapped)) else {
        return false;
    };
    assert_eq!(decode_wire::<M>(&encode(&read)), Ok(read));
    true
}

/// Fuzzes probe messages and link state reports.
pub fn probe_wire(bytes: &[u8]) -> bool {
    message::<opus_probe::Message>(bytes) | message::<opus_probe::state::LinkStates>(bytes)
}

/// Fuzzes site messages and the envelopes in which simulated nodes send their messages.
pub fn site_wire(bytes: &[u8]) -> bool {
    message::<opus_site::Message>(bytes)
        | message::<opus_stack::OverlayEnvelope>(bytes)
        | message::<opus_stack::DicastEnvelope>(bytes)
        | message::<opus_stack::MarketEnvelope>(bytes)
}

/// Fuzzes the messages of traders, and the records of a ledger.
pub fn trader_wire(bytes: &[u8]) -> bool {
    message::<opus_market::cell::Message>(bytes)
        | packed::<opus_market::ledger::Record>(bytes, false)
}

/// Fuzzes permits as bytes and as text, the messages that carry them, and grants.
pub fn permit_wire(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let permit = Permit::decode(bytes).or_else(|_| text.parse());
    if let Ok(permit) = &permit {
        assert_eq!(Permit::decode(&permit.encode()).as_ref(), Ok(permit));
        assert_eq!(permit.to_string().parse().as_ref(), Ok(permit));
    }
    let grant = SignedGrant::parse(&text);
    if let Ok(grant) = &grant {
        assert_eq!(SignedGrant::parse(&grant.text()).as_ref(), Ok(grant));
    }
    message::<opus_site::access::Message>(bytes) || permit.is_ok() || grant.is_ok()
}

/// Fuzzes the payloads of the sample applications.
pub fn sample_payloads(bytes: &[u8]) -> bool {
    let tick = Tick::decode(bytes);
    assert!(tick.is_none_or(|tick| tick.encode() == bytes));
    let beat = Beat::decode(bytes);
    assert!(beat.is_none_or(|beat| Beat::decode(&beat.encode(0)) == Some(beat)));
    let replies = codec::decode(bytes, Limits::STRICT)
        .map(|message| Store::new(NodeId::from_index(0)).handle(message));
    tick.is_some() || beat.is_some() || replies.is_ok()
}

/// Fuzzes frame headers. `floor`, `tried`, the plan epoch and the tag are passed through unread.
pub fn relay_header(bytes: &[u8]) -> bool {
    let Ok(header) = Header::read(bytes) else {
        return false;
    };
    let payload = bytes.len() + 4 - HEADER_BYTES;
    let mut written = header.write(payload)[4..].to_vec();
    written.extend_from_slice(&bytes[HEADER_BYTES - 4..]);
    assert_eq!(Header::read(&written), Ok(header));
    true
}

/// Fuzzes application specs in signed, CBOR and TOML form, and application names.
pub fn site_spec(bytes: &[u8]) -> bool {
    let mut is_valid = match SignedApp::decode(bytes) {
        Ok(signed) => {
            assert_eq!(SignedApp::decode(&signed.encode()).as_ref(), Ok(&signed));
            let content = Spec::from_cbor(signed.spec_bytes());
            // The fuzzer cannot forge signatures, so only signed corpus entries can verify.
            let refused = signed.verify("fuzz").is_err_and(|error| match error {
                SignedError::Signature | SignedError::Spec(_) => true,
                SignedError::Malformed(_) => false,
            });
            assert!(refused || bytes.len() > 100);
            spec(content)
        }
        Err(_) => spec(Spec::from_cbor(bytes)),
    };
    if let Ok(text) = std::str::from_utf8(bytes) {
        is_valid |= spec(Spec::from_toml(text));
        if let Ok(name) = text.parse::<AppRef>() {
            assert_eq!(name.to_string().parse(), Ok(name));
            is_valid = true;
        }
    }
    is_valid
}

fn spec(decoded: Result<Spec, SpecError>) -> bool {
    let Ok(spec) = decoded else {
        return false;
    };
    // A spec of nearly 8 KiB may grow beyond it when its defaults are written out.
    if let Ok(cbor) = spec.to_cbor() {
        assert_eq!(Spec::from_cbor(&cbor), Ok(spec));
    }
    true
}
