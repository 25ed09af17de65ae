//! A bounded cache of verified pieces and of their compressed forms.

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
    mem,
    sync::{Arc, Mutex, MutexGuard},
};

use bytes::Bytes;
use flate2::{Compression, Crc, write::DeflateEncoder};
use opus_fetch::Digest;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Approximate size of an entry without its content, bytes.
const ENTRY_BYTES: usize = 256;
/// Pieces that transfers may hold besides the cache: 32 MiB.
pub(crate) const PINS_MAX: usize = 128;

/// Provides the pieces that the cache lacks.
pub trait PieceReader: Clone + Send + Sync + 'static {
    /// Pieces to request before a body needs them, to hide round trips.
    const READ_AHEAD: usize = 0;

    /// Returns the piece, after verifying it against `digest`.
    fn piece(&self, digest: Digest) -> impl Future<Output = io::Result<Bytes>> + Send;
}

/// Recently used pieces of any number of sites. Clones share them.
#[derive(Clone, Debug)]
pub struct Cache {
    generations: Arc<Mutex<Generations>>,
    pins: Arc<Semaphore>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Coding {
    Identity,
    /// Deflate blocks that end at a byte boundary, so that pieces join into one gzip member.
    Gzip,
}

#[derive(Debug)]
pub(crate) struct CodedPiece {
    pub(crate) bytes: Bytes,
    /// Checksum of the original bytes; only for gzip.
    pub(crate) crc: Crc,
}

impl Cache {
    /// Creates a cache of about `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        Self {
            generations: Arc::new(Mutex::new(Generations {
                young_bytes_max: bytes_max / 2,
                ..Generations::default()
            })),
            pins: Arc::new(Semaphore::new(PINS_MAX)),
        }
    }

    /// The right to hold a piece beyond its eviction, if more than `reserved` such rights are free.
    pub(crate) fn pin(&self, reserved: usize) -> Option<OwnedSemaphorePermit> {
        let pin = Arc::clone(&self.pins).try_acquire_owned().ok();
        pin.filter(|_| self.pins.available_permits() >= reserved)
    }

    pub(crate) async fn piece(
        &self,
        source: &impl PieceReader,
        digest: Digest,
        coding: Coding,
    ) -> io::Result<Arc<CodedPiece>> {
        if let Some(piece) = self.lock().get((digest, coding)) {
            return Ok(piece);
        }
        // The box keeps the future of a cache hit small.
        Box::pin(self.load(source, digest, coding)).await
    }

    async fn load(
        &self,
        source: &impl PieceReader,
        digest: Digest,
        coding: Coding,
    ) -> io::Result<Arc<CodedPiece>> {
        // A crowd waits for the first reader. If that one fails, each tries by itself.
        let (_reading, own) = watch::channel(());
        let mut first = self.lock().first_reader((digest, coding), own.clone());
        if !first.same_channel(&own) {
            first.changed().await.ok();
            if let Some(piece) = self.lock().get((digest, coding)) {
                return Ok(piece);
            }
        }
        // Reading and compressing take milliseconds, so other connections go first.
        tokio::task::yield_now().await;
        let bytes = source.piece(digest).await?;
        let piece = Arc::new(encode(&bytes, coding)?);
        self.lock().insert((digest, coding), Arc::clone(&piece));
        Ok(piece)
    }

    fn lock(&self) -> MutexGuard<'_, Generations> {
        self.generations
            .lock()
            .expect("no holder of this lock panics")
    }
}

/// Approximates LRU: a full young generation replaces the old one, and a hit makes a piece young.
#[derive(Debug, Default)]
struct Generations {
    young: BTreeMap<(Digest, Coding), Arc<CodedPiece>>,
    old: BTreeMap<(Digest, Coding), Arc<CodedPiece>>,
    /// Each channel closes when its read ends. Bounded by the concurrent requests.
    readers: BTreeMap<(Digest, Coding), watch::Receiver<()>>,
    young_bytes: usize,
    young_bytes_max: usize,
}

impl Generations {
    fn get(&mut self, key: (Digest, Coding)) -> Option<Arc<CodedPiece>> {
        if let Some(piece) = self.young.get(&key) {
            return Some(Arc::clone(piece));
        }
        let piece = self.old.remove(&key)?;
        self.insert(key, Arc::clone(&piece));
        Some(piece)
    }

    fn first_reader(
        &mut self,
        key: (Digest, Coding),
        own: watch::Receiver<()>,
    ) -> watch::Receiver<()> {
        self.readers.retain(|_, it| it.has_changed().is_ok());
        self.readers.entry(key).or_insert(own).clone()
    }

    fn insert(&mut self, key: (Digest, Coding), piece: Arc<CodedPiece>) {
        if self.young_bytes >= self.young_bytes_max {
            self.old = mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += piece.bytes.len() + ENTRY_BYTES;
        self.young.insert(key, piece);
    }
}

/// Always copies, because a slice could keep a much larger buffer alive.
fn encode(original: &[u8], coding: Coding) -> io::Result<CodedPiece> {
    let mut crc = Crc::new();
    let bytes = match coding {
        Coding::Identity => Bytes::copy_from_slice(original),
        Coding::Gzip => {
            crc.update(original);
            let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
            encoder.write_all(original)?;
            Bytes::copy_from_slice(&encoder.flush_finish()?)
        }
    };
    Ok(CodedPiece { bytes, crc })
}
