//! Whether viewers can reach this relay. Time is an input.
//!
//! Sources and relays request each relay's status at its URL for viewers, every 2 s. The relay
//! concludes from these *tests*, or from their absence. A test comes from *outside* if it crosses
//! the widest network in which the node has peers.

use std::time::Duration;

/// Time for which a test counts, and for which a doubt must last. It spans four rounds of tests.
const PATIENCE: Duration = Duration::from_secs(8);

/// The recent tests of a relay, and their result.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    /// When the last test arrived from outside.
    pub(super) tested: Option<Duration>,
    doubted_since: Option<Duration>,
    /// `None` without evidence.
    pub(super) verdict: Option<Result<(), Obstacle>>,
}

/// A reason to doubt that viewers reach a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// Its URL is valid only inside.
    LocalAddress,
    /// Its own test of the URL fails. Some routers pass only requests from outside.
    WrongUrl,
    /// A source or relay is outside, so its tests should arrive.
    Firewall,
}

impl Reachability {
    /// Updates the verdict. A recent test overrules the `suspected` obstacle.
    pub(super) fn judge(&mut self, now: Duration, suspected: Option<Obstacle>) {
        let is_recent = |at: Option<Duration>| at.is_some_and(|at| now < at + PATIENCE);
        let is_tested = is_recent(self.tested);
        let obstacle = if is_tested { None } else { suspected };
        self.doubted_since = obstacle.map(|_| self.doubted_since.unwrap_or(now));
        let lasting = obstacle.filter(|_| !is_recent(self.doubted_since));
        self.verdict = lasting.map(Err).or(is_tested.then_some(Ok(())));
    }
}

impl Obstacle {
    /// The problem and its remedy, for a relay that listens at `port`.
    pub(super) fn advice(self, port: u16) -> String {
        let cause = match self {
            Self::LocalAddress => "its address is local; name the public one in --url",
            Self::WrongUrl => "its URL fails every test; check --url and any proxy",
            Self::Firewall => "no test from outside arrives; check --listen and --url",
        };
        format!(
            "viewers outside cannot reach this relay: {cause}, and open or forward TCP port \
             {port} in the firewall or router"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::{Obstacle::*, *};

    #[test]
    fn only_a_lasting_doubt_without_tests_is_a_failure() {
        let (old, new) = (Some(Duration::ZERO), Some(PATIENCE * 2));
        for (tested, suspected, expected) in [
            (None, None, None),
            (new, Some(WrongUrl), Some(Ok(()))),
            (old, Some(Firewall), Some(Err(Firewall))),
            (None, Some(LocalAddress), Some(Err(LocalAddress))),
        ] {
            let mut state = Reachability {
                tested,
                ..Reachability::default()
            };
            state.judge(PATIENCE, suspected);
            assert!(state.verdict.is_none_or(|it| it.is_ok()));
            state.judge(PATIENCE * 2, suspected);
            assert_eq!(state.verdict, expected);
        }
    }
}
