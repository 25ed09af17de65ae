//! Streams a sequence of pieces as a body.
//!
//! A transfer copies each frame out of the cache, so a slow client occupies two frames at most.
//! Pieces from the network are costly to read again, and are pinned as far as the cache allows.

use std::{collections::VecDeque, io, sync::Arc};

use bytes::Bytes;
use flate2::Crc;
use futures::stream::try_unfold;
use http_body_util::StreamBody;
use hyper::body::Frame;
use opus_fetch::Digest;
use tokio::{sync::OwnedSemaphorePermit, task::JoinHandle};

use crate::{
    cache::{Cache, CodedPiece, Coding, PINS_MAX, PieceReader},
    reply::Body,
};

pub(crate) const FRAME_BYTES: usize = 32 << 10;

/// RFC 1952: deflate, without name or time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// RFC 1951: an empty final block.
const DEFLATE_END: [u8; 2] = [3, 0];

/// What gzip adds to the pieces: header, final block, checksum and length.
pub(crate) const GZIP_FRAMING_BYTES: usize = GZIP_HEADER.len() + DEFLATE_END.len() + 8;

type PinnedPiece = (Arc<CodedPiece>, OwnedSemaphorePermit);

pub(crate) struct Transfer<S, I> {
    cache: Cache,
    source: S,
    current: Option<Digest>,
    pinned: Option<PinnedPiece>,
    /// The pieces after the current one, and the tasks that read them.
    ahead: VecDeque<(Digest, JoinHandle<io::Result<PinnedPiece>>)>,
    later: I,
    coding: Coding,
    crc: Crc,
    /// Bytes that precede the first piece.
    prefix: Vec<u8>,
    /// Position in the current piece.
    pub(crate) offset: usize,
    /// Maximum bytes still to take from the pieces.
    pub(crate) remaining: u64,
}

impl<S: PieceReader, I: Iterator<Item = Digest> + Send + 'static> Transfer<S, I> {
    pub(crate) fn new(cache: &Cache, source: &S, mut pieces: I, coding: Coding) -> Self {
        Self {
            cache: cache.clone(),
            source: source.clone(),
            current: pieces.next(),
            pinned: None,
            ahead: VecDeque::new(),
            later: pieces,
            coding,
            crc: Crc::new(),
            prefix: match coding {
                Coding::Identity => Vec::new(),
                Coding::Gzip => GZIP_HEADER.to_vec(),
            },
            offset: 0,
            remaining: u64::MAX,
        }
    }

    pub(crate) fn into_body(self) -> Body {
        Body::new(StreamBody::new(try_unfold(self, Self::next_frame)))
    }

    async fn next_frame(mut self) -> io::Result<Option<(Frame<Bytes>, Self)>> {
        let Some(digest) = self.current.filter(|_| self.remaining > 0) else {
            return Ok(None);
        };
        self.read_ahead();
        let piece = self.piece(digest).await?;
        let rest = piece.bytes.get(self.offset..).unwrap_or_default();
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        let length = rest.len().min(remaining).min(FRAME_BYTES);
        let mut frame = std::mem::take(&mut self.prefix);
        frame.extend_from_slice(&rest[..length]);
        self.offset += length;
        self.remaining -= length as u64;
        if length == rest.len() {
            (self.current, self.pinned) = match self.ahead.pop_front() {
                Some((next, task)) => (Some(next), Some(task.await??)),
                None => (self.later.next(), None),
            };
            self.offset = 0;
            self.crc.combine(&piece.crc);
        }
        if self.coding == Coding::Gzip && self.current.is_none() {
            frame.extend(DEFLATE_END);
            frame.extend(self.crc.sum().to_le_bytes());
            frame.extend(self.crc.amount().to_le_bytes());
        }
        Ok(Some((Frame::data(frame.into()), self)))
    }

    async fn piece(&mut self, digest: Digest) -> io::Result<Arc<CodedPiece>> {
        if let Some((piece, _)) = &self.pinned {
            return Ok(Arc::clone(piece));
        }
        let piece = self.cache.piece(&self.source, digest, self.coding).await?;
        if S::READ_AHEAD > 0 {
            self.pinned = self.cache.pin(0).map(|pin| (Arc::clone(&piece), pin));
        }
        Ok(piece)
    }

    fn read_ahead(&mut self) {
        // Most pins are for the pieces that are being sent.
        while self.ahead.len() < S::READ_AHEAD
            && let Some(pin) = self.cache.pin(PINS_MAX * 3 / 4)
            && let Some(digest) = self.later.next()
        {
            let cache = self.cache.clone();
            let source = self.source.clone();
            let coding = self.coding;
            let task = async move { Ok((cache.piece(&source, digest, coding).await?, pin)) };
            self.ahead.push_back((digest, tokio::spawn(task)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use http_body_util::BodyExt as _;

    use super::*;

    impl PieceReader for Arc<AtomicUsize> {
        const READ_AHEAD: usize = 3;

        async fn piece(&self, _: Digest) -> io::Result<Bytes> {
            self.fetch_add(1, Relaxed);
            Ok(vec![0; 2 * FRAME_BYTES].into())
        }
    }

    #[tokio::test]
    async fn fifty_slow_downloads_read_each_piece_once() {
        let cache = Cache::new(4 * FRAME_BYTES);
        let reads = Arc::<AtomicUsize>::default();
        let mut bodies = Vec::new();
        for first in (0..250).step_by(5) {
            let pieces = (first..first + 5).map(|it| Digest([it; 32]));
            bodies.push(Transfer::new(&cache, &reads, pieces, Coding::Identity).into_body());
        }
        for turn in 0..500 {
            bodies[turn % 50].frame().await.unwrap().unwrap();
        }
        assert_eq!(reads.load(Relaxed), 250);
    }

    #[tokio::test]
    async fn crowd_shares_one_read() {
        let cache = Cache::new(1 << 20);
        let reads = Arc::<AtomicUsize>::default();
        let crowd = (0..20).map(|_| cache.piece(&reads, Digest([0; 32]), Coding::Identity));
        futures::future::try_join_all(crowd).await.unwrap();
        assert_eq!(reads.load(Relaxed), 1);
    }
}
