//! Tests of refused commands.

use opus_core::{Input, Output, Seed, Time, testing::feed};

use super::{OVERLAY, machine};
use crate::{Command, Event, OverlayKind, Refusal};

#[test]
fn refusals_carry_the_command_id_and_reason() {
    let seed = Seed::new(1);
    let join = |id, alpha_milli| Command::Join {
        id,
        overlay: OVERLAY,
        root: super::contact(0),
        kind: OverlayKind::Last { alpha_milli },
        cap: 4,
    };
    let knob = super::set_knob(5, 1_200);
    let leave = Command::Leave {
        id: 1,
        overlay: OVERLAY,
    };
    let mut machine = machine(seed, 1, 0);
    let mut refusals = Vec::new();
    for command in [leave, join(2, 900), join(3, 1_500), join(4, 1_500), knob] {
        for output in feed(&mut machine, Time::ZERO, Input::Command(command)) {
            if let Output::Event(Event::Refused { id, reason }) = output {
                refusals.push((id, reason));
            }
        }
    }
    let expected = [
        (1, Refusal::NotMember),
        (2, Refusal::Knob),
        (4, Refusal::Member),
        (5, Refusal::NotRoot),
    ];
    assert_eq!(refusals, expected);
}
