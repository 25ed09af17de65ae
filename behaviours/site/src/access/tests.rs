//! Site managers with real keys, and their exchanges, in virtual time.
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "each test selects the events that it checks"
)]

use std::time::Duration;

use opus_apps::{
    Access, AppKind, AppRef, Audience, Permit, PermitClaim, PermitRole, SignedApp, Spec,
    overlay_of, owner_of,
};
use opus_core::{
    Contact, Input, Machine, NodeId, Offence, Output, OverlayId, Time,
    testing::{Net, contract},
};

use self::node::{TestMessage, TestNode};
use super::{Command as Outgoing, Exchange, Message};
use crate::{
    AttachOptions, Command, Ending, Event, Refusal, Role, RootAnnouncement,
    wire::{self, EPOCH_MAX},
};

mod audiences;
mod node;
pub(crate) mod sealing;

pub(crate) const OWNER: [u8; 32] = [99; 32];
const SECOND: Duration = Duration::from_secs(1);

pub(crate) fn id(index: u8) -> NodeId {
    NodeId(owner_of(&[index; 32]))
}

pub(crate) fn overlay() -> OverlayId {
    overlay_of("a", &owner_of(&OWNER))
}

pub(crate) fn permit(node: u8, role: PermitRole, serial: u64, until_s: Option<u64>) -> Permit {
    let claim = PermitClaim {
        node: id(node),
        role,
        serial,
        until_s,
    };
    Permit::sign(claim, "a", "main", &OWNER)
}

pub(crate) fn attachment(att: u32, role: Role, permits: &[Permit]) -> Command {
    let options = AttachOptions {
        permits: permits.iter().map(Permit::encode).collect(),
        ..AttachOptions::default()
    };
    Command::attach(att, AppRef::new("a", owner_of(&OWNER)), role, options)
}

fn send_permit(node: u8) -> Permit {
    permit(node, PermitRole::Send, 1, None)
}

/// Four connected nodes that know the application "a". The Unix epoch is their start.
struct World {
    net: Net<TestNode>,
    spec: Spec,
}

impl World {
    fn new(kind: AppKind, access: Option<Access>) -> Self {
        Self::with(kind, access, false)
    }

    fn with(kind: AppKind, access: Option<Access>, drops_proofs: bool) -> Self {
        let node = |index| (id(index), TestNode::new(index, drops_proofs));
        let mut net = Net::new((0..4).map(node));
        net.connect_all();
        let spec = Spec::new("a", kind, 1).unwrap();
        let mut world = Self { net, spec };
        world.update(access);
        world
    }

    fn restricted(kind: AppKind) -> Self {
        Self::new(kind, Some(Access::OWNER_ONLY))
    }

    fn update(&mut self, access: Option<Access>) {
        self.spec.version += 1;
        self.spec.access = access;
        let signed = SignedApp::sign(&self.spec, "main", &OWNER).unwrap();
        self.command(0, Command::deploy(signed.encode()));
    }

    fn command(&mut self, at: u8, command: Command) {
        self.net.command(id(at), command);
        self.net.run_for(SECOND);
    }

    fn attach(&mut self, at: u8, att: u32, role: Role, permits: &[Permit]) {
        self.command(at, attachment(att, role, permits));
    }

    /// Delivers a message of node 3, which checks nothing.
    fn inject(&mut self, at: u8, message: wire::Message) {
        self.net.receive(id(at), id(3), TestMessage::Site(message));
        self.net.run_for(SECOND);
    }

    fn announce(&mut self, at: u8, announcement: RootAnnouncement) {
        let root = Some(announcement);
        self.inject(at, wire::Message::Have { signed: None, root });
    }

    /// Returns the announcement that node `at` passes on.
    fn announcement(&self, at: u8) -> Option<RootAnnouncement> {
        self.net.machine(id(at)).announced.clone()
    }

    /// Returns the live root at each node.
    fn roots(&self) -> [Option<NodeId>; 4] {
        [0, 1, 2, 3].map(|at| self.net.machine(id(at)).root(overlay()))
    }

    fn events<T>(&self, at: u8, pick: impl Fn(&Event) -> Option<T>) -> Vec<T> {
        self.net.events_at(id(at)).filter_map(pick).collect()
    }

    fn denials(&self, at: u8) -> Vec<String> {
        self.events(at, |event| match event {
            Event::Refused {
                reason: Refusal::Denied(why),
                ..
            } => Some(why.clone()),
            _ => None,
        })
    }

    fn ended(&self, at: u8) -> Vec<(u32, Ending)> {
        self.events(at, |event| match event {
            Event::Ended { att, why } => Some((*att, why.clone())),
            _ => None,
        })
    }

    fn members(&self) -> Vec<NodeId> {
        let members = self.net.machine(id(0)).site.members(overlay());
        members.iter().map(|it| it.contact.id).collect()
    }
}

fn stranger(epoch: u64) -> RootAnnouncement {
    RootAnnouncement::new(overlay(), Contact::bare(id(3)), epoch)
}

#[test]
fn program_needs_its_own_valid_permit() {
    let mut world = World::restricted(AppKind::MultiSender);
    world.attach(0, 1, Role::Peer, &[send_permit(1), send_permit(0)]);
    assert_eq!(world.roots(), [Some(id(0)); 4]);
    let serve = permit(0, PermitRole::Serve, 1, None);
    // The node has a permit by now, but it may be another user's.
    for (permits, cause) in [
        (vec![], "send without a permit;"),
        (vec![send_permit(1)], "another node"),
        (vec![serve], "the role serve"),
        (vec![permit(0, PermitRole::Send, 0, None)], "revoked"),
    ] {
        world.attach(0, 2, Role::Source, &permits);
        let denial = world.denials(0).pop().unwrap();
        assert!(denial.contains(cause), "{denial}");
    }
    world.attach(1, 1, Role::Sink, &[]);
    assert!(world.denials(1).is_empty());
}

#[test]
fn attachment_and_root_end_a_minute_after_expiry() {
    let mut world = World::restricted(AppKind::Multicast);
    let expiring = permit(0, PermitRole::Send, 1, Some(100));
    world.attach(0, 1, Role::Source, &[expiring]);
    world.net.run_until(Time::from_secs(160));
    assert_eq!((world.ended(0), world.roots()), (vec![], [Some(id(0)); 4]));
    world.net.run_for(2 * SECOND);
    assert_eq!(
        world.ended(0),
        [(1, Ending::Denied("the permit has expired".into()))]
    );
    assert_eq!(world.roots(), [None; 4]);
}

#[test]
fn clock_correction_expires_a_permit() {
    let mut world = World::restricted(AppKind::Multicast);
    let expiring = permit(0, PermitRole::Send, 1, Some(1 << 40));
    world.attach(0, 1, Role::Source, &[expiring]);
    let clock = super::Input::Clock(Duration::from_secs(1 << 41));
    world.command(0, Command::Access(clock));
    assert_eq!(world.ended(0).len(), 1);
}

#[test]
fn renewed_permit_keeps_the_root_and_ends_the_old_program() {
    let mut world = World::restricted(AppKind::MultiSender);
    let expiring = permit(0, PermitRole::Send, 1, Some(100));
    world.attach(0, 1, Role::Peer, &[expiring]);
    world.attach(0, 2, Role::Peer, &[send_permit(0)]);
    world.net.run_until(Time::from_secs(162));
    let ended: Vec<u32> = world.ended(0).iter().map(|it| it.0).collect();
    assert_eq!((ended, world.roots()), (vec![1], [Some(id(0)); 4]));
}

#[test]
fn higher_serial_revokes_the_root_and_admits_a_successor() {
    let mut world = World::restricted(AppKind::Multicast);
    world.attach(1, 1, Role::Source, &[send_permit(1)]);
    let revoked = world.announcement(1).unwrap();
    world.update(Some(Access {
        serial: 2,
        ..Access::OWNER_ONLY
    }));
    assert!(world.ended(1)[0].1.to_string().contains("revoked"));
    world.announce(2, revoked);
    assert_eq!(world.roots(), [None; 4]);
    world.attach(0, 1, Role::Source, &[permit(0, PermitRole::Send, 2, None)]);
    assert_eq!(world.roots(), [Some(id(0)); 4]);
}

#[test]
fn successor_exceeds_the_epoch_of_an_unpermitted_root_unless_extreme() {
    for (epoch, is_exceeded) in [(1 << 40, true), (EPOCH_MAX, false)] {
        let mut world = World::new(AppKind::Multicast, None);
        world.announce(0, stranger(epoch));
        world.update(Some(Access::OWNER_ONLY));

        world.attach(0, 1, Role::Source, &[send_permit(0)]);

        let successor = world.announcement(0).unwrap();
        assert_eq!(successor.epoch >= epoch, is_exceeded);
        assert_eq!(world.roots()[..3], [Some(id(0)); 3]);
    }
}

#[test]
fn new_table_ends_only_programs_without_a_permit() {
    let mut world = World::new(AppKind::MultiSender, None);
    world.attach(0, 1, Role::Peer, &[send_permit(0)]);
    world.attach(1, 1, Role::Peer, &[]);
    assert_eq!(world.announcement(0).unwrap().proof, None);
    world.update(Some(Access::OWNER_ONLY));
    assert_eq!((world.ended(0).len(), world.ended(1).len()), (0, 1));
    assert_eq!(world.roots(), [Some(id(0)); 4]);
}

#[test]
fn stranger_cannot_lock_out_the_owner_with_any_epoch() {
    for epoch in [1 << 20, EPOCH_MAX / 2, EPOCH_MAX] {
        let mut world = World::restricted(AppKind::Multicast);
        for at in 0..3 {
            world.announce(at, stranger(epoch));
        }
        assert_eq!(world.roots(), [None; 4]);
        for at in [0, 1] {
            world.attach(at, 1, Role::Source, &[send_permit(at)]);
            world.net.run_for(20 * SECOND);
            assert_eq!(world.roots(), [Some(id(at)); 4], "epoch {epoch}");
            world.command(at, Command::Detach { att: 1 });
        }
    }
}

#[test]
fn unproven_announcement_leaves_the_root_and_its_epoch() {
    let mut world = World::restricted(AppKind::Multicast);
    world.attach(0, 1, Role::Source, &[send_permit(0)]);
    let first = world.announcement(0);
    world.announce(1, stranger(1 << 40));
    assert_eq!(world.roots(), [Some(id(0)); 4]);
    world.net.run_for(100 * SECOND);
    assert_eq!(world.announcement(0), first);
    assert!(world.ended(0).is_empty() && world.net.penalties.is_empty());
}

#[test]
fn stranger_cannot_withdraw_the_root_with_its_public_permit() {
    let mut world = World::restricted(AppKind::Multicast);
    world.attach(0, 1, Role::Source, &[send_permit(0)]);
    let forged = RootAnnouncement {
        epoch: EPOCH_MAX,
        gone: true,
        ..world.announcement(0).unwrap()
    };
    world.announce(1, forged);
    assert_eq!(world.roots(), [Some(id(0)); 4]);
}

#[test]
fn dropped_proofs_are_fetched_without_a_new_epoch() {
    let mut world = World::with(AppKind::Multicast, Some(Access::OWNER_ONLY), true);
    world.attach(0, 1, Role::Source, &[send_permit(0)]);
    assert_eq!(world.roots(), [Some(id(0)); 4]);
    let first = world.announcement(0);
    world.net.run_for(100 * SECOND);
    assert_eq!(world.announcement(0), first);
}

#[test]
fn root_refuses_a_receiver_without_a_permit() {
    let private = Access {
        receive: Audience::OWNER,
        ..Access::default()
    };
    let mut world = World::new(AppKind::Multicast, Some(private));
    world.attach(0, 1, Role::Source, &[]);
    world.attach(1, 1, Role::Sink, &[permit(1, PermitRole::Receive, 1, None)]);
    world.attach(2, 1, Role::Sink, &[]);
    assert_eq!(world.denials(2).len(), 1);
    let stolen = permit(1, PermitRole::Receive, 1, None);
    for (role, permit) in [
        (Role::Sink, None),
        (Role::Source, None),
        (Role::Sink, Some(stolen)),
    ] {
        world.inject(0, node::join(role, permit));
    }
    assert_eq!(world.members(), [id(1)]);
}

#[test]
fn group_lists_only_permitted_senders() {
    let mut world = World::restricted(AppKind::MultiSender);
    world.attach(0, 1, Role::Peer, &[send_permit(0)]);
    world.attach(1, 1, Role::Peer, &[send_permit(1)]);
    world.inject(0, node::join(Role::Source, None));
    assert!(world.members().contains(&id(3)), "it may still receive");
    let list = world.net.machine(id(0)).site.member_list(overlay());
    let senders: Vec<NodeId> = list.senders.iter().map(|it| it.node.id).collect();
    assert!(
        senders.len() == 2 && !senders.contains(&id(3)),
        "{senders:?}"
    );
}

#[test]
fn missing_permit_of_a_replica_is_fetched() {
    let mut world = World::restricted(AppKind::Service);
    for at in [0, 1] {
        world.attach(at, 1, Role::Peer, &[permit(at, PermitRole::Serve, 1, None)]);
    }
    let serves = |world: &World, node| {
        let site = &world.net.machine(id(2)).site;
        site.allows(overlay(), id(node), PermitRole::Serve)
    };
    world.inject(0, node::join(Role::Source, None));
    assert!(!serves(&world, 1) && !world.members().contains(&id(3)));
    for node in [1, 3] {
        let (overlay, node) = (overlay(), Contact::bare(id(node)));
        world.command(2, Command::Access(super::Input::Request { overlay, node }));
    }
    assert!(serves(&world, 1) && !serves(&world, 3));
}

#[test]
fn private_replica_admits_only_a_valid_permit_until_it_lapses() {
    use PermitRole::{Receive, Send, Serve};
    let mut private = Access::OWNER_ONLY;
    private.connect = Audience::OWNER;
    let valid = permit(1, Receive, 1, Some(200));
    for (node, shown, is_admitted) in [
        (1, permit(1, Serve, 1, Some(200)), true),
        (1, permit(1, Send, 1, None), false),
        (1, permit(1, Receive, 0, None), false),
        (1, permit(1, Receive, 1, Some(1)), false),
        (1, Permit::sign(*valid.claim(), "b", "main", &OWNER), false),
        (1, Permit::sign(*valid.claim(), "a", "test", &OWNER), false),
        (3, permit(3, Receive, 1, None), false),
        (2, valid.clone(), false),
        (1, valid, true),
    ] {
        let mut world = World::restricted(AppKind::Service);
        world.spec.revoked.insert(id(3));
        world.update(Some(private.clone()));
        world.net.run_for(100 * SECOND);
        let (overlay, node) = (overlay(), id(node));
        // A request for each client would count as a flood.
        let client = Command::Access(super::Input::Client { overlay, node });
        (0..1_100).for_each(|_| world.net.command(id(0), client.clone()));
        let message = TestMessage::Access(Message::Reply {
            overlay,
            permit: Some(Box::new(shown.clone())),
            root: None,
        });
        world.net.receive(id(0), node, message);
        let admits = |world: &World| world.net.machine(id(0)).site.may_connect(overlay, node);
        assert_eq!(admits(&world), is_admitted, "{shown:?}");
        world.net.run_for(170 * SECOND);
        assert!(!admits(&world) && world.net.penalties.is_empty());
    }
}

#[test]
fn replica_fetches_a_renewed_permit_before_the_old_one_lapses() {
    let mut private = Access::OWNER_ONLY;
    private.connect = Audience::OWNER;
    let mut world = World::new(AppKind::Service, Some(private));
    let (overlay, node) = (overlay(), id(1));
    for until_s in [Some(100), None] {
        let own = Box::new(permit(1, PermitRole::Receive, 1, until_s));
        world.command(1, Command::Access(super::Input::Own(own)));
        world.command(0, Command::Access(super::Input::Client { overlay, node }));
        world.net.run_for(140 * SECOND);
        assert!(world.net.machine(id(0)).site.may_connect(overlay, node));
    }
}

fn request() -> Message {
    Message::Request {
        overlay: overlay(),
        node: id(1),
    }
}

#[test]
fn exchange_dials_sends_once_and_releases() {
    let send = || {
        let (to, message) = (id(1), request());
        (Time::ZERO, Input::Command(Outgoing { to, message }))
    };
    let inputs = [
        send(),
        send(),
        (Time::from_secs(1), Input::Connected(id(1))),
        (Time::from_secs(60), Input::Connected(id(2))),
    ];
    let log = contract::check(Exchange::default, &inputs);
    let count = |word| log.iter().filter(|line| line.contains(word)).count();
    assert_eq!(["Dial", "Send", "Release"].map(count), [1; 3], "{log:?}");
}

#[test]
fn exchange_penalises_a_flood() {
    let mut exchange = Exchange::default();
    exchange.handle(Time::ZERO, Input::Connected(id(1)));
    let is_penalised = |_| {
        let (from, message) = (id(1), request());
        exchange.handle(Time::ZERO, Input::Received { from, message });
        exchange.poll_output() == Some(Output::Penalise(from, Offence::Flood))
    };
    assert_eq!((0..2_000).position(is_penalised), Some(1_024));
}
