//! The *programme*: the title, the break and the end, as the team has set them.
//!
//! It travels in announcements. Each program merges all that it receives, so the order of their
//! arrival does not matter, and two commands at once do not undo each other.

use serde::{Deserialize, Serialize};

/// The event in a cue for a source that is not yet on the air. Real events have higher numbers.
pub(crate) const NEXT_EVENT: u64 = 0;

/// Maximum characters of a title or of a break's text.
const TEXT_MAX: usize = 200;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Programme {
    title: Revised,
    pause: Revised,
    /// Whether the source must end the event for good.
    pub must_end: bool,
    /// Whether a source has ever seen a relay. `end` then waits for one.
    pub is_relayed: bool,
}

/// A text of which the highest revision counts.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Revised {
    revision: u64,
    text: Option<String>,
}

/// One command of the team. `None` removes the title, or ends the break.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Cue {
    Title(Option<String>),
    Break(Option<String>),
    End,
}

impl Programme {
    /// Revisions follow the clock, because a command may not have received the latest one.
    pub(crate) fn apply(&mut self, cue: &Cue, unix_ms: u64) {
        let revise = |old: &Revised, text: &Option<String>| Revised {
            revision: unix_ms.max(old.revision.saturating_add(1)),
            text: text.clone(),
        };
        match cue {
            Cue::Title(text) => self.title = revise(&self.title, text),
            Cue::Break(text) => self.pause = revise(&self.pause, text),
            Cue::End => self.must_end = true,
        }
    }

    pub(crate) fn merged(&self, other: &Self) -> Self {
        Self {
            title: (&self.title).max(&other.title).clone(),
            pause: (&self.pause).max(&other.pause).clone(),
            must_end: self.must_end || other.must_end,
            is_relayed: self.is_relayed || other.is_relayed,
        }
    }

    pub(crate) fn title(&self) -> Option<&str> {
        self.title.text.as_deref()
    }

    /// The text of the current break, which may be empty.
    pub(crate) fn pause(&self) -> Option<&str> {
        self.pause.text.as_deref().filter(|_| !self.must_end)
    }

    pub(crate) fn is_valid(&self) -> bool {
        let mut texts = self.title.text.iter().chain(&self.pause.text);
        texts.all(|text| parse_text(text).is_ok())
    }
}

/// Reads a title or a break's text.
pub(crate) fn parse_text(text: &str) -> Result<String, String> {
    if text.chars().count() > TEXT_MAX || text.contains(char::is_control) {
        return Err(format!("use one line of at most {TEXT_MAX} characters"));
    }
    Ok(text.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_merge_in_any_order_despite_wrong_clocks() {
        let mut first = Programme::default();
        first.apply(&Cue::Title(Some("old".to_owned())), 900);
        let mut second = first.clone();
        first.apply(&Cue::Title(Some("new".to_owned())), 5);
        second.apply(&Cue::Break(Some("tea".to_owned())), 1_000);
        for both in [first.merged(&second), second.merged(&first)] {
            assert_eq!((both.title(), both.pause()), (Some("new"), Some("tea")));
        }
    }
}
