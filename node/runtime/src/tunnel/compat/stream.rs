//! The yamux streams of version 1, and the settings that both ends share.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{AsyncRead, AsyncWrite};
use opus_transport::traffic::Counted;
use opus_tunnel::Cut;
use tokio::sync::OwnedSemaphorePermit;
use yamux::{Config, Stream};

use crate::tunnel::{
    end::{Chunk, End, Space},
    muxer::error_of,
};

/// Reply: the program accepted the connection.
pub(super) const ACCEPTED: u8 = 1;
/// Reply: there is no such program, or it does not respond.
pub(super) const REFUSED: u8 = 0;
/// Clients that an older node opens through one tunnel.
const CLIENTS_MAX: usize = 512;
/// Maximum yamux streams. Yamux closes a connection that exceeds it, and counts streams slightly
/// longer than their clients exist.
const STREAMS_MAX: usize = 2 * CLIENTS_MAX;
/// Poll interval. Closing a connection locally does not wake its readers, so they must poll.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A client's stream as an end of a proxied connection.
///
/// Yamux reports a reset as the end of the stream. Until this end has finished, the stream's state
/// tells the two apart. After that, only the loss of the whole tunnel is recognised.
pub(super) struct LegacyStream {
    stream: Counted<Stream>,
    /// At the gateway: the client's place in the tunnel.
    permit: Option<OwnedSemaphorePermit>,
    has_finished: bool,
}

impl LegacyStream {
    pub(super) const fn new(stream: Counted<Stream>, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self {
            stream,
            permit,
            has_finished: false,
        }
    }
}

impl End for LegacyStream {
    fn poll_read(&mut self, cx: &mut Context<'_>, to: Space<'_>) -> Poll<io::Result<usize>> {
        let count = ready!(Pin::new(&mut self.stream).poll_read(cx, to.memory()?))?;
        if count == 0 {
            self.check()?;
        }
        Poll::Ready(Ok(count))
    }

    fn poll_write(&mut self, cx: &mut Context<'_>, from: Chunk<'_>) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, from.memory()?)
    }

    fn poll_finish(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_finished = true;
        Pin::new(&mut self.stream).poll_close(cx)
    }

    fn check(&mut self) -> io::Result<()> {
        let is_reset = !self.has_finished && self.stream.get_ref().is_closed();
        let is_lost = self
            .permit
            .as_ref()
            .is_some_and(|it| it.semaphore().is_closed());
        if is_reset || is_lost {
            return Err(error_of(if is_lost {
                Cut::NotResumable
            } else {
                Cut::Reset
            }));
        }
        Ok(())
    }
}

/// `growth`: bytes by which the receive windows may grow together.
pub(super) fn config(growth: usize) -> Config {
    let mut config = Config::default();
    config.set_max_num_streams(STREAMS_MAX);
    let window = STREAMS_MAX * (256 << 10) + growth;
    config.set_max_connection_receive_window(Some(window));
    config
}
