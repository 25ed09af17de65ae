//! The report of a violated invariant.

use std::fmt;

use opus_core::Time;
use serde::Serialize;

/// A violation with its context and the command that reproduces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Failure {
    /// Scenario or test.
    pub test: String,
    /// The seed.
    pub seed: u64,
    /// Virtual microseconds.
    pub at: Time,
    /// The node at which the violation was observed.
    pub node: usize,
    /// Statement of the invariant.
    pub sentence: String,
    /// Expected value.
    pub expected: String,
    /// Observed value.
    pub got: String,
    /// The node's last events.
    pub recent: Vec<String>,
    /// The command that reproduces the failure.
    pub replay: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{}, seed {}, at {:?}, node n{}",
            self.test, self.seed, self.at, self.node
        )?;
        writeln!(f, "  broken    {}", self.sentence)?;
        writeln!(f, "  expected  {}", self.expected)?;
        writeln!(f, "  got       {}", self.got)?;
        writeln!(
            f,
            "  the last {} events of n{}:",
            self.recent.len(),
            self.node
        )?;
        for line in &self.recent {
            writeln!(f, "    {line}")?;
        }
        write!(f, "  again     {}", self.replay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_includes_context_and_replay_command() {
        let failure = Failure {
            test: "first-light".to_owned(),
            seed: 81,
            at: Time::from_millis(1_500),
            node: 7,
            sentence: "no sink is given a frame twice".to_owned(),
            expected: "frame 3".to_owned(),
            got: "frame 2".to_owned(),
            recent: vec!["1.400000s received n2".to_owned()],
            replay: "opus-testnet run FILE --seed 81".to_owned(),
        };
        let text = failure.to_string();
        let first = "first-light, seed 81, at 1.500000s, node n7";
        assert_eq!(text.lines().next(), Some(first));
        for part in [
            "given a frame twice",
            "frame 3",
            "frame 2",
            "received n2",
            "--seed 81",
        ] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }
}
