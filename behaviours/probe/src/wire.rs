//! Messages between probes. All numbers are integers, and are clamped when decoded.

use opus_core::{Limits, Malformed, Wire};
use opus_model::Position;
use serde::{Deserialize, Serialize};

/// Requests and their replies. Pings and pongs carry the sender's coordinate, so both nodes learn
/// each other's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    /// Answered immediately by a [`Message::Pong`] with the same nonce.
    Ping {
        /// Random, so that a pong cannot be sent ahead of its ping.
        nonce: u64,
        /// The sender's coordinate.
        coordinate: Position,
        /// The sender's latest round-trip time to the receiver in microseconds, or 0 if unknown. It
        /// lets the receiver update its coordinate too.
        rtt_us: u32,
    },
    /// Reply to a [`Message::Ping`].
    Pong {
        /// Nonce of the ping.
        nonce: u64,
        /// The sender's coordinate.
        coordinate: Position,
    },
    /// A ping that needs no connection, answered immediately by a [`Message::DatagramPong`]. The
    /// wire names are short because a datagram holds only [`opus_core::datagram::BODY_BYTES`].
    #[serde(rename = "a")]
    DatagramPing {
        /// Random, as in [`Message::Ping`].
        #[serde(rename = "n")]
        nonce: u64,
        /// The sender's coordinate.
        #[serde(rename = "c")]
        coordinate: Position,
        /// As in [`Message::Ping`].
        #[serde(rename = "r")]
        rtt_us: u32,
    },
    /// Reply to a [`Message::DatagramPing`].
    #[serde(rename = "t")]
    DatagramPong {
        /// Nonce of the ping.
        #[serde(rename = "n")]
        nonce: u64,
        /// The sender's coordinate.
        #[serde(rename = "c")]
        coordinate: Position,
    },
    /// One probe of a pair on a monitored link, answered immediately by a
    /// [`Message::LinkProbeReply`].
    #[serde(rename = "p")]
    LinkProbe {
        /// Increments by one; wraps.
        #[serde(rename = "n")]
        number: u32,
        /// Send time on the sender's clock in microseconds; wraps.
        #[serde(rename = "t")]
        sent_us: u32,
        /// Permitted transit time above the recent minimum, in microseconds. At most 5 s.
        #[serde(rename = "s")]
        slack_us: u32,
    },
    /// Reply to a [`Message::LinkProbe`].
    #[serde(rename = "q")]
    LinkProbeReply {
        /// Newest probe number received.
        #[serde(rename = "n")]
        newest: u32,
        /// Bit `i` is set if probe `newest - i` arrived in time.
        #[serde(rename = "b")]
        in_time: u64,
        /// Send time on the replying node's clock in microseconds; wraps.
        #[serde(rename = "t")]
        sent_us: u32,
    },
}

impl Message {
    /// Whether this is a request. The cost of probing is counted in requests.
    pub const fn is_request(&self) -> bool {
        matches!(
            self,
            Self::Ping { .. } | Self::DatagramPing { .. } | Self::LinkProbe { .. }
        )
    }

    /// Whether this travels as a datagram, which anyone can replay.
    pub(crate) const fn is_datagram(&self) -> bool {
        matches!(self, Self::DatagramPing { .. } | Self::DatagramPong { .. })
    }

    const fn coordinate_mut(&mut self) -> Option<&mut Position> {
        match self {
            Self::Ping { coordinate, .. }
            | Self::Pong { coordinate, .. }
            | Self::DatagramPing { coordinate, .. }
            | Self::DatagramPong { coordinate, .. } => Some(coordinate),
            Self::LinkProbe { .. } | Self::LinkProbeReply { .. } => None,
        }
    }
}

/// Maximum round-trip time accepted from a peer: 5 s.
const RTT_US_MAX: u32 = 5_000_000;

impl Wire for Message {
    /// The longest message takes under 80 bytes.
    const LIMITS: Limits = Limits {
        bytes: 128,
        depth: 6,
        items: 32,
        text_keys: false,
    };

    fn check(&mut self) -> Result<(), Malformed> {
        if let Some(coordinate) = self.coordinate_mut() {
            *coordinate = coordinate.clamped();
        }
        if let Self::Ping { rtt_us, .. } | Self::DatagramPing { rtt_us, .. } = self {
            *rtt_us = (*rtt_us).min(RTT_US_MAX);
        }
        if let Self::LinkProbe { slack_us, .. } = self {
            *slack_us = (*slack_us).min(RTT_US_MAX);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{
        NodeId, Time,
        codec::{decode_wire, encode},
        datagram,
        testing::Golden,
    };
    use opus_model::coordinate::DIMENSIONS;
    use proptest::prelude::*;

    use super::*;

    fn message() -> impl Strategy<Value = Message> {
        let position = (any::<[i32; DIMENSIONS]>(), any::<u32>(), any::<u16>());
        let numbers = (any::<u64>(), any::<u32>());
        (0..6, numbers, position).prop_map(|(kind, numbers, (point, height, error))| {
            let coordinate = Position(point, height, error);
            let (nonce, rtt_us) = numbers;
            match kind {
                0 => Message::Ping {
                    nonce,
                    coordinate,
                    rtt_us,
                },
                1 => Message::Pong { nonce, coordinate },
                2 => Message::DatagramPing {
                    nonce,
                    coordinate,
                    rtt_us,
                },
                3 => Message::DatagramPong { nonce, coordinate },
                4 => Message::LinkProbe {
                    number: height,
                    sent_us: rtt_us,
                    slack_us: rtt_us.rotate_left(7),
                },
                _ => Message::LinkProbeReply {
                    newest: rtt_us,
                    in_time: nonce,
                    sent_us: height,
                },
            }
        })
    }

    proptest! {
        #[test]
        fn decoded_messages_are_within_the_limits(sent in message()) {
            let bytes = encode(&sent);
            prop_assert!(bytes.len() <= 80, "{} bytes", bytes.len());
            let mut arrived: Message = decode_wire(&bytes).unwrap();
            let Some(&mut Position(point, height, error)) = arrived.coordinate_mut() else {
                return Ok(());
            };
            prop_assert!(point.iter().all(|us| us.abs() <= 20_000_000));
            prop_assert!((10..=20_000_000).contains(&height) && (10..=1_000).contains(&error));
        }

        #[test]
        fn valid_message_round_trips(sent in message()) {
            let mut valid = sent;
            valid.check().unwrap();
            prop_assert_eq!(decode_wire::<Message>(&encode(&valid)), Ok(valid));
            let by_datagram =
                matches!(valid, Message::DatagramPing { .. } | Message::DatagramPong { .. });
            prop_assert!(!by_datagram || encode(&valid).len() <= datagram::BODY_BYTES);
        }

        #[test]
        fn no_bytes_panic(bytes in proptest::collection::vec(any::<u8>(), 0..160)) {
            if let Ok(message) = decode_wire::<Message>(&bytes) {
                let mut again = message;
                again.check().unwrap();
                prop_assert_eq!(again, message);
            }
        }
    }

    #[test]
    fn hostile_numbers_are_clamped() {
        let mut hostile = Message::Pong {
            nonce: 1,
            coordinate: Position([i32::MIN, i32::MAX, 0], u32::MAX, 0),
        };
        hostile.check().unwrap();
        let Message::Pong { coordinate, .. } = hostile else {
            panic!("checking keeps the variant");
        };
        let clamped = Position([-20_000_000, 20_000_000, 0], 20_000_000, 10);
        assert_eq!(coordinate, clamped);
    }

    #[test]
    fn rejects_oversized_message() {
        let long = vec![0; 129];
        let refused = decode_wire::<Message>(&long).unwrap_err();
        assert!(matches!(refused, Malformed::TooLarge { bytes: 129, .. }));
    }

    #[test]
    fn messages_keep_their_golden_bytes() {
        let (nonce, rtt_us) = (0x0102_0304_0506_0708, 25_000);
        let coordinate = Position([-3, 70_000, 5], 900, 40);
        let datagram_ping = Message::DatagramPing {
            nonce,
            coordinate,
            rtt_us,
        };

        let mut sealer = datagram::Sealer::<u16>::new(NodeId([1; 32]));
        let body = encode(&datagram_ping);
        let datagram = sealer.seal(Time::ZERO, NodeId([2; 32]), &body, |_| Some([3; 32]));

        Golden::new("probe")
            .variants(&[
                Message::Ping {
                    nonce,
                    coordinate,
                    rtt_us,
                },
                Message::Pong { nonce, coordinate },
                datagram_ping,
                Message::DatagramPong { nonce, coordinate },
                Message::LinkProbe {
                    number: 1,
                    sent_us: 2,
                    slack_us: 3,
                },
                Message::LinkProbeReply {
                    newest: 1,
                    in_time: 2,
                    sent_us: 3,
                },
            ])
            .bytes("sealed-datagram", &datagram.unwrap())
            .check();
    }
}
