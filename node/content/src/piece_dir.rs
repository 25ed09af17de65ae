//! One application's pieces on disk, each in a file that its digest names.
//!
//! Pieces are not synced. Each read verifies its piece, and the node fetches a damaged one again.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use opus_fetch::{
    Digest,
    manifest::{Index, ListedFile, Manifest, PIECE_BYTES},
};

use crate::package::Package;

/// The directory of one application's pieces. It has a single writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceDir(PathBuf);

impl PieceDir {
    /// The directory at `path`, which the first write creates.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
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
        let file = File::open(self.path_of(digest))?;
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

    /// Stores a piece. A failed write leaves no file.
    pub fn write(&self, bytes: &[u8]) -> io::Result<()> {
        fs::create_dir_all(&self.0)?;
        let fresh = self.0.join("new");
        fs::write(&fresh, bytes)
            .and_then(|()| fs::rename(&fresh, self.path_of(&Digest::of(bytes))))
            .inspect_err(|_| drop(fs::remove_file(&fresh)))
    }

    /// Stores a whole package without a node, and returns the digest of its manifest.
    pub fn import(&self, package: &Package) -> io::Result<Digest> {
        for piece in package.pieces() {
            self.write(&piece.map_err(io::Error::other)?)?;
        }
        Ok(Digest(package.release.manifest))
    }
}
