//! Inputs to a probe.

use std::time::Duration;

use opus_core::{Input, Seed, Time, testing::Draw};
use opus_probe::{Command, Config, Frames, Message, Probe, hint::Hint, outage::Acks};

use crate::drive::{self, Drive};

/// Enough for 64 results of one command and a dial for each.
const OUTPUTS_MAX: usize = 200;

/// Runs an arbitrary sequence of commands, connection events, peer messages and time steps.
pub fn machine(bytes: &[u8]) -> bool {
    drive::run(bytes, script)
}

fn script(bytes: &[u8]) -> u64 {
    let mut draw = Draw::new(bytes);
    let mut drive = Drive::new(
        Probe::new(Config::default(), Seed::new(1).rng()),
        OUTPUTS_MAX,
    );
    while !draw.is_empty() {
        match draw.below(8) {
            0..2 => drive.input(Input::Command(command(&mut draw))),
            2..5 => drive.environment_step(&mut draw),
            7 if draw.flag() => drive.input(Input::Command(following(&mut draw))),
            _ => {
                let from = draw.peer();
                let message = message(&mut draw);
                drive.receive(from, &message);
            }
        }
    }
    drive.output_hash()
}

fn command(draw: &mut Draw<'_>) -> Command {
    match draw.below(4) {
        0 => Command::Watch(draw.peer()),
        1 => Command::Unwatch(draw.peer()),
        _ => {
            let max = if draw.share(1) { 70 } else { 4 };
            Command::Measure {
                id: draw.any(),
                targets: (0..draw.below(max)).map(|_| draw.peer()).collect(),
                age_max: Duration::from_millis(u64::from(draw.any::<u32>())),
            }
        }
    }
}

/// Draws a command about a link that carries frames.
fn following(draw: &mut Draw<'_>) -> Command {
    let peer = draw.peer();
    match draw.below(4) {
        0 => Command::Unmonitor(peer),
        1 => Command::Hints(vec![Hint::System(draw.any()), Hint::FirstHop(draw.any())]),
        2 => Command::Frames {
            peer,
            frames: Frames {
                sent_at: Time(draw.any()),
                first: draw.flag(),
                acks: Acks {
                    sent: draw.any(),
                    lost: draw.any(),
                    again: draw.any(),
                    lost_again: draw.any(),
                },
                rtt: Some(Duration::from_micros(draw.any())),
            },
        },
        _ => Command::Monitor(peer),
    }
}

fn message(draw: &mut Draw<'_>) -> Message {
    let coordinate = opus_overlay::testing::position(draw);
    let nonce = draw.any();
    match draw.below(6) {
        4 => Message::LinkProbe {
            number: draw.any(),
            sent_us: draw.any(),
            slack_us: draw.any(),
        },
        5 => Message::LinkProbeReply {
            // Numbers begin at 0.
            newest: draw.below(16),
            in_time: nonce,
            sent_us: draw.any(),
        },
        0 => Message::Pong { nonce, coordinate },
        1 => Message::Ping {
            nonce,
            coordinate,
            rtt_us: draw.any(),
        },
        2 => Message::DatagramPong { nonce, coordinate },
        _ => Message::DatagramPing {
            nonce,
            coordinate,
            rtt_us: draw.any(),
        },
    }
}
