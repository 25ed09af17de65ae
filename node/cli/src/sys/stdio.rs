//! Standard input and output, which may be files, pipes, sockets or terminals, blocking or not.

use std::{fs::File, io, net::Shutdown, os::fd::AsFd, time::Duration};

use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};
use socket2::SockRef;

/// Standard input, which blocks even if the parent has made it non-blocking.
#[derive(Debug)]
pub(crate) struct RawInput;

impl io::Read for RawInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(read(&io::stdin(), buffer)?)
    }
}

/// Standard output, likewise, and without the escapes for terminals.
#[derive(Debug)]
pub(crate) struct RawOutput;

impl io::Write for RawOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        Ok(write(&io::stdout(), bytes)?)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A second handle of `stream`, without its buffer and its lock.
pub(crate) fn duplicate(stream: impl AsFd) -> io::Result<File> {
    stream.as_fd().try_clone_to_owned().map(File::from)
}

/// Waits up to `limit` until a read would not block.
pub(crate) fn is_readable(file: &File, limit: Option<Duration>) -> io::Result<bool> {
    let limit = limit.and_then(|limit| Timespec::try_from(limit).ok());
    let mut fds = [PollFd::new(file, PollFlags::IN)];
    rustix::io::retry_on_intr(|| poll(&mut fds, limit.as_ref()))?;
    // macOS cannot poll terminals.
    Ok(!fds[0].revents().difference(PollFlags::NVAL).is_empty())
}

/// Waits until `file` takes some of `bytes`.
pub(crate) fn write(file: &impl AsFd, bytes: &[u8]) -> Result<usize, Errno> {
    when_ready(file, PollFlags::OUT, || rustix::io::write(file, bytes))
}

/// Waits until `file` has some bytes, or ends.
pub(crate) fn read(file: &impl AsFd, buffer: &mut [u8]) -> Result<usize, Errno> {
    when_ready(file, PollFlags::IN, || rustix::io::read(file, &mut *buffer))
}

pub(crate) fn read_input(buffer: &mut Vec<u8>) -> Result<(), Errno> {
    buffer.clear();
    let read = || rustix::io::read(io::stdin(), rustix::buffer::spare_capacity(buffer));
    when_ready(&io::stdin(), PollFlags::IN, read).map(drop)
}

pub(crate) fn write_output(buffer: &mut Vec<u8>) -> Result<(), Errno> {
    while !buffer.is_empty() {
        let count = write(&io::stdout(), buffer)?;
        buffer.drain(..count);
    }
    Ok(())
}

/// Blocks even on a descriptor that the parent has made non-blocking, where tokio's stdio fails.
fn when_ready(
    file: &impl AsFd,
    flags: PollFlags,
    mut call: impl FnMut() -> Result<usize, Errno>,
) -> Result<usize, Errno> {
    loop {
        match call() {
            Err(Errno::AGAIN | Errno::INTR) => poll(&mut [PollFd::new(file, flags)], None).ok(),
            done => return done,
        };
    }
}

/// Gives the reader of standard output its end of file, while the input stays open.
pub(crate) fn close_output() -> io::Result<()> {
    // Under socat or inetd, both are one socket.
    drop(SockRef::from(&io::stdout()).shutdown(Shutdown::Write));
    let null = File::options().write(true).open("/dev/null")?;
    Ok(nix::unistd::dup2_stdout(null)?)
}
