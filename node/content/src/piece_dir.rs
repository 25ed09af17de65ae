//! One application's pieces on disk, each in a file that its digest names.
//!
//! Pieces are synced once their release is whole. Each read verifies its piece, and the node
//! fetches a damaged one again.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use opus_fetch::{
    Digest,
    manifest::{Index, ListedFile, Manifest, PIECE_BYTES, Piece},
};
use opus_keys::sys;

use crate::{
    package::Package,
    rules::{FILE_BYTES_MAX, HEADERS_PATH, HeaderRules},
    secrets::SecretFiles,
};

/// Allocation unit of common file systems.
const BLOCK_BYTES: u64 = 4 << 10;
/// Room for a piece's name in its directory.
const ENTRY_BYTES: u64 = 128;
/// Inodes that pieces leave to the node's other files.
const INODES_SPARED: u64 = 128;
/// Pieces that are synced one by one. For more, one sync of the file system is faster.
const SYNCED_SINGLY_MAX: usize = 256;

/// The pieces of a release, as far as the stored ones name them.
#[derive(Debug)]
pub struct Inventory {
    /// The index, the pages and the pieces of the files, each with whether it is on disk.
    pub pieces: Vec<(Piece, bool)>,
    /// Present if the index and all pages are on disk.
    pub manifest: Option<Manifest>,
}

impl Inventory {
    /// The room that the missing pieces need.
    pub fn missing_bytes(&self) -> u64 {
        let missing = self.pieces.iter().filter(|it| !it.1);
        missing
            .map(|it| PieceDir::room_for(it.0.bytes as u64))
            .sum()
    }
}

/// The directory of one application's pieces. It has a single writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceDir(PathBuf);

impl PieceDir {
    /// The directory at `path`, which the first write creates.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The directory of the application with this overlay's number, below a node's `content`.
    pub fn of_app(content: &Path, overlay: u64) -> Self {
        Self(content.join(format!("{overlay:016x}")))
    }

    /// The disk space that a file of this size takes.
    pub const fn room_for(bytes: u64) -> u64 {
        bytes.next_multiple_of(BLOCK_BYTES) + ENTRY_BYTES
    }

    /// Its path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The file of a piece.
    pub fn path_of(&self, digest: &Digest) -> PathBuf {
        self.0.join(digest.to_string())
    }

    /// The file for the machine code of a component.
    pub fn compiled(&self, manifest: &Manifest) -> PathBuf {
        let component = manifest.files().first().map(ListedFile::digest);
        self.path_of(&component.unwrap_or(Digest([0; 32])))
            .with_extension("compiled")
    }

    /// Reads a piece. Errors: `NotFound`, or `InvalidData` if it is damaged.
    pub fn read(&self, digest: &Digest) -> io::Result<Bytes> {
        let file = opus_text::file::open(&self.path_of(digest))?;
        let size = usize::try_from(file.metadata()?.len()).unwrap_or(0);
        let mut bytes = Vec::with_capacity(size.min(PIECE_BYTES));
        file.take(PIECE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
        if Digest::of(&bytes) != *digest {
            let cause = format!("the piece {digest} is damaged");
            return Err(io::Error::new(io::ErrorKind::InvalidData, cause));
        }
        Ok(bytes.into())
    }

    /// Reads a manifest. Errors: those of [`Self::read`], or `Other` if it is invalid.
    pub fn manifest(&self, digest: &Digest) -> io::Result<Manifest> {
        let index = Index::decode(&self.read(digest)?).map_err(io::Error::other)?;
        let mut list = Vec::new();
        for page in &index.pages {
            let bytes = self.read(&page.digest)?;
            list.extend_from_slice(bytes.get(..page.bytes).unwrap_or_default());
        }
        Manifest::decode(index, &list).map_err(io::Error::other)
    }

    /// Reads the `_headers` of a release. Errors: those of [`Self::read`], or invalid rules.
    pub fn header_rules(&self, manifest: &Manifest) -> io::Result<HeaderRules> {
        let pieces = manifest
            .file(HEADERS_PATH)
            .into_iter()
            .flat_map(|file| &file.pieces);
        let mut bytes = Vec::new();
        for piece in pieces.take(FILE_BYTES_MAX / PIECE_BYTES) {
            bytes.extend_from_slice(&self.read(piece)?);
        }
        Ok(HeaderRules::parse(
            opus_text::decode_stored(&bytes).as_bytes(),
        )?)
    }

    /// The secret files of a release, among those that are on disk.
    pub fn secret_files(&self, manifest: &Manifest) -> SecretFiles {
        let mut secrets = SecretFiles::default();
        for file in manifest.files() {
            if let Some(Ok(start)) = file.pieces.first().map(|piece| self.read(piece)) {
                secrets.examine(&file.path, &start);
            }
        }
        secrets
    }

    /// Lists the pieces of a release. Errors: its manifest is invalid.
    pub fn inventory(&self, digest: Digest) -> io::Result<Inventory> {
        let index = self.read(&digest).ok();
        let mut pieces = vec![(Piece { digest, bytes: 0 }, index.is_some())];
        if let Some(index) = index {
            let pages = Index::decode(&index).map_err(io::Error::other)?.pages;
            pieces.extend(
                pages
                    .into_iter()
                    .map(|it| (it, self.read(&it.digest).is_ok())),
            );
        }
        let manifest = pieces
            .iter()
            .all(|it| it.1)
            .then(|| self.manifest(&digest))
            .transpose()?;
        for piece in manifest.iter().flat_map(Manifest::pieces) {
            let stored = self.path_of(&piece.digest).metadata();
            pieces.push((piece, stored.is_ok_and(|it| it.len() == piece.bytes as u64)));
        }
        Ok(Inventory { pieces, manifest })
    }

    /// The pieces of the release `digest` that are not on disk: those of its manifest, and then
    /// those of its files, the smallest file first.
    pub fn missing(&self, digest: Digest, manifest: &Manifest) -> Vec<Digest> {
        let is_stored = |piece: &Piece| {
            self.path_of(&piece.digest)
                .metadata()
                .is_ok_and(|file| file.len() == piece.bytes as u64)
        };
        let mut lacking: BTreeSet<_> = manifest
            .pieces()
            .iter()
            .filter(|piece| !is_stored(piece))
            .map(|piece| piece.digest)
            .collect();
        let mut files: Vec<_> = manifest.files().iter().collect();
        files.sort_by_key(|file| file.bytes);

        let own = [digest]
            .into_iter()
            .chain(manifest.index.pages.iter().map(|page| page.digest));
        let content = files.into_iter().flat_map(|file| &file.pieces).copied();
        own.filter(|piece| self.read(piece).is_err())
            .chain(content.filter(|piece| lacking.remove(piece)))
            .collect()
    }

    /// Deletes the pieces and the machine code of all releases but these.
    pub fn keep_only(&self, releases: impl IntoIterator<Item = Digest>) {
        let mut kept = BTreeSet::new();
        for inventory in releases
            .into_iter()
            .filter_map(|it| self.inventory(it).ok())
        {
            kept.extend(inventory.pieces.iter().map(|it| it.0.digest));
            kept.extend(
                inventory
                    .manifest
                    .and_then(|it| Some(it.files().first()?.digest())),
            );
        }
        for path in self.entries().map(|it| it.path()) {
            let digest = path.file_stem().and_then(|it| it.to_str()?.parse().ok());
            if digest.is_some_and(|it| !kept.contains(&it)) {
                // A file that stays still counts as used.
                drop(fs::remove_file(path));
            }
        }
    }

    /// The disk space that all files take.
    pub fn measure(&self) -> u64 {
        self.entries()
            .filter_map(|it| it.metadata().ok())
            .map(|it| Self::room_for(it.len()))
            .sum()
    }

    /// Stores a piece. A failed write leaves no file.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        self.check_inodes(1)?;
        let fresh = self.0.join("new");
        fs::write(&fresh, bytes)
            .and_then(|()| fs::rename(&fresh, self.path_of(&Digest::of(bytes))))
            .inspect_err(|_| drop(fs::remove_file(&fresh)))
    }

    /// Errors: the disk has too few inodes for this many further pieces.
    pub fn check_inodes(&self, pieces: usize) -> io::Result<()> {
        if sys::free_inodes(&self.0).is_some_and(|free| free < pieces as u64 + INODES_SPARED) {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "too few inodes are free (df -i)",
            ));
        }
        Ok(())
    }

    /// Returns once a whole release would survive a power cut.
    pub fn sync(&self, release: Digest) -> io::Result<()> {
        let pieces = self.inventory(release)?.pieces;
        if pieces.len() > SYNCED_SINGLY_MAX {
            match sys::sync_file_system(&self.0) {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
                synced => return synced,
            }
        }

        // This directory and its parent may be new too.
        let dirs = self.0.ancestors().take(3).map(Path::to_owned);
        let mut paths = pieces
            .iter()
            .map(|(piece, _)| self.path_of(&piece.digest))
            .chain(dirs);
        paths.try_for_each(|path| fs::File::open(path)?.sync_all())
    }

    /// Stores a whole package without a node, and returns the digest of its manifest.
    pub fn import(&self, package: &Package) -> io::Result<Digest> {
        for piece in package.pieces() {
            self.write(&piece.map_err(io::Error::other)?)?;
        }
        Ok(Digest(package.release.manifest))
    }

    fn entries(&self) -> impl Iterator<Item = fs::DirEntry> {
        fs::read_dir(&self.0).into_iter().flatten().flatten()
    }
}
