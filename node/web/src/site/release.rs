//! One release of a site: its files, its rules, and the paths that lead to each file.

use std::{collections::BTreeMap, io, sync::OnceLock, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use opus_content::rules::{FILE_BYTES_MAX, HEADERS_PATH, HeaderRules, REDIRECTS_PATH, Redirects};
use opus_fetch::{
    Digest,
    manifest::{Index, Manifest},
};
use tokio::time::Instant;
use unicode_normalization::{UnicodeNormalization as _, is_nfc};

use super::file::FileFacts;
use crate::cache::PieceReader;

/// Pieces of the manifest that are read at once.
const READS_MAX: usize = 16;
/// The memory of a parsed manifest or rule file, as a multiple of its size.
const PARSED_FACTOR: usize = 4;
/// Time after an update for which open pages get the files of their own release.
const OVERLAP: Duration = Duration::from_secs(24 * 3_600);

/// A release that is ready to be served.
#[derive(Debug)]
pub struct SiteRelease {
    /// The digest of its manifest.
    pub digest: Digest,
    /// Its files.
    pub manifest: Manifest,
    pub(super) redirects: Redirects,
    pub(super) headers: HeaderRules,
    /// For each file, from its first request on.
    pub(super) facts: Box<[OnceLock<Box<FileFacts>>]>,
    /// The files whose paths are decomposed, as macOS may write them, by the usual form.
    composed: BTreeMap<String, usize>,
    source_bytes: usize,
    /// [`OVERLAP`] after its arrival at this node.
    recent_until: Instant,
}

impl SiteRelease {
    /// Errors: `source` lacks a piece of the manifest or the rules, or they are invalid.
    pub async fn load(source: &impl PieceReader, digest: Digest) -> io::Result<Self> {
        let index = Index::decode(&source.piece(digest).await?).map_err(io::Error::other)?;
        // The file's time survives restarts. A piece without a file has just been fetched.
        let age = source
            .open(digest)
            .and_then(|(file, _)| file.metadata().ok()?.modified().ok()?.elapsed().ok());
        let recent_until = Instant::now() + OVERLAP.saturating_sub(age.unwrap_or_default());

        let pages = index.pages.iter().map(|page| page.digest).collect();
        let list_bytes = index.pages.iter().map(|page| page.bytes).sum();
        let list = read_all(source, pages, list_bytes).await?;
        let manifest = Manifest::decode(index, &list).map_err(io::Error::other)?;

        let read = |path| {
            read_all(
                source,
                manifest
                    .file(path)
                    .map_or_default(|file| file.pieces.clone()),
                FILE_BYTES_MAX,
            )
        };
        let (redirects, headers) = futures::try_join!(read(REDIRECTS_PATH), read(HEADERS_PATH))?;

        let paths = manifest.files().iter().map(|file| &file.path).zip(0..);
        Ok(Self {
            digest,
            redirects: Redirects::parse(opus_text::decode_stored(&redirects).as_bytes())?,
            headers: HeaderRules::parse(opus_text::decode_stored(&headers).as_bytes())?,
            facts: paths.clone().map(|_| OnceLock::new()).collect(),
            composed: paths
                .filter(|(path, _)| !is_nfc(path))
                .map(|(path, number)| (path.nfc().collect(), number))
                .collect(),
            source_bytes: list.len() + redirects.len() + headers.len(),
            recent_until,
            manifest,
        })
    }

    pub(crate) const fn memory_bytes(&self) -> usize {
        PARSED_FACTOR * self.source_bytes
    }

    pub(super) fn is_recent(&self) -> bool {
        Instant::now() < self.recent_until
    }

    /// The file that answers a request for `path`.
    pub(super) fn find(&self, path: &str) -> Option<usize> {
        let name = path.trim_end_matches('/');
        let direct = if path.is_empty() || name != path {
            self.index_of(name)
        } else {
            self.number_of(name)
        };
        direct.or_else(|| self.number_of(&[name, ".html"].concat()))
    }

    pub(super) fn index_of(&self, folder: &str) -> Option<usize> {
        self.file_in(folder, "index.html")
            .or_else(|| self.file_in(folder, "index.htm"))
    }

    /// The nearest `404.html` above `path`.
    pub(super) fn page_for_missing(&self, path: &str) -> Option<usize> {
        // The limit bounds the cost of a path with thousands of segments.
        const DEPTH_MAX: usize = 16;
        let folders = path
            .match_indices('/')
            .take(DEPTH_MAX)
            .map(|(end, _)| &path[..end]);
        [""].into_iter()
            .chain(folders)
            .filter_map(|folder| self.file_in(folder, "404.html"))
            .last()
    }

    /// The file with this path, in any form of Unicode.
    pub(super) fn number_of(&self, path: &str) -> Option<usize> {
        let search = |path: &str| {
            self.manifest
                .files()
                .binary_search_by(|file| file.path.as_str().cmp(path))
                .ok()
        };
        let exact = search(path);
        if exact.is_some() || path.is_ascii() {
            return exact;
        }

        let composed: String = path.nfc().collect();
        search(&composed).or_else(|| self.composed.get(&composed).copied())
    }

    fn file_in(&self, folder: &str, name: &str) -> Option<usize> {
        if folder.is_empty() {
            return self.number_of(name);
        }
        self.number_of(&[folder, "/", name].concat())
    }
}

async fn read_all(
    source: &impl PieceReader,
    pieces: Vec<Digest>,
    bytes_max: usize,
) -> io::Result<Vec<u8>> {
    let mut reads = stream::iter(pieces)
        .map(|digest| source.piece(digest))
        .buffered(READS_MAX)
        .boxed();
    let mut all = Vec::new();
    while let Some::<Bytes>(piece) = reads.try_next().await? {
        if all.len() + piece.len() > bytes_max {
            return Err(io::Error::other("the manifest or a rule file is too large"));
        }
        all.extend_from_slice(&piece);
    }
    Ok(all)
}
