//! Sends frames and long messages.

use std::sync::Arc;

use bytes::Bytes;
use opus_core::NodeId;
use tokio::{
    sync::RwLock,
    time::{Duration, sleep},
};

use super::{Answer, Attachment, CallError, begin_on, call_on, connection::Connection};
use crate::{
    message::{Code, Fault, FramesSend, Sent},
    wire::{MESSAGE_MAX, PAYLOAD_MAX},
};

/// Parts of a message per call. Sixteen would exceed the frame limit.
const PARTS_PER_CALL: usize = 15;

/// Bytes that each part of a sealed message leaves free for the seal.
const SEAL_ROOM: usize = 1 << 10;

/// How to send frames. The default sends to all members on flow 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SendOptions {
    /// 0 to 15.
    pub flow: u8,
    /// The only recipient: a member's id. For applications with many senders.
    pub to: Option<NodeId>,
    /// The last frame ends the stream.
    pub last: bool,
    /// The message continues after each frame.
    pub more: bool,
    /// The frames may have been sent before, through a node that died.
    pub again: bool,
}

impl SendOptions {
    /// Returns the options for a direct message to `member`.
    pub fn to(member: NodeId) -> Self {
        Self {
            to: Some(member),
            ..Self::default()
        }
    }

    fn params(self, att: u64, data: Vec<Bytes>) -> FramesSend {
        FramesSend {
            flow: (self.flow != 0).then_some(self.flow),
            to: self.to,
            more: self.more,
            again: self.again,
            ..FramesSend::of(att, data, self.last)
        }
    }
}

impl Attachment {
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
        let options = SendOptions {
            last,
            ..SendOptions::default()
        };
        self.send_frames_ahead(data, options).await
    }

    /// Makes one call of `frames.send`, with parameters for the given attachment id.
    pub async fn send_with(
        &self,
        params: impl FnOnce(u64) -> FramesSend,
    ) -> Result<Sent, CallError> {
        let (link, att) = self.att().await?;
        let params = params(att);
        let _turn = self.turn(params.flow.unwrap_or(0))?.read().await;
        self.send_once(&link, &params).await
    }

    /// Like [`Attachment::send`], with options.
    ///
    /// A direct message fails with `not_found` for an unknown member, and with `busy` if the member
    /// does not read.
    pub async fn send_frames(
        &self,
        data: Vec<Bytes>,
        options: SendOptions,
    ) -> Result<Sent, CallError> {
        let _turn = self.turn(options.flow)?.read().await;
        let (link, att) = self.att().await?;
        self.send_all(&link, options.params(att, data), None).await
    }

    /// Like [`Attachment::send_ahead`], with options.
    pub async fn send_frames_ahead(
        &self,
        data: Vec<Bytes>,
        options: SendOptions,
    ) -> Result<Answer<Sent>, CallError> {
        if self.sealing.is_some() {
            let msg = "sealed frames cannot be pipelined";
            return Err(Fault::new(Code::Unsupported, msg).into());
        }
        let _turn = self.turn(options.flow)?.read().await;
        let (link, att) = self.att().await?;
        let params = options.params(att, data);
        begin_on(&link, &params).await
    }

    /// Sends one message of at most 1 MiB, including what a seal adds, in as many frames as needed.
    /// Receivers use [`Attachment::messages`]. Other sends on the flow wait meanwhile.
    ///
    /// Fails like [`Attachment::send_frames`]. Not cancel safe: the next frame would continue the
    /// unfinished message.
    pub async fn send_message(&self, data: Bytes, options: SendOptions) -> Result<Sent, CallError> {
        if data.len() > MESSAGE_MAX {
            let msg = format!("a message of {} bytes; at most {MESSAGE_MAX}", data.len());
            return Err(Fault::new(Code::TooLarge, msg).into());
        }
        let size = PAYLOAD_MAX - self.sealing.as_ref().map_or(0, |_| SEAL_ROOM);
        if data.len() <= size {
            return self.send_frames(vec![data], options).await;
        }
        let mut parts: Vec<Bytes> = data.chunks(size).map(|it| data.slice_ref(it)).collect();
        let end = parts.split_off(parts.len() - 1);
        let _turn = self.turn(options.flow)?.write().await;
        // All parts use one connection: after a reconnect, the rest would pass for a message.
        let (link, att) = self.att().await?;
        let continued = SendOptions {
            more: true,
            last: false,
            ..options
        };
        let mut sent = None;
        for batch in parts.chunks(PARTS_PER_CALL) {
            let params = continued.params(att, batch.to_vec());
            sent = Some(self.send_all(&link, params, sent).await?);
        }
        self.send_all(&link, options.params(att, end), sent).await
    }

    /// Calls until the node has accepted all frames, and adds them to `total`. Once a frame has
    /// been accepted, it waits for a busy recipient for the client's patience.
    async fn send_all(
        &self,
        link: &Arc<Connection>,
        mut params: FramesSend,
        mut total: Option<Sent>,
    ) -> Result<Sent, CallError> {
        let config = &self.client.inner.config;
        let mut left = config.patience;
        loop {
            let pause = match self.send_once(link, &params).await {
                Ok(sent) => {
                    let sum = total.map_or(sent, |total| Sent {
                        seq: total.seq,
                        n: total.n.saturating_add(sent.n),
                        ..sent
                    });
                    total = Some(sum);
                    match usize::try_from(sent.n) {
                        Ok(0) => return Err(Fault::new(Code::Busy, "no frame was accepted").into()),
                        Ok(n) if n < params.data.len() => drop(params.data.drain(..n)),
                        Ok(_) | Err(_) => return Ok(sum),
                    }
                    continue;
                }
                Err(CallError::Fault(fault))
                    if fault.code == Code::Busy && total.is_some() && !left.is_zero() =>
                {
                    Duration::from_millis(fault.retry_ms.unwrap_or(0)).max(config.pause)
                }
                Err(error) => return Err(error),
            };
            sleep(pause.min(left)).await;
            left = left.saturating_sub(pause);
        }
    }

    async fn send_once(
        &self,
        link: &Arc<Connection>,
        params: &FramesSend,
    ) -> Result<Sent, CallError> {
        match &self.sealing {
            Some(sealing) => sealing.send(link, self.id(), params).await,
            None => call_on(link, params, None).await,
        }
    }

    fn turn(&self, flow: u8) -> Result<&RwLock<()>, Fault> {
        let turn = self.turns.get(usize::from(flow));
        turn.ok_or_else(|| Fault::new(Code::BadRequest, "flow is 0 to 15"))
    }
}
