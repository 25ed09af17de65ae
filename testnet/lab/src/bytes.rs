//! Traffic totals and member counts of a lab.

use std::collections::BTreeSet;

use opus_core::{Machine as _, Time};
use opus_dicast::{Dicast, Scope, aggregate::KeyId};
use opus_probe::Probe;

use crate::{Lab, OnLinks};

/// A snapshot of the totals of all running nodes. Compare two only if no node was killed in
/// between.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LabBytes {
    /// Time of the snapshot on the lab's clock.
    pub at: Time,
    /// Traffic on all links, including encryption and multiplexing.
    pub links: OnLinks,
    /// Bytes of probe messages, including length prefixes.
    pub probe: u64,
    /// Bytes of dicast messages.
    pub dicast: u64,
    /// Bytes of overlay and site messages.
    pub others: u64,
    /// Number of probe and dicast messages.
    pub messages: u64,
    /// Current number of connected peers, summed over all nodes.
    pub peers: u64,
}

/// The network sizes that the nodes of a lab or simulation report.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    /// Number of nodes that report the correct size.
    pub right: usize,
    /// The minimum reported size. A node without a count reports 0.
    pub least: u64,
    /// The maximum reported size.
    pub most: u64,
    /// Number of distinct root clusters.
    pub roots: usize,
}

impl Lab {
    /// Returns the traffic so far.
    pub async fn bytes(&self) -> LabBytes {
        let mut bytes = LabBytes {
            at: self.wires().now(),
            links: self.wires().carried(),
            ..LabBytes::default()
        };
        for (_, handle) in self.running() {
            let ask = handle.ask(|core| (core.protocols(), core.peer_count()));
            let Ok((protocols, peers)) = ask.await else {
                continue;
            };
            bytes.peers += peers as u64;
            for (name, stats) in protocols {
                match name {
                    Probe::PROTOCOL => bytes.probe += stats.bytes_sent,
                    Dicast::PROTOCOL => bytes.dicast += stats.bytes_sent,
                    _ => bytes.others += stats.bytes_sent,
                }
                if [Probe::PROTOCOL, Dicast::PROTOCOL].contains(&name) {
                    bytes.messages += stats.sent;
                }
            }
        }
        bytes
    }

    /// Compares the member counts of the running nodes with the true size `nodes`.
    pub async fn counted(&self, nodes: usize) -> Counted {
        let mut roots = BTreeSet::new();
        let mut counted = Counted {
            least: u64::MAX,
            ..Counted::default()
        };
        for (_, handle) in self.running() {
            let clock = handle.clock();
            let ask = handle.ask(move |core| {
                let dicast = core.dicast();
                let answer = dicast.view(clock.now(), KeyId::MEMBERS, Scope::Root);
                (answer, dicast.root().map(|root| root.cluster.id))
            });
            let (answer, root) = ask.await.unwrap_or_default();
            let count = answer.map_or(0, |answer| answer.count);
            roots.extend(root);
            counted.right += usize::from(count == nodes as u64);
            counted.least = counted.least.min(count);
            counted.most = counted.most.max(count);
        }
        counted.roots = roots.len();
        counted
    }
}
