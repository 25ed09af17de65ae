//! Members on drawn links in virtual time. Every message passes the codec.

use std::sync::Mutex;

use opus_apps::owner_of;
use opus_core::{Seed, codec, seed::test_seed, testing::contract};
use rand::RngExt;

use super::*;
use crate::{Invitation, NetworkKey, SelfDescription, Ticket};

const SECOND: Duration = Duration::from_secs(1);
const SERVER: usize = 0;

#[derive(Debug)]
struct TestAdmission(Mutex<(Admission, u64)>);

impl SharedAdmission for TestAdmission {
    fn with(&self, change: &mut dyn FnMut(&mut Admission, u64)) {
        let (admission, now_s) = &mut *self.0.lock().unwrap();
        change(admission, *now_s);
    }
}

struct TestMember {
    id: NodeId,
    gossip: RosterGossip,
    shared: Arc<TestAdmission>,
    /// A silent member has lost its power, and its peers have not noticed.
    is_silent: bool,
}

struct TestNet {
    now: Time,
    rng: Rng,
    loss: f64,
    members: Vec<TestMember>,
    /// By arrival and order of sending: the sender, the receiver and the message.
    flying: BTreeMap<(Time, usize), (usize, usize, Vec<u8>)>,
    messages: usize,
    server_bytes: usize,
}

fn key() -> NetworkKey {
    NetworkKey::new("main", [0; 32])
}

impl TestNet {
    /// Admits `count - 1` members at the server, and connects none.
    fn new(count: usize) -> Self {
        let seed = Seed::new(test_seed(1));
        let secret = |index: usize| seed.derive("key", index as u64).bytes();
        let ticket = Ticket {
            inviter: NodeId(owner_of(&secret(SERVER))),
            secret: [1; 16],
        };

        let member = |index| {
            let mut admission =
                Admission::new(key().network().clone(), secret(index), Some(ticket));
            admission.describe(SelfDescription::default());
            let id = NodeId(owner_of(&secret(index)));
            let shared = Arc::new(TestAdmission(Mutex::new((admission, 0))));
            let rng = seed.derive("gossip", index as u64).rng();
            TestMember {
                id,
                gossip: RosterGossip::new(id, Arc::<TestAdmission>::clone(&shared), rng),
                shared,
                is_silent: false,
            }
        };
        let net = Self {
            now: Time::from_secs(1),
            rng: seed.rng(),
            loss: 0.0,
            members: (0..count).map(member).collect(),
            flying: BTreeMap::new(),
            messages: 0,
            server_bytes: 0,
        };

        net.with(SERVER, |server| {
            server.learn(&key().first_charter());
            server.appoint(0, key().permit(ticket.inviter)).unwrap();
            let invitation = Invitation {
                digest: ticket.digest(),
                label: Some("home".to_owned()),
                uses_left: u32::MAX,
                expires_s: u64::MAX,
                is_cancelled: false,
                is_guest: false,
            };
            server.invite(0, invitation).unwrap();
        });
        (1..count).for_each(|guest| net.admit(guest));
        net
    }

    /// Connects each member to the one that `peer` names.
    fn linked(count: usize, peer: impl Fn(usize) -> usize) -> Self {
        let mut net = Self::new(count);
        (1..count).for_each(|member| net.connect(member, peer(member)));
        net.run_for(20 * SECOND);
        net
    }

    fn admit(&self, guest: usize) {
        let (server, id) = (self.members[SERVER].id, self.members[guest].id);
        let asked = self.with(guest, |admission| admission.hello(server));
        let (hello, reply) = self.with(SERVER, |admission| {
            (admission.hello(id), admission.answer(0, id, &asked))
        });
        self.with(guest, |admission| {
            let sent = admission.answer(0, server, &hello);
            admission.conclude(0, server, &hello, &sent, reply).unwrap();
        });
    }

    fn with<T>(&self, member: usize, act: impl FnOnce(&mut Admission) -> T) -> T {
        act(&mut self.members[member].shared.0.lock().unwrap().0)
    }

    fn connect(&mut self, one: usize, other: usize) {
        self.input(one, Input::Connected(self.members[other].id));
        self.input(other, Input::Connected(self.members[one].id));
    }

    fn disconnect(&mut self, one: usize, other: usize) {
        self.input(one, Input::Disconnected(self.members[other].id));
        self.input(other, Input::Disconnected(self.members[one].id));
    }

    fn input(&mut self, member: usize, input: Input<RosterCommand, RosterMessage>) {
        self.members[member].shared.0.lock().unwrap().1 = self.now.since(Time::ZERO).as_secs();
        self.members[member].gossip.handle(self.now, input);
        self.drain(member);
    }

    fn drain(&mut self, from: usize) {
        while let Some(output) = self.members[from].gossip.poll_output() {
            let Output::Send { to, message, .. } = output else {
                panic!("an honest peer caused {output:?}");
            };
            let to = self
                .members
                .iter()
                .position(|member| member.id == to)
                .unwrap();
            let bytes = codec::encode(&message);
            self.messages += 1;
            self.server_bytes += if from == SERVER { bytes.len() } else { 0 };

            if !self.rng.random_bool(self.loss) && !self.members[from].is_silent {
                let delay = Duration::from_millis(10 + ((from + to) % 50) as u64);
                self.flying
                    .insert((self.now + delay, self.messages), (from, to, bytes));
            }
        }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now = self.now + Duration::from_millis(10);
            while let Some(entry) = self.flying.first_entry()
                && entry.key().0 <= self.now
            {
                let (from, to, bytes) = entry.remove();
                let (from, message) = (self.members[from].id, codec::decode_wire(&bytes).unwrap());
                self.input(to, Input::Received { from, message });
            }

            for member in 0..self.members.len() {
                contract::timeout(&mut self.members[member].gossip, self.now);
                self.drain(member);
            }
        }
    }

    fn expel(&mut self, at: usize, index: u32) {
        let expulsion = key().expulsion(NodeId::from_index(index));
        self.with(at, |admission| {
            admission.accept(0, expulsion, None).unwrap();
        });
        self.input(at, Input::Command(RosterCommand::Spread));
    }

    /// Calls the roll at all `callers` at once. Returns the members that each finds missing.
    fn call(&mut self, callers: &[usize]) -> Vec<Vec<usize>> {
        for &caller in callers {
            self.input(caller, Input::Command(RosterCommand::Call(SECOND)));
        }

        let began = self.now;
        let missing = |&caller: &usize| {
            while !self.members[caller].gossip.is_roll_complete(self.now) {
                assert!(self.now - began < 6 * SECOND);
                self.run_for(SECOND / 10);
            }
            let gossip = &self.members[caller].gossip;
            let is_missing = |&member: &usize| !gossip.is_online(self.now, self.members[member].id);
            (0..self.members.len()).filter(is_missing).collect()
        };
        callers.iter().map(missing).collect()
    }

    fn assert_all_agree(&self) {
        let digest = self.with(SERVER, |admission| admission.roster.digest());
        for member in 0..self.members.len() {
            self.with(member, |admission| {
                assert_eq!(admission.roster.digest(), digest, "member {member}");
                let described = admission
                    .machines()
                    .into_iter()
                    .filter(|machine| machine.description.is_some());
                assert_eq!(described.count(), self.members.len());
            });
        }
    }
}

#[test]
fn roster_crosses_a_chain_and_then_costs_nothing() {
    let mut net = TestNet::linked(6, |member| member - 1);
    net.assert_all_agree();

    let messages = net.messages;
    net.run_for(60 * SECOND);
    assert_eq!(net.messages, messages);
}

#[test]
fn equal_rosters_need_one_message_each_way() {
    let mut net = TestNet::linked(3, |_| SERVER);
    let messages = net.messages;

    net.connect(1, 2);
    net.run_for(20 * SECOND);
    assert_eq!(net.messages, messages + 2);
}

#[test]
fn expulsions_of_both_sides_merge_after_a_partition() {
    let mut net = TestNet::linked(4, |member| member - 1);
    net.disconnect(1, 2);
    (0..30).for_each(|index| net.expel(SERVER, index));
    (30..60).for_each(|index| net.expel(3, index));
    net.run_for(SECOND);

    net.connect(1, 2);
    net.run_for(2 * SECOND);
    net.assert_all_agree();
    assert_eq!(net.with(3, |admission| admission.expelled().len()), 60);
    assert!(net.members.iter().all(|member| member.gossip.has_spread()));
}

#[test]
fn lost_pages_and_acknowledgements_are_repeated() {
    let mut net = TestNet::linked(4, |_| SERVER);
    net.loss = 0.3;
    (0..100).for_each(|index| net.expel(1, index));

    net.run_for(400 * SECOND);
    net.assert_all_agree();
}

#[test]
fn silent_peer_ends_no_doubt_and_answers_no_roll_call() {
    let mut net = TestNet::new(2);
    net.with(SERVER, |server| server.doubt(0));
    net.members[1].is_silent = true;
    net.connect(SERVER, 1);
    net.run_for(20 * SECOND);

    assert!(net.with(SERVER, |server| server.is_in_doubt(20)));
    assert!(!net.members[SERVER].gossip.has_spread());
    assert_eq!(net.call(&[SERVER]), [[1]]);
}

#[test]
fn peer_that_connects_and_never_greets_is_online_nowhere() {
    let mut net = TestNet::linked(3, |_| SERVER);
    net.disconnect(SERVER, 2);
    net.members[2].is_silent = true;
    net.run_for(5 * SECOND);
    assert_eq!(net.call(&[1]), [[2]]);
    net.run_for(5 * SECOND);

    net.input(1, Input::Command(RosterCommand::Call(SECOND)));
    net.run_for(SECOND / 2);
    net.connect(SERVER, 2);
    net.run_for(3 * SECOND);

    for member in [SERVER, 1] {
        let gossip = &net.members[member].gossip;
        assert!(!gossip.is_online(net.now, net.members[2].id));
    }
}

#[test]
fn roll_call_finds_silent_and_cut_off_members() {
    let mut net = TestNet::linked(7, |member| (member - 1) / 2);
    net.connect(3, 4);
    assert_eq!(net.call(&[3]), [[]]);

    net.members[4].is_silent = true;
    net.disconnect(SERVER, 2);
    net.run_for(5 * SECOND);
    let missing = net.call(&[3, SERVER, 5]);
    assert_eq!(missing[..2], [[2, 4, 5, 6]; 2]);
    assert_eq!(missing[2], [0, 1, 3, 4]);
}

#[test]
fn caller_learns_when_a_distant_member_was_last_seen() {
    let mut net = TestNet::linked(3, |_| SERVER);
    let (gone, left_s) = (net.members[2].id, net.now.since(Time::ZERO).as_secs());
    net.disconnect(SERVER, 2);
    net.run_for(100 * SECOND);

    assert_eq!(net.call(&[1]), [[2]]);
    assert_eq!(
        net.with(1, |admission| admission.machine(gone).seen_s),
        Some(left_s)
    );
}

#[test]
fn member_that_has_missed_calls_gets_a_fresh_one() {
    let mut net = TestNet::linked(4, |_| SERVER);
    net.disconnect(SERVER, 1);
    for _ in 0..3 {
        net.call(&[2]);
        net.run_for(5 * SECOND);
    }

    net.disconnect(SERVER, 3);
    net.connect(SERVER, 1);
    net.run_for(SECOND);
    assert_eq!(net.call(&[1]), [[3]]);
}

#[test]
fn damaged_messages_change_no_name_and_expel_no_node() {
    let mut net = TestNet::linked(3, |_| SERVER);
    let (from, machines) = (
        net.members[1].id,
        net.with(SERVER, |admission| admission.machines()),
    );
    let statements = net.with(SERVER, |admission| {
        admission
            .roster
            .after(0)
            .map(|entry| entry.statement.clone())
            .collect()
    });
    let page = codec::encode(&RosterMessage(Body::Page {
        statements,
        is_last: true,
    }));

    let mut penalties = 0;
    for _ in 0..2_000 {
        let mut bytes = page.clone();
        bytes[net.rng.random_range(0..page.len())] ^= 1 << net.rng.random_range(0..8);
        net.now = net.now + SECOND;
        if let Ok(message) = codec::decode_wire(&bytes) {
            let gossip = &mut net.members[SERVER].gossip;
            gossip.handle(net.now, Input::Received { from, message });
            let outputs = std::iter::from_fn(|| gossip.poll_output());
            penalties += outputs
                .filter(|output| matches!(output, Output::Penalise(..)))
                .count();
        }
    }
    assert!(penalties > 0);
    assert_eq!(net.with(SERVER, |admission| admission.machines()), machines);
}

#[test]
#[ignore = "long: 300 members"]
fn three_hundred_homes_agree_within_twenty_seconds_and_then_send_nothing() {
    let mut net = TestNet::linked(301, |_| SERVER);
    net.assert_all_agree();

    let messages = net.messages;
    net.run_for(10 * SECOND);
    assert_eq!(net.messages, messages);

    net.members[7].is_silent = true;
    assert_eq!(net.call(&[SERVER, 300]), [[7], [7]]);
}

#[test]
#[ignore = "slow"]
fn sixty_homes_cost_their_server_a_bounded_upload() {
    let mut net = TestNet::linked(61, |_| SERVER);
    net.assert_all_agree();
    assert!(net.server_bytes < 60 * 61 * 400, "{}", net.server_bytes);

    net.server_bytes = 0;
    let everybody: Vec<_> = (0..61).collect();
    assert!(net.call(&everybody).iter().all(Vec::is_empty));
    assert!(net.server_bytes < 60 * 400, "{}", net.server_bytes);
}
