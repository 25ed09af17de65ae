//! Receives one flow, across restarts of the node.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::{
    CallError, Client, Items, retry,
    spec::{self, has_many_senders, is_complete},
    tracker::{Arrival, Counts, Tracker, Warning},
};
use crate::message::{
    AppDetach, As, AttachParams, Code, Frame, FramesRecv, Value, attach::POSITIONS_MAX,
};

/// Frames in flight from the node: 60 of 64 KiB and their headers fit a client's 4 MiB.
const CREDIT: u64 = 60;

/// Pause before attaching again, in case the node ends each attachment at once.
const REATTACH_DELAY: Duration = Duration::from_millis(100);

/// Time for a restarted node to reach the sources, before [`Warning::Unconfirmed`].
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// A receiving attachment, and its position in the stream of each source.
#[derive(Debug)]
pub struct Receiver {
    client: Client,
    params: AttachParams,
    flow: u8,
    att: u64,
    is_complete: bool,
    /// `None` once the node has ended the attachment.
    frames: Option<Items<Frame>>,
    tracker: Tracker,
    first_attached: Instant,
    /// When to report the streams that are still unconfirmed.
    confirm_by: Option<Instant>,
}

impl Receiver {
    /// Attaches with `params`, to receive `flow`. Only flow 0 resumes where it stopped.
    ///
    /// `client` must have no other attachment, because ids start again when the node restarts.
    pub async fn attach(
        client: Client,
        mut params: AttachParams,
        flow: u8,
    ) -> Result<Self, CallError> {
        params.notices = true;
        // The node owes frames from the request on, and its reply may be slow.
        let first_attached = Instant::now();
        let attached = client.attach_with(params.clone()).await?.attached();
        params.app.clone_from(&attached.app);
        let read = || spec::read(&client, &attached.app);
        let spec = match retry(client.patience(), read).await {
            // A program that may not read the spec gets no promise of complete delivery.
            Err(CallError::Fault(fault)) if fault.code == Code::Denied => Value::Null,
            spec => spec?,
        };
        let mut receiver = Self {
            tracker: Tracker::new(has_many_senders(&spec)).starting_with(params.last.unwrap_or(0)),
            client,
            params,
            flow,
            att: attached.att,
            is_complete: is_complete(&spec),
            frames: None,
            first_attached,
            confirm_by: None,
        };
        receiver.open().await?;
        Ok(receiver)
    }

    /// Waits for the next message, end of a stream, or warning. Loses no frame if it is cancelled.
    ///
    /// Errors: the node stays away for the client's patience, or refuses a new attachment, as it
    /// does after a retirement.
    pub async fn next(&mut self) -> Result<Arrival, CallError> {
        loop {
            let Some(frames) = &mut self.frames else {
                // Inline, this rare case would add 5 kB to a future that is moved for each frame.
                Box::pin(self.reattach()).await?;
                continue;
            };
            let item = match self.confirm_by {
                Some(at) => timeout_at(at, frames.next()).await.ok(),
                None => Some(frames.next().await),
            };
            let mut arrival = Arrival::default();
            match item {
                Some(Some(Ok(frame))) => arrival = self.tracker.take(frame),
                Some(Some(Err(error))) if !error.is_transient() => return Err(error),
                Some(Some(Err(_)) | None) => self.frames = None,
                None => {
                    self.confirm_by = None;
                    if self.tracker.has_unconfirmed() {
                        arrival.warnings.push(Warning::Unconfirmed);
                    }
                }
            }
            if arrival != Arrival::default() {
                return Ok(arrival);
            }
        }
    }

    /// Call it at the end. Counts a gap if a stream is still [unconfirmed](Warning::Unconfirmed).
    pub fn finish(&mut self) -> Option<Warning> {
        self.tracker.finish()
    }

    /// The full name of the application.
    pub fn app(&self) -> &str {
        &self.params.app
    }

    /// Whether the application promises to deliver every frame.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// What was received and missed so far.
    pub fn counts(&self) -> &Counts {
        &self.tracker.counts
    }

    /// Calls by id, not through an `Attachment`, which would hide a lost connection.
    async fn open(&mut self) -> Result<(), CallError> {
        let params = FramesRecv {
            att: self.att,
            flow: Some(self.flow),
            credit: Some(CREDIT),
        };
        self.frames = match self.client.watch(&params).await {
            Err(CallError::Lost(_)) => None,
            frames => Some(frames?),
        };
        Ok(())
    }

    /// Replaces an attachment that the node has ended: it shuts down, or this program was too slow.
    async fn reattach(&mut self) -> Result<(), CallError> {
        sleep(REATTACH_DELAY).await;
        let mut positions = self.tracker.positions();
        positions.truncate(POSITIONS_MAX);
        if let Some(&latest) = positions.first() {
            self.params.resume = (self.params.role == As::Sink).then_some(latest);
            self.params.last = None;
            self.params.positions = positions;
        }
        let detached = self.client.call(&AppDetach { att: self.att }).await;
        if let Err(CallError::Connect(error)) = detached {
            return Err(error.into());
        }
        let attach = || {
            let mut params = self.params.clone();
            // Covers the sources from which no frame has arrived yet.
            params.since_ms = self.first_attached.elapsed().as_millis().try_into().ok();
            self.client.attach_with(params)
        };
        let attachment = self.client.retry_for(&self.params.app, attach).await?;
        self.att = attachment.attached().att;
        if self.is_complete && self.flow == 0 {
            self.tracker.on_return();
            self.confirm_by = Some(Instant::now() + CONFIRM_TIMEOUT);
        }
        self.open().await
    }
}
