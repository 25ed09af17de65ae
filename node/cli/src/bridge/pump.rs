//! The two directions of a bridge: from its socket to the application, and back.

use std::{cell::Cell, pin::pin, time::Duration};

use bytes::Bytes;
use futures::FutureExt;
use opus_ipc::client::{Batch, CallError, Receiver, Sender};
use tokio::time::Instant;

use super::{queue::Consumer, socket::Socket};
use crate::output::warn;

/// The flow from `--in` to `--out`, which `subscribe` receives by default.
pub(super) const STREAM_FLOW: u8 = 0;

/// The flow of the replies of `--both`.
pub(super) const REPLY_FLOW: u8 = 1;

/// Minimum interval between two warnings of holes in a TCP stream.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Frames and bytes of one direction since the start.
pub(super) type Carried = Cell<(u64, u64)>;

/// The direction from the socket to the application.
pub(super) struct Uplink {
    pub(super) sender: Sender,
    pub(super) queue: Consumer,
    /// Age beyond which data that waited for a restarting node is dropped; `None` keeps all.
    pub(super) age_max: Option<Duration>,
}

impl Uplink {
    /// Sends what the socket receives. After `stop`, it sends the rest and the end mark.
    pub(super) async fn run(
        mut self,
        stop: impl Future<Output = ()>,
        carried: &Carried,
    ) -> Result<(), CallError> {
        let mut stop = pin!(stop.fuse());
        let mut is_read = false;
        while !is_read || !self.sender.is_settled() {
            let has_room = !is_read && self.sender.has_room();
            let mut outcome = tokio::select! {
                biased;
                () = &mut stop => {
                    self.queue.close();
                    Ok(())
                }
                outcome = self.sender.progress() => outcome,
                first = self.queue.pop(), if has_room => {
                    is_read = first.is_none();
                    let batch = first.map_or_else(Batch::end, |first| self.gather(first));
                    self.sender.send(batch).await
                }
            };
            while let Err(error) = outcome {
                self.sender.reattach(error).await?;
                outcome = self.resume().await;
            }
            let totals = self.sender.totals();
            carried.set((totals.frames, totals.bytes));
        }
        self.sender.detach().await;
        Ok(())
    }

    /// Continues on a new attachment. A live stream skips what is out of date by now.
    async fn resume(&mut self) -> Result<(), CallError> {
        let Some(age_max) = self.age_max else {
            return self.sender.resend().await.map(drop);
        };
        self.sender.forget();
        let Some(first) = self.queue.skip_older(age_max) else {
            return Ok(());
        };
        let batch = self.gather(first);
        self.sender.send(batch).await
    }

    /// A batch of `first` and the payloads that wait behind it.
    fn gather(&mut self, first: Bytes) -> Batch {
        let mut batch = Batch::default();
        batch.push(first);
        while batch.has_room()
            && let Some(data) = self.queue.try_pop()
        {
            batch.push(data);
        }
        batch
    }
}

/// The number of missing frames, and the remedy.
pub(super) fn describe_holes(receiver: &Receiver) -> String {
    let remedy = if receiver.is_complete() {
        "to cover longer pauses, raise the limits in the spec's [delivery]"
    } else {
        "an application with --reliability 1 drops no late data"
    };
    match receiver.counts().missing {
        0 => "the stream has holes: its source broke off and began again".to_owned(),
        missing => format!("the stream has holes: {missing} frames are missing so far; {remedy}"),
    }
}

/// Passes frames to the socket, from one source after another. Returns only with an error.
pub(super) async fn deliver(
    receiver: &mut Receiver,
    socket: &Socket,
    carried: &Carried,
) -> Result<(), CallError> {
    let (mut holes, mut warned_of, mut next_warning) = (0, 0, Instant::now());
    loop {
        let arrival = receiver.next().await?;
        let counts = receiver.counts();

        // Programs that use datagrams expect losses, but those that use TCP do not.
        if let Socket::Tcp(tcp) = socket {
            let breaks = counts.restarts + counts.abandoned + counts.mismatches;
            if counts.missing.saturating_add(breaks) > holes {
                holes = counts.missing.saturating_add(breaks);
                tcp.reset_clients();
            }

            if holes > warned_of && Instant::now() >= next_warning {
                (warned_of, next_warning) = (holes, Instant::now() + WARNING_INTERVAL);
                warn(&describe_holes(receiver));
            }
        }

        if let Some(message) = arrival.message {
            socket.deliver(&message.data).await;
        }
        carried.set((counts.frames, counts.bytes));
    }
}
