//! Which nodes get the keys of frames. The tests play the part of the relay.

use opus_apps::{Access, AppKind, Audience, Permit, PermitRole};
use opus_core::{OverlayId, Wire, codec, testing::Golden};
use opus_relay::{PlainEnd, SealCommand, SealEvent, SealKey};

use super::{SECOND, World, id, node::TestMessage, overlay, permit};
use crate::{
    Command, Event, Role,
    access::{KeyGrant, KeyMessage, KeyStep, Message, frame_keys::PLAIN_ENDS_MAX},
};

fn narrow() -> Access {
    Access {
        send: Audience::ANY,
        receive: Audience::OWNER,
        ..Access::OWNER_ONLY
    }
}

fn reader(node: u8) -> Permit {
    permit(node, PermitRole::Receive, 1, None)
}

/// The sample for golden bytes.
pub(crate) fn key_message() -> Message {
    Message::Keys(KeyMessage {
        overlay: OverlayId(1),
        permit: Some(Box::new(reader(1))),
        step: KeyStep::WantCurrent,
    })
}

impl World {
    /// Node 0 sends, and the nodes 1 and 2 receive with these permits.
    fn streaming(kind: AppKind, second: Permit) -> Self {
        let mut world = Self::new(kind, Some(narrow()));
        world.attach(0, 1, Role::Source, &[]);
        world.attach(1, 1, Role::Sink, &[reader(1)]);
        world.attach(2, 1, Role::Sink, &[second]);
        world
    }

    fn seal_commands(&self, at: u8) -> Vec<SealCommand> {
        self.events(at, |event| match event {
            Event::Relay(opus_relay::Command::Seal { command, .. }) => Some(command.clone()),
            _ => None,
        })
    }

    /// The key with which node `at` seals.
    fn own_key(&self, at: u8) -> Option<SealKey> {
        let mut commands = self.seal_commands(at).into_iter().rev();
        commands.find_map(|command| match command {
            SealCommand::Own(key) => Some(key),
            _ => None,
        })?
    }

    /// Whether the relay of node `at` has got this key of node 0.
    fn has(&self, at: u8, key: SealKey) -> bool {
        let given = SealCommand::Key { node: id(0), key };
        self.seal_commands(at).contains(&given)
    }

    fn report(&mut self, at: u8, event: SealEvent) {
        let overlay = overlay();
        self.command(
            at,
            Command::Relay(opus_relay::Event::Seal { overlay, event }),
        );
    }

    fn report_missing(&mut self, at: u8, key: SealKey) {
        let (node, id) = (id(0), key.id);
        self.report(at, SealEvent::KeyMissing { node, id });
    }

    /// Delivers a message of node 3, and returns whether `at` replies with a key.
    fn is_granted(&mut self, at: u8, permit: Option<Permit>, step: KeyStep) -> bool {
        let before = self.net.machine(id(at)).grants_sent;
        let message = Message::Keys(KeyMessage {
            overlay: overlay(),
            permit: permit.map(Box::new),
            step,
        });

        self.net
            .receive(id(at), id(3), TestMessage::Access(message));
        self.net.run_for(SECOND);
        self.net.machine(id(at)).grants_sent > before
    }
}

fn want(key: SealKey) -> KeyStep {
    let (node, id) = (id(0), key.id);
    KeyStep::Want { node, id }
}

#[test]
fn only_the_audience_gets_the_key() {
    for kind in [AppKind::Multicast, AppKind::MultiSender] {
        let mut world = World::streaming(kind, reader(2));
        let key = world.own_key(0).unwrap();
        assert!(world.has(1, key) && world.has(2, key));

        let revoked = permit(3, PermitRole::Receive, 0, None);
        for shown in [None, Some(reader(1)), Some(revoked)] {
            for (at, step) in [(0, KeyStep::WantCurrent), (0, want(key)), (1, want(key))] {
                assert!(!world.is_granted(at, shown.clone(), step));
            }
        }
        assert!(world.is_granted(0, Some(reader(3)), want(key)));
    }
}

#[test]
fn private_service_seals_the_frames_between_its_replicas() {
    let private = Access {
        serve: Audience::OWNER,
        connect: Audience::OWNER,
        ..Access::default()
    };
    let serial = private.serial;
    let mut world = World::new(AppKind::Service, Some(private));
    for at in [0, 1] {
        world.attach(
            at,
            1,
            Role::Peer,
            &[permit(at, PermitRole::Serve, serial, None)],
        );
    }

    assert!(world.has(1, world.own_key(0).unwrap()));
    assert!(!world.is_granted(0, None, KeyStep::WantCurrent));
}

#[test]
fn wide_application_has_no_keys_until_it_is_narrow() {
    let mut world = World::new(AppKind::Multicast, None);
    world.attach(0, 1, Role::Source, &[]);
    world.attach(1, 1, Role::Sink, &[]);
    assert_eq!(
        (world.seal_commands(0), world.seal_commands(1)),
        (vec![], vec![])
    );

    world.update(Some(narrow()));
    assert!(world.own_key(0).is_some());
    world.update(Some(Access {
        receive: Audience::ANY,
        ..narrow()
    }));
    assert_eq!(world.own_key(0), None);
}

#[test]
fn key_changes_after_a_revocation_or_an_expiry() {
    let removals: [fn(&mut World); 2] = [
        |world| {
            world.spec.revoked.insert(id(2));
            world.update(Some(narrow()));
        },
        |world| world.net.run_for(200 * SECOND),
    ];
    for remove in removals {
        let expiring = permit(2, PermitRole::Receive, 1, Some(100));
        let mut world = World::streaming(AppKind::Multicast, expiring);
        let first = world.own_key(0).unwrap();
        world.update(Some(narrow()));
        assert_eq!(world.own_key(0), Some(first));

        remove(&mut world);
        let second = world.own_key(0).unwrap();
        assert_ne!(second.secret, first.secret);
        assert!(world.has(1, second) && !world.has(2, second));
    }
}

#[test]
fn node_supplies_earlier_keys_after_it_has_left() {
    let mut world = World::streaming(AppKind::Multicast, reader(2));
    let key = world.own_key(0).unwrap();
    world.command(0, Command::Detach { att: 1 });
    world.net.run_for(100 * SECOND);
    assert_eq!(world.roots(), [None; 4]);

    assert!(!world.is_granted(0, None, want(key)));
    assert!(world.is_granted(0, Some(reader(3)), want(key)));
}

#[test]
fn members_pass_a_key_on_only_after_its_sender_has_left() {
    let mut world = World::new(AppKind::MultiSender, Some(narrow()));
    world.attach(1, 1, Role::Peer, &[reader(1)]);
    world.attach(0, 1, Role::Source, &[]);
    let key = world.own_key(0).unwrap();
    assert!(!world.is_granted(1, Some(reader(3)), want(key)));

    world.command(0, Command::Detach { att: 1 });
    world.net.lose_if(|_, from, _, _| from == id(0));
    world.attach(2, 1, Role::Sink, &[reader(2)]);
    assert!(!world.has(2, key));
    world.report_missing(2, key);
    assert!(world.has(2, key));
}

#[test]
fn returning_sender_takes_a_new_key() {
    let mut world = World::streaming(AppKind::Multicast, reader(2));
    let first = world.own_key(0).unwrap();
    world.command(0, Command::Detach { att: 1 });
    world.attach(0, 2, Role::Source, &[]);

    let second = world.own_key(0).unwrap();
    assert!(second != first && world.has(1, second));
}

#[test]
fn key_from_another_node_needs_the_senders_signature() {
    let mut world = World::streaming(AppKind::Multicast, reader(2));
    let key = SealKey {
        id: 5,
        secret: [5; 32],
    };
    world.net.lose_if(|_, from, _, _| from == id(0));
    world.report_missing(1, key);

    for (signer, is_taken) in [(3, false), (0, true)] {
        let grant = KeyGrant::sign((id(0), &[signer; 32]), overlay(), 1, key);
        world.is_granted(1, None, KeyStep::Grant(Box::new(grant)));
        assert_eq!(world.has(1, key), is_taken);
    }
}

#[test]
fn frames_are_given_up_only_after_their_sender_has_left() {
    let mut world = World::new(AppKind::MultiSender, Some(narrow()));
    world.attach(1, 1, Role::Peer, &[reader(1)]);
    world.attach(0, 1, Role::Source, &[]);

    let is_key = |message: &TestMessage| matches!(message, TestMessage::Access(Message::Keys(_)));
    world.net.lose_if(move |_, _, _, message| is_key(message));
    let key = SealKey {
        id: 5,
        secret: [5; 32],
    };
    let unavailable = SealCommand::Unavailable { node: id(0), id: 5 };

    for has_left in [false, true] {
        for _ in 0..40 {
            world.report_missing(1, key);
        }
        assert_eq!(world.seal_commands(1).contains(&unavailable), has_left);
        world.command(0, Command::Detach { att: 1 });
    }
}

#[test]
fn receiver_gets_the_senders_plain_ends() {
    let mut world = World::streaming(AppKind::Multicast, reader(2));
    let ends = vec![PlainEnd { flow: 1, seq: 2 }];
    world.report(0, SealEvent::Began(ends.clone()));
    world.report(1, SealEvent::PlainFrame(id(0)));

    let stated = SealCommand::PlainEnds { node: id(0), ends };
    assert_eq!(world.seal_commands(1).last(), Some(&stated));
}

#[test]
fn peer_without_a_permit_is_outside_the_audience() {
    let mut world = World::new(AppKind::MultiSender, Some(narrow()));
    world.attach(0, 1, Role::Peer, &[reader(0)]);
    world.attach(1, 1, Role::Peer, &[reader(1)]);
    world.attach(2, 1, Role::Source, &[]);

    let senders = world.net.machine(id(1)).site.member_list(overlay()).senders;
    assert_eq!(senders.len(), 3);
    for sender in senders {
        assert_eq!(sender.is_in_audience, sender.id != id(2));
    }
}

#[test]
fn longest_key_message_is_within_the_limits() {
    let end = PlainEnd {
        flow: u64::MAX,
        seq: u64::MAX,
    };
    let message = Message::Keys(KeyMessage {
        overlay: overlay(),
        permit: Some(Box::new(reader(1))),
        step: KeyStep::PlainEnds(vec![end; PLAIN_ENDS_MAX]),
    });

    let decoded: Message = codec::decode(&codec::encode(&message), Message::LIMITS).unwrap();
    assert_eq!(decoded, message);
}

#[test]
fn key_messages_match_their_golden_bytes() {
    let key = SealKey {
        id: 2,
        secret: [3; 32],
    };
    let grant = KeyGrant::sign((id(0), &[0; 32]), OverlayId(1), 4, key);

    Golden::new("frame-keys")
        .value("Message::Keys", &key_message())
        .variants(&[
            KeyStep::WantCurrent,
            want(key),
            KeyStep::Grant(Box::new(grant)),
            KeyStep::WantPlainEnds,
            KeyStep::PlainEnds(vec![PlainEnd { flow: 5, seq: 6 }]),
        ])
        .check();
}
