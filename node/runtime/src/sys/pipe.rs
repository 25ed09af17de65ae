//! Kernel pipes, through which bulk data moves between two sockets without a copy (`splice`).

use std::{
    io,
    os::fd::{BorrowedFd, OwnedFd},
};

use tokio::sync::{Semaphore, SemaphorePermit};

/// Capacity of a pipe, bytes: the most that Linux grants by default.
const CAPACITY: usize = 1 << 20;

/// The pipes that the process may have. Linux grants each user 64 MiB of them. Overflow: further
/// transfers copy.
static PIPES: Semaphore = Semaphore::const_new(8);

/// A pipe that is filled only while it is empty, so that only the socket can make a call block.
#[derive(Debug)]
pub(crate) struct Pipe {
    read: OwnedFd,
    write: OwnedFd,
    _permit: SemaphorePermit<'static>,
}

impl Pipe {
    /// Returns `None` if the system has no `splice`, or no pipe to spare.
    pub(crate) fn open() -> Option<Self> {
        let permit = PIPES.try_acquire().ok()?;
        let (read, write) = system::pipe(CAPACITY).ok()?;
        Some(Self {
            read,
            write,
            _permit: permit,
        })
    }

    /// Moves up to `max` bytes from `socket` into the pipe. Returns 0 at the end of the stream.
    pub(crate) fn fill(&self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        system::splice(socket, &self.write, max.min(CAPACITY))
    }

    /// Moves up to `max` bytes from the pipe to `socket`.
    pub(crate) fn drain(&self, socket: BorrowedFd<'_>, max: usize) -> io::Result<usize> {
        system::splice(&self.read, socket, max)
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{
        io,
        os::fd::{AsFd, OwnedFd},
    };

    use rustix::pipe::{self, PipeFlags, SpliceFlags};

    pub(super) fn pipe(capacity: usize) -> io::Result<(OwnedFd, OwnedFd)> {
        let (read, write) = pipe::pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        pipe::fcntl_setpipe_size(&write, capacity)?;
        Ok((read, write))
    }

    pub(super) fn splice(from: impl AsFd, to: impl AsFd, max: usize) -> io::Result<usize> {
        let flags = SpliceFlags::MOVE | SpliceFlags::NONBLOCK;
        Ok(pipe::splice(from, None, to, None, max, flags)?)
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::{
        io,
        os::fd::{AsFd, OwnedFd},
    };

    pub(super) fn pipe(_: usize) -> io::Result<(OwnedFd, OwnedFd)> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(super) fn splice(_: impl AsFd, _: impl AsFd, _: usize) -> io::Result<usize> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
