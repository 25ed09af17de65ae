//! Carries datagrams in UDP packets of their own, next to a direct connection.
//!
//! On any substream, QUIC's congestion control takes random loss for a full path and delays the
//! following datagrams. Each end therefore opens a UDP socket, and *offers* its port and a fresh
//! key on the urgent lane. Both send probes, which pass most routers and find the largest packet.
//!
//! A packet is a counter (8 bytes), a kind (1), a number (4), a body, and a tag (16). AEGIS-256
//! seals all but the counter, which is the nonce, with the sender's key.
//!
//! | kind | number | body |
//! |---|---|---|
//! | 0, datagram | the channel | the datagram |
//! | 1, probe | 0 | padding |
//! | 2, reply | the length of the probe's padding | none |

use std::{collections::VecDeque, time::Duration};

use aegis::aegis256::Aegis256;
use opus_core::Time;

const DATAGRAM: u8 = 0;
const PROBE: u8 = 1;
const REPLY: u8 = 2;
const COUNTER: usize = size_of::<u64>();
const TAG: usize = 16;
/// Sizes of probed bodies, bytes: for any path, for most, and for all of Ethernet's datagrams.
const SIZES: [usize; 3] = [1_200, 1_400, 1_472];
/// Rounds of probes that try the larger sizes, after the first reply.
const SIZE_ROUNDS: u8 = 4;
/// Time without a reply after which datagrams return to the substreams: three lost probes.
const SILENCE: Duration = Duration::from_secs(7);
/// Packets that wait for the socket. Overflow: the new one is dropped.
const QUEUE_MAX: usize = 512;

/// The port of one end's socket, and the key with which that end seals its packets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PacketOffer {
    pub port: u16,
    pub key: [u8; 32],
}

impl std::fmt::Debug for PacketOffer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PacketOffer")
            .field("port", &self.port)
            .finish_non_exhaustive()
    }
}

/// One end of the packet path.
#[derive(Debug, Default)]
pub(crate) struct PacketPath {
    own: Option<PacketOffer>,
    /// The port follows the peer's packets, because its router may change it.
    peer: Option<PacketOffer>,
    queue: VecDeque<Vec<u8>>,
    sent: u64,
    newest: u64,
    /// Bit `n` is set if the packet `newest - n` has arrived.
    seen: u128,
    works_until: Time,
    /// The largest body that has reached the peer.
    size: usize,
    size_rounds: u8,
}

impl PacketPath {
    pub(crate) fn set_own(&mut self, own: Option<PacketOffer>) {
        self.own = own;
        self.works_until = Time::ZERO;
        self.queue.clear();
    }

    pub(crate) fn on_offer(&mut self, now: Time, offer: PacketOffer) {
        if self.peer.is_none_or(|known| known.key != offer.key) {
            self.peer = Some(offer);
            self.newest = 0;
            self.seen = 0;
            self.works_until = Time::ZERO;
            self.probe(now);
        }
    }

    /// Sends a round of probes. Returns the offer to repeat, unless the path works.
    pub(crate) fn probe(&mut self, now: Time) -> Option<PacketOffer> {
        let is_working = now < self.works_until;
        self.push(PROBE, 0, &[]);
        if is_working && self.size_rounds > 0 {
            self.size_rounds -= 1;
            for size in SIZES {
                if size > self.size {
                    self.push(PROBE, 0, &vec![0; size]);
                }
            }
        }
        self.own.filter(|_| !is_working)
    }

    /// Takes a datagram, if the path works for its size.
    pub(crate) fn send(&mut self, now: Time, channel: u32, body: &[u8]) -> bool {
        let fits = now < self.works_until && body.len() <= self.size;
        if fits {
            self.push(DATAGRAM, channel, body);
        }
        fits
    }

    /// Handles a packet from the peer's `port`. Returns the channel and the body of a datagram.
    pub(crate) fn receive<'a>(
        &mut self,
        now: Time,
        port: u16,
        packet: &'a mut [u8],
    ) -> Option<(u32, &'a [u8])> {
        let key = self.peer?.key;
        let (counter, rest) = packet.split_first_chunk_mut::<COUNTER>()?;
        let (sealed, tag) = rest.split_last_chunk_mut::<TAG>()?;
        let counter = u64::from_be_bytes(*counter);
        cipher(&key, counter)
            .decrypt_in_place(sealed, tag, &[])
            .ok()?;
        let (&[kind, ref number @ ..], body) = sealed.split_first_chunk::<5>()?;
        let number = u32::from_be_bytes(*number);
        if !self.is_fresh(counter) {
            return None;
        }
        self.peer = Some(PacketOffer { port, key });
        let was_working = now < self.works_until;
        if kind == PROBE {
            self.push(REPLY, u32::try_from(body.len()).ok()?, &[]);
        } else if kind == REPLY {
            self.works_until = now + SILENCE;
            if !was_working {
                self.size = 0;
                self.size_rounds = SIZE_ROUNDS;
            }
            self.size = self.size.max(SIZES[2].min(number as usize));
        }
        if kind != DATAGRAM && !was_working {
            self.probe(now);
        }
        (kind == DATAGRAM).then_some((number, body))
    }

    /// The next packet, and the peer's port.
    pub(crate) fn pop(&mut self) -> Option<(Vec<u8>, u16)> {
        Some((self.queue.pop_front()?, self.peer?.port))
    }

    pub(crate) fn has_packets(&self) -> bool {
        !self.queue.is_empty()
    }

    fn push(&mut self, kind: u8, number: u32, body: &[u8]) {
        if let Some(own) = self.own
            && self.peer.is_some()
            && self.queue.len() < QUEUE_MAX
        {
            self.sent += 1;
            let parts = [
                &self.sent.to_be_bytes()[..],
                &[kind],
                &number.to_be_bytes(),
                body,
            ];
            let mut packet = parts.concat();
            let tag = cipher(&own.key, self.sent).encrypt_in_place(&mut packet[COUNTER..], &[]);
            packet.extend(tag);
            self.queue.push_back(packet);
        }
    }

    /// Records a counter. Returns `false` for a replay, and for a packet that is too old to tell.
    fn is_fresh(&mut self, counter: u64) -> bool {
        self.seen = shifted(self.seen, counter.saturating_sub(self.newest));
        self.newest = self.newest.max(counter);
        let bit = shifted(1, self.newest - counter);
        let is_fresh = bit & !self.seen != 0;
        self.seen |= bit;
        is_fresh
    }
}

fn shifted(bits: u128, count: u64) -> u128 {
    u32::try_from(count).map_or(0, |count| bits.unbounded_shl(count))
}

fn cipher(key: &[u8; 32], counter: u64) -> Aegis256<TAG> {
    let mut nonce = [0; 32];
    nonce[..COUNTER].copy_from_slice(&counter.to_be_bytes());
    Aegis256::new(key, &nonce)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time::ZERO;

    /// Two ends that have probed a path. A router changes the first one's port from 1 to 9.
    fn probed(mtu: usize) -> [PacketPath; 2] {
        let offers = [1, 2].map(|it| PacketOffer {
            port: u16::from(it),
            key: [it; 32],
        });
        let mut ends = [0, 1].map(|at| {
            let mut end = PacketPath::default();
            end.set_own(Some(offers[at]));
            end.on_offer(NOW, offers[1 - at]);
            end
        });
        let ports = [9, 2];
        for from in [0, 1].repeat(5) {
            while let Some((mut packet, to)) = ends[from].pop() {
                if to == ports[1 - from] && packet.len() <= mtu {
                    assert_eq!(ends[1 - from].receive(NOW, ports[from], &mut packet), None);
                }
            }
        }
        assert!(!ends.iter().any(PacketPath::has_packets));
        ends
    }

    #[test]
    fn path_takes_only_the_sizes_that_were_answered_recently() {
        for mut end in probed(1_300) {
            assert!(end.send(NOW, 7, &[0; 1_200]));
            assert!(!end.send(NOW, 7, &[0; 1_201]));
            assert!(!end.send(NOW + SILENCE, 7, &[0]));
        }
        assert!(!probed(0)[0].send(NOW, 7, &[0]));
    }

    #[test]
    fn altered_replayed_and_reflected_packets_are_dropped() {
        let [mut near, mut far] = probed(1_500);
        let packets = [(); 2].map(|()| {
            near.send(NOW, 7, b"secret");
            near.pop().unwrap().0
        });
        for packet in packets.iter().rev() {
            assert!(!packet.windows(6).any(|it| it == b"secret"));
            for at in 0..packet.len() {
                let mut altered = packet.clone();
                assert_eq!(far.receive(NOW, 9, &mut packet.clone()[..at]), None);
                altered[at] ^= 1;
                assert_eq!(far.receive(NOW, 9, &mut altered), None);
            }
            assert_eq!(near.receive(NOW, 2, &mut packet.clone()), None);
            assert_eq!(
                far.receive(NOW, 9, &mut packet.clone()),
                Some((7, &b"secret"[..]))
            );
            assert_eq!(far.receive(NOW, 9, &mut packet.clone()), None);
        }
    }
}
