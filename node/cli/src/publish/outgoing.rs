//! What `publish` sends: a file that it can read again, or any other input.

use opus_ipc::client::{Batch, CallError, Sender};

use super::{
    file::FileInput,
    input::{Input, Source},
};
use crate::exit::Failure;

/// The input of the command.
#[derive(Debug)]
pub(super) enum Outgoing {
    File(FileInput),
    Stream(Input),
}

impl Outgoing {
    /// Starts reading: lines of up to `line_bytes_max`, or else bytes.
    pub(super) fn read(source: Source, line_bytes_max: Option<usize>) -> Self {
        if line_bytes_max.is_some() {
            return Self::Stream(Input::read(source, line_bytes_max));
        }
        match source.into_file() {
            Ok(file) => Self::File(file),
            Err(source) => Self::Stream(Input::read(source, None)),
        }
    }

    /// Returns the next batch. Must not be called after the last one. Cancel safe.
    pub(super) async fn next(&mut self) -> Result<Batch, Failure> {
        match self {
            Self::File(file) => file.next().await,
            Self::Stream(input) => input.next().await,
        }
    }

    /// See [`Input::discard`].
    pub(super) async fn discard(&mut self, has_discarded: &mut bool) -> Result<(), Failure> {
        match self {
            Self::File(_) => std::future::pending().await,
            Self::Stream(input) => input.discard(has_discarded).await,
        }
    }

    /// Sends the unconfirmed part again, or arranges that [`Self::next`] returns it.
    pub(super) async fn resend(&mut self, sender: &mut Sender) -> Result<(), CallError> {
        if let Self::File(file) = self
            && let Some(offset) = sender.rewind_file()
        {
            file.rewind(offset);
        } else {
            sender.resend().await?;
        }
        Ok(())
    }

    /// Whether [`Self::next`] has returned the last batch.
    pub(super) const fn is_read(&self) -> bool {
        match self {
            Self::File(file) => file.is_read(),
            Self::Stream(input) => input.is_read,
        }
    }

    /// The length, if it is known.
    pub(super) const fn bytes(&self) -> Option<u64> {
        match self {
            Self::File(file) => Some(file.bytes()),
            Self::Stream(_) => None,
        }
    }

    /// Number of lines that were too long.
    pub(super) const fn skipped(&self) -> u64 {
        match self {
            Self::File(_) => 0,
            Self::Stream(input) => input.skipped,
        }
    }
}
