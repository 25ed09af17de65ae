//! Judges the long-lived connections of clients.

use std::{collections::BTreeMap, time::Duration};

use opus_core::Time;

use super::{Breach, Outage, TRANSIT};
use crate::history::{ConnectionEvent, History, Observation};

/// The current connection of a client.
struct HeldConnection {
    requested: Time,
    replica: Option<usize>,
    /// The number of lines that have returned.
    echoed: u64,
}

/// A session waits 120 s for a path, which is longer than all faults of a plan together. Only the
/// stop of an end's node therefore explains a reset.
pub(super) fn check_safety(history: &History, outages: &[Outage], slack: Duration) -> Vec<Breach> {
    let mut connections = BTreeMap::new();
    let mut breaches = Vec::new();
    for (at, node, event) in events(history) {
        let mut report = |promise, text| breaches.push(Breach::new(promise, at, node, text));
        if event == ConnectionEvent::Requested {
            connections.remove(&node);
        }
        let held = connections.entry(node).or_insert(HeldConnection {
            requested: at,
            replica: None,
            echoed: 0,
        });
        match event {
            ConnectionEvent::Requested => {}
            ConnectionEvent::Opened(replica) => held.replica = Some(replica),
            ConnectionEvent::Echoed(number) => {
                if number != Some(held.echoed) {
                    report(
                        "wrong-bytes",
                        format!("line {number:?} instead of {}", held.echoed),
                    );
                }
                held.echoed = number.unwrap_or(held.echoed) + 1;
            }
            ConnectionEvent::Closed => {
                report("silent-cut", format!("connection to {:?}", held.replica));
            }
            ConnectionEvent::Reset => {
                let has_cause = outages.iter().any(|it| {
                    let is_end = it.node == node || Some(it.node) == held.replica;
                    let overlaps = it.during.start <= at && held.requested <= it.during.end + slack;
                    it.is_restart && is_end && overlaps
                });
                if !has_cause {
                    report(
                        "needless-reset",
                        format!("connection to {:?}", held.replica),
                    );
                }
            }
        }
    }
    breaches
}

/// The nodes that hold or request a connection, but had no echo shortly before `end`.
pub(super) fn stalled(history: &History, end: Time) -> impl Iterator<Item = usize> {
    let mut flows = BTreeMap::new();
    for (at, node, event) in events(history) {
        flows.insert(
            node,
            matches!(event, ConnectionEvent::Echoed(_)) && at + TRANSIT >= end,
        );
    }
    flows.retain(|_, is_flowing| !*is_flowing);
    flows.into_keys()
}

fn events(history: &History) -> impl Iterator<Item = (Time, usize, ConnectionEvent)> {
    history.iter().filter_map(|(at, record)| {
        let Observation::Connection(node, event) = *record else {
            return None;
        };
        Some((*at, node, event))
    })
}
