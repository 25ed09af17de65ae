//! Helpers for tests in which each program sends and receives words.

use opus_relay::FlowId;

use super::*;

/// A program: the index of its node, and its attachment id.
pub(super) type Program = (u32, u32);

/// Returns a world whose application has the default table `[delivery]`, and no program yet.
pub(super) fn deployed(nodes: u32, kind: AppKind, reliability: f64, seed: u64) -> World {
    let mut world = World::new(nodes, seed);
    (world.kind, world.reliability) = (kind, reliability);
    world.deploy(Spec::add_default_delivery);
    world.run(2);
    world
}

pub(super) fn attach(world: &mut World, (at, att): Program, role: Role, options: AttachOptions) {
    let app = AppRef::new("a", owner_of(&OWNER));
    let attach = Command::Attach {
        att,
        app,
        role,
        options,
    };
    world.site(at, attach);
}

/// Attaches a program under the name "NODE.ATT".
pub(super) fn join(world: &mut World, program: Program, role: Role) {
    let options = AttachOptions {
        name: Some(format!("{}.{}", program.0, program.1)),
        ..AttachOptions::default()
    };
    attach(world, program, role, options);
}

/// Options that ask for the last kept frame.
pub(super) fn last_frame() -> AttachOptions {
    AttachOptions {
        last: 1,
        ..AttachOptions::default()
    }
}

pub(super) fn detach(world: &mut World, (at, att): Program) {
    world.site(at, Command::Detach { att });
}

/// Sends one word as soon as the program may send.
pub(super) fn say(world: &mut World, (at, att): Program, text: &str) {
    for _ in 0..1_000 {
        let source = world.peer(at).site().program_id(att).unwrap();
        let flow = FlowId {
            overlay: world.overlay,
            source,
            flow: 0,
        };
        let frame = Bytes::copy_from_slice(text.as_bytes());
        world.net.command(node(at), TestCommand::Say(flow, frame));
        if matches!(world.net.machine(node(at)).published, Some(Ok(_))) {
            return;
        }
        world.net.run_for(Duration::from_millis(10));
    }
    panic!("program {at}.{att} could not send {text:?}");
}

/// Returns the words that a program received, in order.
pub(super) fn heard(world: &World, (at, att): Program) -> Vec<String> {
    let text = |(_, receiver, event): &(Time, NodeId, NodeEvent)| match event {
        NodeEvent::Delivery(it) if *receiver == node(at) && it.att == att => {
            Some(String::from_utf8_lossy(&it.data).into_owned())
        }
        _ => None,
    };
    world.net.events.iter().filter_map(text).collect()
}
