//! The decisions of a *mirror*, a gateway's copy of a site: which release it serves, and how fast
//! it fetches.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Digest;

/// The releases of a mirror. It serves the best one that it has whole. Without any, it serves the
/// one that it is fetching.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MirrorChoice {
    /// The release that visitors get.
    pub served: Option<Digest>,
    /// Its predecessor here, which open pages may still use.
    pub before: Option<Digest>,
    /// The release that is being fetched.
    pub wanted: Option<Digest>,
    /// Whether all of `served` is on disk.
    pub is_whole: bool,
}

impl MirrorChoice {
    /// The release to fetch. `listed`: those of the spec, the best first. `offered`: those that
    /// holders serve. No holder can take a mirror back from a whole release to a worse one.
    pub fn next(&self, listed: &[Digest], offered: &[Digest]) -> Option<Digest> {
        let better = listed
            .iter()
            .take_while(|&&release| !self.has_whole(release));
        better.copied().find(|release| offered.contains(release))
    }

    /// Whether it serves `release` without any holder.
    pub fn has_whole(&self, release: Digest) -> bool {
        self.is_whole && self.served == Some(release)
    }

    /// Begins to fetch `release`. A predecessor that the spec no longer lists makes room.
    pub fn want(&mut self, release: Digest, listed: &[Digest]) {
        self.wanted = Some(release);
        self.before.take_if(|before| !listed.contains(before));
    }

    /// The manifest of the wanted release has arrived.
    pub fn on_manifest(&mut self) {
        if !self.is_whole {
            self.switch();
        }
    }

    /// All pieces have arrived, or the disk has no room for the rest.
    pub fn on_fetched(&mut self, is_whole: bool) {
        self.switch();
        self.is_whole = is_whole;
        if !is_whole {
            // The present release needs the room more.
            self.before = None;
        }
    }

    /// The releases whose pieces must stay on disk.
    pub fn kept(&self) -> [Option<Digest>; 3] {
        [self.served, self.before, self.wanted]
    }

    fn switch(&mut self) {
        if self.served != self.wanted {
            self.before = std::mem::replace(&mut self.served, self.wanted);
        }
    }
}

/// The number of pieces that a mirror requests ahead. It keeps the queue short, because visitors'
/// pieces wait behind it.
#[derive(Clone, Copy, Debug)]
pub struct FetchWindow(usize);

impl FetchWindow {
    /// The window at the start.
    pub const FIRST: Self = Self(4);
    /// With full pieces and a round trip of 200 ms, this gives 160 Mbit/s.
    const PIECES_MAX: usize = 16;
    const PROMPT: Duration = Duration::from_secs(1);

    /// Records the time that a piece has taken.
    pub fn on_piece(&mut self, took: Duration) {
        let pieces = if took < Self::PROMPT {
            self.0 + 1
        } else {
            self.0 - 1
        };
        self.0 = pieces.clamp(2, Self::PIECES_MAX);
    }

    /// Its size.
    pub const fn pieces(self) -> usize {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Digest = Digest([1; 32]);
    const NEW: Digest = Digest([2; 32]);

    fn fetching(mut choice: MirrorChoice, release: Digest) -> MirrorChoice {
        choice.want(release, &[NEW, OLD]);
        choice.on_manifest();
        choice
    }

    #[test]
    fn whole_release_serves_until_its_update_is_whole() {
        let mut choice = fetching(MirrorChoice::default(), OLD);
        assert_eq!(choice.served, Some(OLD));
        choice.on_fetched(true);

        let mut choice = fetching(choice, NEW);
        assert!(choice.has_whole(OLD));
        choice.on_fetched(true);
        assert!(choice.has_whole(NEW) && choice.before == Some(OLD));

        let third = Digest([3; 32]);
        choice.want(third, &[third, NEW]);
        assert_eq!(choice.kept(), [Some(NEW), None, Some(third)]);
    }

    #[test]
    fn only_a_partial_mirror_returns_to_an_earlier_release() {
        let mut choice = fetching(MirrorChoice::default(), NEW);
        assert_eq!(choice.next(&[NEW, OLD], &[OLD, NEW]), Some(NEW));
        assert_eq!(choice.next(&[NEW, OLD], &[OLD]), Some(OLD));
        assert_eq!(choice.next(&[NEW], &[OLD]), None);

        choice.on_fetched(true);
        assert_eq!(choice.next(&[NEW, OLD], &[OLD]), None);
        assert_eq!(choice.next(&[OLD, NEW], &[OLD]), Some(OLD), "a rollback");
    }

    #[test]
    fn update_without_room_is_served_in_part() {
        let mut choice = fetching(MirrorChoice::default(), OLD);
        choice.on_fetched(true);

        let mut choice = fetching(choice, NEW);
        choice.on_fetched(false);
        assert_eq!(choice.kept(), [Some(NEW), None, Some(NEW)]);
    }

    #[test]
    fn window_stays_within_its_bounds() {
        let mut window = FetchWindow::FIRST;
        for (took_ms, expected) in [(100, 16), (2_000, 2)] {
            (0..20).for_each(|_| window.on_piece(Duration::from_millis(took_ms)));
            assert_eq!(window.pieces(), expected);
        }
    }
}
