//! The set of statements that a member holds. It stores and orders them, and verifies none.
//!
//! Each new statement gets the next *serial*. Sending in that order lets a receiver verify every
//! statement by those before it.

use std::collections::BTreeMap;

use opus_core::{Limits, Malformed, NodeId, codec};
use serde::{Deserialize, Serialize};

use crate::statement::{ClaimKind, Statement, StatementKey};

/// Maximum expulsions of a network. Overflow: refused.
pub const EXPULSIONS_MAX: usize = KIND_MAX;
/// Maximum statements of each kind, so that no kind displaces another. Overflow: refused.
const KIND_MAX: usize = 8_192;
const KINDS: usize = ClaimKind::Expelled as usize + 1;
/// The parts into which two members divide their rosters to compare them.
pub(crate) const BUCKETS: usize = 64;
/// A later contact is worth a write to the disk after this time, seconds.
const CONTACT_STEP_S: u64 = 600;

/// Why a statement is not stored. The roster is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StatementError {
    #[error("the statement is not signed by the key that it needs")]
    Forged,
    #[error("the statement is about an unknown node, or from the future")]
    Unfounded,
    #[error("the network holds {KIND_MAX} statements of this kind, which is its limit")]
    Full,
}

#[derive(Debug)]
pub(crate) struct SignedRoster {
    entries: BTreeMap<StatementKey, RosterEntry>,
    /// The key of each entry, by its serial.
    order: BTreeMap<u64, StatementKey>,
    /// The last serial.
    serial: u64,
    counts: [usize; KINDS],
    /// The XOR of the hashes in each bucket.
    summary: [u64; BUCKETS],
    /// When this node was last connected to others. At most [`KIND_MAX`]; overflow: not recorded.
    contacts: BTreeMap<NodeId, u64>,
    /// Counts the changes that are worth storing.
    revision: u64,
}

#[derive(Debug)]
pub(crate) struct RosterEntry {
    pub(crate) statement: Statement,
    pub(crate) serial: u64,
    /// The peer that sent it, and therefore has it.
    pub(crate) from: Option<NodeId>,
    hash: u64,
}

#[derive(Serialize, Deserialize)]
struct StoredRoster {
    statements: Vec<Statement>,
    contacts: Vec<(NodeId, u64)>,
}

impl SignedRoster {
    /// Bounds on the result of [`Self::encode`].
    pub(crate) const LIMITS: Limits = Limits {
        bytes: (KINDS + 1) * KIND_MAX * Statement::LIMITS.bytes,
        depth: Statement::LIMITS.depth + 2,
        items: (KINDS + 1) * KIND_MAX * Statement::LIMITS.items,
        text_keys: true,
    };

    pub(crate) const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            order: BTreeMap::new(),
            serial: 0,
            counts: [0; KINDS],
            summary: [0; BUCKETS],
            contacts: BTreeMap::new(),
            revision: 0,
        }
    }

    /// Reads the result of [`Self::encode`].
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Malformed> {
        let stored: StoredRoster = codec::decode(bytes, Self::LIMITS)?;
        let mut roster = Self::new();
        for statement in stored.statements {
            let inserted = roster.insert(statement, None);
            inserted.map_err(|_| Malformed::Invalid("too many statements"))?;
        }

        roster
            .contacts
            .extend(stored.contacts.into_iter().take(KIND_MAX));
        Ok(roster)
    }

    /// Stores a verified statement, unless an equal or later one has its key.
    pub(crate) fn insert(
        &mut self,
        statement: Statement,
        from: Option<NodeId>,
    ) -> Result<(), StatementError> {
        if !self.is_news(&statement) {
            return Ok(());
        }

        let key = statement.key();
        let replaced = self.remove(key);
        if self.counts[key.kind as usize] >= KIND_MAX {
            return Err(StatementError::Full);
        }
        self.append(statement, from);

        // These rest on the replaced statement, and must stay behind its successor.
        if replaced.is_some() && key.kind < ClaimKind::Profile {
            let resting = [
                ClaimKind::Profile,
                ClaimKind::Seen,
                ClaimKind::Login,
                ClaimKind::Named,
            ];
            let keys = self.about(key.node).map(Statement::key);
            let keys: Vec<_> = keys.filter(|key| resting.contains(&key.kind)).collect();
            for key in keys {
                if let Some(entry) = self.remove(key) {
                    self.append(entry.statement, entry.from);
                }
            }
        }
        Ok(())
    }

    /// Records that this node is connected to `node`, or was until now.
    pub(crate) fn note_contact(&mut self, now_s: u64, node: NodeId) {
        if self.contacts.len() < KIND_MAX || self.contacts.contains_key(&node) {
            let before = self.contacts.insert(node, now_s);
            let is_step = before.is_none_or(|at_s| at_s / CONTACT_STEP_S != now_s / CONTACT_STEP_S);
            self.revision += u64::from(is_step);
        }
    }

    /// Returns whether [`Self::insert`] would change the roster.
    pub(crate) fn is_news(&self, statement: &Statement) -> bool {
        let Some(known) = self.entries.get(&statement.key()) else {
            return true;
        };
        *statement != known.statement
            && (statement.at_s(), statement.hash()) > (known.statement.at_s(), known.hash)
    }

    pub(crate) fn get(&self, key: StatementKey) -> Option<&Statement> {
        self.entries.get(&key).map(|entry| &entry.statement)
    }

    pub(crate) fn has(&self, node: NodeId, kind: ClaimKind) -> bool {
        self.about(node)
            .any(|statement| statement.key().kind == kind)
    }

    /// Returns the statements about `node`, by their kinds.
    pub(crate) fn about(&self, node: NodeId) -> impl Iterator<Item = &Statement> {
        let from = self
            .entries
            .range(StatementKey::plain(node, ClaimKind::Inviter)..);
        from.take_while(move |(key, _)| key.node == node)
            .map(|(_, entry)| &entry.statement)
    }

    /// Returns whether any inviter has admitted `node`, even an expelled one.
    pub(crate) fn lists(&self, node: NodeId) -> bool {
        let first = self.about(node).next();
        first.is_some_and(|statement| statement.key().kind <= ClaimKind::Invited)
    }

    /// Returns the nodes that it [lists](Self::lists), in ascending order.
    pub(crate) fn nodes(&self) -> Vec<NodeId> {
        let admissions = self
            .entries
            .keys()
            .filter(|key| key.kind <= ClaimKind::Invited);
        let mut nodes: Vec<_> = admissions.map(|key| key.node).collect();
        nodes.dedup();
        nodes
    }

    /// Returns the entries after `serial`, in order.
    pub(crate) fn after(&self, serial: u64) -> impl Iterator<Item = &RosterEntry> {
        self.order
            .range(serial + 1..)
            .map(|(_, key)| &self.entries[key])
    }

    pub(crate) fn count(&self, kind: ClaimKind) -> usize {
        self.counts[kind as usize]
    }

    pub(crate) const fn serial(&self) -> u64 {
        self.serial
    }

    pub(crate) const fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) const fn contacts(&self) -> &BTreeMap<NodeId, u64> {
        &self.contacts
    }

    pub(crate) const fn summary(&self) -> &[u64; BUCKETS] {
        &self.summary
    }

    /// Returns a number that is equal for equal rosters.
    pub(crate) fn digest(&self) -> u64 {
        self.summary.iter().fold(0, |all, bucket| all ^ bucket)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        codec::encode(&StoredRoster {
            statements: self.after(0).map(|entry| entry.statement.clone()).collect(),
            contacts: self
                .contacts
                .iter()
                .map(|(&node, &at_s)| (node, at_s))
                .collect(),
        })
    }

    fn append(&mut self, statement: Statement, from: Option<NodeId>) {
        let (key, hash) = (statement.key(), statement.hash());
        self.serial += 1;
        self.revision += 1;
        self.counts[key.kind as usize] += 1;
        self.summary[bucket_of(key.node)] ^= hash;

        let entry = RosterEntry {
            statement,
            serial: self.serial,
            from,
            hash,
        };
        self.order.insert(self.serial, key);
        let replaced = self.entries.insert(key, entry);
        assert!(replaced.is_none(), "the caller has removed the key");
    }

    fn remove(&mut self, key: StatementKey) -> Option<RosterEntry> {
        let entry = self.entries.remove(&key)?;
        self.order.remove(&entry.serial);
        self.counts[key.kind as usize] -= 1;
        self.summary[bucket_of(key.node)] ^= entry.hash;
        Some(entry)
    }
}

pub(crate) fn bucket_of(node: NodeId) -> usize {
    usize::from(node.0[0]) % BUCKETS
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::statement::Claim;

    const NODE: NodeId = NodeId([7; 32]);

    fn invited(name: &str, at_s: u64) -> Statement {
        let claim = Claim::Invited {
            inviter: NodeId([1; 32]),
            name: Some(name.to_owned()),
            code: None,
            at_s,
            is_guest: false,
        };
        Statement::unsigned(NODE, claim)
    }

    fn of(statements: impl IntoIterator<Item = Statement>) -> SignedRoster {
        let mut roster = SignedRoster::new();
        for statement in statements {
            roster.insert(statement, None).unwrap();
        }
        roster
    }

    #[test]
    fn any_order_gives_the_same_roster() {
        let statements = [invited("a", 1), invited("b", 2), invited("c", 2)];
        let (forward, backward) = (of(statements.clone()), of(statements.into_iter().rev()));

        assert_eq!(forward.digest(), backward.digest());
        assert_eq!(
            forward.about(NODE).map(Statement::at_s).collect::<Vec<_>>(),
            [2]
        );
    }

    #[test]
    fn sighting_stays_behind_the_admission_that_it_needs() {
        let seen = Statement::unsigned(NODE, Claim::Seen(5));
        let roster = of([invited("a", 1), seen.clone(), invited("b", 2)]);

        let restored = SignedRoster::decode(&roster.encode()).unwrap();
        let order: Vec<_> = restored
            .after(0)
            .map(|entry| entry.statement.clone())
            .collect();
        assert_eq!(order, [invited("b", 2), seen]);
    }

    #[test]
    fn full_kind_leaves_room_for_expulsions() {
        let seen = |index| Statement::unsigned(NodeId::from_index(index), Claim::Seen(1));
        let mut roster = of((0..).map(seen).take(KIND_MAX));

        let more = Statement::unsigned(NODE, Claim::Seen(1));
        assert_eq!(roster.insert(more, None), Err(StatementError::Full));
        assert_eq!(
            roster.insert(Statement::unsigned(NODE, Claim::Expelled), None),
            Ok(())
        );
    }
}
