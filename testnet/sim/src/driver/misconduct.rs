//! Faulty members. They run the real machines, and the driver changes their data frames in transit.

use std::time::Duration;

use bytes::Bytes;
use opus_chaos::Misconduct;
use opus_core::Rng;
use opus_crowd::{Message, PieceSet};
use opus_relay::{CROWD_MESSAGE_SEQ, Forward, FrameKind, HEADER_BYTES, Header};
use rand::RngExt;

use super::{Driver, Host};

/// See [`Misconduct::Jumps`]. No run sends this many frames.
pub(crate) const JUMP: u64 = 1 << 32;
/// Pieces beyond its latest that a [`Misconduct::Pretends`] announces: some seconds of video.
const PRETENDED: u64 = 32;
/// See [`Misconduct::Delays`].
const DELAY: Duration = Duration::from_secs(3);

/// A node that is or was faulty.
#[derive(Debug)]
pub(super) struct FaultyNode<H> {
    conduct: Option<Misconduct>,
    /// Finds the host's relay, which has the keys of the tags.
    relay: fn(&H) -> &Forward,
    rng: Rng,
}

impl<H: Host> Driver<H> {
    /// Sets the misconduct of `node`. From now on, penalties against it are not counted.
    pub(crate) fn misbehave(
        &mut self,
        node: usize,
        conduct: Option<Misconduct>,
        relay: fn(&H) -> &Forward,
        rng: Rng,
    ) {
        self.faulty.insert(
            node,
            FaultyNode {
                conduct,
                relay,
                rng,
            },
        );
    }

    /// Applies the misconduct of both ends to one `frame` with its length field. Returns the frame
    /// that arrives, if any, and its extra delay.
    pub(super) fn mistreat(
        &mut self,
        from: usize,
        to: usize,
        frame: Bytes,
    ) -> Option<(Bytes, Duration)> {
        let mut header = Header::read(&frame[4..]).expect("relays write valid headers");
        let is_data = header.kind == FrameKind::Data;
        if let Some(receiver) = self.faulty.get_mut(&to).filter(|_| is_data)
            && receiver.conduct == Some(Misconduct::Misses)
            && receiver.rng.random_ratio(1, 3)
        {
            return None;
        }
        let conduct = self.faulty.get(&from).and_then(|sender| sender.conduct);
        if conduct == Some(Misconduct::Pretends) && header.seq == CROWD_MESSAGE_SEQ {
            return Some((exaggerated(&frame, &header), Duration::ZERO));
        }
        let Some(sender) = self.faulty.get_mut(&from).filter(|_| is_data) else {
            return Some((frame, Duration::ZERO));
        };
        let mut content = frame[HEADER_BYTES..].to_vec();
        match sender.conduct {
            Some(Misconduct::Alters) => *content.get_mut(3)? |= 0x80,
            Some(Misconduct::Jumps) => header.seq |= JUMP,
            Some(Misconduct::Delays) => return Some((frame, DELAY)),
            Some(Misconduct::Withholds | Misconduct::Pretends) => return None,
            Some(Misconduct::Weak) if sender.rng.random_ratio(1, 3) => return None,
            Some(Misconduct::Weak | Misconduct::Misses | Misconduct::Complains) | None => {
                return Some((frame, Duration::ZERO));
            }
        }
        let forged = (sender.relay)(self.nodes[from].host.as_ref()?).tagged(&header, &content)?;
        Some(([&frame[..4], &forged].concat().into(), Duration::ZERO))
    }
}

/// The message to a partner in `frame`, with announcements that fill all gaps and run ahead.
fn exaggerated(frame: &[u8], header: &Header) -> Bytes {
    let (overlay, message) = frame[HEADER_BYTES..].split_at(8);
    let mut message = Message::decode(message).expect("relays write valid messages");
    for note in &mut message.notes {
        if let Some(offers) = note.announcement.as_mut().map(|all| &mut all.offers) {
            let span = offers.span();
            *offers = PieceSet::of_run(span.start..span.end + PRETENDED);
        }
    }

    let mut payload = overlay.to_vec();
    message.encode(&mut payload);
    [
        &header.write(payload.len())[..4],
        &frame[4..HEADER_BYTES],
        &payload,
    ]
    .concat()
    .into()
}
