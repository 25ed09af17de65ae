//! The kinds of substream that a channel has, and their negotiation.

use std::{
    convert::Infallible,
    future::{Ready, ready},
    iter::{Chain, Once, once},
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
    /// The lane that is accepted in addition to the first.
    pub(super) extra: Option<Lane>,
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

impl UpgradeInfo for Accept {
    type Info = StreamProtocol;
    type InfoIter = Chain<Once<StreamProtocol>, std::option::IntoIter<StreamProtocol>>;

    fn protocol_info(&self) -> Self::InfoIter {
        once(Lane::First.protocol()).chain(self.extra.map(Lane::protocol))
    }
}

impl<C> InboundUpgrade<C> for Accept {
    type Output = (Lane, C);
    type Error = Infallible;
    type Future = Ready<Result<Self::Output, Self::Error>>;

    fn upgrade_inbound(self, stream: C, name: StreamProtocol) -> Self::Future {
        let extra = self.extra.filter(|lane| lane.protocol() == name);
        ready(Ok((extra.unwrap_or(Lane::First), stream)))
    }
}
