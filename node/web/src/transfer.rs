//! Streams a sequence of pieces as a body.
//!
//! A transfer copies each frame out of the cache and holds no piece in between. A slow client
//! therefore occupies two frames at most.

use std::{collections::VecDeque, io};

use bytes::Bytes;
use flate2::Crc;
use futures::stream::try_unfold;
use http_body_util::StreamBody;
use hyper::body::Frame;
use opus_fetch::Digest;
use tokio::task::JoinHandle;

use crate::{
    cache::{Cache, Coding, PieceReader},
    reply::Body,
};

pub(crate) const FRAME_BYTES: usize = 32 << 10;

/// RFC 1952: deflate, without name or time.
const GZIP_HEADER: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 0, 0xff];

/// RFC 1951: an empty final block.
const DEFLATE_END: [u8; 2] = [3, 0];

/// What gzip adds to the pieces: header, final block, checksum and length.
pub(crate) const GZIP_FRAMING_BYTES: usize = GZIP_HEADER.len() + DEFLATE_END.len() + 8;

pub(crate) struct Transfer<S, I> {
    cache: Cache,
    source: S,
    current: Option<Digest>,
    /// The pieces after the current one, and the tasks that bring them into the cache.
    ahead: VecDeque<(Digest, JoinHandle<io::Result<()>>)>,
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
        let piece = self.cache.piece(&self.source, digest, self.coding).await?;
        let rest = piece.bytes.get(self.offset..).unwrap_or_default();
        let remaining = usize::try_from(self.remaining).unwrap_or(usize::MAX);
        let length = rest.len().min(remaining).min(FRAME_BYTES);
        let mut frame = std::mem::take(&mut self.prefix);
        frame.extend_from_slice(&rest[..length]);
        self.offset += length;
        self.remaining -= length as u64;
        if length == rest.len() {
            self.current = match self.ahead.pop_front() {
                Some((next, task)) => task.await?.map(|()| Some(next))?,
                None => self.later.next(),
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

    fn read_ahead(&mut self) {
        for digest in self.later.by_ref().take(S::READ_AHEAD - self.ahead.len()) {
            let cache = self.cache.clone();
            let source = self.source.clone();
            let coding = self.coding;
            let task = async move { cache.piece(&source, digest, coding).await.map(drop) };
            self.ahead.push_back((digest, tokio::spawn(task)));
        }
    }
}
