//! The frames of tunnel version 2.
//!
//! A frame is a kind (1 byte), three bytes that only `open` uses, a channel (4 bytes) and a value
//! (8 bytes), big endian. Only `data` has a body. The dialling node opens and numbers the channels.
//!
//! | kind | frame | value |
//! |---|---|---|
//! | 1 | open | the service. The three bytes are 1 for UDP, and the port; port 0 is the first |
//! | 2 | accept | 0 |
//! | 3 | refuse | 1: no such port; 2: too many clients; otherwise unavailable |
//! | 4 | data | the length of the body, at most the sender's credit |
//! | 5 | end | 0. The sender's direction has ended cleanly |
//! | 6 | reset | 0. Both directions are cut |
//! | 7 | credit | further bytes that the peer may send |
//! | 8 | release | unused credit that the sender gives back |

use opus_core::OverlayId;
use opus_site::routes::{Target, Unreached};

/// Size of a frame without its body, bytes.
pub(super) const HEADER: usize = 16;

/// A frame without its channel and its body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Open(Target),
    Accept,
    Refuse(Unreached),
    Data(usize),
    End,
    Reset,
    Credit(usize),
    Release(usize),
}

impl Frame {
    pub(super) fn encode(self, channel: u32) -> [u8; HEADER] {
        let (kind, value) = match self {
            Self::Open(target) => (1, target.service.0),
            Self::Accept => (2, 0),
            Self::Refuse(Unreached::Unavailable) => (3, 0),
            Self::Refuse(Unreached::NoPort) => (3, 1),
            Self::Refuse(Unreached::Full) => (3, 2),
            Self::Data(bytes) => (4, bytes as u64),
            Self::End => (5, 0),
            Self::Reset => (6, 0),
            Self::Credit(bytes) => (7, bytes as u64),
            Self::Release(bytes) => (8, bytes as u64),
        };
        let mut header = [0; HEADER];
        header[0] = kind;
        if let Self::Open(target) = self {
            header[1] = target.is_udp.into();
            header[2..4].copy_from_slice(&target.port.unwrap_or(0).to_be_bytes());
        }
        header[4..8].copy_from_slice(&channel.to_be_bytes());
        header[8..].copy_from_slice(&value.to_be_bytes());
        header
    }

    /// Returns the channel and the frame, or `None` for an unknown kind or an absurd length.
    pub(super) fn decode(header: [u8; HEADER]) -> Option<(u32, Self)> {
        let [kind, is_udp, high, low, c0, c1, c2, c3, value @ ..] = header;
        let value = u64::from_be_bytes(value);
        let bytes = || u32::try_from(value).ok().map(|bytes| bytes as usize);
        let frame = match kind {
            1 => Self::Open(Target {
                service: OverlayId(value),
                port: Some(u16::from_be_bytes([high, low])).filter(|&port| port != 0),
                is_udp: is_udp != 0,
            }),
            2 => Self::Accept,
            3 => Self::Refuse(match value {
                1 => Unreached::NoPort,
                2 => Unreached::Full,
                _ => Unreached::Unavailable,
            }),
            4 => Self::Data(bytes()?),
            5 => Self::End,
            6 => Self::Reset,
            7 => Self::Credit(bytes()?),
            8 => Self::Release(bytes()?),
            _ => return None,
        };
        Some((u32::from_be_bytes([c0, c1, c2, c3]), frame))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_frame_has_the_documented_layout() {
        let open = Frame::Open(Target {
            service: OverlayId(0x0102),
            port: Some(8_080),
            is_udp: true,
        });
        let bytes = [1, 1, 0x1f, 0x90, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 1, 2];
        assert_eq!(open.encode(7), bytes);
        assert_eq!(Frame::decode(bytes), Some((7, open)));
    }
}
