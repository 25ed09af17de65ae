//! Signed frames for the forwarding core, which a fuzzer could never guess.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, Time};
use opus_model::Class;
use opus_relay::{Command, Config, Forward, FrameKeys, FrameKind, HEADER_BYTES, Header, Policy};

use super::{FIRST, KEY, OVERLAY};

/// The only payload that the source signs.
pub(super) const PAYLOAD: &[u8] = b"genuine";

/// Node 1, as the source and parent of the node under test.
pub(super) struct SigningSource(Forward);

impl SigningSource {
    pub(super) fn new() -> Self {
        let [child, me] = [0, 1].map(NodeId::from_index);
        let config = Config {
            keys: FrameKeys::simulated(me),
            ..Config::default()
        };
        let mut forward = Forward::new(config, me);
        forward.link_up(Time(1), child);
        let deadline = Duration::from_secs(1);
        for step in [
            Command::Open {
                overlay: OVERLAY,
                class: Class::Timed { deadline },
                key: KEY,
            },
            Command::Source {
                overlay: OVERLAY,
                seq_first: FIRST,
            },
            Command::Edges {
                overlay: OVERLAY,
                parent: None,
                children: vec![child],
            },
        ] {
            command(&mut forward, Time(1), step);
        }
        Self(forward)
    }

    /// Moves a `drawn` frame to the signed flow. Half of the data frames become genuine ones, which
    /// the drawn payload may then corrupt. All have a valid tag.
    pub(super) fn adapt(&mut self, now: Time, drawn: &[u8]) -> Bytes {
        let mut header = Header::read(drawn).expect("a drawn header is valid");
        let mut content = drawn[HEADER_BYTES - 4..].to_vec();
        header.flow = !header.flow;
        if header.kind == FrameKind::Data
            && header.ms.is_multiple_of(2)
            && self
                .0
                .send(now, OVERLAY, 0, &[PAYLOAD.into()], false, false)
                .is_ok()
        {
            let mut out = BytesMut::new();
            self.0
                .poll_send(now, NodeId::from_index(0), &mut out, usize::MAX);
            for (byte, noise) in out[HEADER_BYTES..].iter_mut().zip(content) {
                *byte ^= u8::from(noise == 1);
            }
            header = Header::read(&out[4..]).expect("a sent header is valid");
            content = out[HEADER_BYTES..].to_vec();
        }
        self.0.tagged(&header, &content).expect("the flow is known")
    }
}

/// Applies `command`, and keeps all overlays signed.
pub(super) fn command(forward: &mut Forward, now: Time, mut command: Command) {
    if let Command::Open { overlay, class, .. } = command {
        forward.command(now, command);
        let policy = Policy::implied(class);
        command = Command::Policy { overlay, policy };
    }
    if let Command::Policy { policy, .. } = &mut command {
        *policy = policy.with_signatures();
    }
    forward.command(now, command);
}
