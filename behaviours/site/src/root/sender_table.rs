//! The root's table of senders, from which it creates the sender list.
//!
//! A sender that ends or falls silent is shown as gone, but keeps its entry for a while. Members
//! then still carry its last frames, and a wrong suspicion loses none. Ended senders give way to
//! new ones when the table is full.

use std::{collections::BTreeMap, time::Duration};

use opus_core::{Contact, NodeId, Time};

use crate::wire::{MemberState, Program, SENDERS_MAX, SenderRow};

/// Heartbeat intervals without a heartbeat after which a sender is shown as gone.
const SILENT_INTERVALS_MAX: u8 = 4;
/// Time for which a new root keeps its predecessor's senders. By then its announcement has spread,
/// and the live senders have rejoined.
const INHERITED_FOR: Duration = Duration::from_secs(60);

/// Senders by id, at most [`SENDERS_MAX`]. Overflow: an ended sender is evicted, or else the
/// newcomer is refused.
#[derive(Debug, Default)]
pub(crate) struct SenderTable {
    entries: BTreeMap<NodeId, SenderEntry>,
    /// At a root that replaced another one: when the inherited senders expire.
    inherited_until: Option<Time>,
}

/// A sender that the root or a member has declared.
#[derive(Debug)]
pub(crate) struct Declared {
    pub(crate) row: SenderRow,
    /// Whether its node sends heartbeats. The root sends none.
    pub(crate) has_heartbeat: bool,
}

#[derive(Debug)]
struct SenderEntry {
    row: SenderRow,
    /// Expiry of an entry that no member declares: an inherited one, or one that is gone.
    until: Option<Time>,
    /// Heartbeat intervals since the last heartbeat, if its node sends any.
    silent: Option<u8>,
}

impl SenderTable {
    /// Creates the table of a new root from its predecessor's list.
    pub(crate) fn inherit(now: Time, rows: Vec<SenderRow>) -> Self {
        let until = Some(now + INHERITED_FOR);
        let entry = |row: SenderRow| {
            (
                row.id(),
                SenderEntry {
                    row,
                    until,
                    silent: Some(0),
                },
            )
        };
        Self {
            entries: rows.into_iter().map(entry).collect(),
            inherited_until: until,
        }
    }

    /// Aligns the table with the `declared` senders. Those that ended stay for `linger`.
    /// `has_joined` is whether a node has declared its programs to this root.
    pub(crate) fn update(
        &mut self,
        now: Time,
        declared: Vec<Declared>,
        linger: Duration,
        has_joined: impl Fn(NodeId) -> bool,
    ) {
        self.inherited_until.take_if(|until| *until <= now);
        self.entries
            .retain(|_, entry| entry.until.is_none_or(|until| now < until));
        let declared: Vec<_> = declared.into_iter().map(|it| (it.row.id(), it)).collect();
        for (id, entry) in &mut self.entries {
            let is_inherited = entry.until.is_some() && !has_joined(entry.row.node.id);
            let stays = is_inherited || declared.iter().any(|(other, _)| other == id);
            if !stays && entry.row.state != MemberState::Gone {
                entry.row.state = MemberState::Gone;
                entry.until = Some(now + linger);
            }
        }
        let (known, new): (Vec<_>, Vec<_>) = declared
            .into_iter()
            .partition(|(id, _)| self.entries.contains_key(id));
        for (id, Declared { row, has_heartbeat }) in known.into_iter().chain(new) {
            let current = self.entries.get(&id).filter(|entry| entry.until.is_none());
            let silent = has_heartbeat.then(|| current.and_then(|it| it.silent).unwrap_or(0));
            if self.entries.contains_key(&id) || self.make_room() {
                self.entries.insert(
                    id,
                    SenderEntry {
                        row,
                        until: None,
                        silent,
                    },
                );
            }
        }
    }

    /// Lists an ended sender of `node` until `until`, if it is unknown and there is space.
    pub(crate) fn add_ended(&mut self, node: NodeId, index: u16, until: Time) {
        let row = SenderRow {
            node: Contact::bare(node),
            program: Program {
                index,
                ..Program::default()
            },
            state: MemberState::Gone,
        };
        if self.entries.len() < SENDERS_MAX {
            self.entries.entry(row.id()).or_insert(SenderEntry {
                row,
                until: Some(until),
                silent: None,
            });
        }
    }

    /// Returns whether there is space for a new entry, after evicting an ended sender if necessary.
    fn make_room(&mut self) -> bool {
        if self.entries.len() < SENDERS_MAX {
            return true;
        }
        let gone = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.state() == MemberState::Gone);
        let oldest = gone
            .filter_map(|(&id, entry)| Some((entry.until?, id)))
            .min();
        oldest.is_some_and(|(_, id)| self.entries.remove(&id).is_some())
    }

    /// Counts one heartbeat interval.
    pub(crate) fn count_interval(&mut self) {
        for entry in self.entries.values_mut() {
            entry.silent = entry.silent.map(|silent| silent.saturating_add(1));
        }
    }

    /// Records a heartbeat from `node`. Returns whether its senders were shown as gone.
    pub(crate) fn on_heartbeat(&mut self, node: NodeId) -> bool {
        let mut was_silent = false;
        for entry in self
            .entries
            .values_mut()
            .filter(|it| it.row.node.id == node)
        {
            was_silent |= entry.state() != entry.row.state;
            entry.silent = entry.silent.map(|_| 0);
        }
        was_silent
    }

    /// Returns all entries, ordered by id.
    pub(crate) fn rows(&self) -> Vec<SenderRow> {
        let row = |entry: &SenderEntry| SenderRow {
            state: entry.state(),
            ..entry.row.clone()
        };
        self.entries.values().map(row).collect()
    }

    /// Returns whether the declared sender `id` has an entry.
    pub(crate) fn has_accepted(&self, id: NodeId) -> bool {
        self.entries
            .get(&id)
            .is_some_and(|entry| entry.until.is_none())
    }

    /// Returns whether any program may send.
    pub(crate) fn has_live_sender(&self) -> bool {
        self.entries
            .values()
            .any(|entry| entry.state() != MemberState::Gone)
    }

    /// Returns whether this node recently replaced the root, so that senders may yet rejoin.
    pub(crate) const fn has_inherited(&self) -> bool {
        self.inherited_until.is_some()
    }
}

impl SenderEntry {
    fn state(&self) -> MemberState {
        if self.silent >= Some(SILENT_INTERVALS_MAX) {
            MemberState::Gone
        } else {
            self.row.state
        }
    }
}
