//! Stripes: parallel substreams of a channel, for frames that may be reordered.
//!
//! Over QUIC, a lost packet stalls only its own substreams. Over TCP it stalls the whole
//! connection, so TCP has no stripes. Stripes open on demand, and the first substream carries all
//! frames until then. A blocked stripe is skipped, and a broken one is reopened without affecting
//! the others. All close with the first substream.

use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use futures::FutureExt;
use futures_timer::Delay;
use libp2p::Stream;

use super::{
    counters::Counters,
    lane::Lane,
    pacer::Pacer,
    reader::{self, Reader},
    substream::write,
};
use crate::{counters::add, opens::Opens, retry::Retry};

/// Stripes per direction. With 8, a lost packet delays an eighth of the following frames.
const STRIPES: u8 = 8;

/// Whether stripes are requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requests {
    Enabled,
    /// Stripes failed too often since the channel opened.
    Exhausted,
    /// The peer does not support stripes.
    Unsupported,
}

/// The stripes of one channel, in both directions.
#[derive(Debug)]
pub(super) struct Stripes {
    /// Unwritten frames, one buffer per entry of `streams`.
    outs: Vec<BytesMut>,
    streams: Vec<Stream>,
    /// At most [`STRIPES`]; overflow: the new one is refused.
    pub(super) inbound: Vec<(Stream, Reader)>,
    /// Whether the plane has had frames for stripes since the channel opened.
    wanted: bool,
    /// Whether the plane may have more frames.
    more: bool,
    /// Number of stripes requested but not yet open.
    opening: usize,
    retry: Retry,
    /// Backoff before the next request.
    backoff: Option<Delay>,
    requests: Requests,
    /// Rate limit for inbound stripes.
    pub(super) opens: Opens,
}

impl Stripes {
    pub(super) fn new() -> Self {
        Self {
            outs: Vec::new(),
            streams: Vec::new(),
            inbound: Vec::new(),
            wanted: false,
            more: false,
            opening: 0,
            retry: Retry::default(),
            backoff: None,
            requests: Requests::Enabled,
            opens: Opens::new(STRIPES.into()),
        }
    }

    /// Closes all stripes after the channel broke. This does not count as a stripe failure.
    pub(super) fn stop(&mut self) {
        self.retry = Retry::default();
        self.backoff = None;
        if self.requests == Requests::Exhausted {
            self.requests = Requests::Enabled;
        }
        self.outs.clear();
        self.streams.clear();
        self.inbound.clear();
        self.wanted = false;
        self.more = false;
    }

    /// Whether a substream must be requested.
    pub(super) fn poll_open(&mut self, cx: &mut Context<'_>) -> bool {
        if let Some(delay) = &mut self.backoff
            && delay.poll_unpin(cx).is_ready()
        {
            self.backoff = None;
        }
        let may_open = self.wanted && self.backoff.is_none() && self.requests == Requests::Enabled;
        let opens = may_open && self.streams.len() + self.opening < STRIPES.into();
        self.opening += usize::from(opens);
        opens
    }

    pub(super) fn on_outbound(&mut self, stream: Stream) {
        self.opening = self.opening.saturating_sub(1);
        if self.streams.len() < STRIPES.into() {
            self.streams.push(stream);
            self.outs.push(BytesMut::new());
            // Frames may still be queued if the main substream is blocked.
            self.more = true;
        }
    }

    pub(super) fn on_outbound_failed(&mut self, unsupported: bool) {
        self.opening = self.opening.saturating_sub(1);
        if unsupported {
            self.requests = Requests::Unsupported;
        }
        self.pause();
    }

    /// Starts the backoff. Simultaneous failures count as one.
    fn pause(&mut self) {
        if self.backoff.is_none() && self.requests == Requests::Enabled {
            self.backoff = self.retry.failed().map(Delay::new);
            if self.backoff.is_none() {
                self.requests = Requests::Exhausted;
            }
        }
    }

    pub(super) fn on_inbound(&mut self, stream: Stream) {
        if self.inbound.len() < STRIPES.into() {
            self.inbound.push((stream, Reader::default()));
        }
    }

    /// Records that the plane woke the channel.
    pub(super) fn wake(&mut self) {
        self.more = true;
    }

    /// Whether the plane may have frames, and a stripe is writable or none is open yet.
    pub(super) fn wants_fill(&self) -> bool {
        self.has_room() || (self.more && self.outs.is_empty())
    }

    /// Lets the plane fill the writable stripes. Call it if [`Stripes::wants_fill`].
    pub(super) fn fill(
        &mut self,
        cx: &mut Context<'_>,
        counters: &Counters,
        fill: impl FnOnce(&mut [BytesMut]) -> bool,
    ) {
        let free = self.sort();
        let outs = &mut self.outs[..free];
        let more = fill(outs);
        for out in outs {
            add(&counters.frames_out, reader::count(out));
            add(&counters.bytes_out, out.len() as u64);
        }
        if more && !self.wanted {
            // The next poll requests the stripes.
            self.wanted = true;
            cx.waker().wake_by_ref();
        }
        // Without a writable stripe, the main substream takes the frames.
        self.more = more && free > 0;
    }

    /// Moves the writable stripes to the front, and returns their number.
    fn sort(&mut self) -> usize {
        let mut free = 0;
        for at in 0..self.outs.len() {
            if self.outs[at].is_empty() {
                self.outs.swap(free, at);
                self.streams.swap(free, at);
                free += 1;
            }
        }
        free
    }

    /// Writes until the transport blocks. Pending if the pace of the line holds bytes back.
    pub(super) fn poll_write(&mut self, cx: &mut Context<'_>, pacer: &mut Pacer) -> Poll<()> {
        let mut at = 0;
        while let Some(out) = self.outs.get_mut(at) {
            let before = out.len();
            if before == 0 {
                at += 1;
                continue;
            }
            let allowed = ready!(pacer.poll_write(cx, Lane::Stripe));
            if !write(cx, &mut self.streams[at], out, allowed) {
                self.streams.swap_remove(at);
                self.outs.swap_remove(at);
                self.pause();
            } else if before - out.len() < allowed {
                at += 1;
            }
        }
        Poll::Ready(())
    }

    /// Whether the plane may have more frames and a stripe is writable.
    pub(super) fn has_room(&self) -> bool {
        self.more && self.outs.iter().any(BytesMut::is_empty)
    }
}
