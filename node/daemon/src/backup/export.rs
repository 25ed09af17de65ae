//! The format of a store's export, version 1. It is written and read as a stream.
//!
//! `OPUSSTATE` and the version byte are followed by the header as a field of JSON. Each entry has
//! a tag, and then the fields bucket (unless it is a secret), key and value. A field is its length
//! (4 bytes, big-endian) and its bytes. The tag 0 ends the entries, and the BLAKE3 hash of all
//! earlier bytes ends the file.

use std::{
    fmt,
    io::{self, Read, Write},
};

use opus_api::page::words::count;
use opus_apps::{STATE_BYTES_MAX, STATE_GENERATION_MAX};
use opus_config::units;
use opus_ipc::message::state::{
    BUCKET_BYTES_MAX, CALL_BYTES_MAX, CALL_KEYS_MAX, ENTRY_OVERHEAD_BYTES, KEY_BYTES_MAX,
    StateEntry, VALUE_BYTES_MAX,
};
use serde::{Deserialize, Serialize};

use super::archive::{Hashed, array};

const MAGIC: &[u8] = b"OPUSSTATE";
const VERSION: u8 = 1;
const HEADER_BYTES_MAX: usize = 4 << 10;
/// A store has no more secrets. With the largest quota, this bounds an endless input.
const SECRETS_MAX: u64 = CALL_KEYS_MAX as u64;

const TAG_END: u8 = 0;
const TAG_KEY: u8 = 1;
const TAG_SECRET: u8 = 2;

/// The origin of an export.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportHeader {
    /// `name.owner`.
    pub app: String,
    pub generation: u64,
    pub rev: u64,
    /// The quota, which may be below the size of the entries.
    pub bytes_max: u64,
    /// Seconds since 1970.
    pub created_s: u64,
}

/// What an export contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExportTotals {
    pub keys: u64,
    pub(crate) secrets: u64,
    /// The size of the keys, as the quota counts it.
    pub bytes: u64,
}

/// Why an export is not read.
#[derive(Debug, thiserror::Error)]
pub enum ExportError {
    #[error("it is not a file from `opus-node state export`")]
    Foreign,
    #[error("it is truncated or damaged")]
    Damaged,
    #[error("it needs a newer opus-node, or is damaged")]
    Newer,
    #[error(transparent)]
    Unreadable(io::Error),
}

#[derive(Debug)]
pub struct ExportWriter<W> {
    to: Hashed<W>,
    totals: ExportTotals,
}

#[derive(Debug)]
pub struct ExportReader<R> {
    from: Hashed<R>,
    header: ExportHeader,
    totals: ExportTotals,
    /// The entry that did not fit into the last batch.
    held: Option<StateEntry>,
    is_verified: bool,
}

impl<W: Write> ExportWriter<W> {
    pub fn new(to: W, header: &ExportHeader) -> io::Result<Self> {
        let mut writer = Self {
            to: Hashed::new(to),
            totals: ExportTotals::default(),
        };
        writer.to.write_all(MAGIC)?;
        writer.to.write_all(&[VERSION])?;
        writer.write_field(&serde_json::to_vec(header)?)?;
        Ok(writer)
    }

    pub fn add(&mut self, entry: &StateEntry) -> io::Result<()> {
        if let Some(bucket) = &entry.bucket {
            self.to.write_all(&[TAG_KEY])?;
            self.write_field(bucket.as_bytes())?;
        } else {
            self.to.write_all(&[TAG_SECRET])?;
        }
        self.write_field(entry.key.as_bytes())?;
        self.write_field(&entry.value)?;

        self.totals.add(entry);
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<ExportTotals> {
        self.to.write_all(&[TAG_END])?;
        self.to.write_hash()?;
        Ok(self.totals)
    }

    fn write_field(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.to.write_all(&length.to_be_bytes())?;
        self.to.write_all(bytes)
    }
}

impl<R: Read> ExportReader<R> {
    /// Reads the header.
    pub fn new(from: R) -> Result<Self, ExportError> {
        let mut from = Hashed::new(from);
        let mut magic = Vec::new();
        (&mut from)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut magic)?;
        if magic != MAGIC {
            return Err(ExportError::Foreign);
        }
        if array(&mut from)? != [VERSION] {
            return Err(ExportError::Newer);
        }

        let header = serde_json::from_slice(&read_field(&mut from, HEADER_BYTES_MAX)?);
        let header: ExportHeader = header.map_err(|_| ExportError::Damaged)?;
        if header.generation > STATE_GENERATION_MAX {
            return Err(ExportError::Damaged);
        }
        Ok(Self {
            from,
            header,
            totals: ExportTotals::default(),
            held: None,
            is_verified: false,
        })
    }

    /// Returns the next entries, which fit into one call. Only the final `None` tells that they
    /// were intact.
    pub fn batch(&mut self) -> Result<Option<Vec<StateEntry>>, ExportError> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while let Some(entry) = self.next_entry()? {
            let bucket = entry.bucket.as_deref().unwrap_or_default();
            bytes += bucket.len() + entry.key.len() + entry.value.len();
            if bytes > CALL_BYTES_MAX || entries.len() == CALL_KEYS_MAX {
                self.held = Some(entry);
                break;
            }
            entries.push(entry);
        }
        Ok((!entries.is_empty()).then_some(entries))
    }

    pub const fn header(&self) -> &ExportHeader {
        &self.header
    }

    /// The entries so far.
    pub const fn totals(&self) -> ExportTotals {
        self.totals
    }

    fn next_entry(&mut self) -> Result<Option<StateEntry>, ExportError> {
        if self.held.is_some() || self.is_verified {
            return Ok(self.held.take());
        }

        let from = &mut self.from;
        let bucket = match array(from)? {
            [TAG_KEY] => Some(read_text(from, BUCKET_BYTES_MAX)?),
            [TAG_SECRET] => None,
            [TAG_END] if from.ends_with_hash()? => {
                self.is_verified = true;
                return Ok(None);
            }
            [_] => return Err(ExportError::Damaged),
        };
        let key = read_text(from, KEY_BYTES_MAX)?;
        let entry = StateEntry::new(bucket, key, read_field(from, VALUE_BYTES_MAX)?.into());

        self.totals.add(&entry);
        if self.totals.bytes > STATE_BYTES_MAX || self.totals.secrets > SECRETS_MAX {
            return Err(ExportError::Damaged);
        }
        Ok(Some(entry))
    }
}

impl ExportTotals {
    fn add(&mut self, entry: &StateEntry) {
        if entry.bucket.is_some() {
            self.keys += 1;
            self.bytes += (entry.key.len() + entry.value.len()) as u64 + ENTRY_OVERHEAD_BYTES;
        } else {
            self.secrets += 1;
        }
    }
}

impl fmt::Display for ExportTotals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (keys, secrets) = (count(self.keys, "key"), count(self.secrets, "secret"));
        write!(f, "{keys} ({}) and {secrets}", units::about(self.bytes))
    }
}

impl From<io::Error> for ExportError {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::Damaged
        } else {
            Self::Unreadable(error)
        }
    }
}

fn read_text(from: &mut impl Read, bytes_max: usize) -> Result<String, ExportError> {
    String::from_utf8(read_field(from, bytes_max)?).map_err(|_| ExportError::Damaged)
}

fn read_field(from: &mut impl Read, bytes_max: usize) -> Result<Vec<u8>, ExportError> {
    let length = usize::try_from(u32::from_be_bytes(array(from)?)).ok();
    let length = length.filter(|&length| length <= bytes_max);

    let mut bytes = vec![0; length.ok_or(ExportError::Damaged)?];
    from.read_exact(&mut bytes)?;
    Ok(bytes)
}

/// The fuzz target. It appends the checksum, as the author of a file can.
#[cfg(any(test, feature = "testing"))]
pub(crate) fn fuzz(bytes: &[u8]) -> bool {
    let sealed = [bytes, blake3::hash(bytes).as_bytes()].concat();
    let Ok(mut reader) = ExportReader::new(&sealed[..]) else {
        return false;
    };

    let mut entries = 0;
    loop {
        match reader.batch() {
            Ok(Some(batch)) => entries += batch.len() as u64,
            Ok(None) => break,
            Err(_) => return false,
        }
    }
    assert_eq!(entries, reader.totals.keys + reader.totals.secrets);
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(bucket: Option<&str>, key: &str, bytes: usize) -> StateEntry {
        let value = vec![7; bytes].into();
        StateEntry::new(bucket.map(str::to_owned), key.to_owned(), value)
    }

    fn written(entries: &[StateEntry]) -> Vec<u8> {
        let header = ExportHeader {
            app: "api".to_owned(),
            generation: 1,
            rev: 2,
            bytes_max: 3,
            created_s: 4,
        };
        let mut file = Vec::new();
        let mut writer = ExportWriter::new(&mut file, &header).unwrap();
        for entry in entries {
            writer.add(entry).unwrap();
        }
        writer.finish().unwrap();
        file
    }

    fn batches(file: &[u8]) -> Result<Vec<Vec<StateEntry>>, ExportError> {
        let mut reader = ExportReader::new(file)?;
        std::iter::from_fn(|| reader.batch().transpose()).collect()
    }

    #[test]
    fn entries_return_in_batches_that_fit_a_call() {
        let mut entries = vec![entry(Some("b"), "k", VALUE_BYTES_MAX); 2];
        entries.extend(vec![entry(Some(""), "small", 0); CALL_KEYS_MAX]);
        entries.push(entry(None, "token", 9));

        let batches = batches(&written(&entries)).unwrap();

        let sizes: Vec<_> = batches.iter().map(Vec::len).collect();
        assert_eq!(sizes, [1, CALL_KEYS_MAX, 2]);
        assert_eq!(batches.concat(), entries);
    }

    #[test]
    fn rejects_every_cut_change_and_addition() {
        let file = written(&[entry(Some("b"), "k", 3), entry(None, "token", 2)]);

        for at in 0..file.len() {
            let mut changed = file.clone();
            changed[at] ^= 1;
            assert!(batches(&changed).is_err(), "change at {at}");
            assert!(batches(&file[..at]).is_err(), "cut at {at}");
        }
        assert!(batches(&[&file[..], b"\n"].concat()).is_err());
    }

    #[test]
    fn rejects_entries_that_no_store_has() {
        for entries in [
            vec![entry(Some("b"), "k", VALUE_BYTES_MAX + 1)],
            vec![entry(Some("b"), &"k".repeat(KEY_BYTES_MAX + 1), 0)],
            vec![entry(None, "token", 1); CALL_KEYS_MAX + 1],
        ] {
            let result = batches(&written(&entries));
            assert!(matches!(result, Err(ExportError::Damaged)));
        }
    }
}
