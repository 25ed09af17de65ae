//! A bounded cache of verified pieces, of compressed forms, and of releases.

use std::{
    fs::File,
    hash::RandomState,
    io::{self, Write as _},
    sync::{
        Arc, LazyLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use brotli::enc::BrotliEncoderParams;
use bytes::Bytes;
use flate2::{Compression, Crc, write::DeflateEncoder};
use hyper::header::HeaderValue;
use opus_fetch::{
    Digest,
    manifest::{ListedFile, PIECE_BYTES},
};
use quick_cache::{OptionsBuilder, Weighter, sync::DefaultLifecycle};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    task::spawn_blocking,
};

use crate::site::SiteRelease;

/// The size of each of the process's three shelves, bytes.
const SHELF_BYTES: usize = 12 << 20;
/// Approximate size of an entry without its content, bytes.
const ENTRY_BYTES: usize = 256;
/// Pieces that responses may hold besides the cache: 32 MiB.
pub(crate) const PINS_MAX: usize = 128;
/// Higher levels gain 2 % more, at several times the cost.
const BROTLI_QUALITY: i32 = 5;
const BROTLI_WINDOW_BITS: i32 = 20;

/// Each compression takes a thread and some megabytes.
static COMPRESSIONS: Semaphore = Semaphore::const_new(2);

/// Provides the pieces of one site.
pub trait PieceReader: Clone + Send + Sync + 'static {
    /// Returns the piece, after verifying it against `digest`.
    fn piece(&self, digest: Digest) -> impl Future<Output = io::Result<Bytes>> + Send;

    /// The file of a piece and its size, if it needs no verification and will not block.
    fn open(&self, _: Digest) -> Option<(File, usize)> {
        None
    }

    /// Pieces to request before a body needs them, to hide round trips.
    fn read_ahead(&self) -> usize {
        0
    }

    /// The peer id of the node from which a piece has come.
    fn supplier(&self, _: Digest) -> Option<HeaderValue> {
        None
    }

    /// The further releases whose pages may be open in browsers.
    fn other_releases(&self) -> impl Future<Output = Vec<Arc<SiteRelease>>> + Send {
        async { Vec::new() }
    }
}

/// One site's part of a cache. No site sees another's entries, because the digests of a private
/// one are public.
#[derive(Clone, Debug)]
pub struct Cache {
    site: u64,
    shelves: Arc<Shelves>,
}

/// They are separate so that downloads do not evict what is costly to compute.
#[derive(Debug)]
struct Shelves {
    plain: Shelf<CodedPiece>,
    compressed: Shelf<CodedPiece>,
    releases: Shelf<SiteRelease>,
    pins: Arc<Semaphore>,
    sites: AtomicU64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Coding {
    Identity,
    /// Deflate blocks that end at a byte boundary, so that pieces join into one gzip member.
    Gzip,
    /// Always of a whole file.
    Brotli,
}

#[derive(Debug)]
pub(crate) struct CodedPiece {
    pub(crate) bytes: Bytes,
    /// Checksum of the original bytes; only for gzip.
    pub(crate) crc: Crc,
}

type CacheKey = (u64, Digest, Coding);

impl Cache {
    /// A new part of the process's cache.
    pub fn for_site() -> Self {
        static SHARED: LazyLock<Cache> = LazyLock::new(|| Cache::new(SHELF_BYTES));
        Self {
            site: SHARED.shelves.sites.fetch_add(1, Relaxed),
            shelves: Arc::clone(&SHARED.shelves),
        }
    }

    pub(crate) fn new(shelf_bytes: usize) -> Self {
        let piece_bytes = |piece: &CodedPiece| piece.bytes.len();
        let shelves = Shelves {
            plain: Shelf::new(shelf_bytes, piece_bytes),
            compressed: Shelf::new(shelf_bytes, piece_bytes),
            releases: Shelf::new(shelf_bytes, SiteRelease::memory_bytes),
            pins: Arc::new(Semaphore::new(PINS_MAX)),
            sites: 0.into(),
        };
        Self {
            site: 0,
            shelves: Arc::new(shelves),
        }
    }

    /// The release with the manifest `digest`.
    pub async fn release(
        &self,
        source: &impl PieceReader,
        digest: Digest,
    ) -> io::Result<Arc<SiteRelease>> {
        let key = (self.site, digest, Coding::Identity);
        self.shelves
            .releases
            .get(key, || SiteRelease::load(source, digest))
            .await
    }

    /// The right to hold `bytes` beyond their eviction, if `reserved` pieces then remain.
    pub(crate) fn pin(&self, bytes: usize, reserved: usize) -> Option<OwnedSemaphorePermit> {
        let pins = &self.shelves.pins;
        let pin = Arc::clone(pins)
            .try_acquire_many_owned(bytes.div_ceil(PIECE_BYTES).try_into().ok()?)
            .ok()?;
        (pins.available_permits() >= reserved).then_some(pin)
    }

    pub(crate) async fn piece(
        &self,
        source: &impl PieceReader,
        digest: Digest,
        coding: Coding,
    ) -> io::Result<Arc<CodedPiece>> {
        let entries = if coding == Coding::Identity {
            &self.shelves.plain
        } else {
            &self.shelves.compressed
        };
        entries
            .get((self.site, digest, coding), || async move {
                encode(source.piece(digest).await?, coding).await
            })
            .await
    }

    /// Compresses a file with this `digest`. `None`: there is no memory for that now.
    pub(crate) async fn brotli(
        &self,
        source: &impl PieceReader,
        file: &ListedFile,
        digest: Digest,
    ) -> io::Result<Option<Bytes>> {
        let load = || async move {
            let _pin = self
                .pin(file.pieces.len() * PIECE_BYTES, 0)
                .ok_or(io::ErrorKind::OutOfMemory)?;
            let pieces =
                futures::future::try_join_all(file.pieces.iter().map(|&piece| source.piece(piece)));
            let original = pieces.await?.concat();
            encode(original.into(), Coding::Brotli).await
        };

        match self
            .shelves
            .compressed
            .get((self.site, digest, Coding::Brotli), load)
            .await
        {
            Err(error) if error.kind() == io::ErrorKind::OutOfMemory => Ok(None),
            coded => Ok(Some(coded?.bytes.clone())),
        }
    }
}

/// `None` reports a failed load to the requests that wait for it, and is never stored.
type Loaded<T> = Option<Arc<T>>;

#[derive(Debug)]
struct Shelf<T>(quick_cache::sync::Cache<CacheKey, Loaded<T>, EntryBytes<T>, RandomState>);

impl<T> Shelf<T> {
    fn new(bytes_max: usize, size_of: fn(&T) -> usize) -> Self {
        // Each shard would admit only entries that fit its part of the shelf. Half of the shelf is
        // for new entries, since a response requests its piece again for each frame.
        let options = OptionsBuilder::new()
            .shards(1)
            .hot_allocation(0.5)
            .weight_capacity(bytes_max as u64)
            .build()
            .expect("the capacity is set");
        let weighter = EntryBytes {
            size_of,
            bytes_max: bytes_max / 2,
        };
        Self(quick_cache::sync::Cache::with_options(
            options,
            weighter,
            RandomState::new(),
            DefaultLifecycle::default(),
        ))
    }

    async fn get<F: Future<Output = io::Result<T>>>(
        &self,
        key: CacheKey,
        load: impl FnOnce() -> F,
    ) -> io::Result<Arc<T>> {
        if let Some(Some(entry)) = self.0.get(&key) {
            return Ok(entry);
        }
        // The box keeps the future of a cache hit small.
        Box::pin(self.load(key, load)).await
    }

    /// A crowd waits for the first reader. If that one fails, all try at once: taking turns would
    /// add up their timeouts.
    async fn load<F: Future<Output = io::Result<T>>>(
        &self,
        key: CacheKey,
        load: impl FnOnce() -> F,
    ) -> io::Result<Arc<T>> {
        let first_reader = match self.0.get_value_or_guard_async(&key).await {
            Ok(Some(entry)) => return Ok(entry),
            Ok(None) => None,
            Err(guard) => Some(guard),
        };

        let result = load().await.map(Arc::new);
        let loaded = result.as_ref().ok().map(Arc::clone);
        match first_reader {
            // It fails only if another reader has stored the entry.
            Some(guard) => drop(guard.insert(loaded)),
            None if loaded.is_some() => self.0.insert(key, loaded),
            None => {}
        }
        result
    }
}

/// The weight of an entry.
#[derive(Debug)]
struct EntryBytes<T> {
    size_of: fn(&T) -> usize,
    /// The most that the shelf admits. A larger entry counts as this, so a shelf holds at most two.
    /// Otherwise each request to a site with many files would parse its manifest.
    bytes_max: usize,
}

impl<T> Clone for EntryBytes<T> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<T> Weighter<CacheKey, Loaded<T>> for EntryBytes<T> {
    fn weight(&self, _: &CacheKey, loaded: &Loaded<T>) -> u64 {
        loaded.as_deref().map_or(u64::MAX, |entry| {
            ((self.size_of)(entry) + ENTRY_BYTES).min(self.bytes_max) as u64
        })
    }
}

async fn encode(original: Bytes, coding: Coding) -> io::Result<CodedPiece> {
    let mut crc = Crc::new();
    if coding == Coding::Identity {
        return Ok(CodedPiece {
            bytes: original,
            crc,
        });
    }

    let turn = COMPRESSIONS.acquire().await;
    spawn_blocking(move || {
        let mut coded = Vec::new();
        if coding == Coding::Gzip {
            crc.update(&original);
            let mut encoder = DeflateEncoder::new(&mut coded, Compression::default());
            encoder.write_all(&original)?;
            encoder.flush_finish()?;
        } else {
            let params = BrotliEncoderParams {
                quality: BROTLI_QUALITY,
                lgwin: BROTLI_WINDOW_BITS,
                size_hint: original.len(),
                ..BrotliEncoderParams::default()
            };
            brotli::BrotliCompress(&mut &*original, &mut coded, &params)?;
        }

        drop(turn);
        Ok(CodedPiece {
            bytes: coded.into_boxed_slice().into(),
            crc,
        })
    })
    .await?
}

#[cfg(test)]
mod tests;
