//! The estimate and the pace, on a model of a modem's queue behind the buffers of the transports.

use std::{collections::VecDeque, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use opus_core::{Seed, Time};
use opus_model::Class;
use opus_net::{AccessLine, LineShape};
use opus_relay::{Command, Config, Forward, LineCommand, Uploaded};

use crate::net::{
    OVERLAY,
    commands::{edges, open, root},
    id,
};

const PEERS: usize = 5;
/// Payload and wire size of a packet.
const PACKET: usize = 1_400;
const PACKET_WIRE: usize = 1_470;
const STEP: Duration = Duration::from_millis(1);
/// The transports add no packet to a longer queue of the modem.
const QUEUE_MAX: Duration = Duration::from_millis(100);

/// A source, its peers, and its line. The first peers are children, and the others are idle.
struct Bed {
    now: Time,
    source: Forward,
    peers: Vec<Peer>,
    modem: Modem,
    stream_mbit: f64,
    one_way: Duration,
    /// Whether the frames keep to the pace, as work for others does.
    is_lent: bool,
    /// Whether the transports take more than control frames.
    takes_frames: bool,
    /// Packets that the owner's own upload keeps in the queue, and those that it has sent.
    owner: (usize, u64),
    /// Unused bytes of the pace and the stream.
    pace_credit: f64,
    stream_credit: f64,
    queue_ms: Vec<f64>,
    /// Bytes that the source has passed to the transports.
    sent: usize,
    /// On a busy processor, the interval between two turns of the source. Its transports send in
    /// the turn after the write.
    turns: Option<Duration>,
}

struct Peer {
    forward: Forward,
    /// Bytes in the sender's transport, the fastest that it sends them, and its unused bytes.
    transport: BytesMut,
    mbit: f64,
    credit: f64,
    /// The transport adds no packet to a longer queue of the modem.
    packets_max: usize,
    on_the_way: VecDeque<(Time, Bytes)>,
    arrived: BytesMut,
    answers: VecDeque<(Time, BytesMut)>,
}

/// The source's line, and the packets that wait for it.
struct Modem {
    line: AccessLine,
    waiting: VecDeque<Packet>,
}

struct Packet {
    /// The owner's packets have no peer.
    to: Option<usize>,
    bytes: Bytes,
    /// The start of its transmission.
    starts: Time,
}

impl Modem {
    fn new(mbit: u32) -> Self {
        let shape = LineShape::kbit_per_s(1_000 * u64::from(mbit)).unbounded();
        Self {
            line: AccessLine::new(shape, Seed::new(0)),
            waiting: VecDeque::new(),
        }
    }

    fn push(&mut self, now: Time, to: Option<usize>, bytes: Bytes) {
        let starts = now + self.line.queue(now);
        let wire_bytes = (bytes.len() * PACKET_WIRE).div_ceil(PACKET);
        self.line.send(now, wire_bytes).expect("unbounded");
        self.waiting.push_back(Packet { to, bytes, starts });
    }

    fn bytes_per_s(&self) -> f64 {
        self.line.shape.bytes_per_s.expect("has a rate") as f64
    }
}

fn bytes_per_step(mbit: f64) -> f64 {
    mbit * 125.0
}

fn next_frame(bytes: &mut BytesMut) -> Option<Bytes> {
    let length = u32::from_le_bytes(*bytes.first_chunk()?) as usize;
    (bytes.len() >= 4 + length).then(|| {
        bytes.advance(4);
        bytes.split_to(length).freeze()
    })
}

impl Bed {
    fn new(line_mbit: u32, stream_mbit: f64, children: usize, round_trip_ms: u64) -> Self {
        let (now, me) = (Time::from_secs(1), id(PEERS));
        let mut source = Forward::new(Config::default(), me);
        let peer = |index| {
            let mut forward = Forward::new(Config::default(), id(index));
            forward.link_up(now, me);
            source.link_up_remote(now, id(index));
            Peer {
                forward,
                transport: BytesMut::new(),
                mbit: f64::INFINITY,
                credit: 0.0,
                packets_max: usize::MAX,
                on_the_way: VecDeque::new(),
                arrived: BytesMut::new(),
                answers: VecDeque::new(),
            }
        };
        let peers = (0..PEERS).map(peer).collect();
        let (overlay, deadline) = (OVERLAY, Duration::from_secs(2));
        for command in [
            open(Class::Timed { deadline }, [1; 32]),
            root(PEERS),
            edges(None, (0..children).map(id).collect()),
            Command::Source {
                overlay,
                seq_first: 1,
            },
        ] {
            source.command(now, command);
        }
        let mut bed = Self {
            now,
            source,
            peers,
            modem: Modem::new(line_mbit),
            stream_mbit: 0.0,
            one_way: Duration::from_millis(round_trip_ms / 2),
            is_lent: false,
            takes_frames: true,
            owner: (0, 0),
            pace_credit: 0.0,
            stream_credit: 0.0,
            queue_ms: Vec::new(),
            sent: 0,
            turns: None,
        };
        bed.run(1);
        bed.stream_mbit = stream_mbit;
        bed
    }

    /// Changes the rate, also for the waiting packets: a line that shrinks has a longer queue.
    fn set_line(&mut self, mbit: u32) {
        let before = std::mem::replace(&mut self.modem, Modem::new(mbit));
        for packet in before.waiting {
            self.modem.push(self.now + STEP, packet.to, packet.bytes);
        }
    }

    fn run(&mut self, seconds: u32) {
        self.queue_ms.clear();
        self.owner.1 = 0;
        for _ in 0..seconds * 1_000 {
            self.step();
        }
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        let has_turn = self
            .turns
            .is_none_or(|turns| u128::from(self.now.as_micros()).is_multiple_of(turns.as_micros()));
        if has_turn {
            self.source.handle_timeout(self.now);
        }
        self.publish();
        if has_turn && self.turns.is_some() {
            self.fill_modem();
            self.write();
        } else if has_turn {
            self.write();
            self.fill_modem();
        }
        self.transmit();
        self.answer();
        while self.source.poll_event().is_some() {}
    }

    fn publish(&mut self) {
        static PAYLOAD: [u8; 4_000] = [0; 4_000];
        self.stream_credit += bytes_per_step(self.stream_mbit);
        while self.stream_credit >= PAYLOAD.len() as f64 {
            self.stream_credit -= PAYLOAD.len() as f64;
            let frames = [Bytes::from_static(&PAYLOAD)];
            self.source
                .send(self.now, OVERLAY, 0, &frames, false, false)
                .unwrap();
        }
    }

    /// All peers, beginning with another one in each step.
    fn rotation(&self) -> impl Iterator<Item = usize> + use<> {
        let first = usize::try_from(self.now.0 / 1_000).unwrap();
        (first..first + PEERS).map(|turn| turn % PEERS)
    }

    /// Moves frames to the transports.
    fn write(&mut self) {
        let pace = self.source.pace().filter(|_| self.is_lent);
        let seconds = self.turns.unwrap_or(STEP).as_secs_f64();
        let gain = pace.map_or(1e9, |pace| pace as f64 * seconds);
        let gain = if self.takes_frames { gain } else { 0.0 };
        self.pace_credit = (self.pace_credit + gain).min(10.0 * gain);
        for index in self.rotation() {
            let peer = &mut self.peers[index];
            let mut has_more = true;
            while has_more && (self.pace_credit > 0.0 || self.source.has_control(id(index))) {
                let mut out = BytesMut::new();
                has_more = self.source.poll_send(self.now, id(index), &mut out, 1);
                self.pace_credit -= (out.len() * PACKET_WIRE) as f64 / PACKET as f64;
                peer.transport.extend_from_slice(&out);
                self.sent += out.len();
            }
            peer.credit = peer.credit.min(PACKET_WIRE as f64) + bytes_per_step(peer.mbit);
        }
    }

    /// Moves packets from the transports to the modem while it has room.
    fn fill_modem(&mut self) {
        let waiting = self.modem.waiting.iter();
        let owned = waiting.filter(|packet| packet.to.is_none()).count();
        for _ in owned..self.owner.0 {
            self.modem
                .push(self.now, None, Bytes::from_static(&[0; PACKET]));
        }

        let mut has_sent = true;
        while std::mem::take(&mut has_sent) {
            for index in self.rotation() {
                let peer = &mut self.peers[index];
                let bytes = peer.transport.len().min(PACKET);
                let has_room = self.modem.line.queue(self.now) < QUEUE_MAX
                    && self.modem.waiting.len() < peer.packets_max;
                if bytes > 0 && peer.credit > 0.0 && has_room {
                    peer.credit -= bytes as f64;
                    let packet = peer.transport.split_to(bytes).freeze();
                    self.modem.push(self.now, Some(index), packet);
                    has_sent = true;
                }
            }
        }
    }

    fn transmit(&mut self) {
        let is_due = |packet: &mut Packet| packet.starts < self.now + STEP;
        while let Some(Packet { to, bytes, .. }) = self.modem.waiting.pop_front_if(is_due) {
            match to {
                Some(to) => self.peers[to]
                    .on_the_way
                    .push_back((self.now + self.one_way, bytes)),
                None => self.owner.1 += 1,
            }
        }

        let queue = self.modem.line.queue(self.now);
        self.queue_ms.push(queue.as_secs_f64() * 1e3);
    }

    fn answer(&mut self) {
        let now = self.now;
        for (index, peer) in self.peers.iter_mut().enumerate() {
            while let Some((_, packet)) = peer.on_the_way.pop_front_if(|(at, _)| *at <= now) {
                peer.arrived.extend_from_slice(&packet);
            }
            while let Some(frame) = next_frame(&mut peer.arrived) {
                peer.forward.on_frame(now, id(PEERS), frame);
            }
            let mut out = BytesMut::new();
            peer.forward.poll_send(now, id(PEERS), &mut out, usize::MAX);
            peer.answers.push_back((now + self.one_way, out));
            while let Some((_, mut out)) = peer.answers.pop_front_if(|(at, _)| *at <= now) {
                while let Some(frame) = next_frame(&mut out) {
                    self.source.on_frame(now, id(index), frame);
                }
            }
        }
    }

    /// The estimate as a fraction of the line's rate, and whether it is measured.
    fn estimate(&self) -> (f64, bool) {
        let line = self.source.line().unwrap();
        (
            line.bytes_per_s as f64 / self.modem.bytes_per_s(),
            line.is_measured,
        )
    }

    #[track_caller]
    fn assert_measured(&self) {
        let (fraction, is_measured) = self.estimate();
        let case = (self.modem.bytes_per_s(), self.one_way, self.is_lent);
        assert!(
            is_measured && (0.8..=1.2).contains(&fraction),
            "{case:?}: {fraction}, {is_measured}"
        );
    }

    fn median_queue_ms(&mut self) -> f64 {
        self.queue_ms.sort_by(f64::total_cmp);
        self.queue_ms[self.queue_ms.len() / 2]
    }
}

#[test]
#[ignore = "slow"]
fn full_line_is_measured_within_10_s() {
    for (line_mbit, round_trip_ms) in [(1, 200), (8, 2), (20, 200), (200, 40)] {
        for (children, is_lent) in [(1, false), (3, true)] {
            let stream_mbit = 1.5 * f64::from(line_mbit) / children as f64;
            let mut bed = Bed::new(line_mbit, stream_mbit, children, round_trip_ms);
            bed.is_lent = is_lent;
            bed.run(10);
            bed.assert_measured();
        }
    }
}

#[test]
fn late_reports_do_not_inflate_the_estimate() {
    let mut bed = Bed::new(3, 1.6, 4, 2);
    bed.run(10);
    for one_way_ms in [1, 150].repeat(10) {
        bed.one_way = Duration::from_millis(one_way_ms);
        bed.run(1);
        bed.assert_measured();
    }
}

#[test]
fn line_with_room_gives_a_lower_bound_and_no_pace() {
    let mut bed = Bed::new(20, 3.0, 2, 40);
    bed.run(10);
    let (fraction, is_measured) = bed.estimate();
    assert!(
        !is_measured && (0.3..0.36).contains(&fraction),
        "{fraction}"
    );
    assert_eq!(bed.source.pace(), None);
}

#[test]
fn busy_processor_is_no_queue_but_hides_no_long_one() {
    for (line_mbit, is_full) in [(50, false), (4, true)] {
        let mut bed = Bed::new(line_mbit, 3.0, 2, 40);
        bed.is_lent = true;
        bed.turns = Some(Duration::from_millis(23));
        bed.run(10);

        assert_eq!(bed.estimate().1, is_full, "{line_mbit} Mbit/s");
        assert_eq!(bed.source.pace().is_some(), is_full, "{line_mbit} Mbit/s");
    }
}

#[test]
fn slow_peer_says_nothing_about_the_line() {
    for children in [1, 3] {
        let mut bed = Bed::new(20, 3.0, children, 40);
        bed.peers[0].mbit = 1.0;
        bed.run(10);
        assert!(!bed.estimate().1, "{children} children");
        assert!(
            bed.peers[0].transport.len() < 200_000,
            "the window bounds its backlog"
        );
    }
}

#[test]
fn queue_of_the_owner_does_not_measure_steady_traffic_without_reports() {
    let mut bed = Bed::new(20, 0.0, 1, 20);
    for second in 1..=15 {
        bed.owner.0 = if second > 6 { 60 } else { 0 };
        let uploaded = Uploaded {
            bytes: second * 250_000,
            limit_waits: 0,
        };
        bed.source.count_upload(bed.now, uploaded);
        bed.run(1);
    }
    assert!(bed.source.pace().is_some(), "the queue is noticed");
    assert!(!bed.estimate().1, "{:?}", bed.estimate());
}

#[test]
fn first_trial_measures_a_slow_line_and_ends_early_on_a_fast_one() {
    for (line_mbit, round_trip_ms) in [(2, 40), (8, 100), (200, 20)] {
        let mut bed = Bed::new(line_mbit, 0.0, 1, round_trip_ms);
        bed.is_lent = true;
        bed.source.command(bed.now, Command::Line(LineCommand::Try));
        bed.run(5);
        let (fraction, _) = bed.estimate();
        assert!((0.7..=1.2).contains(&fraction), "{line_mbit}: {fraction}");
        assert!(bed.sent < 16 << 20, "{line_mbit}: {}", bed.sent);
    }
}

#[test]
fn padding_delays_reports_to_the_neighbour_only_briefly() {
    // Two small frames a second share the link in the second case.
    for stream_mbit in [0.0, 0.064] {
        let mut bed = Bed::new(1, stream_mbit, 1, 2);
        bed.is_lent = true;
        bed.source.command(bed.now, Command::Line(LineCommand::Try));

        let mut waiting_max = 0;
        for _ in 0..8_000 {
            bed.step();
            waiting_max = waiting_max.max(bed.peers[0].transport.len());
        }

        let wait_ms = 1e3 * waiting_max as f64 / bed.modem.bytes_per_s();
        assert!(wait_ms < 400.0, "{stream_mbit}: {wait_ms} ms");
        bed.assert_measured();
    }
}

#[test]
fn trial_measures_a_slow_line_on_which_only_two_packets_queue() {
    let mut bed = Bed::new(1, 0.0, 1, 2);
    bed.is_lent = true;
    bed.peers[0].packets_max = 2;
    bed.source.command(bed.now, Command::Line(LineCommand::Try));
    bed.run(5);

    bed.assert_measured();
}

#[test]
fn trial_with_a_slow_neighbour_says_nothing_about_the_line() {
    let mut bed = Bed::new(20, 0.0, 1, 20);
    bed.is_lent = true;
    bed.peers[0].mbit = 1.0;

    // All witnesses are 7 ms late, as they may be over Wi-Fi.
    bed.owner.0 = 12;
    bed.source.command(bed.now, Command::Line(LineCommand::Try));
    bed.run(15);

    assert!(!bed.estimate().1, "{:?}", bed.estimate());
}

#[test]
fn trial_that_waits_for_frames_still_measures_the_line() {
    let mut bed = Bed::new(2, 0.2, 1, 20);
    bed.is_lent = true;
    bed.run(1);
    bed.takes_frames = false;
    bed.run(1);

    bed.stream_mbit = 0.0;
    bed.source.command(bed.now, Command::Line(LineCommand::Try));
    bed.run(5);
    bed.takes_frames = true;
    bed.run(5);

    bed.assert_measured();
}

#[test]
fn line_that_shrinks_is_measured_but_a_slow_child_is_not() {
    for (line_mbit, child_mbit, counts) in [(100, 1.0, false), (1, 100.0, true)] {
        for children in [1, 2] {
            let mut bed = Bed::new(100, 2.0, children, 20);
            bed.run(3);
            bed.set_line(line_mbit);
            bed.peers[0].mbit = child_mbit;
            bed.run(4);

            assert_eq!(bed.estimate().1, counts, "{children}: {:?}", bed.estimate());
        }
    }
}

#[test]
fn trial_of_a_measured_gigabit_line_sends_bounded_padding() {
    let bed = after_trial(Bed::new(1_000, 0.0, 1, 20), 125_000_000);
    assert!((30 << 20..34 << 20).contains(&bed.sent), "{}", bed.sent);

    // The early end must not lower the estimate.
    bed.assert_measured();
}

#[test]
fn three_bounded_trials_find_that_a_fast_line_has_doubled() {
    let mut bed = after_trial(Bed::new(200, 0.0, 1, 20), 12_500_000);
    for _ in 0..2 {
        bed.run(10);
        bed.source.command(bed.now, Command::Line(LineCommand::Try));
        bed.run(5);
    }

    bed.assert_measured();
}

/// Runs a trial on a line that was once measured at `bytes_per_s`.
fn after_trial(mut bed: Bed, bytes_per_s: u64) -> Bed {
    let earlier = opus_relay::LineEstimate::stored(bytes_per_s, true, Duration::ZERO);
    for command in [LineCommand::Restore(earlier), LineCommand::Try] {
        bed.source.command(bed.now, Command::Line(command));
    }

    bed.is_lent = true;
    bed.run(5);
    bed
}

#[test]
fn transports_that_loss_slows_down_keep_the_estimate() {
    let mut bed = Bed::new(20, 15.0, 2, 40);
    bed.run(5);
    bed.peers.iter_mut().for_each(|peer| peer.mbit = 2.0);
    bed.run(15);
    bed.assert_measured();
}

#[test]
fn work_for_others_keeps_the_queue_short_and_yields() {
    let mut bed = Bed::new(20, 15.0, 2, 20);
    bed.is_lent = true;
    bed.run(5);
    bed.run(5);
    assert!(bed.median_queue_ms() < 10.0, "{}", bed.median_queue_ms());
    bed.owner.0 = 12;
    bed.run(5);
    bed.run(5);
    let share = bed.owner.1 as f64 * PACKET_WIRE as f64 / (5_000.0 * bytes_per_step(20.0));
    assert!(share >= 0.7, "{share}");
    bed.owner.0 = 0;
    bed.run(10);
    bed.assert_measured();
}

#[test]
#[ignore = "slow"]
fn estimate_follows_a_line_that_shrinks_and_recovers() {
    for is_lent in [false, true] {
        let mut bed = Bed::new(20, 15.0, 2, 40);
        bed.is_lent = is_lent;
        for line_mbit in [20, 2, 20, 12] {
            bed.set_line(line_mbit);
            bed.run(10);
            bed.assert_measured();
        }
        assert!(is_lent || bed.source.is_line_full(bed.now));
    }
}

#[test]
fn trial_finds_a_recovered_line_and_an_idle_node_sends_nothing() {
    let mut bed = Bed::new(2, 2.0, 2, 20);
    bed.is_lent = true;
    bed.run(6);
    bed.stream_mbit = 0.0;
    bed.run(6);
    bed.set_line(8);
    bed.run(5);
    assert!(
        bed.source
            .poll_timeout()
            .is_none_or(|due| due.reason != "line queries")
    );
    assert!(bed.estimate().0 < 0.3);
    bed.source.command(bed.now, Command::Line(LineCommand::Try));
    bed.run(5);
    assert!(bed.estimate().0 > 0.7, "{:?}", bed.estimate());
}
