//! A bounded cache of verified pieces, of compressed forms, and of releases.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write as _},
    mem,
    sync::{
        Arc, LazyLock, Mutex, MutexGuard,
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
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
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

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

#[derive(Debug)]
struct Shelf<T>(Mutex<Generations<T>>);

impl<T> Shelf<T> {
    const fn new(bytes_max: usize, size_of: fn(&T) -> usize) -> Self {
        Self(Mutex::new(Generations {
            young: BTreeMap::new(),
            old: BTreeMap::new(),
            readers: BTreeMap::new(),
            young_bytes: 0,
            young_bytes_max: bytes_max / 2,
            size_of,
        }))
    }

    async fn get<F: Future<Output = io::Result<T>>>(
        &self,
        key: CacheKey,
        load: impl FnOnce() -> F,
    ) -> io::Result<Arc<T>> {
        if let Some(entry) = self.lock().get(key) {
            return Ok(entry);
        }
        // The box keeps the future of a cache hit small.
        Box::pin(self.load(key, load)).await
    }

    async fn load<F: Future<Output = io::Result<T>>>(
        &self,
        key: CacheKey,
        load: impl FnOnce() -> F,
    ) -> io::Result<Arc<T>> {
        // A crowd waits for the first reader. If that one fails, each tries by itself.
        let (_reading, own) = watch::channel(());
        let mut first = self.lock().first_reader(key, own.clone());
        if !first.same_channel(&own) {
            first.changed().await.ok();
            if let Some(entry) = self.lock().get(key) {
                return Ok(entry);
            }
        }

        let entry = Arc::new(load().await?);
        self.lock().insert(key, Arc::clone(&entry));
        Ok(entry)
    }

    fn lock(&self) -> MutexGuard<'_, Generations<T>> {
        self.0.lock().expect("no holder of this lock panics")
    }
}

/// Approximates LRU: a full young generation replaces the old one, and a hit makes an entry young.
#[derive(Debug)]
struct Generations<T> {
    young: BTreeMap<CacheKey, Arc<T>>,
    old: BTreeMap<CacheKey, Arc<T>>,
    /// Each channel closes when its read ends. Bounded by the concurrent requests.
    readers: BTreeMap<CacheKey, watch::Receiver<()>>,
    young_bytes: usize,
    young_bytes_max: usize,
    size_of: fn(&T) -> usize,
}

impl<T> Generations<T> {
    fn get(&mut self, key: CacheKey) -> Option<Arc<T>> {
        if let Some(entry) = self.young.get(&key) {
            return Some(Arc::clone(entry));
        }
        let entry = self.old.remove(&key)?;
        self.insert(key, Arc::clone(&entry));
        Some(entry)
    }

    fn first_reader(&mut self, key: CacheKey, own: watch::Receiver<()>) -> watch::Receiver<()> {
        self.readers
            .retain(|_, reader| reader.has_changed().is_ok());
        self.readers.entry(key).or_insert(own).clone()
    }

    fn insert(&mut self, key: CacheKey, entry: Arc<T>) {
        if self.young_bytes >= self.young_bytes_max {
            self.old = mem::take(&mut self.young);
            self.young_bytes = 0;
        }
        self.young_bytes += (self.size_of)(&entry) + ENTRY_BYTES;
        self.young.insert(key, entry);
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
