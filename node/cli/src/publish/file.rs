//! Reads a regular file of a known length in batches, and again from an earlier offset.

use std::{
    fs::{File, Metadata},
    io::{self, Read, Seek, SeekFrom},
    sync::{Arc, Mutex},
};

use opus_ipc::client::Batch;
use opus_transport::task::lock;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::{exit::Failure, sys};

/// Files of the kernel state a length of 0 or of one page, whatever their content.
const PAGE_BYTES_MAX: u64 = 64 << 10;

/// The part of a file that is sent. Redirected input may begin after the start of its file.
#[derive(Clone, Debug)]
pub(super) struct FileExtent {
    start: u64,
    end: u64,
    /// The file as it was before the first read.
    opened: Metadata,
}

/// The batches of a file.
#[derive(Debug)]
pub(super) struct FileInput {
    /// A read that [`FileInput::rewind`] has abandoned may still use it.
    file: Arc<Mutex<File>>,
    extent: FileExtent,
    /// Start of the next batch, from the start of the extent.
    offset: u64,
    reading: Option<JoinHandle<io::Result<Vec<u8>>>>,
}

impl FileExtent {
    /// The rest of `file`. `None` unless it is a regular file with a reliable length above 0.
    pub(super) fn of(mut file: &File) -> Option<Self> {
        let metadata = file.metadata().ok().filter(Metadata::is_file)?;
        let (start, end) = (file.stream_position().ok()?, metadata.len());

        let is_virtual = end <= PAGE_BYTES_MAX && opus_keys::sys::allocated_bytes(&metadata) == 0;
        (start < end && !is_virtual).then_some(Self {
            start,
            end,
            opened: metadata,
        })
    }

    /// Reads the batch at `offset`. Blocks. Errors: also if the file has changed.
    fn read(&self, file: &mut File, offset: u64) -> io::Result<Vec<u8>> {
        let position = self.start + offset;
        let wanted = (self.end - position).min(Batch::BYTES_MAX as u64);
        let mut bytes = Vec::with_capacity(Batch::BYTES_MAX);
        file.seek(SeekFrom::Start(position))?;
        Read::take(&*file, wanted).read_to_end(&mut bytes)?;

        let (now, end) = (file.metadata()?, self.end);
        let length = if bytes.len() as u64 == wanted {
            now.len()
        } else {
            now.len().min(position + bytes.len() as u64)
        };
        let why = if length != end {
            format!("its length changed from {end} to {length} bytes while it was sent")
        } else if sys::is_rewritten(&self.opened, &now) {
            "it was modified while it was sent".to_owned()
        } else {
            return Ok(bytes);
        };
        Err(io::Error::new(io::ErrorKind::InvalidData, why))
    }
}

impl FileInput {
    pub(super) fn new(file: File, extent: FileExtent) -> Self {
        Self {
            file: Arc::new(Mutex::new(file)),
            extent,
            offset: 0,
            reading: None,
        }
    }

    /// Returns the next batch. Must not be called after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Batch, Failure> {
        let reading = self.reading.get_or_insert_with(|| {
            let (file, extent, offset) = (Arc::clone(&self.file), self.extent.clone(), self.offset);
            spawn_blocking(move || extent.read(&mut lock(&file), offset))
        });
        let read = reading
            .await
            .unwrap_or_else(|error| Err(io::Error::other(error)));
        self.reading = None;
        let bytes = read.map_err(|error| unreadable(&error))?;

        self.offset += bytes.len() as u64;
        Ok(Batch::of_file(bytes.into(), self.is_read()))
    }

    /// Continues at `offset`, where an earlier batch began.
    pub(super) fn rewind(&mut self, offset: u64) {
        (self.offset, self.reading) = (offset, None);
    }

    /// Whether the last batch was returned.
    pub(super) const fn is_read(&self) -> bool {
        self.offset >= self.bytes()
    }

    /// The length of all batches together.
    pub(super) const fn bytes(&self) -> u64 {
        self.extent.end - self.extent.start
    }
}

fn unreadable(error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("cannot read the input: {error}"));
    if error.kind() == io::ErrorKind::InvalidData {
        failure.help("send it again when it is finished, or pass a growing file through a pipe")
    } else {
        failure
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use opus_ipc::wire::PAYLOAD_MAX;

    use super::*;

    const BATCH: u64 = Batch::BYTES_MAX as u64;

    /// A file of `length` bytes, and its input from `start` on.
    fn input(length: usize, start: u64) -> (File, FileInput) {
        let bytes: Vec<u8> = (0..=250).cycle().take(length).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        file.seek(SeekFrom::Start(start)).unwrap();

        let input = FileInput::new(file.try_clone().unwrap(), FileExtent::of(&file).unwrap());
        (file, input)
    }

    #[tokio::test]
    async fn file_yields_full_frames_from_its_position() {
        let (_file, mut input) = input(Batch::BYTES_MAX + 8, 7);
        assert_eq!(input.bytes(), BATCH + 1);

        let first = input.next().await.unwrap();
        assert!(
            first
                .frames()
                .iter()
                .all(|frame| frame.len() == PAYLOAD_MAX)
        );
        assert_eq!((first.frames()[0][0], first.is_last()), (7, false));

        let last = input.next().await.unwrap();
        assert_eq!((last.bytes(), last.is_last()), (1, true));
    }

    #[tokio::test]
    async fn rewound_file_repeats_its_batches() {
        let (_file, mut input) = input(2 * Batch::BYTES_MAX, 0);
        input.next().await.unwrap();
        let last = input.next().await.unwrap();
        assert!(input.is_read());

        input.rewind(BATCH);
        assert!(!input.is_read());
        assert_eq!(input.next().await.unwrap(), last);
    }

    #[tokio::test]
    async fn changed_length_fails_before_the_end_mark() {
        for length in [0, 2 * BATCH - 1, 2 * BATCH + 1] {
            let (file, mut input) = input(2 * Batch::BYTES_MAX, 0);
            input.next().await.unwrap();
            file.set_len(length).unwrap();

            let message = input.next().await.unwrap_err().message;
            assert!(message.contains(&format!("to {length} bytes")), "{message}");
        }
    }

    #[test]
    fn empty_file_has_no_extent() {
        assert!(FileExtent::of(&tempfile::tempfile().unwrap()).is_none());
    }
}
