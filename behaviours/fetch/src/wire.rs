//! Messages of the protocol `fetch`, and their limits.

use bytes::Bytes;
use opus_core::{Contact, Limits, Malformed, OverlayId, Wire};
use serde::{Deserialize, Serialize};

use crate::Digest;

/// Size of each part except the last, in bytes. The protocol `module` uses the same.
pub const PART_BYTES: usize = 16 << 10;

/// Maximum number of nodes in a roster.
pub(crate) const ROSTER_MAX: usize = 32;
/// Maximum length of a problem's description, bytes.
const PROBLEM_BYTES_MAX: usize = 400;
/// Maximum size of an entry, bytes. One with its addresses and a permit needs less than a third.
const ENTRY_BYTES_MAX: usize = 4 << 10;

/// A message about one application.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message(pub(crate) OverlayId, pub(crate) Subject);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Subject {
    /// To the root: the sender's state.
    Report(Box<Holder>),
    /// From the root: whether the receiver must keep a copy, and the other nodes.
    Roster(bool, HolderRoster),
    /// A step in the transfer of the release with this manifest.
    Transfer(Digest, TransferStep),
    /// From the owner's node: requests the replica's output from this line on.
    Logs(u64),
    /// The reply: the requested line's number, the next one, and the lines.
    Lines(u64, u64, Vec<String>),
}

/// A step in the transfer of pieces, which have numbers. Those of a hosted release are the index,
/// then its pages, then the other pieces by digest.
///
/// A holder is *alone* if it has no supplier besides the origin, which then withholds nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TransferStep {
    /// Requests `Offers`, and states whether the sender is alone.
    Ask(bool),
    /// One bit for each piece, set if the sender offers it now.
    Offers(Bytes),
    /// Requests a piece, and states whether the sender is alone.
    Get(usize, bool),
    /// A part of a piece, with its offset. A part below [`PART_BYTES`] is the last one.
    Part(usize, usize, Bytes),
    /// Refuses a `Get`.
    Lacks(usize),
}

/// The nodes that hold an application or are willing to, as its root knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderRoster {
    /// The owner's node, the holders, and then the spares.
    pub holders: Vec<Holder>,
    /// Whether all willing nodes have had the time to report.
    pub is_settled: bool,
    /// To a node whose report [stands](Standing): the number of this roster. If it has that one
    /// already, `holders` is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) edition: Option<u32>,
}

/// The state of an application at one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// The node.
    pub contact: Contact,
    /// Its reason to hold the content.
    pub duty: HolderDuty,
    /// The release that the node takes for the current one.
    pub manifest: Digest,
    /// The bytes of that release's pieces that it has.
    pub bytes: u64,
    /// The state of its copy and its replica.
    pub state: HolderState,
    /// Present in the reports about a site, unless a user waits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) standing: Option<Standing>,
    /// Present in a report about a site, while the node's replica takes clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) entry: Option<Bytes>,
}

/// Makes a report *stand*: it stays valid while its node sends any reports to this root.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Standing {
    /// The node reports on this application again within so many of its usual intervals.
    pub(crate) intervals: u16,
    /// The edition of the roster that it has.
    pub(crate) edition: Option<u32>,
}

/// The reason why a node holds an application. Rosters list nodes in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum HolderDuty {
    /// The owner has deployed it there.
    Origin,
    /// It keeps one of the requested copies.
    Copy,
    /// The market has placed a replica there.
    Lease,
    /// None, but the node is willing.
    Spare,
    /// None; the node only reads the roster.
    Watcher,
}

/// The state of a node's copy and replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderState {
    /// Whether it has all pieces of the current release.
    pub is_whole: bool,
    /// The release that it serves, or would serve at the first request.
    pub serving: Option<Digest>,
    /// The reason why it cannot hold or serve the current release.
    pub problem: Option<String>,
    /// Whether its replica runs.
    pub is_running: bool,
    /// Recent requests per minute.
    pub rate: u64,
    /// Recent mean latency, microseconds.
    pub latency_us: u64,
    /// Total number of requests.
    pub requests: u64,
    /// Total number of errors.
    pub errors: u64,
    /// Number of the next line of its output.
    pub lines: u64,
}

impl Holder {
    /// Whether the node can serve all of `manifest`.
    pub fn is_ready(&self, manifest: Digest) -> bool {
        self.manifest == manifest && self.state.is_whole && self.state.serving == Some(manifest)
    }

    /// The reason why the node cannot hold or serve `manifest`.
    pub fn problem(&self, manifest: Digest) -> Option<&str> {
        self.state
            .problem
            .as_deref()
            .filter(|_| self.manifest == manifest)
    }

    pub(crate) fn shorten_problem(&mut self) {
        if let Some(problem) = &mut self.state.problem {
            let kept = problem
                .char_indices()
                .take_while(|it| it.0 < PROBLEM_BYTES_MAX);
            *problem = kept.map(|it| it.1).collect();
        }
    }

    fn check(&mut self) -> Result<(), Malformed> {
        if self
            .entry
            .as_ref()
            .is_some_and(|entry| entry.len() > ENTRY_BYTES_MAX)
        {
            return Err(Malformed::Invalid("entry too long"));
        }
        self.shorten_problem();
        self.contact.check()
    }
}

impl Wire for Message {
    const LIMITS: Limits = Limits {
        bytes: 2 * PART_BYTES,
        ..Limits::STRICT
    };

    fn check(&mut self) -> Result<(), Malformed> {
        match &mut self.1 {
            Subject::Report(holder) => holder.check(),
            Subject::Roster(_, roster) => {
                roster.holders.truncate(ROSTER_MAX);
                roster.holders.iter_mut().try_for_each(Holder::check)
            }
            Subject::Transfer(..) | Subject::Logs(_) | Subject::Lines(..) => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use opus_core::{Hint, NodeId, testing::Golden};

    use super::*;

    fn holder() -> Holder {
        Holder {
            contact: Contact {
                id: NodeId([1; 32]),
                hint: Hint([2, 3].into()),
            },
            duty: HolderDuty::Copy,
            manifest: Digest([4; 32]),
            bytes: 5,
            state: HolderState {
                is_whole: true,
                serving: Some(Digest([6; 32])),
                problem: Some("no room".to_owned()),
                is_running: false,
                rate: 7,
                latency_us: 8,
                requests: 9,
                errors: 10,
                lines: 11,
            },
            standing: Some(Standing {
                intervals: 12,
                edition: Some(13),
            }),
            entry: Some("entry".into()),
        }
    }

    #[test]
    fn rejects_an_oversized_entry() {
        let mut holder = holder();
        holder.entry = Some(vec![0; ENTRY_BYTES_MAX].into());
        assert_eq!(holder.check(), Ok(()));
        holder.entry = Some(vec![0; ENTRY_BYTES_MAX + 1].into());
        assert!(holder.check().is_err());
    }

    #[test]
    fn messages_keep_their_golden_bytes() {
        let roster = HolderRoster {
            holders: vec![holder()],
            is_settled: true,
            edition: Some(14),
        };
        let plain = Holder {
            state: HolderState::default(),
            standing: None,
            entry: None,
            ..holder()
        };

        Golden::new("fetch")
            .value("Message", &Message(OverlayId(1), Subject::Logs(2)))
            .variants(&[
                Subject::Report(holder().into()),
                Subject::Report(plain.into()),
                Subject::Roster(true, roster),
                Subject::Roster(false, HolderRoster::default()),
                Subject::Transfer(Digest([4; 32]), TransferStep::Ask(false)),
                Subject::Logs(1),
                Subject::Lines(1, 2, vec!["line".to_owned()]),
            ])
            .variants(&[
                TransferStep::Ask(false),
                TransferStep::Offers(vec![0b101].into()),
                TransferStep::Get(1, true),
                TransferStep::Part(1, PART_BYTES, "part".into()),
                TransferStep::Lacks(1),
            ])
            .variants(&[
                HolderDuty::Origin,
                HolderDuty::Copy,
                HolderDuty::Lease,
                HolderDuty::Spare,
                HolderDuty::Watcher,
            ])
            .check();
    }
}
