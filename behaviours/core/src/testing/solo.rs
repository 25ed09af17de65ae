//! One machine in virtual time, whose peers the test plays.

use crate::{
    id::NodeId,
    machine::{Input, Machine, Output},
    testing::contract,
    time::Time,
};

/// The outputs of a machine, oldest first.
pub type Drained<M> = Vec<Output<<M as Machine>::Message, <M as Machine>::Event>>;

/// Takes all pending outputs.
pub fn drain<M: Machine>(machine: &mut M) -> Drained<M> {
    std::iter::from_fn(|| machine.poll_output()).collect()
}

/// Gives an input to `machine`, and takes its outputs.
pub fn feed<M: Machine>(
    machine: &mut M,
    now: Time,
    input: Input<M::Command, M::Message>,
) -> Drained<M> {
    machine.handle(now, input);
    drain(machine)
}

/// Fires each timer at its deadline, up to and including `end`, and takes the outputs.
pub fn fire_until<M: Machine>(machine: &mut M, end: Time) -> Drained<M> {
    let mut outputs = drain(machine);
    while let Some(due) = machine.poll_timeout().filter(|due| due.at <= end) {
        contract::timeout(machine, due.at);
        outputs.extend(drain(machine));
    }
    outputs
}

/// The messages among `outputs`, with their receivers.
pub fn messages<M, E>(outputs: Vec<Output<M, E>>) -> impl Iterator<Item = (NodeId, M)> {
    outputs.into_iter().filter_map(|output| match output {
        Output::Send { to, message, .. } => Some((to, message)),
        Output::Dial(_) | Output::Release(_) | Output::Penalise(..) | Output::Event(_) => None,
    })
}
