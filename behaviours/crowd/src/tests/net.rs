//! A seeded network of crowds in virtual time, with one flow from member 0.
//!
//! Pieces queue for the sender's uplink and for the receiver's downlink. Messages only take the
//! delay of their link. The members also form a tree, whose edges are their neighbours.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use opus_core::{Contact, NodeId, Rng, Seed, Time, testing::test_seed};
use opus_net::{AccessLine, LineShape};
use rand::{RngExt, seq::IteratorRandom};

use crate::{
    Bulk, Crowd, Feeding, Message, Output, PartnerCandidate, PieceId, PieceSet, StoredPiece,
};

pub(super) const PIECE_BYTES: usize = 64 << 10;
pub(super) const SOURCE: usize = 0;
const FLOW: u64 = 7;
const CHILDREN: usize = 3;
const SAMPLE: usize = 16;
/// Interval at which members give up on the expired pieces of a stream.
const TICK: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conduct {
    Honest,
    /// Announces its pieces and takes requests, but sends no piece.
    Withholds,
    /// Withholds, and announces every piece to the source.
    FakesEchoes,
    /// Withholds, and claims the fastest line and an overload.
    FakesStanding,
}

pub(super) struct Member {
    pub(super) crowd: Crowd,
    pub(super) conduct: Conduct,
    /// Pieces per second that its uplink carries.
    pub(super) up: f64,
    /// The same for its downlink.
    pub(super) down: u32,
    /// When each piece arrived.
    pub(super) received: BTreeMap<u64, Time>,
    /// When each upload began.
    pub(super) uploads: Vec<Time>,
    /// Each [`Output::Shed`], with its time.
    pub(super) verdicts: Vec<(Time, bool)>,
    pub(super) partners_max: usize,
    /// Delay to the core of the network.
    delay: Duration,
    is_uploading: bool,
    /// Partners for which pieces may wait, in the order of their turns.
    waiting: VecDeque<NodeId>,
    downlink: AccessLine,
    timer: Option<Time>,
    /// All earlier pieces have arrived or expired.
    next: u64,
}

impl Member {
    /// Whether it reported at `time` that it was shed.
    pub(super) fn is_told_at(&self, time: Time) -> bool {
        let latest = self.verdicts.iter().rfind(|&&(at, _)| at <= time);
        latest.is_some_and(|&(_, is_shed)| is_shed)
    }
}

enum Event {
    Message { from: usize, bytes: Vec<u8> },
    PieceAtDownlink { from: usize, number: u64 },
    Piece { from: usize, number: u64 },
    Connected { peer: usize },
    UplinkFree,
    Timer,
    Tick,
}

pub(super) struct Net {
    pub(super) now: Time,
    pub(super) members: Vec<Member>,
    /// When each piece was published.
    pub(super) published: Vec<Time>,
    bulk: Bulk,
    rng: Rng,
    /// By time and order of scheduling, each with the member at which it occurs.
    events: BTreeMap<(Time, u64), (usize, Event)>,
    scheduled: u64,
}

pub(super) fn id(member: usize) -> NodeId {
    NodeId::from_index(member.try_into().unwrap())
}

impl Net {
    /// Creates `count` honest members, whose uplinks carry `up` pieces per second.
    pub(super) fn new(count: usize, bulk: Bulk, up: u32) -> Self {
        let (seed, now) = (Seed::new(test_seed(1)), Time::from_secs(1));
        let mut rng = seed.derive("net", 0).rng();
        let member = |index| Member {
            crowd: Crowd::new(
                now,
                id(index),
                bulk,
                seed.derive("crowd", index as u64).rng(),
            ),
            conduct: Conduct::Honest,
            up: up.into(),
            down: 1_000,
            received: BTreeMap::new(),
            uploads: Vec::new(),
            verdicts: Vec::new(),
            partners_max: 0,
            delay: Duration::from_millis(rng.random_range(5..25)),
            is_uploading: false,
            waiting: VecDeque::new(),
            downlink: AccessLine::new(LineShape::default().unbounded(), Seed::new(0)),
            timer: None,
            next: 0,
        };

        Self {
            now,
            members: (0..count).map(member).collect(),
            published: Vec::new(),
            bulk,
            rng,
            events: BTreeMap::new(),
            scheduled: 0,
        }
    }

    /// Opens the flow at all members, and lets them seek partners.
    pub(super) fn start(&mut self) {
        for index in 0..self.members.len() {
            let neighbours: Vec<_> = self.neighbours(index).map(id).collect();
            let member = &mut self.members[index];
            let rate = Duration::from_secs(PIECE_BYTES as u64)
                .mul_f64(member.up)
                .as_secs();
            member.crowd.set_rate(rate);
            member.crowd.open_flow(self.now, FLOW, id(SOURCE));
            member.crowd.set_neighbours(self.now, neighbours);
            member.crowd.set_seeking(self.now, true);

            self.schedule(self.now, index, Event::Tick);
            self.drain(index);
        }
    }

    /// Publishes the next `count` pieces.
    pub(super) fn publish(&mut self, count: usize) {
        for _ in 0..count {
            self.published.push(self.now);
            let piece = self.stored(self.published.len() as u64 - 1);
            self.members[SOURCE].crowd.publish(self.now, piece, 1);
        }
        self.drain(SOURCE);
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let until = self.now + time;
        while let Some(entry) = self.events.first_entry()
            && entry.key().0 <= until
        {
            let ((at, _), (member, event)) = entry.remove_entry();
            self.now = at;
            self.handle(member, event);
            self.drain(member);
        }
        self.now = until;
    }

    /// The parent and the children of `member`.
    pub(super) fn neighbours(&self, member: usize) -> impl Iterator<Item = usize> + use<> {
        let parent = member.checked_sub(1).map(|before| before / CHILDREN);
        let first = CHILDREN * member + 1;
        (first..self.members.len().min(first + CHILDREN)).chain(parent)
    }

    fn handle(&mut self, at: usize, event: Event) {
        let (now, member) = (self.now, &mut self.members[at]);
        match event {
            Event::Message { from, bytes } => {
                let message = Message::decode(&bytes).unwrap();
                let rtt = 2 * self.delay(from, at);
                let crowd = &mut self.members[at].crowd;
                crowd.set_rtt(id(from), rtt);
                crowd.on_message(now, id(from), false, message);
            }
            Event::PieceAtDownlink { from, number } => {
                let bytes_per_s = u64::from(member.down) * PIECE_BYTES as u64;
                member.downlink.shape.bytes_per_s = Some(bytes_per_s);
                let arrival = member.downlink.send(now, PIECE_BYTES).unwrap();
                self.schedule(arrival, at, Event::Piece { from, number });
            }
            Event::Piece { from, number } => self.on_piece(at, id(from), number),
            Event::Connected { peer } => member.crowd.on_connected(now, id(peer), false),
            Event::UplinkFree => member.is_uploading = false,
            Event::Timer if member.timer == Some(now) => {
                member.timer = None;
                member.crowd.handle_timeout(now);
                let next = member.crowd.poll_timeout();
                assert!(next.is_none_or(|next| next > now), "a timer spins");
            }
            Event::Timer => {}
            Event::Tick => {
                let partners = member.crowd.status().partners.len();
                member.partners_max = member.partners_max.max(partners);

                self.advance(at);
                self.schedule(now + TICK, at, Event::Tick);
            }
        }
    }

    fn on_piece(&mut self, at: usize, from: NodeId, number: u64) {
        let (now, piece, is_late) = (self.now, self.stored(number), self.has_expired(number));
        let member = &mut self.members[at];
        if !member.crowd.is_partner(from) {
            return;
        }

        if !member.crowd.lacks(piece.id) {
            member.crowd.on_duplicate(now, from, piece.id, piece.bytes);
        } else if is_late {
            member.crowd.on_useless(now, from, piece.id);
        } else {
            member.received.insert(number, now);
            member.crowd.on_piece(now, Some(from), piece);
            self.advance(at);
        }
    }

    /// Moves the wanted range of a member, and drops its expired pieces.
    fn advance(&mut self, at: usize) {
        let count = self.published.len() as u64;
        let expired = self.published.partition_point(|&at| self.is_past(at)) as u64;
        let member = &mut self.members[at];
        member.crowd.forget(FLOW, &(0..expired));
        if at == SOURCE {
            return;
        }

        while member.next < expired || member.received.contains_key(&member.next) {
            let is_missed = !member.received.contains_key(&member.next);
            member.crowd.on_missed(is_missed.into());
            member.next += 1;
        }

        let end = if self.bulk.is_file() { count } else { u64::MAX };
        member.crowd.want(self.now, FLOW, member.next..end);
    }

    /// One mutation, then drain.
    fn drain(&mut self, at: usize) {
        loop {
            self.upload(at);
            let Some(output) = self.members[at].crowd.poll_output() else {
                break;
            };
            self.on_output(at, output);
        }

        let member = &mut self.members[at];
        let due = member.crowd.poll_timeout().map(|due| due.max(self.now));
        if let Some(due) = due.filter(|&due| member.timer.is_none_or(|set| due < set)) {
            member.timer = Some(due);
            self.schedule(due, at, Event::Timer);
        }
    }

    fn on_output(&mut self, at: usize, output: Output) {
        match output {
            Output::Sample => {
                let sample = (0..self.members.len()).sample(&mut self.rng, SAMPLE);
                let candidates = sample.into_iter().map(|other| PartnerCandidate {
                    contact: Contact::bare(id(other)),
                    rtt: Some(2 * self.delay(at, other)),
                });
                let candidates = candidates.collect();
                self.members[at].crowd.on_candidates(self.now, candidates);
            }
            Output::Hold(contact) => {
                let peer = contact.id.index() as usize;
                let connected = self.now + 2 * self.delay(at, peer);
                self.schedule(connected, at, Event::Connected { peer });
            }
            Output::Message(peer) => {
                if let Some(message) = self.members[at].crowd.poll_message(self.now, peer) {
                    self.send(at, peer, message);
                }
            }
            Output::Farewell(peer) => self.send(at, peer, Message::FAREWELL),
            Output::Shed(is_shed) => self.members[at].verdicts.push((self.now, is_shed)),
            Output::Upload(peer) if !self.members[at].waiting.contains(&peer) => {
                self.members[at].waiting.push_back(peer);
            }
            Output::Release(_) | Output::Upload(_) => {}
        }
    }

    fn send(&mut self, from: usize, to: NodeId, mut message: Message) {
        let to = to.index() as usize;
        if self.members[from].conduct == Conduct::FakesEchoes && to == SOURCE {
            let notes = message.notes.iter_mut();
            for announcement in notes.filter_map(|note| note.announcement.as_mut()) {
                announcement.offers = PieceSet::of_run(0..1 << 40);
            }
        }

        if self.members[from].conduct == Conduct::FakesStanding {
            message.standing.grade = u8::MAX;
            message.standing.feeding = Feeding::Assisting;
        }

        let mut bytes = Vec::new();
        message.encode(&mut bytes);
        let arrival = self.now + self.delay(from, to);
        self.schedule(arrival, to, Event::Message { from, bytes });
    }

    /// Gives a free uplink the piece of the next partner in turn.
    fn upload(&mut self, from: usize) {
        let (now, member) = (self.now, &mut self.members[from]);
        if member.is_uploading {
            return;
        }

        let mut turns = std::iter::from_fn(|| member.waiting.pop_front());
        let next = turns.find_map(|peer| Some((peer, member.crowd.uploads(peer).next()?)));
        let Some((peer, piece)) = next else {
            return;
        };

        member.crowd.on_uploaded(peer, piece, Some(PIECE_BYTES));
        member.uploads.push(now);
        member.waiting.push_back(peer);
        member.is_uploading = true;

        let sent = now + Duration::from_secs(1).div_f64(member.up);
        if member.conduct == Conduct::Honest {
            let to = peer.index() as usize;
            let (arrival, number) = (sent + self.delay(from, to), piece.number);
            self.schedule(arrival, to, Event::PieceAtDownlink { from, number });
        }
        self.schedule(sent, from, Event::UplinkFree);
    }

    fn schedule(&mut self, time: Time, member: usize, event: Event) {
        self.scheduled += 1;
        self.events.insert((time, self.scheduled), (member, event));
    }

    fn delay(&self, from: usize, to: usize) -> Duration {
        self.members[from].delay + self.members[to].delay
    }

    fn stored(&self, number: u64) -> StoredPiece {
        StoredPiece {
            id: PieceId { flow: FLOW, number },
            bytes: PIECE_BYTES,
            published: self.published[usize::try_from(number).unwrap()],
        }
    }

    fn has_expired(&self, number: u64) -> bool {
        self.is_past(self.stored(number).published)
    }

    /// Whether a member gives up on a piece from this time, as the relay does.
    fn is_past(&self, published: Time) -> bool {
        let reserved = self.now + Duration::from_secs(1);
        matches!(self.bulk, Bulk::Stream { deadline } if published + deadline <= reserved)
    }
}
