//! Attachments that survive reconnects.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::time::{Duration, sleep};

use super::{
    Answer, CallError, Client, Items, begin_on, call_on, connection::Connection, sealed::Sealing,
    watch_on,
};
use crate::{
    message::{
        AppAttach, AppDetach, As, Attached, Code, Empty, Fault, Frame, FramesFlush, FramesRecv,
        FramesSend, LeaseItem, LeaseWatch, MemberItem, MembershipWatch, Resume, Sent,
    },
    method::Call,
};

/// An attachment to an application. After a lost connection, it reattaches on its next use.
#[derive(Debug)]
pub struct Attachment {
    client: Client,
    params: AppAttach,
    /// The connection that holds the attachment. Locked while attaching.
    at: tokio::sync::Mutex<Option<(Arc<Connection>, Attached)>>,
    attached: Mutex<Attached>,
    /// The last received frame, after which a sink resumes.
    last: Mutex<Option<Resume>>,
    /// End-to-end encryption state, if enabled.
    pub(super) sealing: Option<Sealing>,
}

impl Client {
    /// Attaches to an application. Waits for the spec to reach the node, up to the configured
    /// patience.
    pub async fn attach(&self, params: AppAttach) -> Result<Attachment, CallError> {
        let link = self.link().await?;
        let attached = attach_on(self, &link, &params).await?;
        Ok(Attachment {
            client: self.clone(),
            params,
            attached: Mutex::new(attached.clone()),
            at: tokio::sync::Mutex::new(Some((link, attached))),
            last: Mutex::default(),
            sealing: None,
        })
    }
}

impl Attachment {
    /// Returns the result of the most recent attach.
    pub fn attached(&self) -> Attached {
        self.attached
            .lock()
            .expect("no holder of this lock panics")
            .clone()
    }

    /// Sends frames on flow 0, and returns once the node holds them all. `last` ends the stream.
    ///
    /// After [`CallError::Lost`], the frames may or may not have been sent.
    pub async fn send(&self, data: Vec<Bytes>, last: bool) -> Result<Sent, CallError> {
        self.send_with(|att| FramesSend::of(att, data, last)).await
    }

    /// Queues frames on flow 0 without waiting for the node's reply. Frames are sent in call order.
    ///
    /// Fails like [`Attachment::send`]. Also fails on a sealed attachment, because sealing needs
    /// the sequence number from the previous reply.
    pub async fn send_ahead(
        &self,
        data: Vec<Bytes>,
        last: bool,
    ) -> Result<Answer<Sent>, CallError> {
        if self.sealing.is_some() {
            let msg = "sealed frames cannot be pipelined";
            return Err(Fault::new(Code::Unsupported, msg).into());
        }
        let (link, att) = self.att().await?;
        begin_on(&link, &FramesSend::of(att, data, last)).await
    }

    /// Sends frames with all the options of `frames.send`.
    pub async fn send_with(
        &self,
        params: impl FnOnce(u64) -> FramesSend,
    ) -> Result<Sent, CallError> {
        match &self.sealing {
            Some(sealing) => self.send_sealed(sealing, params).await,
            None => self.call(params).await,
        }
    }

    /// Waits until every joined sink has acknowledged all frames sent so far.
    pub async fn flush(&self) -> Result<(), CallError> {
        let Empty {} = self.call(|att| FramesFlush { att, flow: None }).await?;
        Ok(())
    }

    /// Watches the members.
    pub async fn members(&self) -> Result<Items<MemberItem>, CallError> {
        let (link, att) = self.att().await?;
        let items = watch_on(&link, &MembershipWatch { att })?;
        Ok(items.keeping(self.client.clone()))
    }

    /// Watches the slots that the application has at the node.
    pub async fn leases(&self) -> Result<Items<LeaseItem>, CallError> {
        let (link, att) = self.att().await?;
        let items = watch_on(&link, &LeaseWatch { att })?;
        Ok(items.keeping(self.client.clone()))
    }

    /// Receives the frames of one flow or all flows, with up to `credit` frames in flight. Resuming
    /// without a gap after a reconnect only works for a single flow.
    pub fn frames(&self, flow: Option<u8>, credit: u32) -> Frames<'_> {
        Frames {
            attachment: self,
            flow,
            credit,
            items: None,
        }
    }

    /// Ends the attachment.
    pub async fn detach(self) -> Result<(), CallError> {
        let Empty {} = self.call(|att| AppDetach { att }).await?;
        Ok(())
    }

    async fn call<M: Call>(&self, params: impl FnOnce(u64) -> M) -> Result<M::Answer, CallError> {
        let (link, att) = self.att().await?;
        call_on(&link, &params(att), None).await
    }

    /// Returns an open connection and the attachment's id on it, reattaching if necessary.
    pub(super) async fn att(&self) -> Result<(Arc<Connection>, u64), CallError> {
        let mut at = self.at.lock().await;
        let link = self.client.link().await?;
        if let Some((on, attached)) = &*at
            && Arc::ptr_eq(on, &link)
        {
            return Ok((link, attached.att));
        }
        let mut params = self.params.clone();
        if params.role == As::Sink {
            let last = *self.last.lock().expect("no holder of this lock panics");
            params.resume = last.or(params.resume);
        }
        let attached = attach_on(&self.client, &link, &params).await?;
        let att = attached.att;
        *self.attached.lock().expect("no holder of this lock panics") = attached.clone();
        *at = Some((Arc::clone(&link), attached));
        Ok((link, att))
    }
}

/// A stream of received frames that resumes after a reconnect.
#[derive(Debug)]
pub struct Frames<'a> {
    attachment: &'a Attachment,
    flow: Option<u8>,
    credit: u32,
    items: Option<Items<Frame>>,
}

impl Frames<'_> {
    /// Returns the next frame, or `None` once the node ends the stream. Cancel safe.
    ///
    /// Fails on a fault from the node, or if reconnecting fails. The next call then reopens the
    /// stream.
    pub async fn next(&mut self) -> Option<Result<Frame, CallError>> {
        loop {
            if self.items.is_none() {
                match self.open().await {
                    Ok(items) => self.items = Some(items),
                    Err(CallError::Lost(_)) => continue,
                    Err(error) => return Some(Err(error)),
                }
            }
            let items = self.items.as_mut()?;
            match items.next().await {
                Some(Ok(frame)) => {
                    if let Some(frame) = self.open_frame(frame).filter(|frame| self.is_new(frame)) {
                        return Some(Ok(frame));
                    }
                }
                Some(Err(CallError::Lost(_))) => self.items = None,
                Some(Err(error)) => {
                    self.items = None;
                    return Some(Err(error));
                }
                None => return None,
            }
        }
    }

    /// Decrypts a sealed frame. Returns `None` if authentication fails.
    fn open_frame(&self, frame: Frame) -> Option<Frame> {
        match (&self.attachment.sealing, self.flow) {
            (Some(sealing), Some(flow)) => sealing.open(flow, frame),
            (None, _) | (_, None) => Some(frame),
        }
    }

    async fn open(&self) -> Result<Items<Frame>, CallError> {
        if self.attachment.sealing.is_some() && self.flow.is_none() {
            let msg = "sealed frames can be received by flow only";
            return Err(Fault::new(Code::BadRequest, msg).into());
        }
        let (link, att) = self.attachment.att().await?;
        let params = FramesRecv {
            att,
            flow: self.flow,
            credit: Some(u64::from(self.credit)),
        };
        watch_on(&link, &params)
    }

    /// Records the resume position. Returns false for a duplicate within a single flow.
    fn is_new(&self, frame: &Frame) -> bool {
        let mut last = self
            .attachment
            .last
            .lock()
            .expect("no holder of this lock panics");
        let seen = last.is_some_and(|last| last.src == frame.src && frame.seq <= last.seq);
        if seen && self.flow.is_some() {
            return false;
        }
        *last = Some(Resume {
            src: frame.src,
            seq: frame.seq,
        });
        true
    }
}

async fn attach_on(
    client: &Client,
    link: &Arc<Connection>,
    params: &AppAttach,
) -> Result<Attached, CallError> {
    let (pause_min, mut left) = (client.inner.config.pause, client.inner.config.patience);
    loop {
        match call_on(link, params, None).await {
            Err(CallError::Fault(fault)) if fault.code == Code::NotFound && !left.is_zero() => {
                let Some(ms) = fault.retry_ms else {
                    return Err(fault.into());
                };
                let pause = Duration::from_millis(ms).min(left).max(pause_min);
                sleep(pause).await;
                left = left.saturating_sub(pause);
            }
            other => return other,
        }
    }
}
