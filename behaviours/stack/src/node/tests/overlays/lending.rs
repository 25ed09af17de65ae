//! Owners' limits and policies: trees and plans respect them, and sinks still get their frames.

use std::{cell::RefCell, rc::Rc};

use opus_core::testing::LinkFault;
use opus_site::{Carry, Duty, Lending, Restraint, Traffic};

use super::*;

/// Payload of a frame, and frames per second.
const PAYLOAD: usize = 1_000;
const FRAMES_PER_S: u64 = 50;
/// Bytes per second of the stream on the wire, about.
const RATE: u64 = 60_000;

/// A world whose nodes report their owners' settings once a second, as the node's driver does.
struct Lent {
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

impl Lent {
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
        let mut lent = Self {
            world,
            lendings: (0..nodes).map(|at| (at, lending(at))).collect(),
            sending,
            sent: BTreeMap::new(),
            frames: 0,
        };
        lent.report();
        lent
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
            let traffic = Traffic::of(self.world.net.machine(node(at)).peer.relay());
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

    /// Sends the stream. Returns the most bytes that each node sent in one second.
    fn stream(&mut self, secs: u64) -> BTreeMap<u32, u64> {
        let mut most = BTreeMap::new();
        for _ in 0..secs {
            for _ in 0..FRAMES_PER_S {
                let publish = TestCommand::Publish {
                    overlay: self.world.overlay,
                    flow: 0,
                    frames: vec![Bytes::from_static(&[7; PAYLOAD])],
                    last: false,
                };
                self.world.net.command(node(0), publish);
                self.frames += 1;
                let pause = Duration::from_millis(1_000 / FRAMES_PER_S);
                self.world.net.run_for(pause);
            }
            self.report();
            for &at in self.lendings.keys() {
                let most = most.entry(at).or_default();
                *most = self.sent_by(at).max(*most);
            }
        }
        most
    }

    fn sent_by(&self, at: u32) -> u64 {
        self.sent.get(&node(at)).copied().unwrap_or(0)
    }

    fn site(&self, at: u32) -> &Site {
        self.world.net.machine(node(at)).peer.site()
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
fn weak_relays_feed_no_child_from_the_first_frame() {
    for (seed, apart_ms, source) in [
        (1, 0, None),
        (2, 0, Some(4)),
        (3, 200, None),
        (4, 200, Some(4)),
    ] {
        let mut lent = Lent::new(21, seed, |at| match at {
            0 => source.map_or_else(Lending::default, |times| limit(times * RATE)),
            1..=16 => limit(RATE / 10),
            _ => limit(8 * RATE),
        });
        lent.join(1..21, Duration::from_millis(apart_ms));
        // A move takes a few round trips, and the last member has only just joined.
        let first = lent.stream(1);
        let later = lent.stream(12);
        for (at, lending) in &lent.lendings {
            let limit = lending.up_limit.unwrap_or(u64::MAX / 2);
            assert!(first[at] <= limit + RATE / 4, "seed {seed}: {first:?}");
            assert!(later[at] <= limit, "seed {seed}: {later:?}");
        }
        lent.assert_all_delivered(20);
    }
}

#[test]
fn children_miss_no_frame_when_limits_are_lowered() {
    let mut lent = Lent::new(21, 5, |_| Lending::default());
    lent.join(1..21, Duration::ZERO);
    lent.stream(8);
    lent.lendings.insert(0, limit(3 * RATE));
    for at in 1..=16 {
        lent.lendings.insert(at, limit(RATE / 10));
    }
    lent.stream(4);
    assert_eq!(lent.children(0), 1);
    assert!((1..=16).all(|at| lent.children(at) == 0));
    lent.assert_all_delivered(20);
}

#[test]
fn default_limit_leaves_a_light_stream_alone() {
    let tree = |lending: Lending| {
        let mut lent = Lent::new(16, 6, |_| lending.clone());
        lent.join(1..16, Duration::from_millis(100));
        lent.stream(8);
        lent.parents()
    };
    let home = Lending {
        up_is_default: true,
        ..limit(1_250_000)
    };
    assert_eq!(tree(home), tree(Lending::default()));
}

#[test]
fn exempt_peers_do_not_count_against_the_limit() {
    let mut lent = Lent::new(6, 7, |_| Lending {
        exempt: (0..6).map(node).collect(),
        ..limit(RATE / 10)
    });
    lent.join(1..6, Duration::ZERO);
    lent.stream(12);
    lent.assert_all_delivered(5);
}

#[test]
fn root_names_the_limits_that_leave_members_without_a_parent() {
    let mut lent = Lent::new(5, 8, |at| {
        limit(if at == 0 { RATE * 3 / 2 } else { RATE / 10 })
    });
    lent.join(1..5, Duration::ZERO);
    assert_eq!(lent.site(0).shortages(lent.world.net.now()), []);
    lent.stream(15);
    let shortages = lent.site(0).shortages(lent.world.net.now());
    assert_eq!((shortages[0].orphans, shortages[0].members), (3, 4));
    assert_eq!(shortages[0].limited.len(), 2, "the root and its child");
    lent.lendings.insert(4, Lending::default());
    lent.stream(12);
    assert_eq!(lent.site(0).shortages(lent.world.net.now()), []);
    assert_eq!(lent.world.joined().len(), 4);
}

#[test]
fn limited_root_takes_members_that_cannot_reach_each_other() {
    let mut lent = Lent::new(4, 9, |at| {
        if at == 0 {
            limit(8 * RATE)
        } else {
            Lending::default()
        }
    });
    for at in 1..4 {
        let mut machine = test_node(at, 1, &lent.world.seed);
        machine.apart = (1..4).map(node).collect();
        lent.world.net.crash(node(at));
        lent.world.run(1);
        lent.world.net.insert(node(at), machine);
        lent.world.net.connect(node(0), node(at));
    }
    lent.join(1..4, Duration::ZERO);
    lent.stream(10);
    lent.assert_all_delivered(3);
}

#[test]
fn complete_stream_keeps_all_members_and_comes_to_rest() {
    let mut lent = Lent::new(9, 10, |at| match at {
        0 => limit(RATE),
        1..=6 => limit(RATE / 10),
        _ => Lending::default(),
    });
    lent.world.reliability = 1.0;
    lent.join(1..9, Duration::ZERO);
    lent.stream(30);
    let parents = lent.parents();
    let most = lent.stream(10);
    assert_eq!(lent.parents(), parents);
    assert!((1..=6).all(|at| most[&at] < RATE / 10), "{most:?}");
    lent.assert_all_delivered(8);
}

#[test]
fn overloaded_relay_hands_over_one_child_per_heartbeat() {
    let mut lent = Lent::new(8, 11, |at| match at {
        0 => limit(2 * RATE),
        1 => limit(20 * RATE),
        2 => Lending::default(),
        _ => policy(Carry::Nothing),
    });
    lent.join([1, 3, 4, 5, 6], Duration::from_millis(500));
    lent.stream(6);
    assert_eq!(lent.children(1), 4);
    lent.world.attach(2, Role::Sink);
    lent.stream(2);
    let before = lent.children(1);
    lent.lendings.get_mut(&1).unwrap().up_used = 19 * RATE;
    lent.stream(4);
    assert_eq!(lent.children(1), before - 1);
    lent.stream(2);
    assert_eq!(lent.children(1), before - 2);
    let delivered = lent.world.delivered();
    assert!((3..7).all(|at| delivered[&node(at)].len() + 10 >= lent.frames));
}

#[test]
fn stricter_policy_hands_children_over_and_a_change_back_resumes() {
    let shed = Lending {
        restraint: Restraint::Shed,
        ..Lending::default()
    };
    for strict in [policy(Carry::Nothing), policy(Carry::Own), shed] {
        let mut lent = Lent::new(16, 12, |_| Lending::default());
        lent.join(1..16, Duration::ZERO);
        lent.idle(20);
        let inner = lent.world.inner_node();
        lent.stream(1);
        lent.lendings.insert(inner, strict.clone());
        // A source always feeds its tree.
        lent.lendings.insert(0, strict);
        lent.stream(2);
        assert!(lent.stream(2)[&inner] < 1_000);
        lent.assert_all_delivered(15);
        let own = Lending {
            owners: [owner_of(&OWNER)].into(),
            ..policy(Carry::Own)
        };
        lent.lendings = (0..16).map(|at| (at, policy(Carry::Nothing))).collect();
        lent.lendings.insert(inner, own);
        lent.stream(3);
        assert!(lent.children(inner) >= 3, "the root has 12 slots");
        lent.assert_all_delivered(15);
    }
}

#[test]
fn member_that_carries_nothing_has_one_neighbour_in_a_spanner() {
    let strict = |at| at % 2 == 0;
    let mut lent = Lent::new(10, 13, |at| {
        policy(if strict(at) {
            Carry::Nothing
        } else {
            Carry::All
        })
    });
    lent.world.kind = Kind::MultiSender;
    lent.join(1..10, Duration::ZERO);
    lent.idle(130);
    for at in (0..10).filter(|&at| strict(at)) {
        let overlay = lent.world.net.machine(node(at)).peer.overlay();
        let status = overlay.status(lent.world.overlay).unwrap();
        let mesh = status.mesh.into_iter().flat_map(|mesh| mesh.edges);
        let below = status
            .children
            .into_iter()
            .chain(mesh)
            .map(|(peer, _)| peer);
        let neighbours: BTreeSet<_> = below.chain(status.parent).collect();
        assert_eq!(neighbours.len(), 1, "{at}");
    }
    let most = lent.stream(3);
    assert!((1..10).filter(|&at| strict(at)).all(|at| most[&at] < 1_000));
    lent.assert_all_delivered(9);
}

#[test]
fn plans_avoid_nodes_that_refuse_or_lack_capacity() {
    let mut lent = Lent::new(7, 14, |at| match at {
        1 => policy(Carry::Nothing),
        2 => limit(RATE / 10),
        5 => policy(Carry::Attached),
        _ => Lending::default(),
    });
    lent.world.reliability = 0.999;
    lent.join(1..5, Duration::ZERO);
    for mate in [5, 6] {
        let news = CellNews::Up(Contact::bare(node(mate)));
        lent.world.site(0, Command::Cell(news));
    }
    let overlay = lent.world.overlay;
    let senders = |lent: &Lent| {
        let plan = lent.site(0).plan(overlay).expect("a plan");
        let links = plan.hot.iter().chain(&plan.standby);
        links
            .map(|(from, _)| from.index())
            .collect::<BTreeSet<u32>>()
    };
    lent.stream(12);
    assert!(senders(&lent).is_subset(&[0, 3, 4, 6].into()));
    assert_eq!(lent.site(5).duty(overlay), None);
    assert_eq!(lent.site(6).duty(overlay), Some(Duty::Plan));
    for at in [3, 6] {
        lent.lendings.insert(at, policy(Carry::Nothing));
    }
    lent.stream(8);
    assert_eq!(lent.site(6).duty(overlay), None);
    assert!(senders(&lent).is_subset(&[0, 4].into()));
    lent.assert_all_delivered(4);
    lent.lendings.insert(6, Lending::default());
    lent.stream(35);
    assert_eq!(lent.site(6).duty(overlay), Some(Duty::Plan));
}
