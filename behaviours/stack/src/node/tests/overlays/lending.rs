//! Owners' limits and policies: trees and plans respect them, and sinks still get their frames.

use std::{cell::RefCell, rc::Rc};

use opus_core::testing::LinkFault;
use opus_site::{Carry, Lending, Participation, Restraint, Traffic};

use super::*;

/// Payload of a frame, and frames per second.
const PAYLOAD: usize = 1_000;
const FRAMES_PER_S: u64 = 50;
/// Approximate rate of the stream on the wire, in bytes per second.
const RATE: u64 = 60_000;

/// A world whose nodes report their owners' settings once a second, as the node's driver does.
struct LimitedWorld {
    world: World,
    lendings: BTreeMap<u32, Lending>,
    /// Bytes of frames that each node sent in the current second, and in the last one.
    sending: Rc<RefCell<BTreeMap<NodeId, u64>>>,
    sent: BTreeMap<NodeId, u64>,
    frames: usize,
}

fn limit(bytes_per_s: u64) -> Lending {
    Lending {
        up_limit: Some(bytes_per_s),
        ..Lending::default()
    }
}

fn policy(carry: Carry) -> Lending {
    Lending {
        carry,
        ..Lending::default()
    }
}

impl LimitedWorld {
    /// Nodes with these settings; nothing is deployed yet.
    fn new(nodes: u32, seed: u64, lending: impl Fn(u32) -> Lending) -> Self {
        let mut world = World::new(nodes, seed);
        (world.reliability, world.deadline_ms) = (0.99, 500);
        let sending = Rc::new(RefCell::new(BTreeMap::new()));
        let counter = Rc::clone(&sending);
        world.net.set_fault(move |_, from, _, message| {
            if let TestMessage::Frames(bytes) = message {
                *counter.borrow_mut().entry(from).or_default() += bytes.len() as u64;
            }
            LinkFault::Deliver
        });
        let mut limited = Self {
            world,
            lendings: (0..nodes).map(|at| (at, lending(at))).collect(),
            sending,
            sent: BTreeMap::new(),
            frames: 0,
        };
        limited.report();
        limited
    }

    /// Starts the source and the sinks, and returns as soon as the root lists all as joined.
    fn join(&mut self, sinks: impl IntoIterator<Item = u32>, apart: Duration) {
        self.world.start_source();
        self.idle(2);
        let mut count = 0;
        for at in sinks {
            self.world.attach(at, Role::Sink);
            self.world.net.run_for(apart);
            count += 1;
        }
        for step in 1..=3_000 {
            if self.world.joined().len() == count {
                return;
            }
            self.world.net.run_for(Duration::from_millis(10));
            if step % 100 == 0 {
                self.report();
            }
        }
        panic!("{} of {count} joined", self.world.joined().len());
    }

    fn report(&mut self) {
        self.sent = self.sending.take();
        for (at, mut lending) in self.lendings.clone() {
            lending.up_used += self.sent_by(at);
            let traffic = Traffic::of(self.world.peer(at).relay());
            let lending = Box::new(lending);
            self.world.site(at, Command::Lend { lending, traffic });
        }
    }

    fn idle(&mut self, secs: u64) {
        for _ in 0..secs {
            self.world.run(1);
            self.report();
        }
    }

    /// Sends the stream. Returns each node's peak of bytes sent per second.
    fn stream(&mut self, secs: u64) -> BTreeMap<u32, u64> {
        let mut peak = BTreeMap::new();
        for _ in 0..secs {
            for _ in 0..FRAMES_PER_S {
                let publish = TestCommand::Publish(
                    self.world.overlay,
                    vec![Bytes::from_static(&[7; PAYLOAD])],
                );
                self.world.net.command(node(0), publish);
                self.frames += 1;
                let pause = Duration::from_millis(1_000 / FRAMES_PER_S);
                self.world.net.run_for(pause);
            }
            self.report();
            for &at in self.lendings.keys() {
                let peak = peak.entry(at).or_default();
                *peak = self.sent_by(at).max(*peak);
            }
        }
        peak
    }

    fn sent_by(&self, at: u32) -> u64 {
        self.sent.get(&node(at)).copied().unwrap_or(0)
    }

    fn site(&self, at: u32) -> &Site {
        self.world.peer(at).site()
    }

    fn children(&self, at: u32) -> usize {
        let edges = self.site(at).edges(self.world.overlay);
        edges.map_or(0, |(_, children)| children.len())
    }

    fn parents(&self) -> Vec<Option<NodeId>> {
        let parent = |at| self.site(at).edges(self.world.overlay)?.0;
        (0..self.world.nodes).map(parent).collect()
    }

    fn assert_all_delivered(&mut self, sinks: usize) {
        self.idle(1);
        let delivered = self.world.delivered();
        let counts: Vec<usize> = delivered.values().map(Vec::len).collect();
        assert_eq!(counts, vec![self.frames; sinks]);
        assert_eq!(self.world.net.penalties, []);
    }
}

#[test]
#[ignore = "slow"]
fn weak_relays_feed_no_child_from_the_first_frame() {
    for (seed, apart_ms, source) in [
        (1, 0, None),
        (2, 0, Some(4)),
        (3, 200, None),
        (4, 200, Some(4)),
    ] {
        let mut limited = LimitedWorld::new(21, seed, |at| match at {
            0 => source.map_or_else(Lending::default, |times| limit(times * RATE)),
            1..=16 => limit(RATE / 10),
            _ => limit(8 * RATE),
        });
        limited.join(1..21, Duration::from_millis(apart_ms));
        // A parent switch takes a few round trips, and the last member has only just joined.
        let first = limited.stream(1);
        let later = limited.stream(12);
        for (at, lending) in &limited.lendings {
            let limit = lending.up_limit.unwrap_or(u64::MAX / 2);
            assert!(first[at] <= limit + RATE / 4, "seed {seed}: {first:?}");
            assert!(later[at] <= limit, "seed {seed}: {later:?}");
        }
        limited.assert_all_delivered(20);
    }
}

/// A new member overstates its capacity, so a weak one can take the root's extra slot.
#[test]
#[ignore = "slow"]
fn strong_members_displace_weak_ones_at_a_full_root() {
    for seed in 1..=6 {
        let mut limited = LimitedWorld::new(21, seed, |at| match at {
            0 => limit(7 * RATE),
            1..=16 => limit(RATE / 10),
            _ => Lending::default(),
        });
        limited.world.start_source();
        limited.idle(2);
        for at in 1..21 {
            limited.world.attach(at, Role::Sink);
            limited.world.net.run_for(Duration::from_millis(100));
            assert!(limited.children(0) <= 13, "12 slots and an extra one");
            if at % 10 == 0 {
                limited.report();
            }
        }
        limited.idle(5);
        let parents = limited.parents();
        assert_eq!(parents.iter().flatten().count(), 20, "seed {seed}");
        let peaks = limited.stream(3);
        assert!(peaks[&0] <= 7 * RATE, "seed {seed}: {parents:?}");
        assert!((1..=16).all(|at| peaks[&at] <= RATE / 10), "{peaks:?}");
        limited.assert_all_delivered(20);
    }
}

#[test]
#[ignore = "slow"]
fn source_sends_one_copy_and_relays_keep_to_their_limits() {
    let mut limited = LimitedWorld::new(21, 9, |at| match at {
        0 => Lending::default(),
        1..=3 => policy(Carry::Nothing),
        4..=10 => limit(2 * RATE),
        _ => limit(11 * RATE),
    });
    limited.world.deploy(one_copy);
    limited.join(1..21, Duration::from_millis(200));
    limited.idle(10);
    let first = limited.stream(25);
    let later = limited.stream(5);
    assert!(first[&0] <= RATE, "{first:?}");
    for at in 1..21 {
        // A leaf sends only keepalives.
        let most = match at {
            1..=3 => RATE / 10,
            4..=10 => 2 * RATE * 8 / 10,
            _ => 11 * RATE * 8 / 10,
        };
        assert!(later[&at] <= most, "{later:?}");
    }
    limited.assert_all_delivered(20);
}

#[test]
#[ignore = "slow"]
fn children_miss_no_frame_when_limits_are_lowered() {
    let mut limited = LimitedWorld::new(21, 5, |_| Lending::default());
    limited.join(1..21, Duration::ZERO);
    limited.stream(8);
    limited.lendings.insert(0, limit(3 * RATE));
    for at in 1..=16 {
        limited.lendings.insert(at, limit(RATE / 10));
    }
    limited.stream(4);
    assert_eq!(limited.children(0), 1);
    assert!((1..=16).all(|at| limited.children(at) == 0));
    limited.assert_all_delivered(20);
}

#[test]
#[ignore = "slow"]
fn default_limit_leaves_a_light_stream_alone() {
    let tree = |lending: Lending| {
        let mut limited = LimitedWorld::new(16, 6, |_| lending.clone());
        limited.join(1..16, Duration::from_millis(100));
        limited.stream(8);
        limited.parents()
    };
    let home = Lending {
        up_is_default: true,
        ..limit(1_250_000)
    };
    assert_eq!(tree(home), tree(Lending::default()));
}

#[test]
fn exempt_peers_do_not_count_against_the_limit() {
    let mut limited = LimitedWorld::new(6, 7, |_| Lending {
        exempt: (0..6).map(node).collect(),
        ..limit(RATE / 10)
    });
    limited.join(1..6, Duration::ZERO);
    limited.stream(12);
    limited.assert_all_delivered(5);
}

#[test]
fn root_names_the_limits_that_leave_members_without_a_parent() {
    let mut limited = LimitedWorld::new(5, 8, |at| {
        limit(if at == 0 { RATE * 3 / 2 } else { RATE / 10 })
    });
    limited.join(1..5, Duration::ZERO);
    assert_eq!(limited.site(0).shortages(limited.world.net.now()), []);
    limited.stream(15);
    let shortages = limited.site(0).shortages(limited.world.net.now());
    assert_eq!((shortages[0].orphans, shortages[0].members), (3, 4));
    assert_eq!(shortages[0].limited.len(), 2, "the root and its child");
    limited.lendings.insert(4, Lending::default());
    limited.stream(12);
    assert_eq!(limited.site(0).shortages(limited.world.net.now()), []);
    assert_eq!(limited.world.joined().len(), 4);
}

#[test]
fn limited_root_takes_members_that_cannot_reach_each_other() {
    let mut limited = LimitedWorld::new(4, 9, |at| {
        if at == 0 {
            limit(8 * RATE)
        } else {
            Lending::default()
        }
    });
    for at in 1..4 {
        let mut machine = test_node(at, 1, &limited.world.seed);
        machine.circuit_peers = (1..4).map(node).collect();
        limited.world.net.crash(node(at));
        limited.world.run(1);
        limited.world.net.insert(node(at), machine);
        limited.world.net.connect(node(0), node(at));
    }
    limited.join(1..4, Duration::ZERO);
    limited.stream(10);
    limited.assert_all_delivered(3);
}

#[test]
#[ignore = "slow"]
fn complete_stream_keeps_all_members_and_comes_to_rest() {
    let mut limited = LimitedWorld::new(9, 10, |at| match at {
        0 => limit(RATE),
        1..=6 => limit(RATE / 10),
        _ => Lending::default(),
    });
    limited.world.reliability = 1.0;
    limited.join(1..9, Duration::ZERO);
    limited.stream(30);
    let parents = limited.parents();
    let peak = limited.stream(10);
    assert_eq!(limited.parents(), parents);
    assert!((1..=6).all(|at| peak[&at] < RATE / 10), "{peak:?}");
    limited.assert_all_delivered(8);
}

#[test]
fn overloaded_relay_hands_over_one_child_per_heartbeat() {
    let mut limited = LimitedWorld::new(8, 11, |at| match at {
        0 => limit(2 * RATE),
        1 => limit(20 * RATE),
        2 => Lending::default(),
        _ => policy(Carry::Nothing),
    });
    limited.join([1, 3, 4, 5, 6], Duration::from_millis(500));
    limited.stream(6);
    assert_eq!(limited.children(1), 4);
    limited.world.attach(2, Role::Sink);
    limited.stream(2);
    let before = limited.children(1);
    limited.lendings.get_mut(&1).unwrap().up_used = 19 * RATE;
    limited.stream(4);
    assert_eq!(limited.children(1), before - 1);
    limited.stream(2);
    assert_eq!(limited.children(1), before - 2);
    let delivered = limited.world.delivered();
    assert!((3..7).all(|at| delivered[&node(at)].len() + 10 >= limited.frames));
}

#[test]
#[ignore = "slow"]
fn stricter_policy_hands_children_over_and_a_change_back_resumes() {
    let shed = Lending {
        restraint: Restraint::Shed,
        ..Lending::default()
    };
    for strict in [policy(Carry::Nothing), policy(Carry::Own), shed] {
        let mut limited = LimitedWorld::new(16, 12, |_| Lending::default());
        limited.join(1..16, Duration::ZERO);
        limited.idle(20);
        let inner = limited.world.inner_node();
        limited.stream(1);
        limited.lendings.insert(inner, strict.clone());
        // A source always feeds its tree.
        limited.lendings.insert(0, strict);
        limited.stream(2);
        assert!(limited.stream(2)[&inner] < 1_000);
        limited.assert_all_delivered(15);
        let own = Lending {
            owners: [owner_of(&OWNER)].into(),
            ..policy(Carry::Own)
        };
        limited.lendings = (0..16).map(|at| (at, policy(Carry::Nothing))).collect();
        limited.lendings.insert(inner, own);
        limited.stream(3);
        assert!(limited.children(inner) >= 3, "the root has 12 slots");
        limited.assert_all_delivered(15);
    }
}

#[test]
fn member_that_carries_nothing_has_one_neighbour_in_a_spanner() {
    let strict = |at| at % 2 == 0;
    let mut limited = LimitedWorld::new(10, 13, |at| {
        policy(if strict(at) {
            Carry::Nothing
        } else {
            Carry::All
        })
    });
    limited.world.kind = AppKind::MultiSender;
    limited.join(1..10, Duration::ZERO);
    limited.idle(130);
    for at in (0..10).filter(|&at| strict(at)) {
        let overlay = limited.world.peer(at).overlay();
        let status = overlay.status(limited.world.overlay).unwrap();
        let mesh = status.mesh.into_iter().flat_map(|mesh| mesh.edges);
        let below = status
            .children
            .into_iter()
            .chain(mesh)
            .map(|(peer, _)| peer);
        let neighbours: BTreeSet<_> = below.chain(status.parent).collect();
        assert_eq!(neighbours.len(), 1, "{at}");
    }
    let peak = limited.stream(3);
    assert!((1..10).filter(|&at| strict(at)).all(|at| peak[&at] < 1_000));
    limited.assert_all_delivered(9);
}

#[test]
#[ignore = "slow"]
fn plans_avoid_nodes_that_refuse_or_lack_capacity() {
    let mut limited = LimitedWorld::new(7, 14, |at| match at {
        1 => policy(Carry::Nothing),
        2 => limit(RATE / 10),
        5 => policy(Carry::Attached),
        _ => Lending::default(),
    });
    limited.world.reliability = 0.999;
    limited.join(1..5, Duration::ZERO);
    for mate in [5, 6] {
        let news = CellEvent::Up(Contact::bare(node(mate)));
        limited.world.site(0, Command::Cell(news));
    }
    let overlay = limited.world.overlay;
    let senders = |limited: &LimitedWorld| {
        let plan = limited.site(0).plan(overlay).expect("a plan");
        let links = plan.hot.iter().chain(&plan.standby);
        links
            .map(|(from, _)| from.index())
            .collect::<BTreeSet<u32>>()
    };
    limited.stream(12);
    assert!(senders(&limited).is_subset(&[0, 3, 4, 6].into()));
    assert_eq!(limited.site(5).participation(overlay), None);
    assert_eq!(
        limited.site(6).participation(overlay),
        Some(Participation::Plan)
    );
    for at in [3, 6] {
        limited.lendings.insert(at, policy(Carry::Nothing));
    }
    limited.stream(8);
    assert_eq!(limited.site(6).participation(overlay), None);
    assert!(senders(&limited).is_subset(&[0, 4].into()));
    limited.assert_all_delivered(4);
    limited.lendings.insert(6, Lending::default());
    limited.stream(35);
    assert_eq!(
        limited.site(6).participation(overlay),
        Some(Participation::Plan)
    );
}
