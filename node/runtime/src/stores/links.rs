//! This node's requests to the stores of others: one substream for each peer and lane.
//!
//! A link leaves a circuit for a direct connection, and ends when it is unused.

use std::{collections::BTreeMap, io, pin::pin, sync::Mutex, time::Duration};

use bytes::Bytes;
use futures::{AsyncReadExt, FutureExt, StreamExt, future::BoxFuture, io::BufReader, stream};
use opus_core::NodeId;
use opus_store::{LinkError, StoreLane};
use opus_transport::task::{lock, spawn};
use opus_tunnel::Carrier;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, MissedTickBehavior, interval, sleep, sleep_until, timeout},
};

use super::frames::{self, Frame, Header};
use crate::{
    links::{self, OpenLink},
    paths::LinkProtocol,
    runtime::Handle,
};

/// Requests that wait for a link, and those without a reply. Overflow: a new one is not sent.
const REQUESTS_MAX: usize = 1_024;
/// Frames that wait for the substream.
const FRAMES_MAX: usize = 16;
/// Entries and pages without a reply, on a circuit. That is one ordered stream, in which a
/// heartbeat waits for all that was sent before.
const CIRCUIT_LOG_BYTES_MAX: usize = 128 << 10;
/// Requests wait this long for a new link. Later ones fail at once, and so surely have no effect.
const OPEN_PATIENCE: Duration = Duration::from_millis(1_500);
/// A link ends after this time without a request.
const IDLE_TIME: Duration = Duration::from_secs(45);
const TICK: Duration = Duration::from_millis(500);

type ReplySender = oneshot::Sender<Result<Bytes, LinkError>>;

#[derive(Debug)]
pub(super) struct Links {
    handle: Handle,
    /// Bounded by the hosts of the stores in use.
    open: Mutex<BTreeMap<(NodeId, StoreLane), mpsc::Sender<Request>>>,
}

#[derive(Debug)]
struct Request {
    message: Bytes,
    patience: Duration,
    reply: ReplySender,
}

/// The requests of one substream that have no reply yet.
#[derive(Debug)]
struct Unanswered {
    /// Each has the size of its request.
    callers: BTreeMap<u32, (ReplySender, usize)>,
    last_number: u32,
    bytes: usize,
    bytes_max: usize,
}

struct LaneLink {
    handle: Handle,
    peer: NodeId,
    lane: StoreLane,
    requests: mpsc::Receiver<Request>,
    used_at: Instant,
}

impl Links {
    pub(super) fn new(handle: Handle) -> Self {
        let open = Mutex::default();
        Self { handle, open }
    }

    pub(super) fn send(
        &self,
        peer: NodeId,
        lane: StoreLane,
        message: Bytes,
        patience: Duration,
    ) -> BoxFuture<'static, Result<Bytes, LinkError>> {
        let mut open = lock(&self.open);
        if open.get(&(peer, lane)).is_none_or(mpsc::Sender::is_closed) {
            open.retain(|_, link| !link.is_closed());
        }
        let link = open
            .entry((peer, lane))
            .or_insert_with(|| self.start(peer, lane));

        let (reply, result) = oneshot::channel();
        if link
            .try_send(Request {
                message,
                patience,
                reply,
            })
            .is_err()
        {
            return futures::future::err(LinkError::NotSent).boxed();
        }
        result
            .map(|result| result.unwrap_or(Err(LinkError::Lost)))
            .boxed()
    }

    fn start(&self, peer: NodeId, lane: StoreLane) -> mpsc::Sender<Request> {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let link = LaneLink {
            handle: self.handle.clone(),
            peer,
            lane,
            requests,
            used_at: Instant::now(),
        };

        spawn(link.run());
        sender
    }
}

impl LaneLink {
    async fn run(mut self) {
        let (handle, peer) = (self.handle.clone(), self.peer);
        while self.used_at.elapsed() < IDLE_TIME {
            let substream = tokio::select! {
                substream = links::open(&handle, peer, LinkProtocol::Store) => substream,
                () = self.refuse(OPEN_PATIENCE) => break,
            };

            let opened_at = Instant::now();
            if let Err(error) = self.exchange(substream).boxed().await {
                tracing::debug!(?peer, %error, "a link to a store has failed");
                links::check(&handle, peer);
                // The peer limits the rate of new substreams.
                sleep_until(opened_at + OPEN_PATIENCE).await;
            }
        }

        self.requests.close();
        self.refuse(Duration::ZERO).await;
    }

    /// After `patience`, fails all requests. Returns when the link is unused.
    async fn refuse(&mut self, patience: Duration) {
        sleep(patience).await;
        while let Ok(Some(request)) = timeout(IDLE_TIME, self.requests.recv()).await {
            self.used_at = Instant::now();
            drop(request.reply.send(Err(LinkError::NotSent)));
        }
    }

    /// Returns when the link is unused, or has a better connection.
    async fn exchange(&mut self, substream: OpenLink) -> io::Result<()> {
        let (input, output) = substream.stream.split();
        let (sender, frames) = mpsc::channel(FRAMES_MAX);
        let mut writing = pin!(frames::write_all(frames, output));
        let mut replies = pin!(stream::try_unfold(
            BufReader::new(input),
            |mut input| async {
                let frame = Header::read(&mut input)
                    .await?
                    .read_rest(&mut input)
                    .await?;
                io::Result::Ok(Some((frame, input)))
            }
        ));

        let handle = self.handle.clone();
        let mut better = pin!(links::until_better(&handle, self.peer, substream.path));

        let mut pending = Unanswered::new(self.lane, substream.path.carrier == Carrier::Circuit);
        let (mut heard_at, mut silence_max) = (Instant::now(), Duration::ZERO);
        let mut is_moving = false;
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        while !(pending.is_empty() && (is_moving || self.used_at.elapsed() >= IDLE_TIME)) {
            let has_room = !is_moving && pending.has_room();
            let requests = &mut self.requests;
            let next = async { Some((sender.reserve().await.ok()?, requests.recv().await?)) };

            tokio::select! {
                biased;
                Some(reply) = replies.next() => {
                    let Frame { number, message } = reply?;
                    let caller = pending.remove(number).ok_or(io::ErrorKind::InvalidData)?;
                    drop(caller.send(Ok(message)));
                    heard_at = Instant::now();
                }
                Some((place, Request { message, patience, reply })) = next, if has_room => {
                    (self.used_at, silence_max) = (Instant::now(), patience);
                    if pending.is_empty() {
                        heard_at = self.used_at;
                    }
                    if !reply.is_closed() {
                        let number = pending.insert(reply, message.len());
                        place.send(Frame { number, message });
                    }
                }
                result = &mut writing => return result,
                _ = ticks.tick() => {
                    if !pending.is_empty() && heard_at.elapsed() > silence_max {
                        return Err(io::ErrorKind::TimedOut.into());
                    }
                }
                () = &mut better, if !is_moving => is_moving = true,
            }
        }
        Ok(())
    }
}

impl Unanswered {
    fn new(lane: StoreLane, is_relayed: bool) -> Self {
        let bytes_max = if is_relayed && lane == StoreLane::Log {
            CIRCUIT_LOG_BYTES_MAX
        } else {
            usize::MAX
        };

        Self {
            callers: BTreeMap::new(),
            last_number: 0,
            bytes: 0,
            bytes_max,
        }
    }

    fn is_empty(&self) -> bool {
        self.callers.is_empty()
    }

    fn has_room(&self) -> bool {
        self.callers.len() < REQUESTS_MAX && self.bytes < self.bytes_max
    }

    /// Returns the number of the request.
    fn insert(&mut self, caller: ReplySender, bytes: usize) -> u32 {
        self.last_number = self.last_number.wrapping_add(1);
        self.callers.insert(self.last_number, (caller, bytes));
        self.bytes += bytes;
        self.last_number
    }

    fn remove(&mut self, number: u32) -> Option<ReplySender> {
        let (caller, bytes) = self.callers.remove(&number)?;
        self.bytes -= bytes;
        Some(caller)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_entries_on_a_circuit_wait_for_earlier_replies() {
        for (lane, is_relayed, has_room) in [
            (StoreLane::Log, true, false),
            (StoreLane::Log, false, true),
            (StoreLane::Calls, true, true),
        ] {
            let mut pending = Unanswered::new(lane, is_relayed);
            let number = pending.insert(oneshot::channel().0, CIRCUIT_LOG_BYTES_MAX);
            assert_eq!(pending.has_room(), has_room, "{lane:?}");

            assert!(pending.remove(number).is_some());
            assert!(pending.remove(number).is_none());
            assert!(pending.is_empty() && pending.has_room());
        }
    }
}
