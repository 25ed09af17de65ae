//! The document `status.json`, which a relay publishes about itself.

use serde::{Deserialize, Serialize};

use crate::load::FULL;

/// Maximum characters of a text from another relay.
const TEXT_MAX: usize = 200;
/// Maximum entries of a list from another relay.
const LIST_MAX: usize = 4;
/// Two statuses are up to this much apart in time, ms.
const AGE_MS: u64 = 3_000;

/// A relay's status. Fields may be added; missing ones have their defaults.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RelayStatus {
    /// The event, as `NAME.OWNER`.
    pub(crate) app: String,
    /// Peer id of the relay's node.
    pub(crate) node: String,
    /// The URL of its page.
    pub(crate) url: String,
    /// The state of its playlists.
    pub(crate) state: RelayState,
    /// Current viewers.
    pub(crate) viewers: u64,
    /// Upload as a fraction of `up`, with the expected traffic of new viewers. At most 1.
    pub(crate) load: f64,
    /// Maximum upload, bit/s.
    pub(crate) up: u64,
    /// Unused upload, bit/s.
    pub(crate) free: u64,
    /// The stream as the relay receives it.
    pub(crate) stream: StreamStatus,
    /// Totals since the relay started.
    pub(crate) segments: SegmentCounts,
    /// Peer id of the source's node.
    pub(crate) source: Option<String>,
    /// Peer ids of the standbys' nodes.
    pub(crate) standby: Vec<String>,
    /// Segments written by `--keep`, if it is set.
    pub(crate) recorded: Option<u64>,
    /// Current errors, such as a failed recording.
    pub(crate) problems: Vec<String>,
    #[serde(flatten)]
    pub(crate) audience: ViewerFacts,
}

/// The part of a status that concerns viewers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ViewerFacts {
    /// Title of the current talk.
    pub(crate) title: Option<String>,
    pub(crate) on_break: bool,
    /// Viewers of the whole event.
    pub(crate) viewers_total: u64,
    /// Whether viewers outside the relay's own network can use its URL; `None` if untested.
    pub(crate) reachable: Option<bool>,
}

/// The state of a relay's playlists.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RelayState {
    /// The playlists grow.
    Live,
    /// The next segment is seconds late.
    Stalled,
    /// The source has ended the event.
    Ended,
    /// The relay is listed, but does not answer. Only reports of others have this state.
    Unreachable,
    /// The relay has no playlist or no certificate yet.
    #[default]
    #[serde(other)]
    Waiting,
}

/// The stream at one relay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct StreamStatus {
    /// Highest segment number in its playlists.
    pub(crate) newest: Option<u64>,
    /// Mean duration of recent segments, ms.
    pub(crate) segment_ms: u64,
    /// Rate of one viewer at the best quality, bit/s.
    pub(crate) rate: u64,
    /// Time from the end of the newest segment to its arrival, ms. It includes the difference
    /// between the clocks of source and relay.
    pub(crate) delay_ms: Option<i64>,
}

/// Numbers of segments, over all qualities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SegmentCounts {
    /// Received as frames.
    pub(crate) received: u64,
    /// Fetched over HTTP.
    pub(crate) fetched: u64,
    /// The part of `fetched` that came from the source.
    pub(crate) fetched_from_source: u64,
    /// Listed as gaps.
    pub(crate) missing: u64,
    /// Number of the newest gap.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) newest_gap: Option<u64>,
}

impl RelayStatus {
    /// Decodes another relay's status. Its texts become short and printable.
    pub(crate) fn decode(json: &[u8]) -> Option<Self> {
        let mut status: Self = serde_json::from_slice(json).ok()?;
        status.load = status.load.clamp(0.0, 1.0);
        status.free = status.free.min(status.up);
        status.standby.truncate(LIST_MAX);
        status.problems.truncate(LIST_MAX);
        let lists = status.standby.iter_mut().chain(&mut status.problems);
        for text in lists.chain(&mut status.source) {
            *text = printable(text);
        }
        if let Some(title) = &mut status.audience.title {
            title.retain(|it| !it.is_control());
        }
        Some(status)
    }

    /// The entry for a relay that does not answer. `url` is empty if it has no known address.
    pub(crate) fn unreachable(node: &str, url: &str) -> Self {
        Self {
            node: node.to_owned(),
            url: url.to_owned(),
            state: RelayState::Unreachable,
            audience: ViewerFacts {
                reachable: Some(false),
                ..ViewerFacts::default()
            },
            ..Self::default()
        }
    }

    /// Whether the relay sends new viewers elsewhere.
    pub(crate) fn is_full(&self) -> bool {
        self.load > FULL
    }

    /// Whether the relay has playlists for viewers.
    pub(crate) fn is_serving(&self) -> bool {
        !matches!(self.state, RelayState::Waiting | RelayState::Unreachable)
    }

    /// Whether the relay has listed this segment, and no gap since.
    pub(crate) fn has_listed(&self, number: u64) -> bool {
        let is_whole = self.segments.newest_gap.is_none_or(|gap| gap < number);
        self.is_serving() && is_whole && self.stream.newest >= Some(number)
    }

    /// Whether the relay is further behind `other` than the age of a status can explain.
    pub(crate) fn lags(&self, other: &StreamStatus) -> bool {
        let both = other.newest.zip(self.stream.newest);
        let behind = both.map_or(0, |(theirs, own)| theirs.saturating_sub(own));
        behind.saturating_sub(1).saturating_mul(other.segment_ms) > AGE_MS
    }
}

impl RelayState {
    /// The state as in JSON.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::Stalled => "stalled",
            Self::Ended => "ended",
            Self::Unreachable => "unreachable",
            Self::Waiting => "waiting",
        }
    }
}

/// Shortens a text, and replaces the characters that could control a terminal.
pub(crate) fn printable(text: &str) -> String {
    let is_safe = |it: char| it == ' ' || it.is_ascii_graphic() || it.is_alphanumeric();
    let replace = |it| if is_safe(it) { it } else { '?' };
    text.chars().take(TEXT_MAX).map(replace).collect()
}

#[cfg(test)]
mod tests {
    use opus_core::testing::Golden;
    use serde_json::json;

    use super::*;

    #[test]
    fn status_keeps_its_bytes() {
        let mut status = RelayStatus::unreachable("node", "http://relay.test/hall1");
        status.segments.newest_gap = Some(7);
        let json = serde_json::to_vec(&status).unwrap();
        Golden::new("status").bytes("status.json", &json).check();
    }

    #[test]
    fn decoding_bounds_a_strangers_values() {
        let status = json!({
            "state": "of a later version", "load": -3, "up": 5, "free": 9,
            "source": "a\u{1b}[2J\u{202e}ü", "problems": vec!["x".repeat(999); 9],
        });
        let status = RelayStatus::decode(status.to_string().as_bytes()).unwrap();
        assert_eq!((status.state, status.free), (RelayState::Waiting, 5));
        assert!(status.load.abs() < 1e-9);
        assert_eq!(status.source.unwrap(), "a?[2J?ü");
        assert_eq!(status.problems.concat().len(), LIST_MAX * TEXT_MAX);
    }
}
