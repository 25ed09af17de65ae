//! Decides which release a holder serves.

use std::time::Duration;

use opus_core::Time;

/// A release that the runner has rejected is tried again after this time.
const REJECTION_TIME: Duration = Duration::from_secs(300);

/// The choice for one application. `R` identifies a release.
#[derive(Debug)]
pub struct ReleaseChoice<R> {
    chosen: Option<R>,
    is_whole: bool,
    /// Whether a duty has ended since the node started. Others may serve newer releases by now.
    has_paused: bool,
    /// The runner's last failure, which outlasts the duty: its expiry, its release and its cause.
    rejected: Option<(Time, R, String)>,
}

impl<R: Copy + PartialEq> ReleaseChoice<R> {
    /// The choice at the node's start.
    pub const NONE: Self = Self {
        chosen: None,
        is_whole: false,
        has_paused: false,
        rejected: None,
    };

    /// The release for the runner.
    pub const fn chosen(&self) -> Option<R> {
        self.chosen
    }

    /// The reason why the current release cannot be served.
    pub fn rejection(&self) -> Option<&String> {
        self.rejected.as_ref().map(|it| &it.2)
    }

    /// The node no longer needs its copy, or has deleted it.
    pub fn pause(&mut self) {
        self.has_paused |= self.chosen.take().is_some();
        self.is_whole = false;
    }

    /// Takes the `current` release when it is whole. A part of it serves only while it is urgent,
    /// and the node has no older one whole.
    pub fn offer(&mut self, current: R, is_whole: bool, is_urgent: bool) {
        let is_settled = self.chosen.is_some() && self.rejected.is_some();
        if !is_settled && (is_whole || is_urgent && !self.is_whole) {
            self.chosen = Some(current);
            self.is_whole = is_whole;
        } else if !is_urgent && !self.is_whole {
            self.chosen = None;
        }
    }

    /// Takes the `previous` release if there is no usable one, as after a restart during an update.
    /// The function returns it only if it is whole.
    pub fn fall_back(&mut self, previous: impl FnOnce() -> Option<R>) {
        let rejected = self.rejected.as_ref().map(|it| it.1);
        let is_usable = self.chosen.is_some_and(|it| Some(it) != rejected);
        if !is_usable
            && !self.has_paused
            && let Some(previous) = previous()
        {
            self.chosen = Some(previous);
            self.is_whole = true;
        }
    }

    /// Takes a whole release in place of the chosen one.
    pub const fn replace(&mut self, release: R) {
        self.chosen = Some(release);
        self.is_whole = true;
    }

    /// Records the runner's result for the `current` release, if it has one.
    pub fn on_result(&mut self, now: Time, current: R, result: Option<Result<(), &str>>) {
        self.rejected.take_if(|it| it.0 <= now || it.1 != current);
        if let Some(result) = result {
            self.rejected = result
                .err()
                .map(|cause| (now + REJECTION_TIME, current, cause.to_owned()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn previous_release_serves_until_the_update_works_but_not_after_a_pause() {
        let mut choice = ReleaseChoice::NONE;
        let mut step = |seconds, is_whole, result| {
            choice.on_result(Time::from_secs(seconds), "new", result);
            choice.fall_back(|| Some("old"));
            choice.offer("new", is_whole, true);
            choice.chosen().unwrap()
        };
        assert_eq!(step(0, false, None), "old");
        assert_eq!(step(1, true, None), "new");
        assert_eq!(step(2, true, Some(Err("no room"))), "old");
        assert_eq!(step(301, true, None), "old");
        assert_eq!(step(302, true, None), "new");
        choice.pause();
        choice.fall_back(|| Some("old"));
        assert_eq!(choice.chosen(), None);
        for is_urgent in [true, false] {
            choice.offer("new", false, is_urgent);
            assert_eq!(choice.chosen().is_some(), is_urgent);
        }
    }
}
