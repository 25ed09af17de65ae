//! The message in which a source sends one node its part of a plan.
//!
//! A part lists the permitted senders, the outbound links and their delays, so the node needs no
//! view of the network. The plans of a flow are numbered by ascending *epochs*, which makes replays
//! harmless. Frames carry the low 16 bits of their plan's epoch.
//!
//! Source: Opus 3.4.

use std::time::Duration;

use opus_core::{
    NodeId,
    pack::{self, Few},
    packed,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::{config::Config, dedup::Dedup, flow::FlowId};

/// Upper bound for all durations in a message; longer than any deadline that needs a plan.
const TIME_MAX: Duration = Duration::from_secs(60);
/// Minimum acknowledgement timeout, so that a peer cannot make the timer spin.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);

/// One node's part of a flow's plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Install {
    /// The flow. Only its source may send this message.
    pub flow: FlowId,
    /// Plan number. It ascends, and its low 16 bits are never 0.
    pub epoch: u64,
    /// Sustained rate in frames per second.
    pub rate: u32,
    /// Burst size in frames.
    pub burst: u32,
    /// Lifetime of a frame.
    pub deadline: Duration,
    /// Neighbours that may send the flow's frames.
    pub inbound: Few<InboundLink, { Install::LINKS_MAX }>,
    /// Outbound links, at most one per neighbour.
    pub outbound: Few<OutboundLink, { Install::LINKS_MAX }>,
    /// Primary links, which carry first copies, in plan order.
    pub primary: Few<PrimaryLink, { Install::LINKS_MAX }>,
    /// Whether the node awaits acknowledgements and retransmits.
    pub retransmits: bool,
    /// Links for retransmissions, as indices into `outbound`, best first.
    pub standby: Few<u8, { Install::LINKS_MAX }>,
    /// Whether the plan meets this node's reliability target, so that its tree parent can skip it.
    pub serves: bool,
}

/// A link over which the flow's frames arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InboundLink {
    /// The sending neighbour.
    pub peer: NodeId,
    /// Whether it awaits acknowledgements.
    pub awaits: bool,
}

/// A link over which the flow's frames can leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutboundLink {
    /// The receiving neighbour.
    pub peer: NodeId,
    /// One-way delay in microseconds.
    pub delay_us: u32,
    /// Acknowledgement timeout in microseconds.
    pub timeout_us: u32,
    /// Minimum delay from the neighbour to the destination in microseconds.
    pub remaining_us: u32,
}

/// A link that carries first copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrimaryLink {
    /// Index into [`Install::outbound`].
    pub link: u8,
    /// Whether the link waits for the outcome of earlier links when time permits.
    pub lazy: bool,
}

/// Why a plan was rejected. State is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InstallError {
    /// The plan is inconsistent or exceeds a limit.
    #[error("the plan {0}")]
    Invalid(&'static str),
    /// The sender is not the flow's source.
    #[error("the plan is not signed by the source of its flow")]
    NotSource,
    /// This node has no timed flow with that id.
    #[error("this node carries no such timed flow")]
    NoFlow,
    /// A newer plan is known.
    #[error("epoch {epoch} is older than {newest}")]
    Old {
        /// Epoch of the message.
        epoch: u64,
        /// Newest epoch seen.
        newest: u64,
    },
    /// The neighbour table is full.
    #[error("too many neighbours")]
    Full,
}

impl Install {
    /// Maximum number of inbound links, and of outbound links.
    pub const LINKS_MAX: usize = 32;

    /// Required size of the dedup window: the maximum number of frames in flight.
    pub(crate) fn window(&self) -> u64 {
        let ms = u64::try_from(self.deadline.as_millis()).unwrap_or(u64::MAX);
        let in_flight = u64::from(self.rate).saturating_mul(ms).div_ceil(1_000);
        in_flight.saturating_add(u64::from(self.burst))
    }

    fn clamp(&mut self) {
        let us = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.deadline = self.deadline.min(TIME_MAX);
        for link in &mut self.outbound.0 {
            link.delay_us = link.delay_us.min(us(TIME_MAX));
            link.remaining_us = link.remaining_us.min(us(TIME_MAX));
            link.timeout_us = link.timeout_us.clamp(us(TIMEOUT_MIN), us(TIME_MAX));
        }
    }

    /// Errors: `Invalid`, with the first inconsistency found.
    pub(crate) fn check(&self) -> Result<(), InstallError> {
        let links = self.outbound.0.len();
        let is_link = |link: u8| usize::from(link) < links;
        let before = self.inbound.0.iter().map(|before| before.peer);
        let after = self.outbound.0.iter().map(|after| after.peer);
        let hot = self.primary.0.iter().map(|hot| hot.link);
        let standby = self.standby.0.iter().copied();
        let fault = if self.flow.flow >= Config::FLOWS {
            "is for a flow above 15"
        } else if self.epoch.trailing_zeros() >= 16 {
            "has an epoch whose low 16 bits are zero"
        } else if self.window() > Dedup::BITS_MAX {
            "has more frames in flight than the dedup window holds"
        } else if has_duplicates(before) || has_duplicates(after) {
            "lists a neighbour twice"
        } else if !hot.clone().all(is_link) || !standby.clone().all(is_link) {
            "uses an unlisted link"
        } else if has_duplicates(hot) || has_duplicates(standby) {
            "uses a link twice"
        } else {
            return Ok(());
        };
        Err(InstallError::Invalid(fault))
    }
}

fn has_duplicates<T: Ord>(items: impl Iterator<Item = T>) -> bool {
    let mut items: Vec<T> = items.collect();
    items.sort_unstable();
    items.windows(2).any(|two| two[0] == two[1])
}

packed!(Install {
    flow,
    epoch,
    rate,
    burst,
    deadline,
    inbound,
    outbound,
    primary,
    retransmits,
    standby,
    serves
});
impl Serialize for Install {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        pack::serialize(self, to)
    }
}

impl<'de> Deserialize<'de> for Install {
    /// Clamps durations to one minute, and rejects inconsistent plans.
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let mut install: Self = pack::deserialize(from)?;
        install.clamp();
        install.check().map_err(serde::de::Error::custom)?;
        Ok(install)
    }
}

packed!(InboundLink { peer, awaits });
packed!(OutboundLink {
    peer,
    delay_us,
    timeout_us,
    remaining_us
});
packed!(PrimaryLink { link, lazy });

packed!(FlowId {
    overlay,
    source,
    flow
});

#[cfg(test)]
mod tests {
    use opus_core::OverlayId;
    use proptest::prelude::*;
    use serde::de::value::{BytesDeserializer, Error};

    use super::*;

    fn id(node: u32) -> NodeId {
        NodeId::from_index(node)
    }

    fn decode(bytes: &[u8]) -> Result<Install, Error> {
        Install::deserialize(BytesDeserializer::new(bytes))
    }

    fn install() -> Install {
        let after = |peer| OutboundLink {
            peer: id(peer),
            delay_us: 10_000,
            timeout_us: 22_700,
            remaining_us: 10_000,
        };
        Install {
            flow: FlowId {
                overlay: OverlayId(7),
                source: id(1),
                flow: 0,
            },
            epoch: 5,
            rate: 1_000,
            burst: 10,
            deadline: Duration::from_millis(100),
            inbound: Few(vec![InboundLink {
                peer: id(2),
                awaits: true,
            }]),
            outbound: Few(vec![after(3), after(4)]),
            primary: Few(vec![PrimaryLink {
                link: 1,
                lazy: false,
            }]),
            retransmits: true,
            standby: Few(vec![0]),
            serves: true,
        }
    }

    #[test]
    fn largest_message_fits_the_size_limit() {
        let mut install = install();
        let many = 0..u32::try_from(Install::LINKS_MAX).unwrap();
        install.inbound.0 = many
            .clone()
            .map(|at| InboundLink {
                peer: id(100 + at),
                awaits: true,
            })
            .collect();
        let long = 60_000_000;
        install.outbound.0 = many
            .map(|at| OutboundLink {
                peer: id(at),
                delay_us: long,
                timeout_us: long,
                remaining_us: long,
            })
            .collect();
        let links = (0..32).collect::<Vec<u8>>();
        install.primary.0 = links
            .iter()
            .map(|&link| PrimaryLink { link, lazy: true })
            .collect();
        install.standby.0 = links;
        let bytes = pack::to_bytes(&install);
        assert!(bytes.len() <= 4_096, "{} bytes", bytes.len());
        assert_eq!(decode(&bytes), Ok(install));
    }

    #[test]
    fn rejects_inconsistent_plans() {
        let of = |change: fn(&mut Install)| {
            let mut install = install();
            change(&mut install);
            decode(&pack::to_bytes(&install)).unwrap_err().to_string()
        };
        for (change, what) in [
            ((|i| i.flow.flow = 16) as fn(&mut Install), "above 15"),
            (|i| i.epoch = 3 << 16, "low 16 bits"),
            (|i| i.rate = 1_000_000, "dedup window"),
            (|i| i.outbound.0[1].peer = id(3), "neighbour twice"),
            (|i| i.primary.0[0].link = 2, "unlisted link"),
            (|i| i.standby.0 = vec![1, 1], "link twice"),
        ] {
            assert!(of(change).contains(what), "{}", of(change));
        }
    }

    #[test]
    fn clamps_durations_from_a_peer() {
        let mut install = install();
        install.outbound.0[0].timeout_us = 0;
        install.outbound.0[1].delay_us = u32::MAX;
        let read = decode(&pack::to_bytes(&install)).unwrap();
        assert_eq!(read.outbound.0[0].timeout_us, 1_000);
        assert_eq!(read.outbound.0[1].delay_us, 60_000_000);
    }

    proptest! {
        #[test]
        fn corrupt_message_is_rejected_or_valid(at in 0_usize..200, byte in any::<u8>()) {
            let mut bytes = pack::to_bytes(&install());
            let at = at % bytes.len();
            bytes[at] = byte;
            if let Ok(read) = decode(&bytes) {
                prop_assert!(read.check().is_ok());
                prop_assert_eq!(decode(&pack::to_bytes(&read)), Ok(read));
            }
        }
    }
}
