//! The format of a piece: a data frame with [`FLAG_PIECE`], signed by the sender's node.
//!
//! Any member can be a piece's first hop, so every node verifies it. The signature takes the place
//! of the tag, which stays zero. A piece of a file has the header and content of one frame. A piece
//! of a stream packs several (`timed::packer`).

use bytes::Bytes;

use crate::{
    header::{BODY_BYTES, FLAG_PIECE, Header, SIGNATURE_BYTES, is_piece, sealed},
    signature::FrameKeys,
};

/// Pieces are numbered below this. The numbers of a stream are up to twice those of its frames.
pub(crate) const SEQ_END: u64 = 1 << 61;

/// Builds a signed piece, without its length field.
pub(crate) fn build(keys: &FrameKeys, header: &Header, content: &[u8]) -> Bytes {
    let header = Header {
        flags: header.flags | FLAG_PIECE,
        ..*header
    };
    let head = &header.write(0)[4..];
    [head, content, &keys.sign_piece(head, content)]
        .concat()
        .into()
}

/// Bytes that follow the content of the frame `body`.
pub(crate) fn trailer_bytes(body: &[u8]) -> usize {
    if is_piece(body) { SIGNATURE_BYTES } else { 0 }
}

/// The content of a verified piece.
pub(crate) fn content(piece: &[u8]) -> &[u8] {
    &piece[BODY_BYTES..piece.len() - SIGNATURE_BYTES]
}

/// The frame that a verified piece of a file stands for, with a tag under `key`.
pub(crate) fn to_frame(key: &[u8; 32], piece: &[u8]) -> Bytes {
    let mut header = Header::read(piece).expect("the piece was verified");
    header.flags &= !FLAG_PIECE;
    sealed(key, &header, content(piece))
}

#[cfg(test)]
mod tests {
    use opus_core::{NodeId, Time};

    use super::*;
    use crate::{
        header::{FLAG_LAST, FrameKind, is_authentic},
        signature::{is_piece_of, is_signed_by},
    };

    const NODE: NodeId = NodeId([3; 32]);

    fn piece() -> Bytes {
        let header = Header {
            flags: FLAG_LAST,
            seq: 9,
            ..Header::control(Time::ZERO, 0, FrameKind::Data, 7)
        };
        build(&FrameKeys::simulated(NODE), &header, b"content")
    }

    #[test]
    fn signature_covers_number_and_content_and_fits_no_frame() {
        let key = FrameKeys::simulated(NODE).public_key(NODE).unwrap();
        assert!(is_piece_of(&key, &piece()));
        assert!(!is_signed_by(&key, &piece()));

        for index in [18, 28, BODY_BYTES] {
            let mut altered = piece().to_vec();
            altered[index] ^= 1;
            assert!(!is_piece_of(&key, &altered));
        }
    }

    #[test]
    fn piece_becomes_a_tagged_frame() {
        let frame = to_frame(&[1; 32], &piece());
        assert!(is_authentic(&[1; 32], &frame));
        assert_eq!(Header::read(&frame).unwrap().flags, FLAG_LAST);
        assert_eq!(&frame[BODY_BYTES..], b"content");
    }
}
