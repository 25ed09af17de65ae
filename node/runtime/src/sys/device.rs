//! The descriptor of a TUN device, which a process with more rights has created.

use std::{io, net::SocketAddrV4, os::fd::OwnedFd};

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use tokio::{
    io::Interest,
    net::{TcpStream, unix::pipe},
};

/// The end of a pipe is tokio's only safe type for any descriptor.
#[derive(Debug)]
pub struct DeviceFile(pipe::Receiver);

impl DeviceFile {
    pub fn new(descriptor: OwnedFd) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&descriptor, true)?;
        pipe::Receiver::from_owned_fd_unchecked(descriptor).map(Self)
    }

    /// Reads one frame. Errors: the device is gone.
    pub(crate) async fn read(&self, frame: &mut [u8]) -> io::Result<usize> {
        loop {
            let ready = self.0.ready(Interest::READABLE | Interest::ERROR).await?;
            match self.0.try_read(frame) {
                Err(_) if ready.is_error() => return Err(Errno::NODEV.into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
        }
    }

    /// The kernel handles the frame within this call, or drops it as a line would.
    pub(crate) fn write(&self, frame: &[u8]) {
        rustix::io::write(&self.0, frame).ok();
    }
}

/// Sends the SYN of a new socket, whose local port is known from then on.
pub(crate) fn begin_connect(to: SocketAddrV4) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    match rustix::net::connect(&socket, &to) {
        Ok(()) | Err(Errno::INPROGRESS) => TcpStream::from_std(socket.into()),
        Err(error) => Err(error.into()),
    }
}
