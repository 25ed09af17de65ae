//! Open requests for missing evidence, and their repetition.

use std::collections::BTreeMap;

use opus_core::{Backoff, Contact, NodeId, OverlayId, Time};

/// Maximum number of open requests. Overflow: the oldest request of the application with the most
/// is dropped, so forged announcements for one application do not block the others.
const REQUESTS_MAX: usize = 256;
/// Delay before a repetition.
const RETRY: Backoff = Backoff::from_millis(500, 16_000);
/// Attempts before a request is given up, after about 30 s.
const ATTEMPTS_MAX: u32 = 6;

/// The nodes whose evidence is missing.
#[derive(Debug, Default)]
pub(super) struct Requests {
    open: BTreeMap<(OverlayId, NodeId), OpenRequest>,
}

/// One attempt to get a node's evidence.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) overlay: OverlayId,
    pub(super) node: Contact,
    /// Number of earlier attempts.
    pub(super) number: u32,
}

#[derive(Debug)]
struct OpenRequest {
    node: Contact,
    attempts: u32,
    opened: Time,
    due: Time,
}

impl Requests {
    /// Opens a request that is due at once. An open one only learns the node's latest address.
    pub(super) fn open(&mut self, now: Time, overlay: OverlayId, node: &Contact) {
        if let Some(request) = self.open.get_mut(&(overlay, node.id)) {
            if !node.hint.0.is_empty() {
                request.node.clone_from(node);
            }
            return;
        }
        if self.open.len() >= REQUESTS_MAX {
            self.evict();
        }
        let request = OpenRequest {
            node: node.clone(),
            attempts: 0,
            opened: now,
            due: now,
        };
        self.open.insert((overlay, node.id), request);
    }

    pub(super) fn close(&mut self, overlay: OverlayId, node: NodeId) {
        self.open.remove(&(overlay, node));
    }

    /// Returns the attempts that are due, and drops the requests that have none left.
    pub(super) fn take_due(&mut self, now: Time) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        self.open.retain(|&(overlay, _), request| {
            if request.due > now {
                return true;
            }
            let number = request.attempts;
            request.attempts += 1;
            request.due = now + RETRY.nth(number);
            if number < ATTEMPTS_MAX {
                let node = request.node.clone();
                attempts.push(Attempt {
                    overlay,
                    node,
                    number,
                });
            }
            number < ATTEMPTS_MAX
        });
        attempts
    }

    pub(super) fn is_open(&self, overlay: OverlayId, node: NodeId) -> bool {
        self.open.contains_key(&(overlay, node))
    }

    pub(super) fn next_due(&self) -> Option<Time> {
        self.open.values().map(|request| request.due).min()
    }

    fn evict(&mut self) {
        let mut counts = BTreeMap::<OverlayId, usize>::new();
        for (overlay, _) in self.open.keys() {
            *counts.entry(*overlay).or_default() += 1;
        }
        let requests = self.open.iter();
        let victim = requests.min_by_key(|(key, it)| (usize::MAX - counts[&key.0], it.opened));
        if let Some((&key, _)) = victim {
            self.open.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(index: u32) -> Contact {
        Contact::bare(NodeId::from_index(index))
    }

    #[test]
    fn unanswered_request_is_repeated_and_then_dropped() {
        let mut requests = Requests::default();
        requests.open(Time::ZERO, OverlayId(1), &contact(1));
        let mut attempts = Vec::new();
        while let Some(now) = requests.next_due() {
            requests.open(now, OverlayId(1), &contact(1));
            attempts.extend(requests.take_due(now).iter().map(|it| it.number));
        }
        assert_eq!(attempts, [0, 1, 2, 3, 4, 5]);
    }

    #[test]
    fn flood_for_one_application_keeps_other_requests() {
        let mut requests = Requests::default();
        requests.open(Time::ZERO, OverlayId(1), &contact(1));
        for index in 0..300 {
            requests.open(Time::from_secs(1), OverlayId(2), &contact(index));
        }
        assert_eq!(requests.open.len(), REQUESTS_MAX);
        assert!(requests.is_open(OverlayId(1), contact(1).id));
    }
}
