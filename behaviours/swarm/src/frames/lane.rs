//! The kinds of substream that a channel has, and their negotiation.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    iter::{Copied, Map},
    slice,
};

use libp2p::{
    StreamProtocol,
    core::upgrade::{InboundUpgrade, UpgradeInfo},
};

use super::wire::{PROTOCOL, STRIPE_PROTOCOL};

/// The purpose of a substream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// All frames, in order.
    First,
    /// Timed frames, which may be reordered.
    Timed,
}

/// The inbound upgrade, which reports the purpose of each substream.
#[derive(Clone, Copy, Debug)]
pub struct Accept {
    /// Whether stripes are accepted.
    pub(super) stripes: bool,
}

impl Lane {
    pub(super) fn protocol(self) -> StreamProtocol {
        match self {
            Self::First => const { StreamProtocol::new(PROTOCOL) },
            Self::Timed => const { StreamProtocol::new(STRIPE_PROTOCOL) },
        }
    }
}

impl Accept {
    fn lanes(self) -> Copied<slice::Iter<'static, Lane>> {
        let lanes: &[Lane] = if self.stripes {
            &[Lane::First, Lane::Timed]
        } else {
            &[Lane::First]
        };
        lanes.iter().copied()
    }
}

impl UpgradeInfo for Accept {
    type Info = StreamProtocol;
    type InfoIter = Map<Copied<slice::Iter<'static, Lane>>, fn(Lane) -> StreamProtocol>;

    fn protocol_info(&self) -> Self::InfoIter {
        self.lanes().map(Lane::protocol)
    }
}

impl<C> InboundUpgrade<C> for Accept {
    type Output = (Lane, C);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Self::Error>>;

    fn upgrade_inbound(self, stream: C, name: StreamProtocol) -> Self::Future {
        let lane = self.lanes().find(|lane| lane.protocol() == name);
        ready(Ok((lane.unwrap_or(Lane::First), stream)))
    }
}
