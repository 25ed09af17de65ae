//! Message types of simulated nodes.
//!
//! The daemon gives each machine its own protocol. A [`crate::Node`] has a single channel, so it
//! wraps each message in an envelope that names the machine. Each set of machines has its own
//! envelope. Trace hashes and byte counts of the scenarios depend on these encodings.

use opus_core::{Limits, Malformed, Wire, cache::prefetch};
use opus_market::cell;
use opus_site::{access, help};
use serde::{Deserialize, Serialize};

/// The message type of a node with a certain set of machines.
pub trait Envelope: Wire {
    /// Protocol name of such a node.
    const PROTOCOL: &'static str;

    /// Wraps a message; `None` if its machine is not in the set.
    fn wrap(message: Message) -> Option<Self>;

    /// Returns the wrapped message.
    fn open(self) -> Message;

    /// Returns the probe or dicast message, for envelopes that use cache hints.
    fn hierarchy(&self) -> Option<&DicastEnvelope> {
        None
    }

    /// Starts loading the wrapped message, if it is boxed.
    fn prefetch(&self) {}
}

/// A message of any machine, and the envelope of a node that runs all of them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Message {
    /// A probe message.
    Probe(opus_probe::Message),
    /// A dicast message.
    Dicast(Box<opus_dicast::Message>),
    /// A trader message.
    Trader(Box<cell::Message>),
    /// An overlay message.
    Overlay(opus_overlay::Message),
    /// A site manager message.
    Site(opus_site::Message),
    /// A message of the helper protocol.
    Help(help::Message),
    /// A message of the permit protocol.
    Access(access::Message),
}

impl Wire for Message {
    /// dicast has the largest messages, and the overlay machines have the most complex ones.
    const LIMITS: Limits = Limits {
        bytes: DicastEnvelope::LIMITS.bytes,
        ..OverlayEnvelope::LIMITS
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Probe(message) => message.check(),
            Self::Dicast(message) => message.check(),
            Self::Trader(message) => message.check(),
            Self::Overlay(message) => message.check(),
            Self::Site(message) => message.check(),
            Self::Help(message) => message.check(),
            Self::Access(message) => message.check(),
        }
    }
}

impl Envelope for Message {
    const PROTOCOL: &'static str = opus_core::protocol!("stack");

    fn wrap(message: Message) -> Option<Self> {
        Some(message)
    }

    fn open(self) -> Message {
        self
    }
}

/// The envelope of an [`crate::OverlayNode`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum OverlayEnvelope {
    /// A probe message.
    Probe(opus_probe::Message),
    /// An overlay message.
    Overlay(opus_overlay::Message),
    /// A site manager message.
    Site(opus_site::Message),
    /// A message of the helper protocol.
    Help(help::Message),
    /// A message of the permit protocol.
    Access(access::Message),
}

impl Wire for OverlayEnvelope {
    /// The largest limits of the five machines.
    const LIMITS: Limits = Limits {
        bytes: 16 << 10,
        depth: Limits::DEPTH_MAX,
        items: 8_192,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Probe(message) => message.check(),
            Self::Overlay(message) => message.check(),
            Self::Site(message) => message.check(),
            Self::Help(message) => message.check(),
            Self::Access(message) => message.check(),
        }
    }
}

impl Envelope for OverlayEnvelope {
    const PROTOCOL: &'static str = opus_core::protocol!("peer");

    #[inline]
    fn wrap(message: Message) -> Option<Self> {
        match message {
            Message::Probe(message) => Some(Self::Probe(message)),
            Message::Overlay(message) => Some(Self::Overlay(message)),
            Message::Site(message) => Some(Self::Site(message)),
            Message::Help(message) => Some(Self::Help(message)),
            Message::Access(message) => Some(Self::Access(message)),
            Message::Dicast(_) | Message::Trader(_) => None,
        }
    }

    #[inline]
    fn open(self) -> Message {
        match self {
            Self::Probe(message) => Message::Probe(message),
            Self::Overlay(message) => Message::Overlay(message),
            Self::Site(message) => Message::Site(message),
            Self::Help(message) => Message::Help(message),
            Self::Access(message) => Message::Access(message),
        }
    }
}

/// The envelope of a [`crate::DicastNode`]. Its tags are single letters, because most of the
/// messages are small.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum DicastEnvelope {
    /// A probe message.
    #[serde(rename = "p")]
    Probe(opus_probe::Message),
    /// A dicast message.
    #[serde(rename = "d")]
    Dicast(Box<opus_dicast::Message>),
}

impl Wire for DicastEnvelope {
    /// The larger limits of the two machines, plus room for the tag.
    const LIMITS: Limits = Limits {
        bytes: <opus_dicast::Message as Wire>::LIMITS.bytes + 16,
        depth: 8,
        items: 64,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Probe(message) => message.check(),
            Self::Dicast(message) => message.check(),
        }
    }
}

impl Envelope for DicastEnvelope {
    const PROTOCOL: &'static str = opus_core::protocol!("status");

    fn hierarchy(&self) -> Option<&Self> {
        Some(self)
    }

    fn prefetch(&self) {
        if let Self::Dicast(message) = self {
            prefetch(&**message);
        }
    }

    #[inline]
    fn wrap(message: Message) -> Option<Self> {
        match message {
            Message::Probe(message) => Some(Self::Probe(message)),
            Message::Dicast(message) => Some(Self::Dicast(message)),
            Message::Trader(_)
            | Message::Overlay(_)
            | Message::Site(_)
            | Message::Help(_)
            | Message::Access(_) => None,
        }
    }

    #[inline]
    fn open(self) -> Message {
        match self {
            Self::Probe(message) => Message::Probe(message),
            Self::Dicast(message) => Message::Dicast(message),
        }
    }
}

/// The envelope of a [`crate::MarketNode`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum MarketEnvelope {
    /// A probe or dicast message.
    #[serde(rename = "s")]
    Hierarchy(DicastEnvelope),
    /// A trader message.
    #[serde(rename = "t")]
    Trader(Box<cell::Message>),
}

impl Wire for MarketEnvelope {
    const LIMITS: Limits = Limits {
        bytes: Limits::STRICT.bytes + DicastEnvelope::LIMITS.bytes,
        depth: 8,
        items: 64,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match self {
            Self::Hierarchy(message) => message.check(),
            Self::Trader(message) => message.check(),
        }
    }
}

impl Envelope for MarketEnvelope {
    const PROTOCOL: &'static str = opus_core::protocol!("trading");

    fn hierarchy(&self) -> Option<&DicastEnvelope> {
        match self {
            Self::Hierarchy(envelope) => Some(envelope),
            Self::Trader(_) => None,
        }
    }

    fn prefetch(&self) {
        match self {
            Self::Hierarchy(envelope) => envelope.prefetch(),
            Self::Trader(message) => prefetch(&**message),
        }
    }

    #[inline]
    fn wrap(message: Message) -> Option<Self> {
        if let Message::Trader(message) = message {
            return Some(Self::Trader(message));
        }
        DicastEnvelope::wrap(message).map(Self::Hierarchy)
    }

    #[inline]
    fn open(self) -> Message {
        match self {
            Self::Hierarchy(envelope) => envelope.open(),
            Self::Trader(message) => Message::Trader(message),
        }
    }
}
