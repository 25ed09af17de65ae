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

use super::wire::{COPY_PROTOCOL, PROTOCOL, STRIPE_PROTOCOL};

/// The purpose of a substream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// All frames, in order.
    First,
    /// Frames that may be reordered.
    Stripe,
    /// Copies of frames that another connection carries.
    Copies,
}

/// The inbound upgrade, which reports the purpose of each substream.
#[derive(Clone, Copy, Debug)]
pub struct Accept {
    /// Whether stripes are accepted. The other lanes always are.
    pub(super) stripes: bool,
}

impl Lane {
    pub(super) fn protocol(self) -> StreamProtocol {
        match self {
            Self::First => const { StreamProtocol::new(PROTOCOL) },
            Self::Stripe => const { StreamProtocol::new(STRIPE_PROTOCOL) },
            Self::Copies => const { StreamProtocol::new(COPY_PROTOCOL) },
        }
    }
}

impl Accept {
    fn lanes(self) -> Copied<slice::Iter<'static, Lane>> {
        let lanes: &[Lane] = if self.stripes {
            &[Lane::First, Lane::Copies, Lane::Stripe]
        } else {
            &[Lane::First, Lane::Copies]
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
