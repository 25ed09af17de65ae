//! The format of a backup, version 1. It is written and read as a stream.
//!
//! After `OPUSBAK` and the version byte, each entry has the length of its name (2 bytes), the name,
//! the length of its content (8 bytes) and the content. Numbers are big-endian. An empty name ends
//! the entries, and the BLAKE3 hash of all earlier bytes ends the file.

use std::{
    io::{self, Read, Write},
    path::Path,
};

use super::{BackupError, failed};

pub(super) const MAGIC: &[u8; 7] = b"OPUSBAK";
const VERSION: u8 = 1;

/// Hashes the bytes that pass through it.
#[derive(Debug)]
pub(super) struct Hashed<T> {
    inner: T,
    hasher: blake3::Hasher,
}

#[derive(Debug)]
pub(super) struct ArchiveWriter<W>(Hashed<W>);

impl<W: Write> ArchiveWriter<W> {
    pub(super) fn new(inner: W) -> io::Result<Self> {
        let mut to = Hashed::new(inner);
        to.write_all(MAGIC)?;
        to.write_all(&[VERSION])?;
        Ok(Self(to))
    }

    /// Errors: also if `content` has fewer than `bytes`.
    pub(super) fn add(&mut self, name: &str, bytes: u64, content: impl Read) -> io::Result<()> {
        let length = u16::try_from(name.len()).map_err(io::Error::other)?;
        self.0.write_all(&length.to_be_bytes())?;
        self.0.write_all(name.as_bytes())?;
        self.0.write_all(&bytes.to_be_bytes())?;

        if io::copy(&mut content.take(bytes), &mut self.0)? < bytes {
            return Err(io::Error::other(format!(
                "{name} shrank meanwhile; try again"
            )));
        }
        Ok(())
    }

    pub(super) fn finish(mut self) -> io::Result<()> {
        self.0.write_all(&[0; 2])?;
        self.0.write_hash()
    }
}

/// Passes each entry to `visit`, which need not read it. Only the result tells whether the entries
/// were intact. `path` is for errors.
pub(super) fn read(
    from: impl Read,
    path: &Path,
    mut visit: impl FnMut(&str, &mut dyn Read) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let unreadable = |error: io::Error| {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            BackupError::Damaged
        } else {
            failed("read", path)(error)
        }
    };

    let mut from = Hashed::new(from);
    let mut magic = Vec::new();
    (&mut from)
        .take(MAGIC.len() as u64)
        .read_to_end(&mut magic)
        .map_err(unreadable)?;
    if magic != MAGIC {
        return Err(BackupError::Foreign);
    }
    if array(&mut from).map_err(unreadable)? != [VERSION] {
        return Err(BackupError::Newer);
    }

    loop {
        let mut name = vec![0; u16::from_be_bytes(array(&mut from).map_err(unreadable)?).into()];
        if name.is_empty() {
            break;
        }
        from.read_exact(&mut name).map_err(unreadable)?;
        let name = String::from_utf8(name).map_err(|_| BackupError::Damaged)?;

        let bytes = u64::from_be_bytes(array(&mut from).map_err(unreadable)?);
        let mut content = (&mut from).take(bytes);
        visit(&name, &mut content)?;
        io::copy(&mut content, &mut io::sink()).map_err(unreadable)?;
    }

    let is_intact = from.ends_with_hash().map_err(unreadable)?;
    is_intact.then_some(()).ok_or(BackupError::Damaged)
}

pub(super) fn array<const N: usize>(from: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    from.read_exact(&mut bytes).map(|()| bytes)
}

impl<T> Hashed<T> {
    pub(super) fn new(inner: T) -> Self {
        let hasher = blake3::Hasher::new();
        Self { inner, hasher }
    }
}

impl<R: Read> Hashed<R> {
    /// Whether all that remains is the hash of the bytes so far.
    pub(super) fn ends_with_hash(&mut self) -> io::Result<bool> {
        let mut rest = Vec::new();
        (&mut self.inner).take(33).read_to_end(&mut rest)?;
        Ok(rest == self.hasher.finalize().as_bytes())
    }
}

impl<W: Write> Hashed<W> {
    /// Writes the hash of the bytes so far, and flushes.
    pub(super) fn write_hash(&mut self) -> io::Result<()> {
        self.inner.write_all(self.hasher.finalize().as_bytes())?;
        self.inner.flush()
    }
}

impl<R: Read> Read for Hashed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

impl<W: Write> Write for Hashed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hasher.update(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
