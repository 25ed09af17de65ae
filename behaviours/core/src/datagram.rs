//! Authenticated datagrams between nodes that have no connection.
//!
//! All datagrams have the same size, so a reply cannot amplify a request. Each contains its sender
//! and ends in a MAC, the *seal*. Both ends derive the MAC key from their own identity and the
//! peer's, so there is no handshake. A sender that does not know the receiver's identity gets no
//! reply. The inner protocol must supply its own nonce.
//!
//! Deriving a key costs a curve multiplication, which the driver performs (`agree`). Keys are
//! cached, and derivations for unknown senders are rate-limited. Forged datagrams therefore cost a
//! bounded amount of CPU time. They cannot evict cache entries, because a key is cached only after
//! its seal verifies. A sender may be behind a NAT, so a reply goes to the source address of the
//! request.
//!
//! | bytes | |
//! |---|---|
//! | 1 | the number of the wire; the message is one of the probe |
//! | 32 | the sender |
//! | 1 | length of the message |
//! | 50 | the message, then zeros |
//! | 16 | the seal: truncated keyed BLAKE3 of the preceding bytes |
//!
//! Weaknesses. Datagrams are not encrypted: an eavesdropper sees the sender and both network
//! coordinates. They can be replayed. A replay costs one reply from the sender's rate limit, and
//! redirects the receiver's own requests to that peer for [`REPLY_ADDRESS_TTL`]. While forged
//! datagrams exhaust the derivation limit, unknown senders are ignored and have to dial. That also
//! affects known peers once an attacker with a thousand identities has evicted them from the cache.

use std::{collections::BTreeMap, time::Duration};

use crate::{Bucket, NodeId, Time, wire};

/// Bytes of every datagram, without the headers of UDP and IP.
pub const BYTES: usize = BODY + BODY_BYTES + SEAL_BYTES;

/// Maximum encoded size of a message in a datagram. A probe request takes 49 bytes.
pub const BODY_BYTES: usize = 50;

/// How long the source address of a request is used for replies. Replies are sent immediately, so
/// this can be short.
pub const REPLY_ADDRESS_TTL: Duration = Duration::from_secs(5);

/// Capacity of the key cache. Overflow: the least recently used key is evicted.
pub const PAIRS_MAX: usize = 1_024;

/// Datagrams accepted per sender: rate per second, and burst. A measurement takes three.
const READ: (u32, u32) = (32, 64);

/// Key derivations for unknown senders: rate per second, and burst. At about 80 microseconds each,
/// the rate costs less than 2 % of a core.
const DERIVATIONS: (u32, u32) = (200, 400);

const SENDER: usize = 1;
const LENGTH: usize = SENDER + 32;
const BODY: usize = LENGTH + 1;
const SEAL_BYTES: usize = 16;

/// The key of a pair of nodes.
pub type Key = [u8; 32];

/// Seals outgoing datagrams and opens incoming ones. `A` is the driver's address type.
#[derive(Clone, Debug)]
pub struct Sealer<A> {
    me: NodeId,
    /// At most [`PAIRS_MAX`].
    pairs: BTreeMap<NodeId, Pair<A>>,
    derivations: Bucket,
}

#[derive(Clone, Debug)]
struct Pair<A> {
    key: Key,
    used_at: Time,
    /// Arrival time and source address of the peer's last datagram.
    last_source: Option<(Time, A)>,
    /// Rate limit for the peer's datagrams.
    reads: Bucket,
}

impl<A: Copy> Sealer<A> {
    /// Creates the state of node `me`, with an empty key cache.
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            pairs: BTreeMap::new(),
            derivations: Bucket::new(DERIVATIONS.0, DERIVATIONS.1),
        }
    }

    /// Seals a message for `to`. `agree` derives the shared key if it is not cached.
    ///
    /// Returns `None` if the message is longer than [`BODY_BYTES`] or key agreement fails.
    pub fn seal(
        &mut self,
        now: Time,
        to: NodeId,
        message: &[u8],
        agree: impl FnOnce(NodeId) -> Option<Key>,
    ) -> Option<[u8; BYTES]> {
        let length = u8::try_from(message.len()).ok()?;
        if message.len() > BODY_BYTES {
            return None;
        }
        let key = if let Some(pair) = self.pairs.get_mut(&to) {
            pair.used_at = now;
            pair.key
        } else {
            let key = agree(to)?;
            self.remember(now, to, key);
            key
        };
        let mut datagram = [0; BYTES];
        datagram[0] = wire::NUMBER;
        datagram[SENDER..LENGTH].copy_from_slice(&self.me.0);
        datagram[LENGTH] = length;
        datagram[BODY..][..message.len()].copy_from_slice(message);
        let (sealed, seal) = datagram.split_at_mut(BYTES - SEAL_BYTES);
        seal.copy_from_slice(&seal_of(&key, sealed));
        Some(datagram)
    }

    /// The address for a reply to `peer`: the source of its last datagram, if that is recent.
    pub fn reply_address(&self, now: Time, peer: NodeId) -> Option<A> {
        let (at, source) = self.pairs.get(&peer)?.last_source?;
        (now.since(at) <= REPLY_ADDRESS_TTL).then_some(source)
    }

    /// Opens a datagram received from `source`. Returns the authenticated sender and its message.
    ///
    /// Returns `None` if the format or the seal is invalid, or if a rate limit is exceeded.
    pub fn open<'a>(
        &mut self,
        now: Time,
        source: A,
        datagram: &'a [u8],
        agree: impl FnOnce(NodeId) -> Option<Key>,
    ) -> Option<(NodeId, &'a [u8])> {
        let datagram: &[u8; BYTES] = datagram.try_into().ok()?;
        let (sealed, seal) = datagram.split_at(BYTES - SEAL_BYTES);
        let sender = NodeId(sealed[SENDER..LENGTH].try_into().ok()?);
        let message = sealed[BODY..].get(..usize::from(sealed[LENGTH]))?;
        if sealed[0] != wire::NUMBER || sender == self.me {
            return None;
        }
        let known = self.pairs.get(&sender).map(|pair| pair.key);
        let key = match known {
            Some(key) => key,
            None if self.derivations.take(now) => agree(sender)?,
            None => return None,
        };
        if !is_equal(&seal_of(&key, sealed), seal) {
            return None;
        }
        if known.is_none() {
            self.remember(now, sender, key);
        }
        let pair = self.pairs.get_mut(&sender)?;
        pair.used_at = now;
        pair.last_source = Some((now, source));
        pair.reads.take(now).then_some((sender, message))
    }

    /// Caches a key. Eviction scans the whole table, which is negligible at the limited rate of
    /// derivations.
    fn remember(&mut self, now: Time, peer: NodeId, key: Key) {
        if self.pairs.len() >= PAIRS_MAX {
            let oldest = self.pairs.iter().min_by_key(|(_, pair)| pair.used_at);
            if let Some((&oldest, _)) = oldest {
                self.pairs.remove(&oldest);
            }
        }
        let pair = Pair {
            key,
            used_at: now,
            last_source: None,
            reads: Bucket::new(READ.0, READ.1),
        };
        self.pairs.insert(peer, pair);
        assert!(
            self.pairs.len() <= PAIRS_MAX,
            "a full cache evicts before inserting"
        );
    }
}

fn seal_of(key: &Key, sealed: &[u8]) -> [u8; SEAL_BYTES] {
    let hash = blake3::keyed_hash(key, sealed);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

/// Compares two seals in constant time.
fn is_equal(one: &[u8; SEAL_BYTES], other: &[u8]) -> bool {
    let differing = one.iter().zip(other).fold(0, |sum, (a, b)| sum | (a ^ b));
    std::hint::black_box(differing) == 0 && other.len() == SEAL_BYTES
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// A stand-in for key agreement that gives both ends the same key.
    fn agree_with(me: NodeId) -> impl Fn(NodeId) -> Option<Key> {
        move |peer| Some(std::array::from_fn(|at| me.0[at] ^ peer.0[at] ^ 7))
    }

    fn id(index: u32) -> NodeId {
        NodeId::from_index(index)
    }

    #[test]
    fn rate_limit_applies_per_sender() {
        let [a, b, c] = [1, 2, 3].map(id);
        let mut to = Sealer::new(c);
        let mut read = |from: NodeId, times: u32| {
            let sealed = Sealer::<u16>::new(from).seal(Time(1), c, b"?", agree_with(from));
            let sealed = sealed.unwrap();
            let opened = |_: &u32| to.open(Time(2), 9, &sealed, agree_with(c)).is_some();
            u32::try_from((0..times).filter(opened).count()).unwrap()
        };
        assert_eq!(read(a, 3 * READ.1), READ.1);
        assert_eq!(read(b, 3), 3);
    }

    #[test]
    fn only_the_receiver_opens_a_datagram() {
        let [a, b, c] = [1, 2, 3].map(id);
        let mut from = Sealer::<u16>::new(a);
        let sealed = from.seal(Time(1), b, b"how far?", agree_with(a)).unwrap();
        let mut to = Sealer::new(b);
        let opened = to.open(Time(2), 9, &sealed, agree_with(b));
        assert_eq!(opened, Some((a, &b"how far?"[..])));
        assert_eq!(to.reply_address(Time(3), a), Some(9));
        assert_eq!(to.reply_address(Time(3) + REPLY_ADDRESS_TTL, a), None);
        assert_eq!(
            Sealer::new(c).open(Time(2), 9, &sealed, agree_with(c)),
            None
        );
        assert_eq!(from.open(Time(2), 9, &sealed, agree_with(a)), None, "ours");
    }

    #[test]
    fn rejects_modified_or_resized_datagram() {
        let [a, b] = [1, 2].map(id);
        let mut from = Sealer::<u16>::new(a);
        let sealed = from.seal(Time(1), b, &[5; 50], agree_with(a)).unwrap();
        for at in 0..BYTES {
            let mut changed = sealed;
            changed[at] ^= 1;
            let opened = Sealer::new(b).open(Time(2), 9, &changed, agree_with(b));
            assert_eq!(opened, None, "byte {at}");
        }
        let longer = [&sealed[..], &[0]].concat();
        for other in [&sealed[1..], &longer, &[]] {
            assert_eq!(Sealer::new(b).open(Time(2), 9, other, agree_with(b)), None);
        }
        assert_eq!(from.seal(Time(1), b, &[5; 51], agree_with(a)), None);
    }

    #[test]
    fn forgeries_cost_bounded_derivations_and_evict_no_key() {
        let [a, b] = [1, 2].map(id);
        let mut to = Sealer::new(b);
        let friendly = Sealer::<u16>::new(a).seal(Time(1), b, b"hello", agree_with(a));
        let friendly = friendly.unwrap();
        assert!(to.open(Time(1), 1, &friendly, agree_with(b)).is_some());
        let derived = Cell::new(0);
        for index in 10..5_010 {
            let mut forged = friendly;
            forged[SENDER..LENGTH].copy_from_slice(&id(index).0);
            let agree = |peer| {
                derived.set(derived.get() + 1);
                agree_with(b)(peer)
            };
            assert_eq!(to.open(Time(2), 9, &forged, agree), None);
        }
        assert_eq!(derived.get(), DERIVATIONS.1 - 1);
        assert_eq!(to.pairs.len(), 1);
        let never = |_| panic!("the key is cached");
        assert!(to.open(Time(3), 1, &friendly, never).is_some());
    }

    #[test]
    fn full_cache_evicts_least_recently_used_key() {
        let me = id(1);
        let mut sealer = Sealer::<u16>::new(me);
        for index in 0..=PAIRS_MAX {
            let peer = id(u32::try_from(index).unwrap() + 10);
            let now = Time(index as u64 + 1);
            sealer.seal(now, peer, b"", agree_with(me)).unwrap();
        }
        assert_eq!(sealer.pairs.len(), PAIRS_MAX);
        assert!(!sealer.pairs.contains_key(&id(10)) && sealer.pairs.contains_key(&id(11)));
    }
}
