//! The types with which messages describe the programs at a node.

use std::collections::BTreeSet;

use opus_core::{Contact, Hint, Malformed, NodeId};
use opus_relay::program_id;
use serde::{Deserialize, Serialize};

use super::{MemberState, NAME_BYTES_MAX, SENDERS_MAX, limit};

/// Bytes available for the rows of a sender list. The rest of a message's 12 KiB is for the edition
/// and some permits.
const ROWS_BYTES_MAX: usize = 9_600;
/// Upper bound for the encoding of a row without its name and hint.
const ROW_BYTES: usize = 64;

/// One program that may send.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "PackedProgram", into = "PackedProgram")]
pub struct Program {
    /// Its number at its node, from which its id is derived.
    pub index: u16,
    /// The name that it chose.
    pub name: Option<String>,
    /// Whether it also receives.
    pub receives: bool,
}

/// The programs at a node, as its join declares them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Programs {
    /// The programs that want to send, at most `SENDERS_MAX`.
    #[serde(rename = "s", default, skip_serializing_if = "Vec::is_empty")]
    pub senders: Vec<Program>,
    /// Whether a program only receives.
    #[serde(rename = "l")]
    pub listens: bool,
    /// Indices of ended senders whose frames the node keeps, at most `SENDERS_MAX`. A root that has
    /// restarted knows them from nowhere else.
    #[serde(rename = "e", default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ended: BTreeSet<u16>,
}

/// One entry of a sender list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "PackedRow", into = "PackedRow")]
pub struct SenderRow {
    /// The program's node.
    pub node: Contact,
    /// The program.
    pub program: Program,
    /// `Gone` for a program that has ended, but whose frames are still carried.
    pub state: MemberState,
}

/// The contents of a sender list: the senders, and the number of sinks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Census {
    /// One row per sender, in the order of the ids.
    #[serde(rename = "r")]
    pub rows: Vec<SenderRow>,
    /// Number of nodes with a program that only receives.
    #[serde(rename = "s")]
    pub sinks: u32,
}

#[derive(Serialize, Deserialize)]
struct PackedProgram(u16, Option<String>, bool);

#[derive(Serialize, Deserialize)]
struct PackedRow(NodeId, Hint, Program, MemberState);

impl Program {
    fn check(&self) -> Result<(), Malformed> {
        let is_valid = self.name.as_deref().is_none_or(is_valid_name);
        is_valid
            .then_some(())
            .ok_or(Malformed::Invalid("invalid name"))
    }
}

impl Programs {
    pub(super) fn check(&self) -> Result<(), Malformed> {
        limit(self.senders.len(), SENDERS_MAX)?;
        limit(self.ended.len(), SENDERS_MAX)?;
        self.senders.iter().try_for_each(Program::check)
    }
}

impl SenderRow {
    /// Returns the source id of the program's frames. It is derived from the node's id, so no node
    /// can claim the id of another node's program.
    pub(crate) fn id(&self) -> NodeId {
        program_id(self.node.id, self.program.index)
    }
}

impl Census {
    /// Creates a census that fits into a message. A node's hint appears only in one of its rows,
    /// and only while there is space.
    pub(crate) fn fitted(mut rows: Vec<SenderRow>, sinks: u32) -> Self {
        let bytes = |row: &SenderRow| ROW_BYTES + row.program.name.as_ref().map_or(0, String::len);
        let mut left = ROWS_BYTES_MAX.saturating_sub(rows.iter().map(bytes).sum());
        let mut with_hint = Vec::new();
        for row in &mut rows {
            let is_due = row.state != MemberState::Gone && !with_hint.contains(&row.node.id);
            match left.checked_sub(row.node.hint.0.len()) {
                Some(rest) if is_due => {
                    left = rest;
                    with_hint.push(row.node.id);
                }
                Some(_) | None => row.node.hint = Hint::default(),
            }
        }
        Self { rows, sinks }
    }

    /// Returns the contact of a listed node, with its hint if a row has one.
    pub(crate) fn contact(&self, node: NodeId) -> Contact {
        let mut contacts = self.rows.iter().map(|row| &row.node);
        let found = contacts.find(|it| it.id == node && !it.hint.0.is_empty());
        found.cloned().unwrap_or_else(|| Contact::bare(node))
    }

    /// Checks the rows, and trims the hints so that the list can be forwarded.
    pub(super) fn check(&mut self) -> Result<(), Malformed> {
        limit(self.rows.len(), SENDERS_MAX)?;
        for row in &self.rows {
            row.node.check()?;
            row.program.check()?;
        }
        *self = Self::fitted(std::mem::take(&mut self.rows), self.sinks);
        Ok(())
    }
}

/// Returns whether `name` is short enough and safe to print in one line.
pub(crate) fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_BYTES_MAX && !name.chars().any(char::is_control)
}

impl From<PackedProgram> for Program {
    fn from(PackedProgram(index, name, receives): PackedProgram) -> Self {
        Self {
            index,
            name,
            receives,
        }
    }
}

impl From<Program> for PackedProgram {
    fn from(program: Program) -> Self {
        Self(program.index, program.name, program.receives)
    }
}

impl From<PackedRow> for SenderRow {
    fn from(PackedRow(id, hint, program, state): PackedRow) -> Self {
        let node = Contact { id, hint };
        Self {
            node,
            program,
            state,
        }
    }
}

impl From<SenderRow> for PackedRow {
    fn from(row: SenderRow) -> Self {
        Self(row.node.id, row.node.hint, row.program, row.state)
    }
}
