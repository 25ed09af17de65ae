//! Files and streams for the forwarding core: notes on files, crowd messages, pieces and parity.
//!
//! The input also plays the source, so it gets valid signatures and proofs for arbitrary content.
//! Node 1 is the source and the parent. Node 2 is a child.

use std::{hash::DefaultHasher, time::Duration};

use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};
use opus_core::{NodeId, Time, testing::Draw};
use opus_crowd::{Message, PartnerStep, Standing};
use opus_model::Class;
use opus_relay::{
    CROWD_MESSAGE_SEQ, Command, Config, FLAG_COMPLETE, FLAG_LAST, Forward, FrameKeys, FrameKind,
    FrameResult, Header, MemoryDisk, Policy, SinkStart, flow_tag,
};

use super::{CoreUnderTest, FIRST, KEY, OVERLAY};
use crate::{
    INPUT_MAX,
    crowd::{message, number},
};

const FLAG_PIECE: u16 = 8_192;
const FLAG_PARITY: u16 = 16_384;
const FILE_NOTE_SEQ: u64 = u64::MAX - 4;
const DEADLINE: Duration = Duration::from_secs(4);
/// [`DEADLINE`] in the unit of a header.
const LEFT: u32 = 400_000;

/// Runs notes, tops and pieces of files. The input is valid if a fetched piece is accepted.
pub fn file(bytes: &[u8]) -> bool {
    let member = script(bytes, Class::Complete, BulkMember::file_step);
    member.accepted > 0
}

/// Runs packed pieces and parity. The input is valid if a piece is rebuilt.
pub fn stream(bytes: &[u8]) -> bool {
    let class = Class::Timed { deadline: DEADLINE };
    script(bytes, class, BulkMember::stream_step).has_rebuilt
}

struct BulkMember {
    core: CoreUnderTest,
    disk: MemoryDisk,
    source: NodeId,
    flow: u64,
    /// Most drawn numbers are just above this.
    next: u64,
    /// Pieces that the core has accepted.
    accepted: usize,
    has_rebuilt: bool,
}

fn script(bytes: &[u8], class: Class, step: fn(&mut BulkMember, &mut Draw<'_>)) -> BulkMember {
    let mut draw = Draw::new(&bytes[..bytes.len().min(INPUT_MAX)]);
    let mut member = BulkMember::new(class);
    while !draw.is_empty() {
        match draw.below(16) {
            0..3 => {
                let bytes = message(&mut draw, &[member.flow], member.next);
                member.send_message(partner(&mut draw), &bytes);
            }
            3..5 => {
                let ms = draw.any::<u16>() % 3_000;
                member.core.pass(Duration::from_millis(ms.into()));
            }
            5 => member.greet(partner(&mut draw)),
            _ => step(&mut member, &mut draw),
        }
        member.drain(&mut draw);
    }

    let flows = member.core.forward.flows();
    member.has_rebuilt = flows.iter().any(|(_, stats)| stats.repaired > 0);

    // Pieces must leave the memory with their overlay.
    member.core.command(Command::Close { overlay: OVERLAY });
    assert_eq!(member.core.forward.ring_bytes(), 0);
    member
}

impl BulkMember {
    fn new(class: Class) -> Self {
        let [me, source, child] = [0, 1, 2].map(NodeId::from_index);
        let config = Config {
            keys: FrameKeys::simulated(me),
            ..Config::default()
        };
        let mut core = CoreUnderTest {
            forward: Forward::new(config, me),
            now: Time(1),
            output_hash: DefaultHasher::new(),
            source: None,
        };
        core.forward.set_disk_room(1 << 30);
        (1..4).for_each(|peer| core.forward.link_up(core.now, NodeId::from_index(peer)));

        let (overlay, key) = (OVERLAY, KEY);
        let policy = Policy::implied(class).with_failover().with_pieces(1);
        for command in [
            Command::Open {
                overlay,
                class,
                key,
            },
            Command::Policy { overlay, policy },
            Command::Root { overlay, source },
            Command::Edges {
                overlay,
                parent: Some(source),
                children: vec![child],
            },
            Command::Sink {
                overlay,
                att: 0,
                resume: None,
            },
        ] {
            core.command(command);
        }

        let mut member = Self {
            core,
            disk: MemoryDisk::default(),
            source,
            flow: flow_tag(overlay, source, 0),
            next: FIRST,
            accepted: 0,
            has_rebuilt: false,
        };
        member.greet(source);
        member
    }

    fn file_step(&mut self, draw: &mut Draw<'_>) {
        match draw.below(16) {
            0..2 => self.send_note(draw),
            2..4 => self.send_top(draw),
            4 => {
                let header = self.header(FrameKind::Digest, FLAG_COMPLETE, number(draw, FIRST));
                let payload = super::payload(draw, FrameKind::Digest);
                self.receive(NodeId::from_index(2), &header, &payload);
            }
            5 => self.core.command(Command::SinkFrom {
                overlay: OVERLAY,
                att: draw.below(3),
                start: SinkStart {
                    since: self.core.now,
                    ..SinkStart::default()
                },
            }),
            6 => {
                let header = self.header(FrameKind::Data, FLAG_COMPLETE, number(draw, self.next));
                let frame = self.core.forward.tagged(&header, b"pushed");
                let frame = frame.expect("the flow is known");
                self.core.receive(self.source, frame);
            }
            _ => {
                let flags = FLAG_COMPLETE | if draw.share(1) { FLAG_LAST } else { 0 };
                let seq = number(draw, self.next);
                let body = self.signed(seq, flags, draw.raw(8));
                self.send_piece(draw, seq, flags, &body);
                self.next += u64::from(seq == self.next);
            }
        }
    }

    fn send_note(&mut self, draw: &mut Draw<'_>) {
        let first = if draw.flag() {
            FIRST
        } else {
            number(draw, self.next)
        };
        let or_none = |number: Option<u64>| number.unwrap_or(u64::MAX);
        let fields = [
            self.flow,
            first,
            number(draw, first),
            or_none(draw.maybe(|draw| number(draw, self.next + 16))),
            or_none(draw.share(14).then(|| number(draw, 16 << 20))),
            number(draw, 0),
            or_none(draw.share(2).then(|| number(draw, 0))),
            // The age of the previous frame. A further draw would change the corpus's scripts.
            or_none((first != FIRST).then_some(first)),
        ];

        let header = Header {
            flow: 0,
            ..self.header(FrameKind::Top, 0, FILE_NOTE_SEQ)
        };
        let payload = fields.map(u64::to_le_bytes).concat();
        let cut = if draw.share(1) { draw.below(56) } else { 0 };
        self.receive(self.source, &header, &payload[cut as usize..]);
    }

    /// Sends the stable position, the start, the heard position and one run.
    fn send_top(&mut self, draw: &mut Draw<'_>) {
        let start = if draw.share(12) {
            FIRST
        } else {
            number(draw, self.next)
        };
        let end = number(draw, start);
        let fields = [start.saturating_sub(1), start, number(draw, self.next), 1];

        let payload = fields.into_iter().chain([start, end]);
        let payload: Vec<u8> = payload.flat_map(u64::to_le_bytes).collect();
        let header = self.header(FrameKind::Top, FLAG_COMPLETE, end);
        self.receive(self.source, &header, &payload);
    }

    /// Sends a group of data pieces and their parity, with any of them lost or damaged.
    fn stream_step(&mut self, draw: &mut Draw<'_>) {
        let first = if draw.share(15) {
            self.next
        } else {
            number(draw, self.next).min(u64::MAX - 4)
        };
        let count = draw.any::<u8>() % 4;
        let end = first + u64::from(count);
        self.next += u64::from(count) + 1;

        let mut parity = vec![count];
        for seq in first..end {
            let body = self.signed(seq, 0, &packed(draw, seq));
            fold(&mut parity, &body);
            if draw.share(12) {
                self.send_piece(draw, seq, 0, &body);
            }
        }

        damage(draw, &mut parity);
        let body = self.signed(end, FLAG_PARITY, &parity);
        self.send_piece(draw, end, FLAG_PARITY, &body);
    }

    /// The content of a piece, followed by the source's signature.
    fn signed(&self, seq: u64, flags: u16, content: &[u8]) -> Vec<u8> {
        let header = self.header(FrameKind::Data, flags | FLAG_PIECE, seq);
        let (head, hash) = (header.write(0), blake3::hash(content));
        let statement = [b"opus/piece/1", &head[20..48], hash.as_bytes()].concat();
        let signature = SigningKey::from_bytes(&self.source.0).sign(&statement);
        [content, &signature.to_bytes()].concat()
    }

    fn send_piece(&mut self, draw: &mut Draw<'_>, seq: u64, flags: u16, body: &[u8]) {
        let header = Header {
            left: if draw.share(14) { LEFT } else { draw.any() },
            ..self.header(FrameKind::Data, flags | FLAG_PIECE, seq)
        };
        let mut body = body.to_vec();
        if draw.share(4) {
            damage(draw, &mut body);
        }

        let result = self.receive(partner(draw), &header, &body);
        self.accepted += usize::from(result == FrameResult::Accepted);
    }

    fn greet(&mut self, from: NodeId) {
        let greeting = Message {
            step: PartnerStep::Greeting {
                age: Duration::ZERO,
                is_reply: false,
            },
            standing: Standing {
                serves: true,
                ..Standing::default()
            },
            ..Message::default()
        };

        let mut bytes = Vec::new();
        greeting.encode(&mut bytes);
        self.send_message(from, &bytes);
    }

    fn send_message(&mut self, from: NodeId, message: &[u8]) {
        let header = Header {
            flow: 0,
            ..self.header(FrameKind::Top, 0, CROWD_MESSAGE_SEQ)
        };
        let me = self.core.forward.me();
        let statement = [b"opus/crowd/1".as_slice(), &from.0, &me.0].concat();
        let proof = blake3::keyed_hash(&KEY, &statement);

        let (head, overlay) = (header.write(0), OVERLAY.0.to_le_bytes());
        let frame = [&head[4..48], &proof.as_bytes()[..16], &overlay, message].concat();
        self.core.receive(from, frame.into());
    }

    fn receive(&mut self, from: NodeId, header: &Header, payload: &[u8]) -> FrameResult {
        let frame = Bytes::from([&header.write(0)[4..], payload].concat());
        self.core.forward.on_frame(self.core.now, from, frame)
    }

    /// Drains the core, and lets its disk and its sinks work.
    fn drain(&mut self, draw: &mut Draw<'_>) {
        while let Some(job) = self.core.forward.poll_disk() {
            if let Some(result) = self.disk.run(job) {
                self.core.forward.on_disk(self.core.now, result);
            }
        }

        self.core.drain();
        self.core.command(Command::Taken {
            att: draw.below(3),
            frames: u32::MAX,
            bytes: 0,
        });
    }

    fn header(&self, kind: FrameKind, flags: u16, seq: u64) -> Header {
        Header {
            hop_seq: 0,
            hop_clock: u32::try_from(self.core.now.0 & u64::from(u32::MAX)).unwrap_or(0),
            left: LEFT,
            hop_limit: 8,
            kind,
            flags,
            flow: self.flow,
            seq,
            epoch: 0,
            ms: 0,
        }
    }
}

fn partner(draw: &mut Draw<'_>) -> NodeId {
    NodeId::from_index(if draw.share(12) { 1 } else { 3 })
}

/// Draws the content of a data piece, whose frames are mostly numbered from `4 * seq`.
fn packed(draw: &mut Draw<'_>, seq: u64) -> Vec<u8> {
    let back = if draw.share(14) { 1 } else { draw.any() };
    let mut content = vec![back];
    content.extend(draw.small().to_le_bytes());
    content.extend(number(draw, seq.wrapping_mul(4)).to_le_bytes());

    for _ in 0..draw.below(3) {
        let flags: u16 = if draw.share(12) { 0 } else { draw.any() };
        let payload = draw.raw(4);
        content.extend(flags.to_le_bytes());
        content.extend(draw.small().to_le_bytes());
        content.extend(u32::try_from(payload.len()).unwrap_or(0).to_le_bytes());
        content.extend(payload);
    }

    damage(draw, &mut content);
    content
}

/// Adds the length and the bytes of `body` to `parity`.
fn fold(parity: &mut Vec<u8>, body: &[u8]) {
    let length = u32::try_from(body.len()).unwrap_or(0).to_le_bytes();
    parity.resize(parity.len().max(5 + body.len()), 0);
    for (sum, byte) in parity[1..].iter_mut().zip(length.iter().chain(body)) {
        *sum ^= byte;
    }
}

/// Sometimes cuts `bytes` short, or changes one of the first.
fn damage(draw: &mut Draw<'_>, bytes: &mut Vec<u8>) {
    match draw.below(16) {
        1 => bytes.truncate(draw.below(80) as usize),
        2 => {
            if let Some(byte) = bytes.get_mut(draw.below(24) as usize) {
                *byte = draw.any();
            }
        }
        _ => {}
    }
}
