//! Reads the ledger at startup. Valid records are kept; a corrupt file is moved aside and reported.

use std::{fmt, path::PathBuf};

use opus_config::state::{Defect, Frames, Journal, StateDir};
use opus_core::pack::{Few, from_bytes};
use opus_market::ledger::{Books, LeaseUsage, Record, RecordBody, Signer};

use super::{
    format::KIND,
    writer::{FILE_BYTES_MAX, Writer},
};

/// Maximum bytes read. A file exceeds its size limit by at most one epoch.
const READ_BYTES_MAX: usize = 2 * FILE_BYTES_MAX;

/// A problem found while opening the ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenReport {
    /// The file was corrupt and has been repaired.
    Corrupt {
        /// Number of valid records before the corruption.
        good: usize,
        /// The defect of the next record.
        why: String,
        /// Intact entries after the corruption, which were charged again.
        saved: usize,
        /// Unrecoverable bytes.
        lost: usize,
        /// New path of the corrupt file. `None`: its replacement could not be written yet.
        aside: Option<PathBuf>,
    },
    /// The file cannot be used and is left untouched. Usage is counted in memory only.
    Closed(String),
}

/// The valid prefix of a file.
struct ValidPrefix {
    books: Option<Books>,
    records: usize,
    bytes: usize,
    /// The defect that ends the prefix. `None`: the whole file is valid.
    flaw: Option<String>,
}

/// Opens or creates the file.
pub(super) fn open(dir: &StateDir, signer: Signer) -> (Writer, Option<OpenReport>) {
    let (mut journal, found) = match Journal::open(dir, KIND, READ_BYTES_MAX) {
        Ok(opened) => opened,
        Err(error) => return closed(signer, error.to_string()),
    };
    let absent = found.is_none();
    let bytes = found.unwrap_or_default();
    if let Some(version) = newer(&bytes) {
        let why = format!("a newer program wrote the ledger (version {version})");
        return closed(signer, why);
    }
    let good = read(&bytes, &signer, usize::MAX);
    journal.keep(good.bytes);
    let books = good.books.or_else(|| {
        // The lost first record held the totals of the previous file.
        let previous = journal.previous(READ_BYTES_MAX).ok()?;
        read(&previous, &signer, usize::MAX).books
    });
    let books = books.unwrap_or_else(|| Books::new(signer.node()));
    let (used, whole) = salvage(&bytes, good.bytes, &signer);
    let lost = bytes.len() - good.bytes - whole;
    let mut writer = Writer::new(books, signer, journal);
    // A valid file is never empty, because it is renamed into place after writing.
    let empty = (bytes.is_empty() && !absent).then(|| "it is empty".to_owned());
    let Some(why) = good.flaw.or(empty) else {
        return (writer, None);
    };
    let saved = writer.repair(&bytes[..good.bytes], lost as u64, &used);
    writer.flush();
    let report = OpenReport::Corrupt {
        good: good.records,
        why,
        saved,
        lost,
        aside: writer.aside(),
    };
    (writer, Some(report))
}

fn closed(signer: Signer, why: String) -> (Writer, Option<OpenReport>) {
    let writer = Writer::without_file(signer, why.clone());
    (writer, Some(OpenReport::Closed(why)))
}

/// The version of a record from a newer release, if there is one.
fn newer(bytes: &[u8]) -> Option<u16> {
    let mut frames = Frames::new(KIND, bytes);
    frames.by_ref().for_each(drop);
    if let Some(Defect::Newer(version)) = frames.defect() {
        return Some(version);
    }
    None
}

/// Reads up to `records_max` records, stopping at the first corrupt or invalid one.
fn read(bytes: &[u8], signer: &Signer, records_max: usize) -> ValidPrefix {
    let mut frames = Frames::new(KIND, bytes);
    let mut good = ValidPrefix {
        books: None,
        records: 0,
        bytes: 0,
        flaw: None,
    };
    let mut last = None;
    while good.records < records_max {
        let Some(frame) = frames.next() else {
            good.flaw = frames.defect().map(|defect| defect.to_string());
            break;
        };
        let taken = from_bytes::<Record>(frame).map_err(|error| error.to_string());
        let taken = taken.and_then(|record| {
            match &mut good.books {
                Some(books) => books.read(&record).map_err(|broken| broken.to_string())?,
                none => *none = Some(Books::open(&record).ok_or("it is not an opening record")?),
            }
            Ok(record)
        });
        match taken {
            Ok(record) => last = Some(record),
            Err(why) => {
                // The record may be partly applied, so read again up to the previous one.
                let again = read(bytes, signer, good.records);
                return ValidPrefix {
                    flaw: Some(why),
                    ..again
                };
            }
        }
        good.records += 1;
        good.bytes = frames.end();
    }
    // The last signature covers all records.
    let ours = last.is_none_or(|last| last.verify(&signer.node(), signer.network()).is_ok());
    if ours {
        return good;
    }
    ValidPrefix {
        books: None,
        records: 0,
        bytes: 0,
        flaw: Some("it was signed by another node, or for another network".to_owned()),
    }
}

/// Recovers the entries that this node signed after the corruption at `from`. Also returns the size
/// of their records.
fn salvage(bytes: &[u8], from: usize, signer: &Signer) -> (Vec<LeaseUsage>, usize) {
    let (mut used, mut whole) = (Vec::new(), 0);
    let mut frames = Frames::new(KIND, &bytes[from..]);
    loop {
        let before = frames.end();
        let Some(frame) = frames.next() else {
            if frames.skip_corrupt() {
                continue;
            }
            return (used, whole);
        };
        let Ok(record) = from_bytes::<Record>(frame) else {
            continue;
        };
        if record.verify(&signer.node(), signer.network()).is_err() {
            continue;
        }
        whole += frames.end() - before;
        if let RecordBody::Used(Few(entries)) = record.body {
            used.extend(entries.iter().map(|entry| entry.used));
        }
    }
}

impl fmt::Display for OpenReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Closed(why) => write!(f, "{why}; usage is counted in memory only"),
            Self::Corrupt {
                good,
                why,
                saved,
                lost,
                ..
            } => write!(
                f,
                "the ledger was corrupt after record {good} ({why}): {lost} bytes are lost, and \
                 {saved} later entries were recovered"
            ),
        }
    }
}
