//! The manifest of a release: its paths, sizes and digests.
//!
//! All content consists of *pieces*, each named by its digest. A spec names the piece that holds
//! the [`Index`]. The index names the *pages*, which together are the list of files. Pages end at
//! paths that their hash selects, so a changed, added or removed file changes only its own page.
//!
//! An entry of the list is the length of the path (2 bytes), the path, the size (8 bytes) and the
//! digest of each piece. Numbers are big-endian, and paths ascend.

use std::collections::BTreeSet;

use opus_core::{Limits, Malformed, codec};
use serde::{Deserialize, Serialize};

use crate::Digest;

/// Size of each piece of a file except the last, bytes.
pub const PIECE_BYTES: usize = 256 << 10;
/// Maximum number of files in a release.
pub const FILES_MAX: usize = 100_000;
/// Maximum length of a path, bytes.
pub const PATH_BYTES_MAX: usize = 1_024;
/// Maximum size of all pages together: 100,000 paths of about 200 bytes.
pub const LIST_BYTES_MAX: usize = 24 << 20;

const INDEX_LIMITS: Limits = Limits {
    bytes: PIECE_BYTES,
    depth: 4,
    items: 1 << 15,
    text_keys: true,
};

/// The name and the size of a piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Piece {
    /// Its digest.
    #[serde(rename = "d")]
    pub digest: Digest,
    /// Its size.
    #[serde(rename = "n")]
    pub bytes: usize,
}

/// The first piece of a manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    /// Whether a site answers unknown paths with `index.html`.
    pub is_spa: bool,
    /// The environment of a component.
    pub env: Vec<(String, String)>,
    /// The pieces of the list of files.
    pub pages: Vec<Piece>,
}

/// A file of a release.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedFile {
    /// Its path with `/` between names, such as `talks/index.html`. Never used as a file name.
    pub path: String,
    /// Its size.
    pub bytes: u64,
    /// The digests of its pieces; none if it is empty.
    pub pieces: Vec<Digest>,
}

/// A verified manifest.
#[derive(Clone, Debug)]
pub struct Manifest {
    /// Its first piece.
    pub index: Index,
    files: Vec<ListedFile>,
}

impl Index {
    /// Decodes a piece whose digest the caller has verified.
    pub fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let index: Self = codec::decode(bytes, INDEX_LIMITS)?;
        let sizes = index.pages.iter().map(|page| page.bytes);
        if sizes.clone().any(|it| it == 0 || it > PIECE_BYTES)
            || sizes.sum::<usize>() > LIST_BYTES_MAX
        {
            return Err(Malformed::Invalid("the list of paths exceeds 24 MiB"));
        }
        Ok(index)
    }

    /// Returns the pieces of a manifest with these sorted `files`: the index, and then the pages.
    pub fn encode_with(mut self, files: &[ListedFile]) -> Vec<Vec<u8>> {
        let mut pieces = Vec::new();
        // One path in 128 ends a page, which gives pages of about 10 kB.
        for group in files.split_inclusive(|it| Digest::of(it.path.as_bytes()).0[0] < 2) {
            let mut page = Vec::new();
            for file in group {
                let length = u16::try_from(file.path.len()).expect("at most PATH_BYTES_MAX");
                page.extend(length.to_be_bytes());
                page.extend(file.path.as_bytes());
                page.extend(file.bytes.to_be_bytes());
                page.extend(file.pieces.iter().flat_map(|digest| digest.0));
            }
            pieces.extend(page.chunks(PIECE_BYTES).map(<[u8]>::to_vec));
        }
        self.pages = pieces.iter().map(|page| Piece::of(page)).collect();
        pieces.insert(0, codec::encode(&self));
        pieces
    }
}

impl Piece {
    /// Describes `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            digest: Digest::of(bytes),
            bytes: bytes.len(),
        }
    }
}

impl Manifest {
    /// Verifies and decodes `list`, the concatenated pages of `index`.
    pub fn decode(index: Index, mut list: &[u8]) -> Result<Self, Malformed> {
        let mut rest = list;
        let mut pages = index.pages.iter();
        if !pages.all(|it| rest.split_off(..it.bytes).map(Piece::of) == Some(*it))
            || !rest.is_empty()
        {
            return Err(Malformed::Invalid("the pages do not match their index"));
        }
        let mut files: Vec<ListedFile> = Vec::new();
        while !list.is_empty() {
            let file = ListedFile::read(&mut list).filter(|file| {
                files.len() < FILES_MAX && files.last().is_none_or(|it| it.path < file.path)
            });
            files.push(file.ok_or(Malformed::Invalid("invalid list of files"))?);
        }
        Ok(Self { index, files })
    }

    /// The files, sorted by path.
    pub fn files(&self) -> &[ListedFile] {
        &self.files
    }

    /// The file with exactly this path.
    pub fn file(&self, path: &str) -> Option<&ListedFile> {
        let at = self.files.binary_search_by(|it| it.path.as_str().cmp(path));
        Some(&self.files[at.ok()?])
    }

    /// The distinct pieces of all files.
    pub fn pieces(&self) -> BTreeSet<Piece> {
        let mut pieces = BTreeSet::new();
        for file in &self.files {
            let mut left = file.bytes;
            for &digest in &file.pieces {
                let bytes = usize::try_from(left).map_or(PIECE_BYTES, |it| it.min(PIECE_BYTES));
                pieces.insert(Piece { digest, bytes });
                left -= bytes as u64;
            }
        }
        pieces
    }
}

impl ListedFile {
    /// A digest that identifies the file's content.
    pub fn digest(&self) -> Digest {
        Digest::of(&self.pieces.iter().flat_map(|it| it.0).collect::<Vec<_>>())
    }

    fn read(list: &mut &[u8]) -> Option<Self> {
        let length = u16::from_be_bytes(list.split_off(..2)?.try_into().ok()?);
        let path = str::from_utf8(list.split_off(..usize::from(length))?).ok()?;
        let bytes = u64::from_be_bytes(list.split_off(..8)?.try_into().ok()?);
        let digests_bytes = usize::try_from(bytes.div_ceil(PIECE_BYTES as u64) * 32).ok()?;
        let (digests, _) = list.split_off(..digests_bytes)?.as_chunks();
        Some(Self {
            path: path.to_owned(),
            bytes,
            pieces: digests.iter().copied().map(Digest).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_file_changes_one_page_and_forgeries_fail() {
        let mut files: Vec<_> = (0..5_000)
            .map(|it| ListedFile {
                path: format!("{it:05}"),
                bytes: 1,
                pieces: vec![Digest([1; 32])],
            })
            .collect();
        let before = Index::default().encode_with(&files);
        files.remove(17);
        let after = Index::default().encode_with(&files);
        assert_eq!(
            after[1..].iter().filter(|it| !before.contains(it)).count(),
            1
        );
        let decode = |index: &[u8], pages: &[Vec<u8>]| {
            Manifest::decode(Index::decode(index)?, &pages.concat())
        };
        assert_eq!(decode(&after[0], &after[1..]).unwrap().files(), files);
        assert!(decode(&after[0], &before[1..]).is_err());
        files[9].bytes = u64::MAX;
        let huge = Index::default().encode_with(&files);
        assert!(decode(&huge[0], &huge[1..]).is_err());
    }
}
