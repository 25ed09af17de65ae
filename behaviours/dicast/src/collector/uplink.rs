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
}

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
        }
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
        if self
            .unacknowledged
            .is_some_and(|(heartbeat, _)| echo.number >= heartbeat)
        {
            self.unacknowledged = None;
        }
        self.send_times.transit(now, echo, backlog, &mut self.rtt)
    }
}
