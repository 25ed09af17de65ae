//! The destination of a backup or an export: a private file, a pipe or standard output.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Write},
    path::Path,
};

use opus_content::SecretKind;
use opus_keys::{StagedFile, sys};

use super::{
    exit::Failure,
    sys::stdio::{self, RawOutput},
};

/// Enough of a file to recognise a backup or an export, bytes.
const START_BYTES: u64 = 16;

#[derive(Debug)]
pub(super) enum SecretOutput {
    Stdout(File),
    /// A pipe or a device.
    Stream(File),
    /// An earlier file stays until [`Self::finish`].
    File(StagedFile),
}

impl SecretOutput {
    /// Opens `path`, which may be `-`. Errors: it is a terminal, or a file of another `kind`.
    pub(super) fn open(path: &Path, kind: SecretKind) -> Result<Self, Failure> {
        let output = Self::choose(path, kind).map_err(Failure::cannot("write", path))?;
        if output.file().is_terminal() {
            let message = format!("{kind} is binary and secret, so it is not for a terminal");
            return Err(Failure::usage(message).help("name a file, or use a pipe"));
        }

        // The shell creates the file of a redirection readable for all.
        if matches!(output, Self::Stdout(_)) && output.file().metadata()?.is_file() {
            // Some file systems have no permissions, and another user may own the file.
            drop(output.file().set_permissions(sys::permissions(0o600)));
        }
        Ok(output)
    }

    pub(super) const fn is_stdout(&self) -> bool {
        matches!(self, Self::Stdout(_))
    }

    /// Errors: an incomplete output would replace the file at `path`, which may be complete.
    pub(super) fn keep_earlier(&self, path: &Path, lack: &str) -> Result<(), Failure> {
        if matches!(self, Self::File(_)) && path.exists() {
            let message = format!("{lack}; the earlier {} stays", path.display());
            return Err(Failure::failed(message).help("name a new file to save the rest"));
        }
        Ok(())
    }

    /// Returns once a file is on disk. Some file systems report a full disk only here.
    pub(super) fn finish(self) -> io::Result<()> {
        match self {
            Self::File(staged) => staged.persist(),
            Self::Stdout(file) if file.metadata()?.is_file() => file.sync_all(),
            Self::Stdout(_) | Self::Stream(_) => Ok(()),
        }
    }

    fn choose(path: &Path, kind: SecretKind) -> io::Result<Self> {
        let stdout = stdio::duplicate(io::stdout())?;
        if path == Path::new("-") {
            return Ok(Self::Stdout(stdout));
        }
        let Ok(present) = path.metadata() else {
            return StagedFile::create(path).map(Self::File);
        };

        if sys::is_same_file(&present, &stdout.metadata()?) {
            return Ok(Self::Stdout(stdout));
        }
        if !present.is_file() {
            return File::options().write(true).open(path).map(Self::Stream);
        }

        let mut start = Vec::new();
        File::open(path)?
            .take(START_BYTES)
            .read_to_end(&mut start)?;
        if !start.is_empty() && SecretKind::of("", &start) != Some(kind) {
            let cause = format!("it exists, and is not {kind}; choose another name");
            return Err(io::Error::other(cause));
        }
        StagedFile::create(path).map(Self::File)
    }

    const fn file(&self) -> &File {
        match self {
            Self::Stdout(file) | Self::Stream(file) => file,
            Self::File(staged) => staged.file(),
        }
    }
}

impl Write for SecretOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.is_stdout() {
            return RawOutput.write(bytes);
        }
        self.file().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
