//! The Unix socket of `tunnel.open` as an end of a proxied connection.
//!
//! It carries blocks: a `u32` length, then that many bytes; length 0 is a clean end. Unlike
//! [`Tunnel`], this end can move the bytes of a block through a pipe.

use std::{
    io::{self, IoSlice},
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use opus_ipc::tunnel::Tunnel;
use socket2::SockRef;
use tokio::{io::Interest, net::UnixStream};

use super::end::{Chunk, End, Plain, Space, cut, when_ready};
use crate::sys::AsFd;

/// Size of a block's length, bytes.
const HEADER: usize = size_of::<u32>();
/// Send buffer, bytes. A larger one means fewer wake-ups; the kernel may lower it.
const SEND_BUFFER: usize = 1 << 20;

/// Returns the end for a tunnel that carries TCP.
pub(super) fn end_of(tunnel: Tunnel) -> Box<dyn End> {
    match tunnel.into_raw() {
        Ok((socket, ahead)) => {
            drop(SockRef::from(&socket).set_send_buffer_size(SEND_BUFFER));
            Box::new(Blocks {
                socket,
                ahead,
                incoming: Block::default(),
                outgoing: Block::default(),
            })
        }
        Err(tunnel) => Box::new(Plain(tunnel)),
    }
}

struct Blocks {
    socket: UnixStream,
    /// Bytes that were read from the socket together with the reply or the request.
    ahead: Bytes,
    incoming: Block,
    outgoing: Block,
}

/// The progress of one direction within its current block.
#[derive(Default)]
struct Block {
    header: [u8; HEADER],
    /// Bytes of the header that have passed.
    header_done: usize,
    /// Bytes of the body that have not.
    body_left: usize,
}

impl Blocks {
    /// Reads 1 to `max` bytes. Errors: the socket has closed.
    fn poll_receive(
        &mut self,
        cx: &mut Context<'_>,
        mut to: Space<'_>,
        max: usize,
    ) -> Poll<io::Result<usize>> {
        if !self.ahead.is_empty() {
            let to = to.memory()?;
            let count = to.len().min(max).min(self.ahead.len());
            self.ahead.copy_to_slice(&mut to[..count]);
            return Poll::Ready(Ok(count));
        }
        let socket = &self.socket;
        let count = ready!(when_ready(
            || socket.poll_read_ready(cx),
            || socket.try_io(Interest::READABLE, || to.receive(socket.as_fd(), max)),
        ))?;
        Poll::Ready(if count == 0 { Err(cut()) } else { Ok(count) })
    }

    /// Writes the rest of the header, and returns how many bytes of `body` went with it.
    fn poll_send_header(&mut self, cx: &mut Context<'_>, body: &[u8]) -> Poll<io::Result<usize>> {
        let (socket, block) = (&self.socket, &mut self.outgoing);
        loop {
            let header = &block.header[block.header_done..];
            let parts = [IoSlice::new(header), IoSlice::new(body)];
            let count = ready!(when_ready(
                || socket.poll_write_ready(cx),
                || socket.try_write_vectored(&parts),
            ))?;
            if let Some(of_body) = count.checked_sub(header.len()) {
                block.header_done = HEADER;
                return Poll::Ready(Ok(of_body));
            }
            block.header_done += count;
        }
    }
}

impl End for Blocks {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        while self.incoming.body_left == 0 {
            let (mut header, done) = (self.incoming.header, self.incoming.header_done);
            let space = Space::Memory(&mut header[done..]);
            let done = done + ready!(self.poll_receive(cx, space, HEADER))?;
            (self.incoming.header, self.incoming.header_done) = (header, done % HEADER);
            if done == HEADER {
                match u32::from_be_bytes(header) {
                    0 => return Poll::Ready(Ok(0)),
                    length => self.incoming.body_left = length as usize,
                }
            }
        }
        let count = ready!(self.poll_receive(cx, to, self.incoming.body_left))?;
        self.incoming.body_left -= count;
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        if self.outgoing.body_left == 0 {
            let length = u32::try_from(from.len()).map_err(io::Error::other)?;
            self.outgoing = Block {
                header: length.to_be_bytes(),
                header_done: 0,
                body_left: from.len(),
            };
        }
        let mut count = 0;
        if self.outgoing.header_done < HEADER {
            count = ready!(self.poll_send_header(cx, from.memory().unwrap_or_default()))?;
        }
        if count == 0 {
            let socket = &self.socket;
            let send = || match from {
                Chunk::Memory(bytes) => socket.try_write(bytes),
                Chunk::Pipe(pipe, count) => {
                    socket.try_io(Interest::WRITABLE, || pipe.drain(socket.as_fd(), count))
                }
            };
            count = ready!(when_ready(|| socket.poll_write_ready(cx), send))?;
        }
        self.outgoing.body_left -= count;
        if self.outgoing.body_left == 0 {
            self.outgoing = Block::default();
        }
        Poll::Ready(Ok(count))
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Between two blocks, the header is that of an empty one.
        self.poll_send_header(cx, &[]).map_ok(drop)
    }

    fn can_splice(&self) -> bool {
        self.ahead.is_empty()
    }
}
