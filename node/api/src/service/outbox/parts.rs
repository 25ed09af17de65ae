//! The messages that a program has begun with `more` and not finished.

use std::collections::BTreeMap;

use bytes::Bytes;
use opus_core::NodeId;
use opus_ipc::{
    message::{Code, Fault, FramesSend},
    wire::MESSAGE_MAX,
};

/// Maximum unfinished messages of a program: all flows to 64 members. Overflow: `quota`.
const OPEN_MAX: usize = 1_024;
/// Bytes that a seal adds to each part. They are free in calls with `seq`, as sealed ones are.
const SEAL_BYTES: usize = 40;

/// Bytes sent so far, by recipient and flow.
#[derive(Debug, Default)]
pub(super) struct OpenMessages(BTreeMap<(Option<NodeId>, u8), usize>);

impl OpenMessages {
    /// Returns whether the first frame of a call continues a message.
    ///
    /// Errors: `too_large`, which abandons the message; `quota`.
    pub(super) fn admit(&mut self, params: &FramesSend) -> Result<bool, Fault> {
        let open = self.0.get(&key(params)).copied();
        let parts = if params.more { params.data.len() } else { 1 };
        if open.unwrap_or(0) + bytes(params, parts) > MESSAGE_MAX {
            self.0.remove(&key(params));
            let msg = "a message is larger than 1 MiB, so it is abandoned; send smaller ones";
            return Err(Fault::new(Code::TooLarge, msg));
        }
        if params.more && open.is_none() && self.0.len() >= OPEN_MAX {
            let msg = format!("{OPEN_MAX} messages are unfinished; finish one first");
            return Err(Fault::new(Code::Quota, msg));
        }
        Ok(open.is_some())
    }

    /// Records that the first `accepted` frames of a call were sent.
    pub(super) fn record(&mut self, params: &FramesSend, accepted: usize) {
        if accepted == 0 {
            return;
        }
        if params.more {
            *self.0.entry(key(params)).or_default() += bytes(params, accepted);
        } else {
            self.0.remove(&key(params));
        }
    }

    /// Abandons the messages to a member that has left.
    pub(super) fn forget(&mut self, member: NodeId) {
        self.0.retain(|(to, _), _| *to != Some(member));
    }
}

fn key(params: &FramesSend) -> (Option<NodeId>, u8) {
    (params.to, params.flow.unwrap_or(0))
}

/// The size of the first `parts` frames of a call.
fn bytes(params: &FramesSend, parts: usize) -> usize {
    let free = params.seq.map_or(0, |_| SEAL_BYTES);
    let size = |part: &Bytes| part.len().saturating_sub(free);
    params.data.iter().take(parts).map(size).sum()
}
