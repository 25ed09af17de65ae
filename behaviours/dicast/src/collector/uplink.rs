//! A member's side of aggregation.

use std::time::Duration;

use opus_core::{ClusterRef, NodeId, Time};
use opus_model::OptionalPosition;

use super::{Echo, Inbox, SendTimes, first_8};
use crate::{
    aggregate::{self, KeyId, Reporter},
    cluster::View,
};

/// A member's aggregation state: its reports to the agent, and the records received from it.
#[derive(Clone, Debug)]
pub(crate) struct Uplink {
    pub(crate) reporter: Reporter,
    /// Cluster and folded agent id of the current term.
    with: Option<(ClusterRef, u64)>,
    pub(crate) send_times: SendTimes,
    last_received: Option<(u32, Time)>,
    /// The last round-trip time.
    pub(crate) rtt: Duration,
    /// Number and attempt count of an unacknowledged urgent heartbeat.
    pub(crate) unacknowledged: Option<(u32, u8)>,
    pub(crate) inbox: Inbox,
    /// The latest snapshot of the members' values.
    pub(crate) snapshot: aggregate::ReceivedValues,
    /// The last position reported to the agent, and the number of heartbeats that will repeat it.
    place: (OptionalPosition, u8),
    newest_set: SentSet,
    /// Regular heartbeats that must leave before one may be skipped.
    heartbeats_owed: u8,
}

/// A change set, and the number of the first heartbeat that carried it.
#[derive(Clone, Copy, Debug, Default)]
struct SentSet {
    set: u32,
    heartbeat: u32,
}

/// Heartbeats without a pause after a ping from the agent. Either the path is bad, or the agent is
/// of a release that expects each heartbeat.
const HEARTBEATS_AFTER_PING: u8 = 20;

/// Number of heartbeats that carry a new position, to tolerate loss.
const PLACE_REPEATS: u8 = 3;

impl Uplink {
    pub(crate) fn new(now: Time, node: NodeId) -> Self {
        Self {
            reporter: Reporter::new(first_8(node)),
            with: None,
            send_times: SendTimes::new(now),
            last_received: None,
            rtt: Duration::ZERO,
            unacknowledged: None,
            inbox: Inbox::default(),
            snapshot: aggregate::ReceivedValues::default(),
            place: (OptionalPosition::default(), 0),
            newest_set: SentSet::default(),
            heartbeats_owed: 0,
        }
    }

    /// Records that heartbeat number `heartbeat` carries the change sets up to `set`.
    pub(crate) const fn on_report_sent(&mut self, heartbeat: u32, set: u32) {
        if set != self.newest_set.set {
            self.newest_set = SentSet { set, heartbeat };
        }
    }

    pub(crate) const fn on_agent_ping(&mut self) {
        self.heartbeats_owed = HEARTBEATS_AFTER_PING;
    }

    /// Counts a heartbeat interval, and returns whether its heartbeat may be skipped.
    pub(crate) fn take_pause(&mut self) -> bool {
        let may_skip = self.heartbeats_owed == 0 && self.reporter.is_settled();
        self.heartbeats_owed = if may_skip {
            1
        } else {
            self.heartbeats_owed.saturating_sub(1)
        };
        may_skip
    }

    /// Returns the position for the next heartbeat, or the unknown position if the agent is up to
    /// date.
    pub(crate) fn place_to_report(&mut self, here: OptionalPosition) -> OptionalPosition {
        let (reported, repeats) = &mut self.place;
        if reported.has_moved(here) {
            (*reported, *repeats) = (here, PLACE_REPEATS);
        }
        if *repeats == 0 {
            return OptionalPosition::default();
        }
        *repeats -= 1;
        *reported
    }

    /// Discards all state of redefined keys.
    pub(crate) fn change_keys(&mut self, keys: &[KeyId]) {
        self.reporter.on_asked();
        self.inbox.forget(keys);
        self.snapshot.forget(keys);
    }

    /// Starts a new term if the cluster or its agent changed.
    pub(crate) fn sync(&mut self, view: &View) {
        let with = Some((view.cluster, view.agent.id.folded()));
        if self.with == with {
            return;
        }
        self.with = with;
        self.reporter.begin_term();
        self.newest_set = SentSet::default();
        self.last_received = None;
        self.unacknowledged = None;
        self.inbox.pushed = 0;
        self.snapshot = aggregate::ReceivedValues::default();
        // A new agent may know only the position from the join.
        self.place = (OptionalPosition::default(), 0);
    }

    /// Makes the next report start a new term, after the represented cluster was renamed.
    pub(crate) fn renew(&mut self) {
        self.with = None;
    }

    pub(crate) fn echo(&self, now: Time) -> Echo {
        self.last_received
            .map_or_else(Echo::default, |(number, at)| Echo {
                number,
                dwell: now.since(at),
            })
    }

    /// Records message `number` from the agent, which echoes one from this node. Returns an upper
    /// bound of its transit time.
    pub(crate) fn on_agent_message(
        &mut self,
        now: Time,
        number: u32,
        echo: Echo,
        backlog: Duration,
    ) -> Duration {
        self.last_received = Some((number, now));
        if echo.number >= self.newest_set.heartbeat {
            self.reporter.on_delivered(self.newest_set.set);
        }
        if self
            .unacknowledged
            .is_some_and(|(heartbeat, _)| echo.number >= heartbeat)
        {
            self.unacknowledged = None;
        }
        self.send_times.transit(now, echo, backlog, &mut self.rtt)
    }
}
