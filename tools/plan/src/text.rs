//! Reads the input files as text.

use std::{io, path::Path};

use opus_text::file::{self, TABLE_BYTES_MAX};

/// Limit for a regular file, whose size is known at once. A matrix of 12,000 rows has about 1 GB.
const REGULAR_BYTES_MAX: usize = 2 << 30;

/// Reads a file, or standard input for `-`.
pub(crate) fn read(path: &Path) -> io::Result<String> {
    let streamed = if path == Path::new("-") {
        file::read_from(io::stdin(), TABLE_BYTES_MAX)
    } else if path.is_file() {
        return decode(&file::read(path, REGULAR_BYTES_MAX)?);
    } else {
        file::read(path, TABLE_BYTES_MAX)
    };
    match streamed {
        Err(error) if error.kind() == io::ErrorKind::FileTooLarge => Err(io::Error::other(
            format!("{error}, or 2 GiB in a regular file"),
        )),
        read => decode(&read?),
    }
}

/// Errors: the bytes are a workbook, an archive, or otherwise not text.
pub(crate) fn decode(bytes: &[u8]) -> io::Result<String> {
    if let [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] | [0x1f, 0x8b, ..] = bytes {
        let why = "it is a workbook or an archive, not text; save it as CSV, or unpack it";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    // Decoding a disk image or a video would take several times its size.
    if bytes.len() > TABLE_BYTES_MAX && bytes[..1 << 20].windows(2).any(|two| two == [0, 0]) {
        return Err(io::Error::other("it is binary data, not text"));
    }
    Ok(opus_text::decode(bytes)?)
}

/// The parser's message. For wrong syntax, which it only locates, also the usual causes.
pub(crate) fn explain_json(error: &serde_json::Error) -> String {
    if error.is_syntax() {
        format!("{error}; remove any comment, Markdown or NaN, and write integers as plain digits")
    } else {
        error.to_string()
    }
}
