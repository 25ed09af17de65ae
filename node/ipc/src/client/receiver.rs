//! Receives one flow, across restarts of the node.

use std::{future::pending, time::Duration};

use opus_core::NodeId;
use tokio::time::{Instant, sleep, sleep_until};

use super::{
    CallError, Client, Items, retry,
    spec::{self, has_many_senders, is_complete},
    tracker::{Arrival, Counts, Tracker, Warning},
};
use crate::message::{
    AppDetach, As, AttachParams, Code, Frame, FramesRecv, MemberEvent, MemberState,
    MembershipWatch, Value, attach::POSITIONS_MAX, stream::FramesConfirm,
};

/// Frames in flight from the node: 60 of 64 KiB and their headers fit a client's 4 MiB.
const CREDIT: u64 = 60;

/// Pause before attaching again, in case the node ends each attachment at once.
const REATTACH_DELAY: Duration = Duration::from_millis(100);

/// Time for a restarted node to reach the sources, before [`Warning::Unconfirmed`].
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(30);

/// Minimum wait for a source that is not listed. Its frames can arrive before its entry, and its
/// departure before its last frames.
const LISTING_DELAY: Duration = Duration::from_secs(3);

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
    /// Present while the attachment lasts, if the application has a single source.
    members: Option<Items<MemberEvent>>,
    has_many_senders: bool,
    /// The source that the node lists.
    listed: Option<NodeId>,
    /// When to report that the source of an open stream is gone, unless it or a frame arrives.
    return_by: Option<Instant>,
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
        (params.notices, params.marks) = (true, true);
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
            tracker: Tracker::new(has_many_senders(&spec))
                .starting_with(params.last.unwrap_or(0))
                .requiring_start(params.whole),
            client,
            params,
            flow,
            att: attached.att,
            is_complete: is_complete(&spec),
            frames: None,
            first_attached,
            confirm_by: None,
            members: None,
            has_many_senders: has_many_senders(&spec),
            listed: None,
            return_by: None,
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
            let members = &mut self.members;
            let member = async {
                match members {
                    Some(members) => members.next().await,
                    None => pending().await,
                }
            };

            let mut arrival = Arrival::default();
            tokio::select! {
                // A reader that has paused takes its frames first, whatever the time.
                biased;
                item = frames.next() => {
                    match item {
                        Some(Ok(frame)) => arrival = self.tracker.take(frame),
                        Some(Err(error)) if !error.is_transient() => return Err(error),
                        Some(Err(_)) | None => self.frames = None,
                    }
                    self.return_by = None;
                    self.review_source();
                }
                item = member => {
                    self.on_member(item);
                    self.review_source();
                }
                () = sleep_if(self.confirm_by) => {
                    self.confirm_by = None;
                    if self.tracker.has_unconfirmed() {
                        arrival.warnings.push(Warning::Unconfirmed);
                    }
                }
                () = sleep_if(self.return_by) => {
                    self.return_by = None;
                    arrival.warnings.push(Warning::SourceGone);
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

    /// Tells the source that this receiver, which attached with `confirms`, has stored the stream
    /// that has ended. Without that, the source counts it as left behind. Ends the attachment.
    ///
    /// Errors: the node has stopped since the last frame.
    pub async fn confirm(self) -> Result<(), CallError> {
        let params = FramesConfirm { att: self.att };
        tokio::select! {
            biased;
            () = self.client.lost() => Err(CallError::Lost(None)),
            confirmed = self.client.call(&params) => confirmed.map(drop),
        }
    }

    /// The full name of the application.
    pub fn app(&self) -> &str {
        &self.params.app
    }

    /// Whether the application promises to deliver every frame.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether several sources send at once, so that no stream ends the application's.
    pub fn has_many_senders(&self) -> bool {
        self.has_many_senders
    }

    /// What was received and missed so far.
    pub fn counts(&self) -> &Counts {
        &self.tracker.counts
    }

    fn on_member(&mut self, item: Option<Result<MemberEvent, CallError>>) {
        match item {
            Some(Ok(MemberEvent::Member(member))) if member.role == As::Source => {
                if member.state != MemberState::Gone {
                    self.listed = Some(member.id);
                } else if self.listed == Some(member.id) {
                    self.listed = None;
                }
            }
            Some(Ok(_)) => {}
            Some(Err(_)) | None => self.members = None,
        }
    }

    /// Starts the wait for a source that is not listed in mid-stream, or ends it.
    fn review_source(&mut self) {
        let open = self.tracker.open_source();
        if open.is_none() || open == self.listed || self.members.is_none() {
            self.return_by = None;
        } else if self.return_by.is_none() {
            self.return_by = Instant::now().checked_add(self.client.patience().max(LISTING_DELAY));
        }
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

        (self.members, self.listed, self.return_by) = (None, None, None);
        if self.frames.is_some() && !self.has_many_senders {
            // An error also ends the frames, which report it.
            self.members = self
                .client
                .watch(&MembershipWatch { att: self.att })
                .await
                .ok();
        }
        self.review_source();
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

async fn sleep_if(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}
