//! Fuzz targets for the bytes that peers send outside the machines. `testnet/fuzz` runs them.

use bytes::BytesMut;
use opus_core::{Hint, OverlayId, codec};
use opus_dicast::DirectoryName;
use opus_member::RosterMessage;
use opus_swarm::frames::{Reader, put_frame};
use opus_transport::net::{addr, endpoint, record};

/// A target's name, and its function, which returns whether the input was valid.
type Target = (&'static str, fn(&[u8]) -> bool);

/// The targets of this crate.
pub const TARGETS: &[Target] = &[
    ("device_frames", opus_reach::fuzz),
    ("direct_wire", crate::direct::fuzz::records),
    ("kademlia_records", records),
    ("length_prefixes", length_prefixes),
    ("member_exchange", crate::admission::fuzz::stranger),
    ("roster_statements", opus_member::fuzz::statements),
    ("roster_wire", roster_message),
    ("state_wire", opus_store::fuzz::messages),
    ("survey_wire", crate::survey::merge::fuzz_reply),
    ("tunnel_frames", crate::tunnel::fuzz::frames),
];

const NETWORK: &str = "fuzz";
const SERVICE: OverlayId = OverlayId(7);

/// Reads the input as the root record, as the record of a service, and as an address hint.
fn records(bytes: &[u8]) -> bool {
    let key = record::key_of(NETWORK, DirectoryName::Root);
    let root = record::read(NETWORK, &key, bytes);
    if let Some((name, contacts)) = &root {
        let again = record::value_of(*name, contacts);
        assert_eq!(record::read(NETWORK, &key, &again), root);
    }
    let service = endpoint::read(NETWORK, &endpoint::key_of(NETWORK, SERVICE), bytes);
    for signed in service.iter().flat_map(|(_, endpoints)| endpoints) {
        let verified = signed.verify(NETWORK, SERVICE, 0);
        assert_eq!(verified, None, "the fuzzer cannot forge a signature");
    }
    let hint = Hint(bytes.to_vec().into());
    let addresses = addr::addresses_of(&hint);
    assert!(addr::datagram_addresses_of(&hint).len() <= addresses.len());
    root.is_some() || service.is_some() || !addresses.is_empty()
}

fn roster_message(bytes: &[u8]) -> bool {
    let decoded = codec::decode_wire::<RosterMessage>(bytes);
    if let Ok(message) = &decoded {
        assert_eq!(codec::decode_wire(&codec::encode(message)), decoded);
    }
    decoded.is_ok()
}

/// Reads the input as a substream of frames, and as one of messages. It arrives in small pieces.
fn length_prefixes(bytes: &[u8]) -> bool {
    let mut reader = Reader::default();
    let mut frames = Vec::new();
    for piece in bytes.chunks(7) {
        reader.spare_mut()[..piece.len()].copy_from_slice(piece);
        if reader.advance(piece.len(), &mut frames).is_err() {
            break;
        }
    }
    let mut again = BytesMut::new();
    for frame in &frames {
        put_frame(&mut again, frame);
    }
    assert!(bytes.starts_with(&again));

    let mut buffer = bytes.to_vec();
    while let Ok(Some(_)) = opus_swarm::parse_message::<opus_probe::Message>(&mut buffer) {
        assert!(bytes.ends_with(&buffer));
    }
    !frames.is_empty() || buffer.len() < bytes.len()
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_targets_pass_on_corpus_and_mutations() {
        for &target in super::TARGETS {
            opus_fuzz_targets::corpus::replay(target);
        }
    }
}
