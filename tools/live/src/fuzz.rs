//! Fuzz targets for frames, the status of other relays and playlists. `testnet/fuzz` runs them.

use bytes::Bytes;

use crate::{
    frame::{Decoder, Frame},
    peers::RelayStatus,
    segment::Signer,
};

/// A target's name, and its function, which returns whether the input was valid.
type Target = (&'static str, fn(&[u8]) -> bool);

/// The targets of this crate.
pub const TARGETS: &[Target] = &[
    ("live_frames", frames),
    ("live_playlist", crate::encoder::is_playlist),
    ("live_status", status),
];

fn frames(bytes: &[u8]) -> bool {
    let mut decoder = Decoder::new(Signer::new("hall1", &[7; 32]).verifier());
    match decoder.decode(&Bytes::copy_from_slice(bytes)) {
        Ok(Frame::Data(chunk)) => assert!(chunk.data.len() <= chunk.segment.length as usize),
        Ok(Frame::List(list)) => assert_eq!(decoder.decode(&list.encode()), Ok(Frame::List(list))),
        Err(_) => return false,
    }
    true
}

fn status(bytes: &[u8]) -> bool {
    let Some(status) = RelayStatus::decode(bytes) else {
        return false;
    };
    assert!((0.0..=1.0).contains(&status.load) && status.free <= status.up);
    assert!(!status.lags(&status.stream));
    true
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
