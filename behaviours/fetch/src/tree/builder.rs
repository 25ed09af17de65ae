//! Encodes a manifest, and decides where its pieces and pages end.

use bytes::{BufMut, Bytes};

use super::{
    ENTRIES_MAX, EntryKind, EntryStamp, FILE, FOLDER, LINK, PATH_BYTES_MAX, PIECE, PIECES_MAX,
    TreeError, TreeManifest,
};
use crate::{
    Digest,
    manifest::{PIECE_BYTES, Piece},
};

/// Smaller files share pieces, so that each costs no request of its own.
const SHARED_BYTES_MAX: u64 = 64 << 10;
/// A piece ends after one small file in 16. A changed file thus takes few others along, and the
/// 256 open requests of a crowd cover 4,000 files.
const PIECE_END_BELOW: u8 = 16;
/// A page ends after one record in 256, or at this size.
const PAGE_BYTES: usize = 128 << 10;

/// Takes the entries in the order of the list, each file followed by its content.
#[derive(Debug, Default)]
pub struct TreeBuilder {
    pages: Vec<Bytes>,
    page: Vec<u8>,
    piece: blake3::Hasher,
    /// The hash of the last path at each depth.
    paths: Vec<Digest>,
    /// Whether the piece ends before the next entry.
    is_piece_due: bool,
    entries: usize,
    bytes: u64,
}

impl TreeBuilder {
    /// Adds an entry below `depth` folders.
    ///
    /// Errors: it exceeds a limit. The builder is unchanged.
    pub fn push(
        &mut self,
        depth: usize,
        name: &[u8],
        kind: &EntryKind,
        stamp: EntryStamp,
    ) -> Result<(), TreeError> {
        let (tag, bytes, text) = match kind {
            EntryKind::Folder => (FOLDER, 0, &[][..]),
            EntryKind::File(bytes) => (FILE, *bytes, &[][..]),
            EntryKind::Link(text) => (LINK, 0, &text[..]),
        };
        let name_bytes = u8::try_from(name.len()).map_err(|_| TreeError::Name)?;
        let fitting = |count: usize| u16::try_from(count).map_err(|_| TreeError::PathLength);
        let (level, text_bytes) = (fitting(depth)?, fitting(text.len())?);
        if text.len() > PATH_BYTES_MAX {
            return Err(TreeError::PathLength);
        }
        let total = self.bytes.saturating_add(bytes);
        if self.entries == ENTRIES_MAX || total > PIECES_MAX as u64 * PIECE_BYTES as u64 {
            return Err(TreeError::TooLarge);
        }

        let is_large = bytes > SHARED_BYTES_MAX;
        if self.is_piece_due || is_large || self.piece.count() + bytes > PIECE_BYTES as u64 {
            self.end_piece();
        }
        let Digest([page_draw, piece_draw, ..]) = self.enter(depth, name);
        self.is_piece_due = is_large || piece_draw < PIECE_END_BELOW;
        (self.entries, self.bytes) = (self.entries + 1, total);

        self.page.put_u8(tag);
        self.page.put_u16(level);
        self.page.put_u16(stamp.mode);
        self.page.put_i64(stamp.seconds);
        self.page.put_u32(stamp.nanos);
        self.page.put_u8(name_bytes);
        self.page.put_slice(name);
        if tag == FILE {
            self.page.put_u64(bytes);
        } else if tag == LINK {
            self.page.put_u16(text_bytes);
            self.page.put_slice(text);
        }
        self.end_record(page_draw);
        Ok(())
    }

    /// Adds content of the last file.
    pub fn write(&mut self, mut content: &[u8]) {
        while !content.is_empty() {
            let room = PIECE_BYTES - self.piece_bytes();
            let (part, rest) = content.split_at(room.min(content.len()));
            self.piece.update(part);
            if part.len() == room {
                self.end_piece();
            }
            content = rest;
        }
    }

    /// Returns the manifest. Errors: a receiver would refuse it.
    pub fn finish(self) -> Result<TreeManifest, TreeError> {
        TreeManifest::decode(self.into_pages())
    }

    /// Returns the list without any check.
    pub fn into_pages(mut self) -> Vec<Bytes> {
        self.end_piece();
        self.end_page();
        self.pages
    }

    /// Returns the hash of the entry's path.
    fn enter(&mut self, depth: usize, name: &[u8]) -> Digest {
        self.paths.truncate(depth);
        let folder = self.paths.last().map_or([0; 32], |path| path.0);
        let path = Digest(blake3::keyed_hash(&folder, name).into());
        self.paths.push(path);
        path
    }

    fn piece_bytes(&self) -> usize {
        usize::try_from(self.piece.count()).expect("at most one piece")
    }

    fn end_piece(&mut self) {
        let piece = Piece {
            digest: Digest(self.piece.finalize().into()),
            bytes: self.piece_bytes(),
        };
        if piece.bytes == 0 {
            return;
        }
        self.piece.reset();

        self.page.put_u8(PIECE);
        self.page.put_uint(piece.bytes as u64, size_of::<u32>());
        self.page.put_slice(&piece.digest.0);
        self.end_record(piece.digest.0[0]);
    }

    fn end_record(&mut self, draw: u8) {
        if draw == 0 || self.page.len() >= PAGE_BYTES {
            self.end_page();
        }
    }

    fn end_page(&mut self) {
        if !self.page.is_empty() {
            self.pages.push(Bytes::copy_from_slice(&self.page));
            self.page.clear();
        }
    }
}
