//! Conversions between `NodeId` and `PeerId`, which encode the same ed25519 key.

use libp2p::PeerId;
use opus_core::NodeId;

/// Identity multihash (code 0x00) of 0x24 bytes: the protobuf of a public key, type ed25519
/// (0x08 0x01), 0x20 bytes (0x12 0x20). Source: libp2p specs, peer-ids.
const PREFIX: [u8; 6] = [0x00, 0x24, 0x08, 0x01, 0x12, 0x20];

/// Converts a peer id to a node id. Returns `None` unless it is an inlined ed25519 key.
pub fn node_id(peer: &PeerId) -> Option<NodeId> {
    let bytes = peer.to_bytes();
    let key = bytes.strip_prefix(&PREFIX)?;
    key.try_into().ok().map(NodeId)
}

/// Converts a node id to a peer id. Never fails, because only the handshake validates the key.
pub fn peer_id(node: &NodeId) -> PeerId {
    let mut bytes = [0; 38];
    bytes[..6].copy_from_slice(&PREFIX);
    bytes[6..].copy_from_slice(&node.0);
    PeerId::from_bytes(&bytes).expect("an identity multihash of 36 bytes is a peer id")
}

#[cfg(test)]
mod tests {
    use libp2p::identity::Keypair;

    use super::*;

    #[test]
    fn node_id_is_the_public_key_and_round_trips() {
        let keypair = Keypair::ed25519_from_bytes([7; 32]).unwrap();
        let peer = keypair.public().to_peer_id();
        let node = node_id(&peer).unwrap();
        let key = keypair.public().try_into_ed25519().unwrap();
        assert_eq!(node.0, key.to_bytes());
        assert_eq!(peer_id(&node), peer);
    }

    #[test]
    fn rejects_hashed_key() {
        let mut bytes = vec![0x12, 0x20];
        bytes.extend([9; 32]);
        let peer = PeerId::from_bytes(&bytes).unwrap();
        assert_eq!(node_id(&peer), None);
    }

    #[test]
    fn rejects_inlined_key_of_another_type() {
        // Type secp256k1 (2) in place of ed25519 (1), and the same length.
        let mut bytes = peer_id(&NodeId([9; 32])).to_bytes();
        bytes[3] = 2;
        assert_eq!(node_id(&PeerId::from_bytes(&bytes).unwrap()), None);
    }
}
