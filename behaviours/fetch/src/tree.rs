//! The manifest of a transfer: the files, folders and links of one `send`.
//!
//! The bytes of all files, in the order of the list, are cut into pieces. A large file has pieces
//! of its own, and small ones share them. Pieces and pages end at records that their hash selects.
//! A receiver that lists its earlier copy therefore gets the same pieces and pages, except around
//! a change.
//!
//! | record | fields, big-endian |
//! |---|---|
//! | entry | kind (1 byte), depth (2), mode (2), seconds (8), nanoseconds (4), name (1 and text) |
//! | file, link | an entry, and then the size (8), or the text (2 and text) |
//! | piece | kind (1), size (4), digest (32) |
//!
//! An entry belongs to the last folder of a lower depth, and the names in a folder ascend. A list
//! thus cannot express `..`, an absolute path, a file below a link, or one path twice.

mod builder;
#[cfg(test)]
mod tests;

use std::ops::Range;

use bytes::{Buf, Bytes};

pub use self::builder::TreeBuilder;
use crate::{
    Digest,
    manifest::{PIECE_BYTES, Piece},
};

/// Maximum files, folders and links of a transfer.
pub const ENTRIES_MAX: usize = 1_000_000;
/// Maximum pieces of a transfer: 500 GB of large files.
pub const PIECES_MAX: usize = 2_000_000;
/// Maximum size of all pages, bytes. It holds the most entries or the most pieces.
pub const LIST_BYTES_MAX: usize = 96 << 20;
/// Maximum length of a path within a transfer, and of a link's text, bytes. Linux takes no more.
pub const PATH_BYTES_MAX: usize = 4_095;
/// The permissions that travel: reading and executing.
pub const MODE_BITS: u16 = 0o555;

const FOLDER: u8 = 0;
const FILE: u8 = 1;
const LINK: u8 = 2;
const PIECE: u8 = 3;

/// A verified manifest.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeManifest {
    entries: Vec<TreeEntry>,
    /// Each piece, with its position in the bytes of all files.
    pieces: Vec<(u64, Piece)>,
    pages: Vec<(Piece, Bytes)>,
    bytes: u64,
}

/// A file, folder or link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TreeEntry {
    /// The last part of its path.
    pub name: Bytes,
    /// The number of its folder, which comes earlier. `None` at the top.
    pub parent: Option<usize>,
    /// Its kind.
    pub kind: EntryKind,
    /// Its permissions and its time.
    pub stamp: EntryStamp,
    /// The position of its content in the bytes of all files.
    start: u64,
}

/// The kind of an entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A folder.
    Folder,
    /// A file of this size.
    File(u64),
    /// A symbolic link with this text.
    Link(Bytes),
}

/// The permissions and the modification time of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryStamp {
    /// Within [`MODE_BITS`].
    pub mode: u16,
    /// Seconds since 1970.
    pub seconds: i64,
    /// Below one second.
    pub nanos: u32,
}

/// The part of a piece that belongs to one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// The file's number.
    pub entry: usize,
    /// The position in the file.
    pub offset: u64,
    /// The position in the piece.
    pub range: Range<usize>,
}

/// The reason why a list is no manifest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TreeError {
    /// A record is cut short, or has an invalid field.
    #[error("the list of files is malformed")]
    Malformed,
    /// A name could leave its folder, or no file system takes it.
    #[error("a name is empty, `.` or `..`, has `/` or a zero byte, or exceeds 255 bytes")]
    Name,
    /// An entry lacks its folder, or repeats a name.
    #[error("an entry is outside any folder, out of order, or listed twice")]
    Order,
    /// See [`PATH_BYTES_MAX`].
    #[error("a path or a link exceeds {PATH_BYTES_MAX} bytes")]
    PathLength,
    /// See [`ENTRIES_MAX`], [`PIECES_MAX`] and [`LIST_BYTES_MAX`].
    #[error(
        "a transfer holds at most {ENTRIES_MAX} entries, 500 GB and 96 MiB of names and digests"
    )]
    TooLarge,
}

/// The last entry at one depth.
#[derive(Debug)]
struct OpenLevel {
    entry: usize,
    path_bytes: usize,
}

impl TreeManifest {
    /// Verifies and decodes `pages`, each of which holds whole records.
    pub fn decode(pages: Vec<Bytes>) -> Result<Self, TreeError> {
        if pages.iter().map(Bytes::len).sum::<usize>() > LIST_BYTES_MAX {
            return Err(TreeError::TooLarge);
        }

        let (mut tree, mut levels) = (Self::default(), Vec::new());
        for page in pages {
            let mut rest = page.clone();
            while let Ok(kind) = rest.try_get_u8() {
                if kind == PIECE {
                    tree.read_piece(&mut rest).ok_or(TreeError::Malformed)?;
                } else {
                    tree.read_entry(kind, &mut rest, &mut levels)?;
                }
                if tree.entries.len() > ENTRIES_MAX || tree.pieces.len() > PIECES_MAX {
                    return Err(TreeError::TooLarge);
                }
            }
            tree.pages.push((Piece::of(&page), page));
        }

        if tree.pieces_end() != tree.bytes {
            return Err(TreeError::Malformed);
        }
        Ok(tree)
    }

    /// The entries. Each folder comes before its content.
    pub fn entries(&self) -> &[TreeEntry] {
        &self.entries
    }

    /// The entries that are in no folder.
    pub fn top_entries(&self) -> impl Iterator<Item = &TreeEntry> {
        self.entries.iter().filter(|entry| entry.parent.is_none())
    }

    /// The pieces, in the order of their numbers.
    pub fn pieces(&self) -> impl ExactSizeIterator<Item = Piece> {
        self.pieces.iter().map(|&(_, piece)| piece)
    }

    /// The piece with this number.
    pub fn piece(&self, number: usize) -> Option<Piece> {
        Some(self.pieces.get(number)?.1)
    }

    /// The encoded list.
    pub fn pages(&self) -> &[(Piece, Bytes)] {
        &self.pages
    }

    /// The size of all files.
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The path of an entry, with `/` between names.
    pub fn path(&self, entry: usize) -> Vec<u8> {
        let upwards = std::iter::successors(Some(entry), |&below| self.entries[below].parent);
        let mut names: Vec<&[u8]> = upwards.map(|at| &*self.entries[at].name).collect();
        names.reverse();
        names.join(&b'/')
    }

    /// The files of piece `number`.
    pub fn extents(&self, number: usize) -> impl Iterator<Item = Extent> {
        let (start, piece) = self.pieces[number];
        let end = start + piece.bytes as u64;
        let first = self.entries.partition_point(|entry| entry.end() <= start);
        let within = move |at: u64| usize::try_from(at - start).expect("within one piece");

        (first..)
            .zip(&self.entries[first..])
            .take_while(move |(_, entry)| entry.start < end)
            .filter(|(_, entry)| entry.bytes() > 0)
            .map(move |(number, entry)| Extent {
                entry: number,
                offset: start.saturating_sub(entry.start),
                range: within(entry.start.max(start))..within(entry.end().min(end)),
            })
    }

    /// For each entry, the number of the one with the same path in `earlier`.
    pub fn counterparts(&self, earlier: &Self) -> Vec<Option<usize>> {
        let key = |number: usize| {
            let entry = &earlier.entries[number];
            (entry.parent, &entry.name)
        };
        let mut sorted: Vec<usize> = (0..earlier.entries.len()).collect();
        sorted.sort_unstable_by_key(|&number| key(number));

        let mut found: Vec<Option<usize>> = Vec::with_capacity(self.entries.len());
        for entry in &self.entries {
            let parent = entry
                .parent
                .map_or(Some(None), |parent| found[parent].map(Some));
            found.push(parent.and_then(|parent| {
                let at = sorted.binary_search_by_key(&(parent, &entry.name), |&number| key(number));
                Some(sorted[at.ok()?])
            }));
        }
        found
    }

    /// Whether the digests prove that `entry` equals the entry `theirs` of `other`. A small file
    /// beside a changed one has no such proof.
    pub fn is_same(&self, entry: usize, other: &Self, theirs: usize) -> bool {
        self.entries[entry].kind == other.entries[theirs].kind
            && self.digests(entry).eq(other.digests(theirs))
    }

    /// The pieces that hold an entry, each with its position relative to the entry.
    fn digests(&self, entry: usize) -> impl Iterator<Item = (u64, Digest)> {
        let entry = &self.entries[entry];
        let is_before = |&(start, piece): &(u64, Piece)| start + piece.bytes as u64 <= entry.start;
        self.pieces[self.pieces.partition_point(is_before)..]
            .iter()
            .take_while(|(start, _)| entry.bytes() > 0 && *start < entry.end())
            .map(|(start, piece)| (start.wrapping_sub(entry.start), piece.digest))
    }

    fn pieces_end(&self) -> u64 {
        let last = self.pieces.last();
        last.map_or(0, |(start, piece)| start + piece.bytes as u64)
    }

    fn read_piece(&mut self, rest: &mut Bytes) -> Option<()> {
        let bytes = rest.try_get_u32().ok()? as usize;
        let mut digest = Digest([0; 32]);
        rest.try_copy_to_slice(&mut digest.0).ok()?;

        self.pieces
            .push((self.pieces_end(), Piece { digest, bytes }));
        (1..=PIECE_BYTES).contains(&bytes).then_some(())
    }

    fn read_entry(
        &mut self,
        kind: u8,
        rest: &mut Bytes,
        levels: &mut Vec<OpenLevel>,
    ) -> Result<(), TreeError> {
        let (depth, mut entry) = TreeEntry::read(kind, rest).ok_or(TreeError::Malformed)?;
        if !is_name(&entry.name) {
            return Err(TreeError::Name);
        }

        let above = depth.checked_sub(1).map(|above| levels.get(above));
        let folder = above.flatten();
        let is_folder = |level: &OpenLevel| self.entries[level.entry].kind == EntryKind::Folder;
        let is_later = |level: &OpenLevel| self.entries[level.entry].name < entry.name;
        if (depth > 0 && !folder.is_some_and(is_folder)) || !levels.get(depth).is_none_or(is_later)
        {
            return Err(TreeError::Order);
        }

        let path_bytes = folder.map_or(0, |level| level.path_bytes + 1) + entry.name.len();
        if path_bytes > PATH_BYTES_MAX {
            return Err(TreeError::PathLength);
        }

        (entry.parent, entry.start) = (folder.map(|level| level.entry), self.bytes);
        self.bytes = (self.bytes.checked_add(entry.bytes())).ok_or(TreeError::TooLarge)?;
        levels.truncate(depth);
        levels.push(OpenLevel {
            entry: self.entries.len(),
            path_bytes,
        });
        self.entries.push(entry);
        Ok(())
    }
}

impl TreeEntry {
    /// The size of a file, and otherwise 0.
    pub const fn bytes(&self) -> u64 {
        match self.kind {
            EntryKind::File(bytes) => bytes,
            EntryKind::Folder | EntryKind::Link(_) => 0,
        }
    }

    const fn end(&self) -> u64 {
        self.start + self.bytes()
    }

    /// Returns the depth, and the entry without its place.
    fn read(kind: u8, rest: &mut Bytes) -> Option<(usize, Self)> {
        let take =
            |rest: &mut Bytes, bytes: usize| (bytes <= rest.len()).then(|| rest.split_to(bytes));

        let depth = rest.try_get_u16().ok()?.into();
        let stamp = EntryStamp {
            mode: rest.try_get_u16().ok()?,
            seconds: rest.try_get_i64().ok()?,
            nanos: rest.try_get_u32().ok()?,
        };
        let name_bytes = rest.try_get_u8().ok()?;
        let name = take(rest, name_bytes.into())?;

        let kind = match kind {
            FOLDER => EntryKind::Folder,
            FILE => EntryKind::File(rest.try_get_u64().ok()?),
            LINK => {
                let text_bytes = rest.try_get_u16().ok()?.into();
                let text = take(rest, text_bytes)?;
                let is_text = (1..=PATH_BYTES_MAX).contains(&text_bytes) && !text.contains(&0);
                is_text.then_some(EntryKind::Link(text))?
            }
            _ => return None,
        };
        let entry = Self {
            name,
            parent: None,
            kind,
            stamp,
            start: 0,
        };
        (stamp.mode & !MODE_BITS == 0 && stamp.nanos < 1_000_000_000).then_some((depth, entry))
    }
}

/// Whether `name` can only mean an entry directly inside a folder.
pub(crate) fn is_name(name: &[u8]) -> bool {
    (1..=255).contains(&name.len())
        && name != b"."
        && name != b".."
        && !name.iter().any(|byte| [b'/', 0].contains(byte))
}
