//! The estimate and the pace, on a model of a modem's queue behind the buffers of the transports.

use std::{collections::VecDeque, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use opus_core::Time;
use opus_model::Class;
use opus_relay::{Command, Config, Forward, LineCommand, Uploaded};

use crate::net::{
    OVERLAY,
    commands::{edges, open, root},
    id,
};

const PEERS: usize = 5;
/// Payload and wire size of a packet.
const PACKET: usize = 1_400;
const PACKET_WIRE: f64 = 1_470.0;
const STEP: Duration = Duration::from_millis(1);

/// A source, its peers, and its line. The first peers are children, and the others are idle.
struct Bed {
    now: Time,
    source: Forward,
    peers: Vec<Peer>,
    line_mbit: f64,
    stream_mbit: f64,
    one_way: Duration,
    /// Whether the frames keep to the pace, as work for others does.
    is_lent: bool,
    /// Whether the transports take more than control frames.
    takes_frames: bool,
    /// Packets that the owner's own upload keeps in the queue, and those that it has sent.
    owner: (usize, u64),
    /// The modem's queue. The owner's packets have no peer.
    queue: VecDeque<(Option<usize>, Bytes)>,
    /// Unused bytes of the line, the pace and the stream.
    credits: [f64; 3],
    queue_ms: Vec<f64>,
    /// Bytes that the source has passed to the transports.
    sent: usize,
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
    fn new(line_mbit: f64, stream_mbit: f64, children: usize, round_trip_ms: u64) -> Self {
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
            line_mbit,
            stream_mbit: 0.0,
            one_way: Duration::from_millis(round_trip_ms / 2),
            is_lent: false,
            takes_frames: true,
            owner: (0, 0),
            queue: VecDeque::new(),
            credits: [0.0; 3],
            queue_ms: Vec::new(),
            sent: 0,
        };
        bed.run(1);
        bed.stream_mbit = stream_mbit;
        bed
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
        self.source.handle_timeout(self.now);
        self.publish();
        self.enqueue();
        self.transmit();
        self.answer();
        while self.source.poll_event().is_some() {}
    }

    fn publish(&mut self) {
        static PAYLOAD: [u8; 4_000] = [0; 4_000];
        self.credits[2] += bytes_per_step(self.stream_mbit);
        while self.credits[2] >= PAYLOAD.len() as f64 {
            self.credits[2] -= PAYLOAD.len() as f64;
            let frames = [Bytes::from_static(&PAYLOAD)];
            self.source
                .send(self.now, OVERLAY, 0, &frames, false, false)
                .unwrap();
        }
    }

    /// Moves frames to the transports, and packets from there to the modem while it has room.
    fn enqueue(&mut self) {
        let pace = self.source.pace().filter(|_| self.is_lent);
        let gain = pace.map_or(1e9, |pace| pace as f64 / 1e3);
        let gain = if self.takes_frames { gain } else { 0.0 };
        self.credits[1] = (self.credits[1] + gain).min(10.0 * gain);
        let first = usize::try_from(self.now.0 / 1_000).unwrap();
        let turns = || (first..first + PEERS).map(|turn| turn % PEERS);
        for index in turns() {
            let peer = &mut self.peers[index];
            let mut has_more = true;
            while has_more && (self.credits[1] > 0.0 || self.source.has_control(id(index))) {
                let mut out = BytesMut::new();
                has_more = self.source.poll_send(self.now, id(index), &mut out, 1);
                self.credits[1] -= out.len() as f64 * PACKET_WIRE / PACKET as f64;
                peer.transport.extend_from_slice(&out);
                self.sent += out.len();
            }
            peer.credit = peer.credit.min(PACKET_WIRE) + bytes_per_step(peer.mbit);
        }
        let owned = self.queue.iter().filter(|(to, _)| to.is_none()).count();
        self.queue
            .extend((owned..self.owner.0).map(|_| (None, Bytes::from_static(&[0; PACKET]))));
        let room = 100.0 * bytes_per_step(self.line_mbit) / PACKET_WIRE;
        let mut has_sent = true;
        while std::mem::take(&mut has_sent) {
            for index in turns() {
                let peer = &mut self.peers[index];
                let bytes = peer.transport.len().min(PACKET);
                let queued = self.queue.len();
                let has_room = (queued as f64) < room && queued < peer.packets_max;
                if bytes > 0 && peer.credit > 0.0 && has_room {
                    peer.credit -= bytes as f64;
                    self.queue
                        .push_back((Some(index), peer.transport.split_to(bytes).freeze()));
                    has_sent = true;
                }
            }
        }
    }

    fn transmit(&mut self) {
        let step = bytes_per_step(self.line_mbit);
        self.credits[0] = self.credits[0].min(0.0) + step;
        while self.credits[0] > 0.0
            && let Some((to, packet)) = self.queue.pop_front()
        {
            self.credits[0] -= packet.len() as f64 * PACKET_WIRE / PACKET as f64;
            match to {
                Some(to) => self.peers[to]
                    .on_the_way
                    .push_back((self.now + self.one_way, packet)),
                None => self.owner.1 += 1,
            }
        }
        self.queue_ms
            .push(self.queue.len() as f64 * PACKET_WIRE / step);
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
            line.bytes_per_s as f64 / 125e3 / self.line_mbit,
            line.is_measured,
        )
    }

    #[track_caller]
    fn assert_measured(&self) {
        let (fraction, is_measured) = self.estimate();
        let case = (self.line_mbit, self.one_way, self.is_lent);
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
    for (line_mbit, round_trip_ms) in [(1.0, 200), (8.0, 2), (20.0, 200), (200.0, 40)] {
        for (children, is_lent) in [(1, false), (3, true)] {
            let stream_mbit = 1.5 * line_mbit / children as f64;
            let mut bed = Bed::new(line_mbit, stream_mbit, children, round_trip_ms);
            bed.is_lent = is_lent;
            bed.run(10);
            bed.assert_measured();
        }
    }
}

#[test]
fn late_reports_do_not_inflate_the_estimate() {
    let mut bed = Bed::new(3.0, 1.6, 4, 2);
    bed.run(10);
    for one_way_ms in [1, 150].repeat(10) {
        bed.one_way = Duration::from_millis(one_way_ms);
        bed.run(1);
        bed.assert_measured();
    }
}

#[test]
fn line_with_room_gives_a_lower_bound_and_no_pace() {
    let mut bed = Bed::new(20.0, 3.0, 2, 40);
    bed.run(10);
    let (fraction, is_measured) = bed.estimate();
    assert!(
        !is_measured && (0.3..0.36).contains(&fraction),
        "{fraction}"
    );
    assert_eq!(bed.source.pace(), None);
}

#[test]
fn slow_peer_says_nothing_about_the_line() {
    for children in [1, 3] {
        let mut bed = Bed::new(20.0, 3.0, children, 40);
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
    let mut bed = Bed::new(20.0, 0.0, 1, 20);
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
    for (line_mbit, round_trip_ms) in [(2.0, 40), (8.0, 100), (200.0, 20)] {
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
        let mut bed = Bed::new(1.0, stream_mbit, 1, 2);
        bed.is_lent = true;
        bed.source.command(bed.now, Command::Line(LineCommand::Try));

        let mut waiting_max = 0;
        for _ in 0..8_000 {
            bed.step();
            waiting_max = waiting_max.max(bed.peers[0].transport.len());
        }

        let wait_ms = waiting_max as f64 / bytes_per_step(bed.line_mbit);
        assert!(wait_ms < 400.0, "{stream_mbit}: {wait_ms} ms");
        bed.assert_measured();
    }
}

#[test]
fn trial_measures_a_slow_line_on_which_only_two_packets_queue() {
    let mut bed = Bed::new(1.0, 0.0, 1, 2);
    bed.is_lent = true;
    bed.peers[0].packets_max = 2;
    bed.source.command(bed.now, Command::Line(LineCommand::Try));
    bed.run(5);

    bed.assert_measured();
}

#[test]
fn trial_with_a_slow_neighbour_says_nothing_about_the_line() {
    let mut bed = Bed::new(20.0, 0.0, 1, 20);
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
    let mut bed = Bed::new(2.0, 0.2, 1, 20);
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
fn doubt_of_two_children_counts_only_after_a_backlog() {
    for (line_mbit, is_measured) in [(100.0, false), (1.0, true)] {
        let mut bed = Bed::new(100.0, 2.0, 2, 20);
        bed.run(3);
        bed.line_mbit = line_mbit;
        bed.run(1);
        let doubt = LineCommand::Doubt { is_shared: true };
        bed.source.command(bed.now, Command::Line(doubt));

        assert_eq!(bed.estimate().1, is_measured, "{line_mbit}");
        assert_eq!(bed.source.line_backlog_at().is_some(), is_measured);
    }
}

#[test]
fn doubt_of_one_child_counts_only_on_a_full_line() {
    for (line_mbit, child_mbit, counts) in [(100.0, 1.0, false), (1.0, 100.0, true)] {
        let mut bed = Bed::new(100.0, 2.0, 1, 20);
        bed.run(3);
        (bed.line_mbit, bed.peers[0].mbit) = (line_mbit, child_mbit);
        bed.run(4);

        let before = bed.source.line();
        let doubt = LineCommand::Doubt { is_shared: false };
        bed.source.command(bed.now, Command::Line(doubt));
        assert_eq!(bed.source.line() != before, counts, "{before:?}");
        assert_eq!(bed.estimate().1, counts);
    }
}

#[test]
fn trial_of_a_measured_gigabit_line_sends_bounded_padding() {
    let bed = after_trial(Bed::new(1_000.0, 0.0, 1, 20), 125_000_000);
    assert!((30 << 20..34 << 20).contains(&bed.sent), "{}", bed.sent);

    // The early end must not lower the estimate.
    bed.assert_measured();
}

#[test]
fn three_bounded_trials_find_that_a_fast_line_has_doubled() {
    let mut bed = after_trial(Bed::new(200.0, 0.0, 1, 20), 12_500_000);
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
    let mut bed = Bed::new(20.0, 15.0, 2, 40);
    bed.run(5);
    bed.peers.iter_mut().for_each(|peer| peer.mbit = 2.0);
    bed.run(15);
    bed.assert_measured();
}

#[test]
fn work_for_others_keeps_the_queue_short_and_yields() {
    let mut bed = Bed::new(20.0, 15.0, 2, 20);
    bed.is_lent = true;
    bed.run(5);
    bed.run(5);
    assert!(bed.median_queue_ms() < 10.0, "{}", bed.median_queue_ms());
    bed.owner.0 = 12;
    bed.run(5);
    bed.run(5);
    let share = bed.owner.1 as f64 * PACKET_WIRE / (5_000.0 * bytes_per_step(20.0));
    assert!(share >= 0.7, "{share}");
    bed.owner.0 = 0;
    bed.run(10);
    bed.assert_measured();
}

#[test]
#[ignore = "slow"]
fn estimate_follows_a_line_that_shrinks_and_recovers() {
    for is_lent in [false, true] {
        let mut bed = Bed::new(20.0, 15.0, 2, 40);
        bed.is_lent = is_lent;
        for line_mbit in [20.0, 2.0, 20.0, 12.0] {
            bed.line_mbit = line_mbit;
            bed.run(10);
            bed.assert_measured();
        }
        assert!(is_lent || bed.source.is_line_full(bed.now));
    }
}

#[test]
fn trial_finds_a_recovered_line_and_an_idle_node_sends_nothing() {
    let mut bed = Bed::new(2.0, 2.0, 2, 20);
    bed.is_lent = true;
    bed.run(6);
    bed.stream_mbit = 0.0;
    bed.run(6);
    bed.line_mbit = 8.0;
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
