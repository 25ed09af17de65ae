//! Runs one machine through a sequence of inputs and checks the contract at each step.

use std::{
    fmt::Debug,
    hash::{DefaultHasher, Hash, Hasher},
    time::Duration,
};

use opus_core::{
    Input, Machine, NodeId, Output, Time, Wire,
    codec::{decode_wire, encode},
    testing::{Draw, contract},
};

use crate::INPUT_MAX;

/// Maximum timeouts per second without input. More indicates a busy loop.
const TIMEOUTS_PER_S_MAX: u64 = 5_000;

/// Maximum clock jump: three days, as for a machine suspended over a weekend.
const JUMP_MAX: Duration = Duration::from_secs(3 * 86_400);

/// A machine under test, its clock and a hash of its outputs.
pub(crate) struct Drive<M> {
    pub(crate) machine: M,
    pub(crate) now: Time,
    /// Outputs that one input or timer may cause.
    outputs_max: usize,
    /// Whether sent messages must decode unchanged. Otherwise the receiver may clamp numbers.
    exact: bool,
    output_hash: DefaultHasher,
}

impl<M: Machine> Drive<M>
where
    Output<M::Message, M::Event>: Debug,
{
    pub(crate) fn new(machine: M, outputs_max: usize) -> Self {
        Self {
            machine,
            now: Time::ZERO,
            outputs_max,
            exact: true,
            output_hash: DefaultHasher::new(),
        }
    }

    /// Allows receivers to clamp numbers, for machines whose sums of valid values can exceed the
    /// limits.
    pub(crate) fn clamped(mut self) -> Self {
        self.exact = false;
        self
    }

    /// Returns the hash of all outputs so far.
    pub(crate) fn output_hash(&self) -> u64 {
        self.output_hash.finish()
    }

    pub(crate) fn input(&mut self, input: Input<M::Command, M::Message>) {
        self.machine.handle(self.now, input);
        self.drain();
    }

    /// Delivers a message through the codec. Messages that fail validation are dropped.
    pub(crate) fn receive(&mut self, from: NodeId, message: &M::Message) {
        if let Ok(message) = decode_wire(&encode(message)) {
            self.input(Input::Received { from, message });
        }
    }

    /// Applies a random connection event, dial failure, time step or clock jump.
    pub(crate) fn environment_step(&mut self, draw: &mut Draw<'_>) {
        match draw.below(8) {
            0 => self.input(Input::Connected(draw.peer())),
            1 => self.input(Input::Disconnected(draw.peer())),
            2 => self.input(Input::DialFailed(draw.peer())),
            3..6 => self.pass(Duration::from_millis(u64::from(draw.any::<u16>() % 2_000))),
            6 => self.pass(Duration::from_secs(u64::from(draw.below(20)))),
            _ => self.jump(Duration::from_millis(u64::from(draw.any::<u32>()))),
        }
    }

    /// Advances time, firing each timer on schedule and checking that early timeouts have no
    /// effect.
    pub(crate) fn pass(&mut self, duration: Duration) {
        let end = self.now + duration;
        let firings_max = TIMEOUTS_PER_S_MAX * (duration.as_secs() + 1);
        let mut firings = 0;
        while let Some(next) = self.machine.poll_timeout().filter(|next| next.at <= end) {
            firings += 1;
            assert!(firings <= firings_max, "timer {:?} spins", next.reason);
            if let Some(early) = next
                .at
                .0
                .checked_sub(1)
                .map(Time)
                .filter(|&at| at > self.now)
            {
                self.machine.handle_timeout(early);
                let quiet = self.machine.poll_output().is_none();
                let same = self.machine.poll_timeout() == Some(next);
                assert!(quiet && same, "an early handle_timeout is a no-op");
            }
            self.now = self.now.max(next.at);
            contract::timeout(&mut self.machine, self.now);
            self.drain();
        }
        self.now = end;
    }

    /// Jumps ahead in time, so that all expired timers fire late and together.
    pub(crate) fn jump(&mut self, duration: Duration) {
        self.now = self.now + duration.min(JUMP_MAX);
        contract::timeout(&mut self.machine, self.now);
        self.drain();
    }

    fn drain(&mut self) {
        let mut count = 0;
        while let Some(output) = self.machine.poll_output() {
            count += 1;
            assert!(
                count <= self.outputs_max,
                "over {count} outputs: {output:?}"
            );
            if let Output::Send { message, .. } = &output {
                assert_decodes(message, self.exact);
            }
            format!("{:?} {output:?}", self.now).hash(&mut self.output_hash);
        }
    }
}

/// Checks that a sent message decodes, and with `exact` that it decodes to the same value.
fn assert_decodes<M: Wire>(message: &M, exact: bool) {
    let bytes = encode(message);
    match decode_wire::<M>(&bytes) {
        Ok(read) => {
            let same = !exact || encode(&read) == bytes;
            assert!(same, "{message:?} is read as {read:?}");
        }
        Err(error) => panic!("the machine sent a message that peers reject: {error}: {message:?}"),
    }
}

/// Runs `script` over `bytes`, which are always valid. One input in four runs twice to check
/// determinism.
pub(crate) fn run(bytes: &[u8], script: fn(&[u8]) -> u64) -> bool {
    let bytes = &bytes[..bytes.len().min(INPUT_MAX)];
    let output_hash = script(bytes);
    if bytes.len().is_multiple_of(4) {
        assert_eq!(
            output_hash,
            script(bytes),
            "equal inputs must give equal outputs"
        );
    }
    true
}
