//! Tokens, in which a process signs its instance number and the time.

use libp2p::identity::Keypair;
use opus_config::wall_clock::since_1970;

/// Domain separation for token signatures.
const DOMAIN: &[u8] = b"opus instance token 1";

/// Instance number (8 bytes), milliseconds since 1970 (8 bytes, big endian), signature (64 bytes).
pub(super) type Token = [u8; 80];

/// Sent by a neighbour that only asks for a token.
pub(super) const NO_TOKEN: Token = [0; 80];

/// This process, as one holder of the identity.
#[derive(Debug)]
pub(super) struct Instance {
    keypair: Keypair,
    number: [u8; 8],
    /// Start of the process, milliseconds since 1970.
    started_ms: u64,
}

impl Instance {
    pub(super) fn new(keypair: Keypair, number: u64) -> Self {
        Self {
            keypair,
            number: number.to_be_bytes(),
            started_ms: now_ms(),
        }
    }

    pub(super) fn token(&self, now_ms: u64) -> Token {
        let mut token = NO_TOKEN;
        token[..8].copy_from_slice(&self.number);
        token[8..16].copy_from_slice(&now_ms.to_be_bytes());
        let signature = self.keypair.sign(&[DOMAIN, &token[..16]].concat());
        token[16..]
            .copy_from_slice(&signature.expect("a node's key is ed25519, which always signs"));
        token
    }

    /// Whether `token` proves that another process has this identity at the same time.
    pub(super) fn is_twin(&self, token: &Token) -> bool {
        let (claim, signature) = token.split_at(16);
        claim[..8] != self.number
            && claim[8..] > self.started_ms.to_be_bytes()[..]
            && (self.keypair.public()).verify(&[DOMAIN, claim].concat(), signature)
    }
}

pub(super) fn now_ms() -> u64 {
    u64::try_from(since_1970().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(keypair: &Keypair, number: u8, started_ms: u64) -> Instance {
        Instance {
            keypair: keypair.clone(),
            number: [number; 8],
            started_ms,
        }
    }

    #[test]
    fn only_a_concurrent_token_of_the_own_key_proves_a_twin() {
        let (key, other_key) = (Keypair::generate_ed25519(), Keypair::generate_ed25519());
        let (me, other) = (instance(&key, 1, 5_000), instance(&key, 2, 1_000));
        assert!(me.is_twin(&other.token(6_000)));
        assert!(!me.is_twin(&other.token(4_999)), "from an earlier run");
        assert!(!me.is_twin(&me.token(6_000)), "reflected");
        assert!(!me.is_twin(&instance(&other_key, 2, 0).token(6_000)));
        let mut postdated = other.token(4_999);
        postdated[8] = 1;
        assert!(!me.is_twin(&postdated) && !me.is_twin(&NO_TOKEN));
    }
}
