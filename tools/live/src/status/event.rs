//! The status of a whole event, from the statuses of its relays.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::{
    node::Event,
    peers::{RelayState, RelayStatus},
};

/// The output of `status --json`.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct EventStatus {
    /// The event, as `NAME.OWNER`.
    pub(crate) app: String,
    /// The best state of any relay.
    pub(crate) state: RelayState,
    /// Peer id of the source's node, as most relays in that state report it.
    pub(crate) source: Option<String>,
    /// Peer ids of the standbys' nodes, likewise.
    pub(crate) standby: Vec<String>,
    /// Viewers of all relays.
    pub(crate) viewers: u64,
    /// Unused upload of the listed relays that keep up and are reachable, bit/s.
    pub(crate) free: u64,
    /// Further viewers of the best quality that fit into `free`.
    pub(crate) free_viewers: Option<u64>,
    /// Whether `relays` may be only a sample.
    #[serde(rename = "partial")]
    pub(crate) is_partial: bool,
    /// Sorted by URL.
    pub(crate) relays: Vec<RelayRow>,
}

/// One relay of an [`EventStatus`].
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct RelayRow {
    #[serde(flatten)]
    pub(crate) status: RelayStatus,
    /// Whether other relays have newer segments.
    #[serde(rename = "lagging")]
    pub(crate) is_lagging: bool,
}

impl EventStatus {
    pub(crate) fn new(event: &Event, mut relays: Vec<RelayStatus>) -> Self {
        relays.sort_by(|a, b| (&a.url, &a.node).cmp(&(&b.url, &b.node)));
        let states = [RelayState::Live, RelayState::Ended, RelayState::Stalled];
        let is_reported = |state: &RelayState| relays.iter().any(|it| it.state == *state);
        let state = states.into_iter().find(is_reported).unwrap_or_default();
        let best = || relays.iter().filter(|it| it.state == state);
        let source = most_common(best().filter_map(|it| it.source.clone()));
        let standby = most_common(best().map(|it| it.standby.clone())).unwrap_or_default();
        // The median, so that one false status cannot make all others lag.
        let mut streams: Vec<_> = best().map(|it| it.stream).collect();
        streams.sort_by_key(|it| it.newest);
        let front = streams.get(streams.len() / 2).copied().unwrap_or_default();
        let row = |status: RelayStatus| RelayRow {
            is_lagging: status.lags(&front)
                || status.state == RelayState::Stalled && state != RelayState::Stalled,
            status,
        };
        let relays: Vec<_> = relays.into_iter().map(row).collect();
        let free = || {
            relays
                .iter()
                .filter(|it| !it.is_lagging && it.status.audience.reachable != Some(false))
                .map(|it| it.status.free)
        };
        let viewers = relays.iter().map(|it| it.status.viewers);
        Self {
            app: event.to_string(),
            state,
            source,
            standby,
            viewers: viewers.fold(0, u64::saturating_add),
            free: free().fold(0, u64::saturating_add),
            free_viewers: (front.rate > 0).then(|| {
                free()
                    .map(|it| it / front.rate)
                    .fold(0, u64::saturating_add)
            }),
            is_partial: false,
            relays,
        }
    }

    /// Uses dicast's total of viewers if some relays were not read. Otherwise their sum is better:
    /// dicast is seconds behind, and counts only one relay per node.
    pub(crate) fn add_total(&mut self, viewers: u64) {
        let is_silent = |it: &RelayRow| it.status.state == RelayState::Unreachable;
        if self.is_partial || self.relays.iter().any(is_silent) {
            self.viewers = self.viewers.max(viewers);
        }
    }
}

fn most_common<T: Ord>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut counts = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_insert(0_usize) += 1;
    }
    let most = counts.into_iter().max_by_key(|(_, count)| *count);
    most.map(|(value, _)| value)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::peers::tests::peer;

    /// Two healthy relays, one that lags and has a problem, and one that is silent.
    pub(crate) fn example() -> EventStatus {
        let relay = |url, source: &str| RelayStatus {
            source: Some(source.to_owned()),
            viewers: 2,
            free: 1_500_000,
            ..(*peer(url, 0.5).status).clone()
        };
        let mut late = relay("http://c", "old");
        late.stream.newest = Some(90);
        late.problems = vec!["recording: <disk> is full".to_owned()];
        let silent = RelayStatus::unreachable("node", "http://d/hall1");
        let relays = vec![
            silent,
            late,
            relay("http://b", "new"),
            relay("http://a", "new"),
        ];
        let (name, owner) = ("hall1".to_owned(), [1; 32]);
        EventStatus::new(&Event { name, owner }, relays)
    }

    #[test]
    fn lagging_relay_adds_no_capacity() {
        let status = example();
        let lagging: Vec<_> = status.relays.iter().map(|it| it.is_lagging).collect();
        assert_eq!(lagging, [false, false, true, false]);
        assert_eq!((status.free, status.free_viewers), (3_000_000, Some(2)));
        assert_eq!((status.source.as_deref(), status.viewers), (Some("new"), 6));
    }

    #[test]
    fn one_false_number_makes_no_relay_lag() {
        let mut relays: Vec<_> = example().relays.into_iter().map(|it| it.status).collect();
        relays[2].stream.newest = Some(u64::MAX);
        let (name, owner) = ("hall1".to_owned(), [1; 32]);
        let status = EventStatus::new(&Event { name, owner }, relays);
        assert!(status.relays.iter().all(|it| !it.is_lagging));
    }

    #[test]
    fn dicast_counts_only_while_relays_are_unread() {
        let mut status = example();
        status.add_total(9);
        assert_eq!(status.viewers, 9);
        status.relays.pop();
        status.add_total(20);
        assert_eq!(status.viewers, 9);
    }
}
