//! Streams a sequence of pieces as a body.
//!
//! A transfer copies each frame from the cache or the disk, so a slow client occupies two at most.
//! Pieces from the network are costly to read again, and are pinned as far as the cache allows.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    sync::Arc,
};

use bytes::Bytes;
use flate2::Crc;
use futures::stream::try_unfold;
use http_body_util::StreamBody;
use hyper::body::Frame;
use opus_fetch::{Digest, manifest::PIECE_BYTES};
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
    /// The file of the current piece, at `offset`, and its size.
    file: Option<(File, usize)>,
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
            file: None,
            ahead: VecDeque::new(),
            later: pieces,
            coding,
            crc: Crc::new(),
            prefix: match coding {
                Coding::Identity | Coding::Brotli => Vec::new(),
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
        let mut frame = std::mem::take(&mut self.prefix);
        let piece_bytes = self.read(digest, &mut frame).await?;
        if self.offset >= piece_bytes {
            self.file = None;
            (self.current, self.pinned) = match self.ahead.pop_front() {
                Some((next, task)) => (Some(next), Some(task.await??)),
                None => (self.later.next(), None),
            };
            self.offset = 0;
        }
        if self.coding == Coding::Gzip && self.current.is_none() {
            frame.extend(DEFLATE_END);
            frame.extend(self.crc.sum().to_le_bytes());
            frame.extend(self.crc.amount().to_le_bytes());
        }
        Ok(Some((Frame::data(frame.into()), self)))
    }

    /// Appends the next part of the current piece to `frame`. Returns the size of that piece.
    async fn read(&mut self, digest: Digest, frame: &mut Vec<u8>) -> io::Result<usize> {
        if self.coding == Coding::Identity
            && self.file.is_none()
            && self.pinned.is_none()
            && let Some((mut file, size)) = self.source.open(digest)
        {
            file.seek(SeekFrom::Start(self.offset as u64))?;
            self.file = Some((file, size));
        }

        let wanted =
            usize::try_from(self.remaining).map_or(FRAME_BYTES, |bytes| bytes.min(FRAME_BYTES));
        let before = frame.len();
        let piece_bytes = if let Some((file, size)) = &mut self.file {
            *frame = vec![0; wanted.min(size.saturating_sub(self.offset))];
            file.read_exact(frame)?;
            *size
        } else {
            let piece = self.piece(digest).await?;
            let rest = piece.bytes.get(self.offset..).unwrap_or_default();
            frame.extend_from_slice(&rest[..wanted.min(rest.len())]);
            if wanted >= rest.len() {
                self.crc.combine(&piece.crc);
            }
            piece.bytes.len()
        };

        self.offset += frame.len() - before;
        self.remaining -= (frame.len() - before) as u64;
        Ok(piece_bytes)
    }

    async fn piece(&mut self, digest: Digest) -> io::Result<Arc<CodedPiece>> {
        if let Some((piece, _)) = &self.pinned {
            return Ok(Arc::clone(piece));
        }
        let piece = self.cache.piece(&self.source, digest, self.coding).await?;
        if self.source.read_ahead() > 0 {
            self.pinned = self
                .cache
                .pin(PIECE_BYTES, 0)
                .map(|pin| (Arc::clone(&piece), pin));
        }
        Ok(piece)
    }

    fn read_ahead(&mut self) {
        // Most pins are for the pieces that are being sent.
        while self.ahead.len() < self.source.read_ahead()
            && let Some(pin) = self.cache.pin(PIECE_BYTES, PINS_MAX * 3 / 4)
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
        fn read_ahead(&self) -> usize {
            3
        }

        async fn piece(&self, _: Digest) -> io::Result<Bytes> {
            tokio::task::yield_now().await;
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

    #[tokio::test]
    async fn sites_do_not_share_their_pieces() {
        let reads = Arc::<AtomicUsize>::default();
        for cache in [Cache::for_site(), Cache::for_site()] {
            cache
                .piece(&reads, Digest([0; 32]), Coding::Identity)
                .await
                .unwrap();
        }
        assert_eq!(reads.load(Relaxed), 2);
    }
}
