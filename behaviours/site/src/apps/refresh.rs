//! A *refresh* asks a few peers for their spec of one application, and counts their replies.

use std::{collections::VecDeque, time::Duration};

use opus_core::{NodeId, Time};

/// Maximum requests of all refreshes. Overflow: the oldest is forgotten.
const REQUESTS_MAX: usize = 256;

/// The state of one refresh.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RefreshProgress {
    /// Peers that were asked.
    pub asked: usize,
    /// Peers that have replied.
    pub answered: usize,
}

/// The recent requests, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Refreshes(VecDeque<RefreshRequest>);

#[derive(Clone, Debug)]
struct RefreshRequest {
    id: u64,
    peer: NodeId,
    sent: Time,
    is_answered: bool,
}

impl RefreshProgress {
    /// A request counts as lost after this time.
    pub const TIMEOUT: Duration = Duration::from_secs(5);
}

impl Refreshes {
    pub(super) fn on_request(&mut self, now: Time, id: u64, peer: NodeId) {
        if self.0.len() >= REQUESTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(RefreshRequest {
            id,
            peer,
            sent: now,
            is_answered: false,
        });
    }

    /// Replies have no id, but arrive in order.
    pub(crate) fn on_reply(&mut self, now: Time, peer: NodeId) {
        let oldest = self.0.iter_mut().find(|request| {
            request.peer == peer
                && !request.is_answered
                && now - request.sent < RefreshProgress::TIMEOUT
        });
        if let Some(request) = oldest {
            request.is_answered = true;
        }
    }

    pub(crate) fn progress(&self, id: u64) -> RefreshProgress {
        let requests = self.0.iter().filter(|request| request.id == id);
        RefreshProgress {
            asked: requests.clone().count(),
            answered: requests.filter(|request| request.is_answered).count(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reply_counts_for_the_oldest_live_request_to_its_peer() {
        let mut refreshes = Refreshes::default();
        for (id, sent_s, peer) in [(0, 0, 1), (1, 9, 2), (2, 9, 1), (3, 9, 1)] {
            refreshes.on_request(Time::from_secs(sent_s), id, NodeId([peer; 32]));
        }

        refreshes.on_reply(Time::from_secs(10), NodeId([1; 32]));
        assert_eq!(
            [0, 1, 2, 3].map(|id| refreshes.progress(id).answered),
            [0, 0, 1, 0]
        );
    }
}
