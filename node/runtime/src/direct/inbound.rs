//! The recipient's end: checks the sender of each frame, and queues it for the program.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::BytesMut;
use futures::{AsyncReadExt, AsyncWriteExt, StreamExt, io::BufReader};
use libp2p::Stream;
use opus_core::NodeId;
use opus_relay::FlowId;
use opus_transport::data::{Data, DirectDelivery, QueueResult};
use tokio::{task::AbortHandle, time::timeout};

use super::wire::{Ack, AckOutcome, DirectFrame};
use crate::runtime::{Core, Handle};

/// Timeout for the next frame, and for writing replies. It exceeds the timeouts of the sender.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Bytes of replies after which they are written although more frames have arrived.
const REPLY_BYTES_MAX: usize = 8 << 10;

/// Serves the substreams of peers until the node stops.
pub(super) async fn serve(handle: Handle) {
    let Ok(Some(mut inbound)) = handle.ask(Core::direct_streams).await else {
        return;
    };
    let data = Arc::clone(handle.data());
    // Holding the handle would keep the node running.
    drop(handle);
    // One substream for each peer, so the connection limits bound them.
    let mut tasks: BTreeMap<NodeId, AbortHandle> = BTreeMap::new();
    while let Some((peer, stream)) = inbound.next().await {
        let data = Arc::clone(&data);
        let task = opus_transport::task::spawn(async move {
            if let Err(error) = receive(&data, peer, stream).await {
                tracing::debug!(?peer, %error, "inbound direct substream ended");
            }
        });
        tasks.retain(|_, task| !task.is_finished());
        if let Some(replaced) = tasks.insert(peer, task.abort_handle()) {
            replaced.abort();
        }
    }
}

async fn receive(data: &Data, peer: NodeId, stream: Stream) -> io::Result<()> {
    let (reader, mut writer) = stream.split();
    let mut reader = BufReader::new(reader);
    let mut replies = BytesMut::new();
    loop {
        let frame = timeout(IDLE_TIMEOUT, DirectFrame::read(&mut reader)).await??;
        if let Some(ack) = accept(data, peer, frame) {
            ack.put(&mut replies);
        }
        if reader.buffer().is_empty() || replies.len() >= REPLY_BYTES_MAX {
            let write = async {
                writer.write_all(&replies).await?;
                writer.flush().await
            };
            timeout(IDLE_TIMEOUT, write).await??;
            replies.clear();
        }
    }
}

/// Handles a frame from the node `peer`, and returns the reply. A frame that follows a refused one
/// gets no reply, because the sender is already going back.
pub(super) fn accept(data: &Data, peer: NodeId, frame: DirectFrame) -> Option<Ack> {
    let (channel, seq) = (frame.channel, frame.seq);
    let outcome = if data.members().hosts(channel.overlay, peer, channel.from) {
        let delivery = DirectDelivery {
            flow: FlowId {
                overlay: channel.overlay,
                source: channel.from,
                flow: channel.flow,
            },
            base: frame.base,
            seq,
            flags: frame.flags,
            data: frame.payload,
        };
        match data.deliver_direct(channel.to, delivery) {
            Some(QueueResult::Queued) => AckOutcome::Accepted,
            Some(QueueResult::Full) => AckOutcome::Full,
            Some(QueueResult::Early) => return None,
            None => AckOutcome::Gone,
        }
    } else if data.has_recipient(channel.overlay, channel.to) {
        AckOutcome::Unlisted
    } else {
        AckOutcome::Gone
    };
    Some(Ack {
        channel,
        seq,
        outcome,
    })
}
