//! Files on this machine with their manifest: those of a sender, or a receiver's earlier copy.

use std::{
    collections::BTreeMap,
    fs::{self, File, Metadata},
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use opus_fetch::{
    manifest::PIECE_BYTES,
    offer::NAMES_MAX,
    tree::{EntryKind, TreeBuilder, TreeError, TreeManifest},
};
use walkdir::{DirEntry, WalkDir};

use crate::{
    error::{TransferError, cannot},
    sys::{self, FileExt, InodeVersion},
};

/// The name under which standard input arrives.
const INPUT_NAME: &str = "stdin";

/// An earlier entry without readable content is listed as a link with this text, so that an update
/// replaces it.
const UNREADABLE: &[u8] = b"/unreadable/entry/of/an/earlier/copy";

/// An argument of `send`.
#[expect(missing_debug_implementations, reason = "a reader has none")]
pub enum SentItem {
    /// A file or a folder. If this path is a link, it stands for its target.
    Path(PathBuf),
    /// A stream. It is copied to a temporary file, so that receivers can fetch it in any order.
    Input(Box<dyn Read + Send>),
}

/// Hashed files. Each read checks that its file still has the listed size and times.
#[derive(Debug)]
pub struct LocalTree {
    manifest: TreeManifest,
    roots: BTreeMap<Bytes, TreeRoot>,
    /// The file of the last read.
    open: Option<(usize, File)>,
    special: Vec<PathBuf>,
    /// Of each entry.
    versions: Vec<InodeVersion>,
}

#[derive(Debug)]
enum TreeRoot {
    Path(PathBuf),
    Spool(File),
}

struct Lister {
    builder: TreeBuilder,
    buffer: Vec<u8>,
    /// Whether to accept what is unreadable, and files that change. An earlier copy may
    /// hold files that the transfer does not touch.
    is_lenient: bool,
    special: Vec<PathBuf>,
    /// Of each entry.
    versions: Vec<InodeVersion>,
}

impl LocalTree {
    /// Reads and hashes all `items`. Blocks.
    pub fn of_sender(items: Vec<SentItem>) -> Result<Self, TransferError> {
        if items.len() > NAMES_MAX {
            return Err(TransferError::TooManyPaths);
        }

        let mut roots = BTreeMap::new();
        for item in items {
            let (name, root) = match item {
                SentItem::Path(path) => locate(&path)?,
                SentItem::Input(input) => (INPUT_NAME.into(), spool(input)?),
            };
            let key = Bytes::copy_from_slice(name.as_os_str().as_encoded_bytes());
            if roots.insert(key, root).is_some() {
                return Err(TransferError::SameName(name));
            }
        }
        Self::list(roots, false)
    }

    /// Reads and hashes those of `names` that exist in `dir`. Blocks.
    pub(crate) fn of_receiver(dir: &Path, names: &[Bytes]) -> Result<Self, TransferError> {
        let root_of = |name: &Bytes| (name.clone(), TreeRoot::Path(dir.join(sys::path_of(name))));
        Self::list(names.iter().map(root_of).collect(), true)
    }

    pub const fn manifest(&self) -> &TreeManifest {
        &self.manifest
    }

    /// The sockets, pipes and devices in the folders. They have no content, and are left out.
    pub fn special(&self) -> &[PathBuf] {
        &self.special
    }

    pub(crate) fn read_piece(&mut self, number: usize) -> Result<Bytes, TransferError> {
        let size = self.manifest.piece(number).map_or(0, |piece| piece.bytes);
        let mut bytes = vec![0; size];
        for extent in self.manifest.extents(number).collect::<Vec<_>>() {
            self.read(extent.entry, extent.offset, &mut bytes[extent.range])?;
        }
        Ok(bytes.into())
    }

    pub(crate) fn read(
        &mut self,
        entry: usize,
        offset: u64,
        to: &mut [u8],
    ) -> Result<(), TransferError> {
        let file = match self.open.take() {
            Some((open, file)) if open == entry => Ok(file),
            Some(_) | None => match self.root_of(entry) {
                TreeRoot::Path(_) => sys::open_listed(&self.path(entry)),
                TreeRoot::Spool(file) => file.try_clone(),
            },
        };
        let file = file.map_err(|error| self.read_error(entry, error))?;

        let read = file.read_exact_at(to, offset);
        self.compare(entry, file.metadata())?;
        self.open = Some((entry, file));
        read.map_err(|error| self.read_error(entry, error))
    }

    /// Errors: a file has changed since it was hashed.
    pub(crate) fn check_all(&self) -> Result<(), TransferError> {
        (0..self.manifest.entries().len()).try_for_each(|entry| self.check(entry))
    }

    /// Errors: this entry is a file, and has changed since it was hashed.
    pub(crate) fn check(&self, entry: usize) -> Result<(), TransferError> {
        match (&self.manifest.entries()[entry].kind, self.root_of(entry)) {
            (EntryKind::File(_), TreeRoot::Path(_)) => {
                self.compare(entry, fs::symlink_metadata(self.path(entry)))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn path(&self, entry: usize) -> PathBuf {
        let within = self.manifest.path(entry);
        let mut names = sys::path_of(&within).iter();
        let TreeRoot::Path(root) = self.root_of(entry) else {
            return INPUT_NAME.into();
        };

        names.next();
        std::iter::once(root.as_os_str()).chain(names).collect()
    }

    fn list(roots: BTreeMap<Bytes, TreeRoot>, is_lenient: bool) -> Result<Self, TransferError> {
        let mut lister = Lister {
            builder: TreeBuilder::default(),
            buffer: vec![0; PIECE_BYTES],
            is_lenient,
            special: Vec::new(),
            versions: Vec::new(),
        };
        for (name, root) in &roots {
            match root {
                TreeRoot::Path(path) => lister.walk(name, path)?,
                TreeRoot::Spool(file) => lister.add_file(0, name, Path::new(INPUT_NAME), file)?,
            }
        }

        let first = roots.keys().next().map_or(&[][..], |name| name);
        let unlisted = |error| TransferError::Unlisted(sys::path_of(first).to_owned(), error);
        Ok(Self {
            manifest: lister.builder.finish().map_err(unlisted)?,
            roots,
            open: None,
            special: lister.special,
            versions: lister.versions,
        })
    }

    fn root_of(&self, mut entry: usize) -> &TreeRoot {
        let entries = self.manifest.entries();
        while let Some(parent) = entries[entry].parent {
            entry = parent;
        }
        &self.roots[&entries[entry].name]
    }

    fn compare(&self, entry: usize, now: io::Result<Metadata>) -> Result<(), TransferError> {
        let now = now.map_err(|error| self.read_error(entry, error))?;
        let listed = &self.manifest.entries()[entry];
        let is_same = (now.len(), sys::stamp_of(&now)) == (listed.bytes(), listed.stamp);
        if now.is_file() && is_same && !InodeVersion::of(&now).is_rewritten(self.versions[entry]) {
            return Ok(());
        }
        Err(TransferError::Changed(self.path(entry)))
    }

    fn read_error(&self, entry: usize, error: io::Error) -> TransferError {
        cannot("read", &self.path(entry))(error)
    }
}

impl Lister {
    fn walk(&mut self, top_name: &[u8], root: &Path) -> Result<(), TransferError> {
        let walk = WalkDir::new(root).follow_root_links(false);
        for found in walk.sort_by_file_name() {
            let found = match found {
                Ok(found) => found,
                Err(_) if self.is_lenient => continue,
                Err(error) => {
                    let path = error.path().unwrap_or(root).to_owned();
                    let error = error.into_io_error().expect("no link is followed");
                    return Err(cannot("read", &path)(error));
                }
            };

            let name = match found.depth() {
                0 => top_name,
                _ => found.file_name().as_encoded_bytes(),
            };
            self.add(name, &found)?;
        }
        Ok(())
    }

    fn add(&mut self, name: &[u8], found: &DirEntry) -> Result<(), TransferError> {
        let (path, file_type) = (found.path(), found.file_type());
        let kind = if file_type.is_file() {
            match sys::open_listed(path) {
                Ok(file) => return self.add_file(found.depth(), name, path, &file),
                Err(_) if self.is_lenient => EntryKind::Link(UNREADABLE.into()),
                Err(error) => return Err(cannot("read", path)(error)),
            }
        } else if file_type.is_dir() {
            EntryKind::Folder
        } else if file_type.is_symlink() {
            let text = fs::read_link(path).map_err(cannot("read", path))?;
            EntryKind::Link(text.into_os_string().into_encoded_bytes().into())
        } else if self.is_lenient {
            EntryKind::Link(UNREADABLE.into())
        } else {
            self.special.push(path.to_owned());
            return Ok(());
        };

        let metadata = fs::symlink_metadata(path).map_err(cannot("read", path))?;
        let pushed = self.push(found.depth(), name, &kind, &metadata);
        pushed.map_err(|error| TransferError::Unlisted(path.to_owned(), error))
    }

    fn push(
        &mut self,
        depth: usize,
        name: &[u8],
        kind: &EntryKind,
        metadata: &Metadata,
    ) -> Result<(), TreeError> {
        self.versions.push(InodeVersion::of(metadata));
        (self.builder).push(depth, name, kind, sys::stamp_of(metadata))
    }

    fn add_file(
        &mut self,
        depth: usize,
        name: &[u8],
        path: &Path,
        file: &File,
    ) -> Result<(), TransferError> {
        let metadata = file.metadata().map_err(cannot("read", path))?;
        let size = metadata.len();
        self.push(depth, name, &EntryKind::File(size), &metadata)
            .map_err(|error| TransferError::Unlisted(path.to_owned(), error))?;

        for offset in (0..size).step_by(PIECE_BYTES) {
            let count = usize::try_from(size - offset).map_or(PIECE_BYTES, |n| n.min(PIECE_BYTES));
            let part = &mut self.buffer[..count];
            match file.read_exact_at(part, offset) {
                Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => {
                    return Err(cannot("read", path)(error));
                }
                Err(_) if !self.is_lenient => return Err(TransferError::Changed(path.to_owned())),
                // A file that has shrunk fails each later check, so its digests do not matter.
                Ok(()) | Err(_) => self.builder.write(part),
            }
        }

        // The files of /proc have content beyond their size, and no time shows that.
        let beyond = file.read_at(&mut [0], size).map_err(cannot("read", path))?;
        if beyond > 0 && !self.is_lenient {
            return Err(TransferError::Changed(path.to_owned()));
        }
        Ok(())
    }
}

/// Returns the name under which `path` arrives, and its place.
fn locate(path: &Path) -> Result<(PathBuf, TreeRoot), TransferError> {
    let metadata = fs::metadata(path).map_err(cannot("read", path))?;
    if !metadata.is_file() && !metadata.is_dir() {
        return Err(TransferError::Special(path.to_owned()));
    }

    let real = fs::canonicalize(path).map_err(cannot("read", path))?;
    let nameless = || cannot("send", path)(io::Error::other("it has no name; name its folders"));
    let name = path.file_name().or(real.file_name()).ok_or_else(nameless)?;
    Ok((name.into(), TreeRoot::Path(real)))
}

fn spool(mut input: Box<dyn Read + Send>) -> Result<TreeRoot, TransferError> {
    let dir = std::env::temp_dir();
    let mut copy = || {
        let file = tempfile::tempfile_in(&dir)?;
        io::copy(
            &mut io::BufReader::with_capacity(PIECE_BYTES, &mut input),
            &mut &file,
        )?;
        Ok(file)
    };
    let file = copy().map_err(cannot("copy standard input into", &dir))?;
    Ok(TreeRoot::Spool(file))
}
