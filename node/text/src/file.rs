//! Reads files, pipes and devices within a size limit. All functions block.
//!
//! Errors state the cause without the path, which the caller adds.

use std::{
    fs::{File, Metadata},
    io::{self, ErrorKind, Read, Write},
    path::Path,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

/// Limit for keys, specs and settings. The longest valid settings take about 200 kB.
pub const DOCUMENT_BYTES_MAX: usize = 4 << 20;
/// Limit for tables and graphs. The delays between 5,000 nodes take about 200 MB.
pub const TABLE_BYTES_MAX: usize = 256 << 20;

/// Wait for the writer of a named pipe after which the user learns why nothing happens.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Reads a key, a spec or settings as text. Errors: those of [`read`], or `InvalidData` with a
/// [`DecodeError`](crate::DecodeError).
pub fn read_document(path: &Path) -> io::Result<String> {
    Ok(crate::decode(&read(path, DOCUMENT_BYTES_MAX)?)?)
}

/// Reads a whole file. Errors: those of [`open`], or `FileTooLarge`.
pub fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    let file = open(path)?;
    let size = check_size(file.metadata()?.len(), bytes_max)?;
    read_into(Vec::with_capacity(size), file, bytes_max)
}

/// Reads a stream to its end. Errors: those of the stream, or `FileTooLarge`.
pub fn read_from(from: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    read_into(Vec::new(), from, bytes_max)
}

/// Opens a file, or a pipe once it has a writer. Errors: those of the system; it is a directory.
pub fn open(path: &Path) -> io::Result<File> {
    let metadata = path.metadata()?;
    if metadata.is_file() {
        return File::open(path);
    }
    if metadata.is_dir() {
        return Err(io::Error::new(
            ErrorKind::IsADirectory,
            "it is a directory, not a file",
        ));
    }
    let (opening, opened) = mpsc::sync_channel::<()>(0);
    let notice = format!(
        "waiting for a writer of the pipe {:?}",
        path.to_string_lossy()
    );
    thread::Builder::new().spawn(move || {
        if opened.recv_timeout(NOTICE_DELAY) == Err(RecvTimeoutError::Timeout) {
            drop(writeln!(io::stderr(), "{notice}"));
        }
    })?;
    let file = File::open(path);
    drop(opening);
    file
}

/// Checks a file that is read repeatedly. Errors: it is too large, or not regular.
pub fn check_regular(metadata: &Metadata, bytes_max: usize) -> io::Result<()> {
    if !metadata.is_file() {
        let limit = show_size(bytes_max);
        return Err(io::Error::other(format!(
            "it is not a regular file of at most {limit}"
        )));
    }
    check_size(metadata.len(), bytes_max).map(drop)
}

/// Returns `size`. Errors: `FileTooLarge`.
pub fn check_size(size: u64, bytes_max: usize) -> io::Result<usize> {
    let size = usize::try_from(size).ok().filter(|&it| it <= bytes_max);
    size.ok_or_else(|| {
        let cause = format!(
            "it is too large: at most {} are allowed",
            show_size(bytes_max)
        );
        io::Error::new(ErrorKind::FileTooLarge, cause)
    })
}

fn read_into(mut bytes: Vec<u8>, mut from: impl Read, bytes_max: usize) -> io::Result<Vec<u8>> {
    let limit = bytes_max as u64;
    if from.by_ref().take(limit).read_to_end(&mut bytes)? == bytes_max {
        // One more byte in `bytes` could double its capacity.
        let excess = from.take(1).read_to_end(&mut Vec::new())?;
        check_size(limit + excess as u64, bytes_max)?;
    }
    Ok(bytes)
}

fn show_size(bytes: usize) -> String {
    if bytes.is_multiple_of(1 << 20) {
        format!("{} MiB", bytes >> 20)
    } else {
        format!("{bytes} bytes")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_the_limit_and_refuses_one_more_byte() {
        assert_eq!(read_from(&b"abc"[..], 3).unwrap(), b"abc");
        let error = read_from(&b"abcd"[..], 3).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::FileTooLarge);
    }
}
