//! Inputs to the relay's forwarding core. It is driven like a machine but does not implement the
//! trait.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use opus_core::{NodeId, OverlayId, Time, pack::Few, testing::Draw};
use opus_model::Class;
use opus_relay::{
    Behind, CROWD_MESSAGE_SEQ, Command, Config, FLAG_COMPLETE, FlowId, Forward, FrameKind,
    HEADER_BYTES, Header, InboundLink, Install, OutboundLink, Policy, PrimaryLink, SinkStart,
    flow_tag,
};

use crate::drive;

pub mod bulk;
mod signed;

const OVERLAY: OverlayId = OverlayId(1);
const KEY: [u8; 32] = [7; 32];

/// First sequence number of the source's first incarnation.
const FIRST: u64 = 1 << 40 | 1;

/// Maximum frames that one drain may produce: a full ring plus its control frames.
const FRAMES_MAX: usize = 4_000;

/// Runs an arbitrary sequence of commands, link events, received and published frames, and time
/// steps, with unsigned and with signed frames.
pub fn core(bytes: &[u8]) -> bool {
    drive::run(bytes, |bytes| {
        script(bytes, None) ^ script(bytes, Some(signed::SigningSource::new()))
    })
}

struct CoreUnderTest {
    forward: Forward,
    now: Time,
    output_hash: DefaultHasher,
    /// Present if frames are signed.
    source: Option<signed::SigningSource>,
}

fn script(bytes: &[u8], source: Option<signed::SigningSource>) -> u64 {
    let mut draw = Draw::new(bytes);
    let config = Config {
        complete: opus_relay::CompleteConfig {
            window_frames: 64,
            ..Default::default()
        },
        buffers: opus_relay::BufferConfig {
            total_bytes: 64 << 10,
            share_bytes: 8 << 10,
            ..Default::default()
        },
        timed: opus_relay::TimedConfig {
            queue_frames: 64,
            queue_bytes: 16 << 10,
            ..Default::default()
        },
        keys: opus_relay::FrameKeys::simulated(NodeId::from_index(0)),
        ..Config::default()
    };
    let (queue_frames, queue_bytes) = (config.timed.queue_frames, config.timed.queue_bytes);
    let rings_max = config.buffers.total_bytes + config.complete.window_bytes;
    let mut node = CoreUnderTest {
        forward: Forward::new(config, NodeId::from_index(0)),
        now: Time(1),
        output_hash: DefaultHasher::new(),
        source,
    };
    node.begin(&mut draw);
    while !draw.is_empty() {
        node.step(&mut draw);
        node.drain();
        assert!(node.forward.ring_bytes() <= rings_max);
        for peer in 1..8 {
            let (frames, bytes) = node.forward.queued(NodeId::from_index(peer));
            assert!(
                frames <= queue_frames && bytes <= queue_bytes,
                "{frames} {bytes}"
            );
        }
    }
    node.output_hash.finish()
}

impl CoreUnderTest {
    /// Opens an overlay with a random parent and random children.
    fn begin(&mut self, draw: &mut Draw<'_>) {
        let class = class(draw);
        let (overlay, key) = (OVERLAY, KEY);
        let open = Command::Open {
            overlay,
            class,
            key,
        };
        self.command(open);
        let source = NodeId::from_index(1);
        self.forward
            .command(self.now, Command::Root { overlay, source });
        for peer in 1..4 {
            self.forward.link_up(self.now, NodeId::from_index(peer));
        }
        let edges = edges(draw, overlay);
        self.forward.command(self.now, edges);
    }

    fn step(&mut self, draw: &mut Draw<'_>) {
        match draw.below(16) {
            0..3 => self.command(command(draw)),
            3 => self.forward.link_up(self.now, draw.peer()),
            4 => self.forward.link_down(self.now, draw.peer()),
            5 => {
                let frames: Vec<_> = (0..draw.below(4))
                    .map(|_| Bytes::copy_from_slice(draw.raw(40)))
                    .collect();
                let flow = draw.any::<u8>() % 20;
                let sent =
                    self.forward
                        .send(self.now, OVERLAY, flow, &frames, draw.flag(), draw.flag());
                format!("{sent:?}").hash(&mut self.output_hash);
            }
            6..8 => self.pass(Duration::from_millis(u64::from(draw.any::<u16>() % 5_000))),
            8 => self.jump(Duration::from_millis(u64::from(draw.any::<u32>()))),
            9 => {
                let from = draw.peer();
                let frame = Bytes::copy_from_slice(draw.raw(200));
                self.receive(from, frame);
            }
            _ => {
                let from = draw.peer();
                let mut frame = frame(draw);
                if let Some(source) = &mut self.source {
                    frame = source.adapt(self.now, &frame);
                }
                self.receive(from, frame);
            }
        }
    }

    fn command(&mut self, command: Command) {
        if self.source.is_some() {
            signed::command(&mut self.forward, self.now, command);
        } else {
            self.forward.command(self.now, command);
        }
    }

    fn receive(&mut self, from: NodeId, frame: Bytes) {
        let result = self.forward.on_frame(self.now, from, frame);
        format!("{result:?}").hash(&mut self.output_hash);
    }

    fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut firings = 0;
        while let Some(next) = self.forward.poll_timeout().filter(|next| next.at <= end) {
            firings += 1;
            assert!(firings < 20_000, "timer {:?} spins", next.reason);
            self.now = self.now.max(next.at);
            self.fire();
        }
        self.now = end;
    }

    fn jump(&mut self, duration: Duration) {
        self.now = self.now + duration;
        self.fire();
    }

    fn fire(&mut self) {
        self.forward.handle_timeout(self.now);
        let next = self.forward.poll_timeout();
        assert!(
            next.is_none_or(|next| next.at > self.now),
            "only later: {next:?}"
        );
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(peer) = self.forward.poll_wake() {
            if peer == NodeId::from_index(2) {
                // This peer uses parallel streams, as over QUIC.
                let mut batches = Vec::new();
                self.forward
                    .poll_parallel(self.now, peer, &mut batches, 4 << 10);
                for batch in &batches {
                    assert_whole_frames(&batch.bytes);
                    batch.bytes.hash(&mut self.output_hash);
                }
            }
            let mut out = BytesMut::new();
            let mut count = 0;
            while self.forward.poll_send(self.now, peer, &mut out, 4 << 10) {
                count += 1;
                assert!(count < FRAMES_MAX, "the core sends frames without end");
            }
            assert_whole_frames(&out);
            out.hash(&mut self.output_hash);
        }
        while let Some(delivery) = self.forward.poll_deliver() {
            let is_verified = self.source.is_some() && delivery.flow.source != self.forward.me();
            assert!(!is_verified || delivery.data == signed::PAYLOAD);
            format!("{delivery:?}").hash(&mut self.output_hash);
        }
        while let Some(event) = self.forward.poll_event() {
            format!("{event:?}").hash(&mut self.output_hash);
        }
    }
}

/// Checks that the output consists of whole frames with valid headers.
fn assert_whole_frames(mut out: &[u8]) {
    while let Some((length, rest)) = out.split_first_chunk::<4>() {
        let (frame, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        let header = Header::read(frame).expect("a sent frame must have a valid header");
        if header.flow == 0 && header.seq == CROWD_MESSAGE_SEQ {
            // The overlay's id precedes the message.
            let message = &frame[HEADER_BYTES - 4 + 8..];
            assert!(crate::crowd::wire(message), "partners would reject it");
        }
        out = rest;
    }
}

fn class(draw: &mut Draw<'_>) -> Class {
    if draw.flag() {
        return Class::Complete;
    }
    let deadline = Duration::from_millis(u64::from(draw.any::<u16>()));
    Class::Timed { deadline }
}

fn edges(draw: &mut Draw<'_>, overlay: OverlayId) -> Command {
    Command::Edges {
        overlay,
        parent: draw.maybe(Draw::peer),
        children: (0..draw.below(4)).map(|_| draw.peer()).collect(),
    }
}

fn command(draw: &mut Draw<'_>) -> Command {
    let overlay = if draw.share(14) {
        OVERLAY
    } else {
        OverlayId(2)
    };
    match draw.below(18) {
        0 => Command::Open {
            overlay,
            class: class(draw),
            key: [draw.any(); 32],
        },
        1 => Command::Close { overlay },
        2 => Command::Root {
            overlay,
            source: draw.node(),
        },
        3 => Command::Delay {
            peer: draw.peer(),
            one_way: Duration::from_micros(u64::from(draw.any::<u32>())),
        },
        4..6 => edges(draw, overlay),
        6 => Command::ChildLeft {
            overlay,
            child: draw.peer(),
        },
        7 => Command::ChildMoved {
            overlay,
            child: draw.peer(),
        },
        8 => Command::Source {
            overlay,
            seq_first: if draw.share(2) { draw.any() } else { FIRST },
        },
        9 => Command::SourceGone { overlay },
        10 => Command::Sink {
            overlay,
            att: draw.small(),
            resume: draw.maybe(sequence),
        },
        11 => Command::SinkGone {
            overlay,
            att: draw.small(),
        },
        13 => Command::Follow {
            flow: flow(draw, overlay),
            epoch: u64::from(draw.small()),
        },
        14 => install(draw, overlay),
        15.. => program_command(draw, overlay),
        _ => Command::Taken {
            att: draw.small(),
            frames: draw.small(),
            bytes: u64::from(draw.small()),
        },
    }
}

/// Draws a command for policies, groups and kept frames.
fn program_command(draw: &mut Draw<'_>, overlay: OverlayId) -> Command {
    let duration = |draw: &mut Draw<'_>| Duration::from_millis(u64::from(draw.any::<u16>()));
    match draw.below(5) {
        0 => {
            let behind = if draw.flag() {
                Behind::Wait
            } else {
                Behind::Skip
            };
            let policy = Policy::new(behind, duration(draw), draw.any(), duration(draw));
            Command::Policy { overlay, policy }
        }
        1 => Command::Senders {
            nodes: [].into(),
            overlay,
            senders: (0..draw.below(4)).map(|_| draw.node()).collect(),
            copies: 1,
        },
        2 => Command::Mesh {
            overlay,
            neighbours: (0..draw.below(4)).map(|_| draw.peer()).collect(),
        },
        3 => Command::Sender {
            overlay,
            source: draw.node(),
            seq_first: FIRST,
        },
        _ => Command::SinkFrom {
            overlay,
            att: draw.small(),
            start: SinkStart {
                whole: true,
                confirms: true,
                since: Time::ZERO + duration(draw),
                earlier: duration(draw),
                last: draw.any(),
                resume: draw
                    .maybe(|draw| (draw.node(), sequence(draw)))
                    .into_iter()
                    .collect(),
            },
        },
    }
}

fn flow(draw: &mut Draw<'_>, overlay: OverlayId) -> FlowId {
    FlowId {
        overlay,
        source: draw.node(),
        flow: draw.any::<u8>() % 16,
    }
}

/// Draws an arbitrary part of a plan. The core must reject inconsistent parts.
fn install(draw: &mut Draw<'_>, overlay: OverlayId) -> Command {
    let flow = flow(draw, overlay);
    let links = draw.below(4);
    let after = (0..links).map(|_| OutboundLink {
        peer: draw.node(),
        delay_us: draw.any(),
        timeout_us: draw.any::<u32>().max(1_000),
        remaining_us: draw.any(),
    });
    let after: Vec<OutboundLink> = after.collect();
    let before = (0..draw.below(4)).map(|_| InboundLink {
        peer: draw.node(),
        awaits: draw.flag(),
    });
    let before: Vec<InboundLink> = before.collect();
    let hot = (0..draw.below(4)).map(|_| PrimaryLink {
        link: draw.any::<u8>() % 4,
        lazy: draw.flag(),
    });
    let hot: Vec<PrimaryLink> = hot.collect();
    let part = Install {
        flow,
        epoch: u64::from(draw.small()),
        rate: draw.small(),
        burst: draw.small(),
        deadline: Duration::from_millis(u64::from(draw.any::<u16>())),
        inbound: Few(before),
        outbound: Few(after),
        primary: Few(hot),
        retransmits: draw.flag(),
        standby: Few((0..draw.below(4)).map(|_| draw.any::<u8>() % 4).collect()),
        serves: draw.flag(),
    };
    Command::Install {
        signer: if draw.share(8) {
            draw.node()
        } else {
            flow.source
        },
        part: Box::new(part),
    }
}

fn sequence(draw: &mut Draw<'_>) -> u64 {
    match draw.below(8) {
        0 => draw.any(),
        1 => u64::from(draw.small()),
        _ => FIRST + u64::from(draw.any::<u8>()),
    }
}

/// Draws a frame with arbitrary fields. Its tag is almost never valid, so data is accepted only
/// where tags are not checked.
fn frame(draw: &mut Draw<'_>) -> Bytes {
    let kinds = [
        FrameKind::Data,
        FrameKind::Digest,
        FrameKind::Top,
        FrameKind::Nack,
    ];
    let kind = kinds[usize::from(draw.any::<u8>()) % kinds.len()];
    let payload = payload(draw, kind);
    let header = Header {
        hop_seq: draw.small(),
        hop_clock: draw.any(),
        left: draw.any(),
        hop_limit: draw.any(),
        kind,
        flags: if draw.flag() {
            FLAG_COMPLETE
        } else {
            draw.any()
        },
        flow: flow_tag(OVERLAY, NodeId::from_index(1), draw.any::<u8>() % 2),
        seq: sequence(draw),
        epoch: 0,
        ms: draw.any(),
    };
    let mut bytes = BytesMut::from(&header.write(payload.len())[4..]);
    debug_assert_eq!(bytes.len() + 4, HEADER_BYTES);
    bytes.extend_from_slice(&payload);
    bytes.freeze()
}

/// Draws a well-formed control payload or arbitrary bytes.
fn payload(draw: &mut Draw<'_>, kind: FrameKind) -> Vec<u8> {
    let mut bytes = Vec::new();
    if kind == FrameKind::Data || draw.share(2) {
        bytes.extend_from_slice(draw.raw(100));
        return bytes;
    }
    let mut words = |draw: &mut Draw<'_>, count: usize| {
        for _ in 0..count {
            bytes.extend_from_slice(&sequence(draw).to_le_bytes());
        }
    };
    words(draw, 3);
    let count = draw.any::<u8>() % 4;
    if kind == FrameKind::Top {
        bytes.extend_from_slice(&u64::from(count).to_le_bytes());
        for _ in 0..2 * count {
            bytes.extend_from_slice(&sequence(draw).to_le_bytes());
        }
    } else {
        bytes.extend_from_slice(&draw.small().to_le_bytes());
        let branches = draw.any::<u8>() % 3;
        bytes.extend_from_slice(&[draw.any::<u8>() & 7, count, branches, 0]);
        for _ in 0..count + branches {
            bytes.extend_from_slice(&sequence(draw).to_le_bytes());
        }
    }
    bytes
}
