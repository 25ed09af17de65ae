//! Tests that arbitrary messages in any order cause no panic, unbounded growth or busy loop.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use opus_core::{
    ClusterRef, Contact, Input, LEVELS_MAX, Machine, NodeId, Offence, Output, Seed, Time,
    codec::{decode_wire, encode},
    testing::{Draw, contract, drain, feed, test_seed},
};
use rand::RngExt;

use super::world::World;
use crate::{
    Command, Config, Dicast, Message,
    cluster::{EntryStatus, MemberEntry, SLOTS_MAX, View, tests::entry},
    label::MemberFlags,
    requests::PingPurpose,
    testing,
    wire::{Fenced, IndirectPing, Join, Merge, Pong, RoleClaim, Takeover},
};

/// Random bytes per generated message. Longer messages are padded with zeros.
const BYTES: usize = 600;

/// Starts node 0 without seeds.
fn started(config: Config, seed: Seed) -> Dicast {
    let me = Contact::bare(NodeId::from_index(0));
    let mut machine = Dicast::new(config, me, 1, seed.rng());
    let seeds = Vec::new();
    machine.handle(Time::ZERO, Input::Command(Command::Start { id: 1, seeds }));
    machine
}

#[test]
#[ignore = "slow"]
fn arbitrary_messages_cause_no_panic_or_output_flood() {
    let seed = Seed::new(test_seed(5));
    let mut coverage = Coverage::default();
    for run in 0..20 {
        let config = Config {
            size_min: 2,
            ..Config::default()
        };
        let mut machine = started(config, seed.derive("machine", run));
        let mut rng = seed.derive("liar", run).rng();
        let mut now = Time::ZERO;
        drain(&mut machine);
        let mut bytes = [0; BYTES];
        for _ in 0..5_000 {
            now = now + Duration::from_millis(rng.random_range(0..200));
            while machine.poll_timeout().is_some_and(|next| next.at <= now) {
                contract::timeout(&mut machine, now);
                drain(&mut machine);
            }
            rng.fill(&mut bytes);
            let Some(input) = draw_input(&mut Draw::new(&bytes), &machine) else {
                continue;
            };
            if let Input::Received { message, .. } = &input {
                coverage.note(message);
            }
            let sent = feed(&mut machine, now, input).len();
            let upper = testing::OUTPUTS_MAX;
            assert!(sent < upper, "seed {seed:?} run {run}: {sent} outputs");
        }
    }
    coverage.assert_wide();
}

#[test]
fn flooding_peer_is_penalised_and_later_served_again() {
    let config = Config {
        messages_per_s: 10,
        messages_burst: 30,
        ..Config::default()
    };
    let mut machine = started(config, Seed::new(test_seed(6)));
    let (flood, quiet) = (NodeId::from_index(1), NodeId::from_index(2));
    for peer in [flood, quiet] {
        machine.handle(Time::ZERO, Input::Connected(peer));
    }
    drain(&mut machine);
    let mut ask = |now, from| {
        let message = Message::Ping(7);
        let sent = feed(&mut machine, now, Input::Received { from, message });
        match &sent[..] {
            [
                Output::Send {
                    to,
                    message: Message::Pong(Pong { nonce: 7, .. }),
                    ..
                },
            ] if *to == from => true,
            [Output::Penalise(peer, Offence::Flood)] if *peer == from => false,
            other => panic!("{other:?}"),
        }
    };
    let now = Time::from_millis(1);
    let answered = (0..100).filter(|_| ask(now, flood)).count();
    assert_eq!(answered, 30);
    assert!(ask(now, quiet), "rate limits apply per peer");
    let later = now + Duration::from_secs(1);
    let answered = (0..100).filter(|_| ask(later, flood)).count();
    assert_eq!(answered, 10);
}

/// Draws a peer's action. Returns `None` for a message that the decoder rejects.
fn draw_input(draw: &mut Draw<'_>, machine: &Dicast) -> Option<Input<Command, Message>> {
    let from = draw.peer();
    Some(match draw.below(20) {
        0 => Input::Connected(from),
        1 => Input::Disconnected(from),
        2 => Input::DialFailed(from),
        _ => {
            let drawn = testing::message(draw, &testing::known(machine));
            let message = decode_wire(&encode(&drawn)).ok()?;
            Input::Received { from, message }
        }
    })
}

/// Coverage of the generated messages; a few slots and levels would prove little.
#[derive(Default)]
struct Coverage {
    count: usize,
    slots: BTreeSet<u8>,
    levels: BTreeSet<u8>,
}

impl Coverage {
    fn note(&mut self, message: &Message) {
        self.count += 1;
        if let Message::Heartbeat(heartbeat) = message {
            self.slots.insert(heartbeat.slot);
        } else if let Message::Join(join) = message {
            self.levels.insert(join.target);
        }
    }

    fn assert_wide(&self) {
        assert!(
            self.count > 50_000,
            "only {} messages were accepted",
            self.count
        );
        let entries = u8::try_from(SLOTS_MAX).unwrap();
        assert!((0..entries).all(|slot| self.slots.contains(&slot)));
        assert!(
            self.levels.iter().copied().eq(1..=LEVELS_MAX),
            "{:?}",
            self.levels
        );
    }
}

/// Returns a stable tree, its clusters, and the id of a node outside it.
fn tree_and_outsider() -> (World, BTreeMap<ClusterRef, (NodeId, View)>, NodeId) {
    let mut world = World::new(41, 4, 90);
    for index in 0..40 {
        world.start(index, if index == 0 { &[] } else { &[0] });
        world.run_for(Duration::from_millis(100));
    }
    world.run(60);
    world.assert_one_tree_but(&[World::id(40)]);
    let roles = world.clusters();
    (world, roles, World::id(40))
}

#[test]
fn non_member_cannot_take_over_or_claim_a_cluster() {
    let (mut world, roles, outsider) = tree_and_outsider();
    let contact = Contact::bare(outsider);
    for (agent, view) in roles.values() {
        let (cluster, agent) = (view.cluster, *agent);
        let takeover = Takeover {
            old: cluster,
            cluster: cluster.next(),
            agent: contact.clone(),
            slot: 0,
        };
        let fenced = Fenced {
            old: cluster,
            cluster: cluster.next(),
            agent: contact.clone(),
        };
        let merge = Merge {
            view: View {
                cluster: ClusterRef { id: 7, epoch: 7 },
                agent: contact.clone(),
                ..view.clone()
            },
            missing: 0,
            silences: opus_core::pack::Few(Vec::new()),
            adjustments: opus_core::pack::Few(Vec::new()),
        };
        let entry = MemberEntry {
            contact: contact.clone(),
            status: EntryStatus::of(MemberFlags::of(true), Some(cluster)),
            ..view.roster.iter().next().unwrap().1.clone()
        };
        let mut forged = vec![
            Message::Takeover(takeover),
            Message::Fenced(fenced),
            Message::BecomeRoot(cluster),
        ];
        for voluntary in [false, true] {
            forged.push(Message::RoleClaim(RoleClaim {
                cluster,
                entry: entry.clone(),
                voluntary,
            }));
        }
        if world.machine(agent).parent_view(view.level).is_some() {
            forged.push(Message::Merge(merge));
        }
        for to in world.alive() {
            for forgery in &forged {
                world.net.receive(to, outsider, forgery.clone());
            }
        }
    }
    world.run(10);
    world.assert_one_tree_but(&[outsider]);
    let after = world.clusters();
    let holders = |roles: &BTreeMap<ClusterRef, (NodeId, View)>| {
        let rows = roles
            .iter()
            .map(|(cluster, (agent, view))| (*cluster, *agent, view.roster.len()));
        rows.collect::<Vec<_>>()
    };
    assert_eq!(holders(&after), holders(&roles));
}

#[test]
fn indirect_pings_leave_capacity_for_own_pings() {
    let mut machine = started(Config::default(), Seed::new(test_seed(42)));
    let asker = entry(1);
    let (from, at) = (asker.id(), 0);
    let join = Join {
        target: 1,
        at,
        moves: false,
        counted: true,
        entry: asker,
    };
    let message = Message::Join(join);
    feed(&mut machine, Time::ZERO, Input::Received { from, message });
    for nonce in 0..500_u32 {
        let message = Message::IndirectPing(IndirectPing {
            nonce: u64::from(nonce),
            about: Contact::bare(NodeId::from_index(100 + nonce)),
        });
        // Every second request comes from a non-member and is ignored.
        let from = NodeId::from_index(1 + nonce % 2);
        feed(&mut machine, Time::ZERO, Input::Received { from, message });
        assert!(machine.requests.pings().count() <= usize::try_from(nonce / 2 + 1).unwrap());
    }
    let others = machine.requests.pings().count();
    let peer = Contact::bare(NodeId::from_index(2));
    for _ in 0..=LEVELS_MAX {
        let (of, purpose) = (peer.clone(), PingPurpose::Agent(1));
        machine
            .requests
            .ping(&mut machine.ctx, Time::ZERO, of, purpose);
    }
    assert!(others > 0, "a member's requests are served");
    assert_eq!(
        machine.requests.pings().count(),
        others + 1 + usize::from(LEVELS_MAX)
    );
}
