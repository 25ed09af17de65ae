//! Reads the input of `publish` on a thread of its own, since it may block indefinitely.
//!
//! The reader passes on whatever has arrived, and never waits for a frame to fill. A regular file
//! is always ready, so it yields full batches, and its last frame carries the end mark.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, IsTerminal, Read},
    path::Path,
    time::Duration,
};

use opus_ipc::client::Batch;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout_at},
};

use super::{
    batch::{Chunk, LineSplitter},
    file::{FileExtent, FileInput},
};
use crate::{
    exit::Failure,
    output::print_error,
    sys::{Errno, stdio},
};

/// Time from the first byte until a byte stream is passed on. It joins the pieces of one write, and
/// lets the end of a short input travel with its data.
const LINGER: Duration = Duration::from_millis(2);

/// Time after which a live input is passed on even if more of it is ready.
const GATHER_MAX: Duration = Duration::from_millis(10);

/// An input that ends within this time is a message, which a standby keeps, and not a live feed.
const SHORT_INPUT: Duration = Duration::from_secs(1);

/// Bytes of a short input. With more, it counts as a live feed.
const SHORT_INPUT_BYTES_MAX: usize = 16 << 20;

/// An opened input that has not been read yet.
#[derive(Debug)]
pub(super) struct Source {
    file: File,
    is_regular: bool,
}

impl Source {
    /// Opens `path`, or else standard input. A FIFO opens once it has a writer.
    pub(super) async fn open(path: Option<&Path>) -> Result<Self, Failure> {
        let opened = match path {
            Some(path) => match tokio::fs::File::open(path).await {
                Ok(file) => Ok(file.into_std().await),
                Err(error) => Err(error),
            },
            None => stdio::duplicate(io::stdin()),
        };
        opened.and_then(Self::new).map_err(|error| {
            let name = path.unwrap_or("standard input".as_ref()).display();
            Failure::failed(format!("cannot open {name}: {error}"))
        })
    }

    /// The input as a file of known length, or else itself.
    pub(super) fn into_file(self) -> Result<FileInput, Self> {
        match FileExtent::of(&self.file) {
            Some(extent) => Ok(FileInput::new(self.file, extent)),
            None => Err(self),
        }
    }

    /// Whether it is a regular file, also an empty one.
    pub(super) const fn is_regular(&self) -> bool {
        self.is_regular
    }

    /// Whether it is a stored file. Shells pass here-documents as files without a name, and the
    /// files of the kernel have no length.
    pub(super) fn is_stored(&self) -> bool {
        crate::sys::is_named(&self.file) && FileExtent::of(&self.file).is_some()
    }

    /// Whether a person types the input.
    pub(super) fn is_terminal(&self) -> bool {
        self.file.is_terminal()
    }

    fn new(file: File) -> io::Result<Self> {
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(Errno::ISDIR.into());
        }
        let is_regular = metadata.is_file();
        Ok(Self { file, is_regular })
    }

    /// Reads until the end of the input, an error, or the end of `to`.
    fn read_all(mut self, line_bytes_max: Option<usize>, to: &mpsc::Sender<io::Result<Chunk>>) {
        let mut splitter = line_bytes_max.map(LineSplitter::new);
        let linger = splitter.as_ref().map_or(LINGER, |_| Duration::ZERO);
        // The extra byte shows whether a full batch is the last one.
        let (mut buffer, mut filled) = (vec![0; Batch::BYTES_MAX + 1], 0);
        loop {
            let is_end = match self.fill(&mut buffer, &mut filled, linger) {
                Ok(is_end) => is_end,
                Err(error) => return drop(to.blocking_send(Err(error))),
            };
            let taken = filled.min(Batch::BYTES_MAX);
            let chunk = match &mut splitter {
                Some(splitter) => splitter.split(&buffer[..taken], is_end),
                None => Chunk {
                    batches: vec![Batch::of_bytes(&buffer[..taken], is_end)],
                    skipped: Vec::new(),
                },
            };
            if to.blocking_send(Ok(chunk)).is_err() || is_end {
                return;
            }
            buffer.copy_within(taken..filled, 0);
            filled -= taken;
        }
    }

    /// Waits until `buffer` has data, and adds what follows at once. Returns whether the input has
    /// ended; the buffer is then not full.
    fn fill(
        &mut self,
        buffer: &mut [u8],
        filled: &mut usize,
        linger: Duration,
    ) -> io::Result<bool> {
        if *filled == 0 {
            stdio::is_readable(&self.file, None)?;
        }
        let started = Instant::now();
        while *filled < buffer.len() {
            if *filled > 0 && !self.is_regular {
                let waited = started.elapsed();
                if waited > GATHER_MAX
                    || !stdio::is_readable(&self.file, Some(linger.saturating_sub(waited)))?
                {
                    break;
                }
            }
            match self.file.read(&mut buffer[*filled..]) {
                Ok(0) => return Ok(true),
                Ok(count) => *filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                // The input is non-blocking, and another process has read from it.
                Err(error) if error.kind() == io::ErrorKind::WouldBlock && *filled > 0 => break,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    stdio::is_readable(&self.file, None)?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }
}

/// The batches of an input.
#[derive(Debug)]
pub(super) struct Input {
    chunks: mpsc::Receiver<io::Result<Chunk>>,
    /// Batches of received chunks. Bounded by one chunk, or by a short input.
    batches: VecDeque<Batch>,
    line_bytes_max: Option<usize>,
    is_regular: bool,
    /// Whether each batch has a single frame.
    pub(super) is_paced: bool,
    /// Whether the last batch was returned.
    pub(super) is_read: bool,
    /// Number of lines that were too long.
    pub(super) skipped: u64,
}

impl Input {
    /// Starts reading: lines of up to `line_bytes_max`, or else a byte stream.
    pub(super) fn read(source: Source, line_bytes_max: Option<usize>) -> Self {
        let (to, chunks) = mpsc::channel(1);
        let is_regular = source.is_regular;
        tokio::task::spawn_blocking(move || source.read_all(line_bytes_max, &to));
        Self {
            chunks,
            batches: VecDeque::new(),
            line_bytes_max,
            is_regular,
            is_paced: false,
            is_read: false,
            skipped: 0,
        }
    }

    /// Returns the next batch. Must not be called after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Batch, Failure> {
        loop {
            let front = self.batches.front_mut().filter(|_| self.is_paced);
            let first = front.and_then(Batch::split_first);
            if let Some(batch) = first.or_else(|| self.batches.pop_front()) {
                self.is_read = batch.is_last();
                return Ok(batch);
            }
            self.receive().await?;
        }
    }

    /// Discards a live input while another source is active, and returns at its end. Never returns
    /// for a regular file or a [short](SHORT_INPUT) input, which are kept. Cancel safe.
    ///
    /// Sets `has_discarded` once anything is left out.
    pub(super) async fn discard(&mut self, has_discarded: &mut bool) -> Result<(), Failure> {
        let deadline = Instant::now() + SHORT_INPUT;
        let mut bytes = 0;
        while !self.is_regular && !self.has_ended() && bytes < SHORT_INPUT_BYTES_MAX {
            let Ok(received) = timeout_at(deadline, self.receive()).await else {
                break;
            };
            bytes += received?;
        }
        if self.is_regular || self.has_ended() {
            return std::future::pending().await;
        }
        *has_discarded = true;
        while !self.has_ended() {
            self.batches.clear();
            self.receive().await?;
        }
        Ok(())
    }

    fn has_ended(&self) -> bool {
        let is_read = self.batches.back().is_some_and(Batch::is_last);
        is_read || self.chunks.is_closed() && self.chunks.is_empty()
    }

    /// Adds the next chunk to `batches`. Returns its size in bytes, with overhead for each frame.
    async fn receive(&mut self) -> Result<usize, Failure> {
        let stopped = || Err(io::Error::other("the reader has stopped"));
        let chunk = self.chunks.recv().await.unwrap_or_else(stopped);
        let chunk =
            chunk.map_err(|error| Failure::failed(format!("cannot read the input: {error}")))?;
        for line in chunk.skipped {
            let limit = self.line_bytes_max.unwrap_or_default();
            print_error(&format!(
                "line {line} is longer than {limit} bytes and is skipped; split it, or omit --lines"
            ));
            self.skipped += 1;
        }
        let size = |batch: &Batch| batch.bytes() + size_of_val(batch.frames());
        let bytes = chunk.batches.iter().map(size).sum();
        self.batches.extend(chunk.batches);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Seek, Write},
        os::{fd::OwnedFd, unix::net::UnixStream},
    };

    use super::*;

    async fn batches_of_file(length: usize) -> Vec<(usize, bool)> {
        let bytes: Vec<u8> = (0..=250).cycle().take(length).collect();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(&bytes).unwrap();
        file.rewind().unwrap();
        let mut input = Input::read(Source::new(file).unwrap(), None);
        let (mut shapes, mut read) = (Vec::new(), Vec::new());
        while shapes.last().is_none_or(|&(_, last): &(usize, bool)| !last) {
            let batch = input.next().await.unwrap();
            shapes.push((batch.frames().len(), batch.is_last()));
            read.extend(batch.frames().concat());
        }
        assert!(read == bytes);
        shapes
    }

    #[tokio::test]
    async fn last_frame_of_a_file_marks_the_end() {
        assert_eq!(batches_of_file(0).await, [(1, true)]);
        let full = batches_of_file(2 * Batch::BYTES_MAX).await;
        assert_eq!(full, [(16, false), (16, true)]);
        let one_more = batches_of_file(Batch::BYTES_MAX + 1).await;
        assert_eq!(one_more, [(16, false), (1, true)]);
    }

    #[tokio::test]
    async fn paced_input_yields_one_line_at_a_time() {
        let (mut writer, reader) = UnixStream::pair().unwrap();
        writer.write_all(b"one\ntwo\n").unwrap();
        let source = Source::new(OwnedFd::from(reader).into()).unwrap();
        let mut input = Input::read(source, Some(10));
        input.is_paced = true;
        for line in [b"one", b"two"] {
            assert_eq!(input.next().await.unwrap(), Batch::of_bytes(line, false));
        }
    }

    #[tokio::test]
    async fn non_blocking_input_is_passed_on_before_it_ends() {
        let (mut writer, reader) = UnixStream::pair().unwrap();
        reader.set_nonblocking(true).unwrap();
        let source = Source::new(OwnedFd::from(reader).into()).unwrap();
        let mut input = Input::read(source, None);
        writer.write_all(b"live").unwrap();
        assert_eq!(input.next().await.unwrap(), Batch::of_bytes(b"live", false));
        drop(writer);
        assert_eq!(input.next().await.unwrap(), Batch::end());
    }
}
