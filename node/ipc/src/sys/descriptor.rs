//! Passes a socket between a program and its node, as `SCM_RIGHTS` on a single byte.
//!
//! After the reply to `tunnel.forward`, the program sends such a byte, with its listener if it has
//! one. Otherwise the node answers with the client's tunnel. The program begins in both cases,
//! because a descriptor would be lost if it were read together with the reply.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{BorrowedFd, OwnedFd},
    time::Duration,
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::{io::Interest, net::UnixStream, time::timeout};

/// Size of the control message for one descriptor, bytes.
const SPACE: usize = rustix::cmsg_space!(ScmRights(1));
/// Time for a program to send its byte after the reply.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends one byte, with `descriptor` if there is one.
pub async fn send(over: &UnixStream, descriptor: Option<BorrowedFd<'_>>) -> io::Result<()> {
    let send = || {
        let mut space = [MaybeUninit::uninit(); SPACE];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if descriptor.is_some() {
            control.push(SendAncillaryMessage::ScmRights(descriptor.as_slice()));
        }
        sendmsg(
            over,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::empty(),
        )?;
        Ok(())
    };
    over.async_io(Interest::WRITABLE, send).await
}

/// Like [`receive`], for the node, which must not wait forever for a program.
pub async fn receive_from_program(over: &UnixStream) -> io::Result<Option<OwnedFd>> {
    timeout(PROGRAM_TIMEOUT, receive(over)).await?
}

/// Receives one byte and its descriptor, which is missing if this process has too many open files.
pub async fn receive(over: &UnixStream) -> io::Result<Option<OwnedFd>> {
    #[cfg(target_os = "linux")]
    let flags = RecvFlags::CMSG_CLOEXEC;
    #[cfg(not(target_os = "linux"))]
    let flags = RecvFlags::empty();
    let receive = || {
        let mut space = [MaybeUninit::uninit(); SPACE];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        if recvmsg(over, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)?.bytes == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let Some(RecvAncillaryMessage::ScmRights(mut passed)) = control.drain().next() else {
            return Ok(None);
        };
        Ok(passed.next())
    };
    over.async_io(Interest::READABLE, receive).await
}
