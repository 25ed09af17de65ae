//! Writes the messages of `subscribe` on a thread of its own, since a pipe may block indefinitely.
//!
//! The thread flushes whenever it has nothing to write. A regular file is opened at the first
//! frame, so a command that receives nothing leaves it as it was. A whole stream for an existing
//! file is written beside that, and replaces it only if the command succeeds.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use opus_keys::StagedFile;
use opus_text::terminal::Escaping;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    task::{JoinHandle, spawn_blocking},
    time::sleep,
};

use crate::{
    executor::Signals,
    exit::Failure,
    sys::{self, Errno, stdio},
};

/// Messages that wait for the thread. Overflow: the receiver waits.
const QUEUE_MAX: usize = 64;
/// Their bytes. The node sees no progress while a slow reader takes the last of them.
const QUEUE_BYTES_MAX: u32 = 512 << 10;

/// Buffer for short messages, bytes. Longer ones are written directly.
const BUFFER_BYTES: usize = 32 << 10;

/// After a signal, the time for the reader of a pipe to take the rest.
const PIPE_TIMEOUT: Duration = Duration::from_secs(2);

/// What becomes of an existing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteMode {
    /// It stays until the stream is whole.
    Replace,
    /// It is emptied at the first frame, so that others can read the messages as they arrive.
    Overwrite,
    Append,
}

/// The destination of the messages.
#[derive(Debug)]
pub(super) struct Writer {
    queue: mpsc::Sender<QueuedMessage>,
    /// The free bytes of the queue.
    room: Arc<Semaphore>,
    /// Returns the replacement of an existing file, if it has written one.
    thread: JoinHandle<io::Result<Option<StagedFile>>>,
    /// The destination, as errors name it.
    name: String,
    is_regular: bool,
}

#[derive(Debug)]
struct QueuedMessage {
    /// `None` stands for a frame without a message, which only opens the file.
    bytes: Option<Bytes>,
    _room: OwnedSemaphorePermit,
}

/// The thread's part of a [`Writer`].
#[derive(Debug)]
struct Destination {
    /// `None`: standard output.
    path: Option<PathBuf>,
    is_regular: bool,
    /// Takes the place of `path` until the stream is whole.
    staged: Option<StagedFile>,
    mode: WriteMode,
    lines: bool,
}

impl Writer {
    /// Writes to `path`, or else to standard output. `lines` appends a newline to each message.
    ///
    /// Errors: `path` cannot be written. It is unchanged.
    pub(super) fn start(
        path: Option<&Path>,
        mode: WriteMode,
        lines: bool,
    ) -> Result<Self, Failure> {
        let name = path.map_or("the result".to_owned(), |path| path.display().to_string());
        let is_regular = match path {
            Some(path) => probe(path).map_err(|error| unwritable(&name, &error))?,
            None => false,
        };
        let mut staged = None;
        if let Some(path) = path
            && mode == WriteMode::Replace
        {
            let beside = format!("a new file beside {name}");
            staged = stage(path).map_err(|error| unwritable(&beside, &error))?;
        }

        let destination = Destination {
            staged,
            path: path.map(Path::to_owned),
            is_regular,
            mode,
            lines,
        };
        let (queue, messages) = mpsc::channel(QUEUE_MAX);
        Ok(Self {
            queue,
            room: Arc::new(Semaphore::new(QUEUE_BYTES_MAX as usize)),
            thread: spawn_blocking(move || destination.write_all(messages)),
            name,
            is_regular,
        })
    }

    /// Queues a message. An error shows in [`Writer::failed`] and [`Writer::finish`].
    pub(super) async fn write(&self, bytes: Option<Bytes>) {
        let size = u32::try_from(bytes.as_ref().map_or(0, Bytes::len)).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.room).acquire_many_owned(size.min(QUEUE_BYTES_MAX));
        let message = QueuedMessage {
            bytes,
            _room: room.await.expect("it is never closed"),
        };
        drop(self.queue.send(message).await);
    }

    /// Returns when writing has failed.
    pub(super) async fn failed(&self) {
        self.queue.closed().await;
    }

    /// Writes the rest, and syncs a regular file. A signal ends the wait, and so does a pipe that
    /// nobody reads if the command `is_stopping`. An existing file is replaced if all `is_whole`.
    pub(super) async fn finish(
        self,
        is_whole: bool,
        is_stopping: bool,
        signals: &mut Signals,
    ) -> Result<(), Failure> {
        drop(self.queue);
        let mut thread = self.thread;
        let stopped = async {
            if !is_stopping {
                signals.next().await;
            }
            tokio::select! {
                () = sleep(PIPE_TIMEOUT), if !self.is_regular => {}
                _ = signals.next(), if !self.is_regular => {}
                else => std::future::pending().await,
            }
        };
        let written = tokio::select! {
            biased;
            joined = &mut thread => joined.unwrap_or_else(|error| Err(io::Error::other(error))),
            () = stopped => Err(io::Error::other("stopped while its reader took nothing")),
        };
        let replaced = written.and_then(|staged| match staged {
            Some(staged) if is_whole => staged.persist(),
            Some(_) | None => Ok(()),
        });
        replaced.map_err(|error| unwritable(&self.name, &error))
    }
}

impl Destination {
    fn write_all(
        mut self,
        mut messages: mpsc::Receiver<QueuedMessage>,
    ) -> io::Result<Option<StagedFile>> {
        let mut next = None;
        // The reader of a FIFO waits for its opening, and then sees the end of this command.
        if self.is_regular {
            next = messages.blocking_recv();
            if next.is_none() {
                return Ok(None);
            }
        }
        let file = self.open()?;
        let mut to: Box<dyn Write> = Box::new(Blocking(file.try_clone()?));
        if self.path.is_none() && super::sys::shows_text(&file) {
            to = Box::new(Escaping::new(to));
        }
        let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
        while let Some(message) = next.or_else(|| messages.blocking_recv()) {
            if let Some(bytes) = &message.bytes {
                to.write_all(bytes)?;
                to.write_all(if self.lines { b"\n" } else { b"" })?;
            }
            next = messages.try_recv().ok();
            if next.is_none() {
                to.flush()?;
            }
        }
        if self.is_regular && self.staged.is_none() {
            file.sync_all()?;
        }
        Ok(self.staged)
    }

    fn open(&mut self) -> io::Result<File> {
        // The file may have appeared while the command has waited.
        if let (Some(path), None, WriteMode::Replace) = (&self.path, &self.staged, self.mode) {
            self.staged = stage(path)?;
        }
        if let Some(staged) = &self.staged {
            return staged.file().try_clone();
        }
        let Some(path) = &self.path else {
            return stdio::duplicate(io::stdout());
        };
        let mut options = File::options();
        options.write(true).create(true);
        let appends = self.mode == WriteMode::Append;
        options.append(appends).truncate(!appends).open(path)
    }
}

/// Waits for a file that is non-blocking, as a pipe or terminal shared with another program may be.
#[derive(Debug)]
struct Blocking(File);

impl Write for Blocking {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(stdio::write(&self.0, bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Checks that `path` can be written, without touching it. Returns whether it is, or will be, a
/// regular file.
fn probe(path: &Path) -> io::Result<bool> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => Err(Errno::ISDIR.into()),
        Ok(metadata) => {
            sys::check_writable(path)?;
            Ok(metadata.is_file())
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
            sys::check_writable(parent.unwrap_or(".".as_ref()))?;
            Ok(true)
        }
        Err(error) => Err(error),
    }
}

/// Prepares the replacement of `path`, if that is an existing regular file.
fn stage(path: &Path) -> io::Result<Option<StagedFile>> {
    let Some(old) = fs::metadata(path).ok().filter(fs::Metadata::is_file) else {
        return Ok(None);
    };
    // A name such as /dev/stdout stands for an open file, whose holder would keep the old one.
    if path.starts_with("/dev/fd") || path.starts_with("/dev/stdout") {
        return Ok(None);
    }

    let staged = StagedFile::create(path)?;
    sys::inherit_access(staged.file(), &old)?;
    Ok(Some(staged))
}

fn unwritable(name: &str, error: &io::Error) -> Failure {
    let failure = Failure::failed(format!("cannot write {name}: {error}"));
    if matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    ) {
        failure.help("the output is incomplete; free some disk space, and receive it again")
    } else {
        failure
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn file_that_appears_during_the_wait_stays_until_the_end() {
        let temp = tempfile::tempdir().unwrap();
        let path = temp.path().join("copy");
        let writer = Writer::start(Some(&path), WriteMode::Replace, false).unwrap();
        fs::write(&path, "meanwhile").unwrap();

        writer.write(Some("new".into())).await;
        drop(writer.queue);
        let staged = writer.thread.await.unwrap().unwrap().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "meanwhile");
        staged.persist().unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "new");
    }
}
