//! The payload of the control frame that tree neighbours exchange for failover.
//!
//! The frame is a top with the flow tag [`EDGE_TAG`], and the overlay's id as its sequence number.
//! All fields are little-endian.
//!
//! | bytes | content |
//! |---|---|
//! | 0 to 3 | promise, in milliseconds; a plain keepalive ends here |
//! | 4 to 7 | age of the membership, in milliseconds |
//! | 8 | 1 if the sender waits for the receiver's holdings |
//! | 24 per flow | flow tag, highest sequence number, bitmap of the 64 before it |

use std::{collections::BTreeMap, time::Duration};

use crate::{
    header::{u32_at, u64_at},
    timed::ReceivedFrames,
};

/// The flow tag of these frames.
pub(crate) const EDGE_TAG: u64 = 0;

const KEEPALIVE_BYTES: usize = 4;
const HOLDINGS_FIXED: usize = 9;
const FLOW_BYTES: usize = 24;

/// A keepalive.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct EdgeMessage {
    /// Time for which the sender will send further keepalives.
    pub(super) promise: Duration,
    pub(super) holdings: Option<Holdings>,
}

/// The frames that a node has.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Holdings {
    /// Whether the node waits for the receiver's holdings.
    pub(super) is_request: bool,
    /// Time since the node joined the overlay. It does not need earlier frames.
    pub(super) age: Duration,
    /// By flow tag. All flows that an overlay can have fit into one frame.
    pub(super) flows: BTreeMap<u64, ReceivedFrames>,
}

impl Holdings {
    /// The holdings of a node that joined `age` ago and has no frames.
    pub(super) const fn of_newcomer(age: Duration) -> Self {
        Self {
            is_request: false,
            age,
            flows: BTreeMap::new(),
        }
    }
}

impl EdgeMessage {
    /// Returns `None` for a payload of invalid length.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let time_at = |at| Duration::from_millis(u32_at(bytes, at).into());
        let holdings = if bytes.len() == KEEPALIVE_BYTES {
            None
        } else {
            let (flows, rest) = bytes.get(HOLDINGS_FIXED..)?.as_chunks::<FLOW_BYTES>();
            let flow = |flow: &[u8; FLOW_BYTES]| {
                let (top, before) = (u64_at(flow, 8), u64_at(flow, 16));
                (u64_at(flow, 0), ReceivedFrames { top, before })
            };
            Some(rest.is_empty().then(|| Holdings {
                is_request: bytes[8] & 1 != 0,
                age: time_at(4),
                flows: flows.iter().map(flow).collect(),
            })?)
        };
        let promise = time_at(0);
        Some(Self { promise, holdings })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let mut bytes = ms(self.promise).to_le_bytes().to_vec();
        if let Some(holdings) = &self.holdings {
            bytes.extend(ms(holdings.age).to_le_bytes());
            bytes.push(holdings.is_request.into());
            for (&tag, received) in &holdings.flows {
                let fields = [tag, received.top, received.before];
                bytes.extend(fields.into_iter().flat_map(u64::to_le_bytes));
            }
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;

    use super::*;

    fn sample() -> EdgeMessage {
        EdgeMessage {
            promise: Duration::from_millis(29_850),
            holdings: Some(Holdings {
                is_request: true,
                age: Duration::from_secs(7),
                flows: [(5, ReceivedFrames { top: 9, before: 6 })].into(),
            }),
        }
    }

    #[test]
    fn keepalives_match_their_golden_bytes() {
        let plain = EdgeMessage {
            holdings: None,
            ..sample()
        };

        Golden::new("keepalive")
            .bytes("keepalive", &plain.encode())
            .bytes("holdings", &sample().encode())
            .check();
    }

    #[test]
    fn decodes_only_whole_messages() {
        let message = sample();
        let bytes = message.encode();
        let is_valid = |&len: &usize| EdgeMessage::decode(&bytes[..len]).is_some();
        let valid: Vec<usize> = (0..=bytes.len()).filter(is_valid).collect();
        assert_eq!(valid, [4, 9, 33]);
        assert_eq!(EdgeMessage::decode(&bytes), Some(message));
    }
}
