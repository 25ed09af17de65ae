//! The messages between partners: their codec, and a crowd that receives them.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    ops::Range,
    time::Duration,
};

use opus_core::{NodeId, Seed, Time, testing::Draw};
use opus_crowd::{
    Announcement, Bulk, Crowd, Feeding, FlowNote, Message, Output, ParityGroup, PartnerCandidate,
    PartnerStep, PieceId, PieceSet, Standing, StoredPiece,
};

use crate::drive;

/// The flows that a message may name. The node publishes flow 0, and node 1 the next one.
const FLOWS: [u64; 3] = [0, 1, 2];
/// A driver numbers its pieces below this.
const PIECES_END: u64 = 1 << 62;
/// Maximum outputs of one step: a full list of uploads for each peer.
const OUTPUTS_MAX: usize = 4_000;

/// Fuzzes the codec. A decoded message must survive a round trip.
pub fn wire(bytes: &[u8]) -> bool {
    let decoded = Message::decode(bytes);
    if let Ok(message) = &decoded {
        assert_eq!(Message::decode(&encoded(message)).as_ref(), Ok(message));
    }
    decoded.is_ok()
}

/// Runs an arbitrary sequence of messages, pieces, commands and time steps.
pub fn machine(bytes: &[u8]) -> bool {
    drive::run(bytes, script)
}

struct CrowdUnderTest {
    crowd: Crowd,
    now: Time,
    published: u64,
    output_hash: DefaultHasher,
}

fn script(bytes: &[u8]) -> u64 {
    let mut draw = Draw::new(bytes);
    let deadline = Duration::from_millis(u64::from(draw.any::<u16>()));
    let bulk = if draw.flag() {
        Bulk::File
    } else {
        Bulk::Stream { deadline }
    };

    let (now, me) = (Time(1), NodeId::from_index(0));
    let mut crowd = Crowd::new(now, me, bulk, Seed::new(1).rng());
    crowd.open_flow(now, 0, me);
    crowd.open_flow(now, 1, NodeId::from_index(1));
    crowd.want(now, 1, 0..512);
    if bulk == Bulk::File && draw.flag() {
        crowd.set_sizes(1, vec![draw.any(); 200]);
    }

    let mut node = CrowdUnderTest {
        crowd,
        now,
        published: 0,
        output_hash: DefaultHasher::new(),
    };
    while !draw.is_empty() {
        node.step(&mut draw);
        node.drain();
    }
    node.output_hash.finish()
}

impl CrowdUnderTest {
    fn step(&mut self, draw: &mut Draw<'_>) {
        let (now, peer) = (self.now, draw.peer());
        match draw.below(16) {
            0..7 => {
                if let Ok(message) = Message::decode(&message(draw, &FLOWS, 0)) {
                    self.crowd.on_message(now, peer, draw.share(2), message);
                }
            }
            7..9 => self.on_piece(draw, peer),
            9 => self.publish(draw),
            10 => {
                for piece in self.crowd.uploads(peer).collect::<Vec<_>>() {
                    let bytes = draw.share(14).then_some(1_000);
                    self.crowd.on_uploaded(peer, piece, bytes);
                }
            }
            11..13 => self.pass(Duration::from_millis(u64::from(draw.any::<u16>() % 2_000))),
            _ => self.command(draw, peer),
        }
    }

    fn on_piece(&mut self, draw: &mut Draw<'_>, from: NodeId) {
        let (now, number) = (self.now, number(draw, 0) % PIECES_END);
        let (id, bytes) = (PieceId { flow: 1, number }, draw.any::<u16>().into());
        if !self.crowd.lacks(id) {
            self.crowd.on_duplicate(now, from, id, bytes);
        } else if draw.share(2) {
            self.crowd.on_useless(now, from, id);
        } else {
            let piece = StoredPiece {
                id,
                bytes,
                published: now,
            };
            self.crowd.on_piece(now, Some(from), piece);
        }
    }

    fn publish(&mut self, draw: &mut Draw<'_>) {
        let number = self.published;
        self.published += 1;
        let piece = StoredPiece {
            id: PieceId { flow: 0, number },
            bytes: draw.any::<u16>().into(),
            published: self.now,
        };

        if draw.share(2) {
            self.crowd.publish_parity(self.now, piece, draw.any());
        } else {
            let copies = 1 + draw.below(3) as usize;
            self.crowd.publish(self.now, piece, copies);
        }
    }

    fn command(&mut self, draw: &mut Draw<'_>, peer: NodeId) {
        let (now, crowd, flow) = (self.now, &mut self.crowd, u64::from(draw.flag()));
        match draw.below(12) {
            0 => crowd.on_connected(now, peer, draw.flag()),
            1 => crowd.on_disconnected(now, peer),
            2 => crowd.expel(now, peer),
            3 => crowd.set_neighbours(now, [peer, draw.peer()]),
            4 => crowd.set_seeking(now, draw.share(12)),
            5 => crowd.set_serving(draw.share(12)),
            6 => crowd.set_rate(draw.any::<u32>().into()),
            7 => crowd.set_rtt(peer, Duration::from_micros(draw.any::<u32>().into())),
            8 => crowd.forget(flow, &range(draw, 0)),
            9 => {
                let start = number(draw, 0) % PIECES_END;
                crowd.want(now, 1, start..start + u64::from(draw.any::<u16>()));
            }
            10 => {
                crowd.close_flow(flow);
                crowd.open_flow(now, flow, NodeId::from_index(u32::from(flow == 1)));
            }
            _ => {
                let contacts = draw.contacts(4).into_iter();
                let candidates = contacts.map(|contact| PartnerCandidate { contact, rtt: None });
                crowd.on_candidates(now, candidates.collect());
            }
        }
    }

    fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        let mut firings = 0;
        while let Some(next) = self.crowd.poll_timeout().filter(|&next| next <= end) {
            firings += 1;
            assert!(firings < 5_000, "a timer spins");

            self.now = self.now.max(next);
            self.crowd.handle_timeout(self.now);
            self.drain();
        }
        self.now = end;
    }

    fn drain(&mut self) {
        let mut count = 0;
        while let Some(output) = self.crowd.poll_output() {
            count += 1;
            assert!(count <= OUTPUTS_MAX, "over {count} outputs: {output:?}");
            format!("{output:?}").hash(&mut self.output_hash);

            if let Output::Message(peer) = output
                && let Some(message) = self.crowd.poll_message(self.now, peer)
            {
                let bytes = encoded(&message);
                assert!(wire(&bytes), "partners would reject {message:?}");
                bytes.hash(&mut self.output_hash);
            }
        }
    }
}

/// Draws the bytes of a message on `flows`, mostly about the pieces from `first` on.
pub(crate) fn message(draw: &mut Draw<'_>, flows: &[u64], first: u64) -> Vec<u8> {
    if draw.share(1) {
        return draw.raw(60).to_vec();
    }

    let step = match draw.below(16) {
        0..3 => PartnerStep::Greeting {
            age: Duration::from_millis(number(draw, 0)),
            is_reply: draw.flag(),
        },
        3 if draw.flag() => PartnerStep::Farewell,
        _ => PartnerStep::Continuing,
    };
    let standing = Standing {
        serves: draw.share(14),
        is_alone: draw.share(2),
        is_stalled: draw.share(2),
        grade: draw.any(),
        feeding: match draw.below(16) {
            0 => Feeding::Assisting,
            1 => Feeding::Returning,
            2 => Feeding::Pressed,
            _ => Feeding::Fed,
        },
    };
    let noted = flows.iter().filter_map(|&flow| {
        let is_noted = draw.share(10);
        is_noted.then(|| note(draw, flow, first))
    });

    encoded(&Message {
        notes: noted.collect(),
        serial: number(draw, 0),
        step,
        standing,
    })
}

/// Draws a number that is mostly just above `first`, and otherwise near a limit or arbitrary.
pub(crate) fn number(draw: &mut Draw<'_>, first: u64) -> u64 {
    match draw.below(32) {
        0 => draw.any::<u64>() >> draw.below(64),
        1 => (u64::MAX >> draw.below(4)) - u64::from(draw.below(3)),
        2..6 => first.saturating_add(draw.any::<u8>().into()),
        _ => first.saturating_add(draw.below(16).into()),
    }
}

fn note(draw: &mut Draw<'_>, flow: u64, first: u64) -> FlowNote {
    let numbers = |draw: &mut Draw<'_>| (0..draw.below(3)).map(|_| number(draw, first)).collect();
    let announcement = draw.maybe(|draw| Announcement {
        offers: if draw.flag() {
            PieceSet::of_run(range(draw, first))
        } else {
            (0..draw.below(6)).map(|_| number(draw, first)).collect()
        },
        wanted: range(draw, first),
        groups: Vec::from_iter(draw.maybe(|draw| ParityGroup {
            parity: number(draw, first),
            count: draw.any(),
        })),
    });

    FlowNote {
        flow,
        announcement,
        requests: numbers(draw),
        refusals: numbers(draw),
        cancellations: numbers(draw),
    }
}

fn range(draw: &mut Draw<'_>, first: u64) -> Range<u64> {
    let (one, other) = (number(draw, first), number(draw, first));
    one.min(other)..one.max(other)
}

fn encoded(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode(&mut bytes);
    bytes
}
