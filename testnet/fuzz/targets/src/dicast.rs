//! Inputs to a dicast machine.

use opus_core::{Contact, Input, LEVELS_MAX, NodeId, Seed, testing::Draw};
use opus_dicast::{
    Command, Config, Dicast, DirectoryName,
    aggregate::{KeyId, Sample},
    cluster::SLOTS_MAX,
    testing,
};
use opus_model::Position;

use crate::drive::{self, Drive};

/// Runs an arbitrary sequence of commands, connection events, peer messages and time steps.
pub fn machine(bytes: &[u8]) -> bool {
    drive::run(bytes, script)
}

fn script(bytes: &[u8]) -> u64 {
    let mut draw = Draw::new(bytes);
    let config = if draw.flag() {
        // Small clusters split and merge within a short input.
        Config {
            size_min: 2,
            ..Config::default()
        }
    } else {
        Config::default()
    };
    let me = Contact::bare(NodeId::from_index(0));
    let dicast = Dicast::new(config, me, 1, Seed::new(1).rng());
    let mut drive = Drive::new(dicast, testing::OUTPUTS_MAX);
    if draw.share(14) {
        let seeds = draw.contacts(2);
        drive.input(Input::Command(Command::Start { id: 1, seeds }));
    }
    while !draw.is_empty() {
        match draw.below(16) {
            0..2 => drive.input(Input::Command(command(&mut draw))),
            2..6 => drive.environment_step(&mut draw),
            6 => {
                let from = draw.peer();
                if let Some(message) = draw.decoded(600) {
                    drive.input(Input::Received { from, message });
                }
            }
            _ => {
                let from = draw.peer();
                let known = testing::known(&drive.machine);
                let message = testing::message(&mut draw, &known);
                drive.receive(from, &message);
            }
        }
        assert_invariants(&drive.machine);
    }
    drive.output_hash()
}

/// Checks that peer-controlled state stays bounded and that the machine's views are consistent.
fn assert_invariants(dicast: &Dicast) {
    assert!(dicast.agent_views().count() <= usize::from(LEVELS_MAX) + 2);
    for view in dicast.agent_views() {
        assert!(view.roster.len() <= SLOTS_MAX);
        assert_eq!(
            view.agent.id,
            dicast.id(),
            "holds an agent role of another node"
        );
    }
    assert!(dicast.path().len() <= usize::from(LEVELS_MAX));
}

fn command(draw: &mut Draw<'_>) -> Command {
    let id = u64::from(draw.small());
    match draw.below(12) {
        0 => Command::Start {
            id,
            seeds: draw.contacts(3),
        },
        1..3 => Command::Found {
            id,
            name: draw.maybe(|_| DirectoryName::Root),
            contacts: draw.contacts(20),
        },
        3..6 => Command::Measured {
            id,
            peer: draw.node(),
            rtt_us: draw.maybe(Draw::any),
        },
        6 => Command::Set {
            id,
            key: KeyId(draw.small16()),
            sample: sample(draw),
        },
        7 => Command::Unset {
            id,
            key: KeyId(draw.small16()),
        },
        8 => match draw.packed(80) {
            Some(spec) => Command::Spec {
                id,
                key: KeyId(draw.small16()),
                spec,
            },
            None => Command::Leave,
        },
        9 => Command::Coordinate(Position(draw.any(), draw.any(), draw.any()).clamped()),
        10 => Command::Hint(draw.contact().hint),
        _ => Command::Reachable(draw.flag()),
    }
}

/// Draws an application value with arbitrary bits.
fn sample(draw: &mut Draw<'_>) -> Sample {
    if draw.flag() {
        Sample::Number(draw.any())
    } else {
        Sample::Weighted(draw.any(), draw.any())
    }
}
