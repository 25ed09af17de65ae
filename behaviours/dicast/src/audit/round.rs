//! One audit round: the request, the snapshots received meanwhile, and the result.

use opus_core::{Contact, Time};

use crate::aggregate::{
    KeyId, KeySpec, Off, Row, Seen, Told, is_sum, refutes, refutes_count, refutes_entries,
};

/// A discrepancy found in an audit round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doubt {
    /// The parent's record of this key is too high or too low.
    Parent(KeyId, Off),
    /// Bitmap of the consecutively asked members that contradict the snapshots.
    Members(u64),
}

/// An audit round in progress.
#[derive(Clone, Debug)]
pub(super) struct Round {
    /// Slot of the asked member, or `None` for the parent.
    pub(super) slot: Option<u8>,
    pub(super) whom: Contact,
    pub(super) began: Time,
    /// Start of the period that the observed snapshots cover.
    pub(super) from: Time,
    pub(super) seen: Vec<Seen>,
    pub(super) roll: u8,
    /// Minimum and maximum member count during the round.
    pub(super) members: (u64, u64),
    pub(super) asked: Option<(Time, Time)>,
    pub(super) asks: u8,
    /// The reply and its arrival time.
    pub(super) answer: Option<(Time, Vec<Row>)>,
    /// Whether a snapshot was sampled after the reply.
    pub(super) closed: bool,
}

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Nothing could be compared.
    Open,
    Honest,
    Wrong(Doubt),
}

impl Round {
    /// Adds a snapshot.
    pub(super) fn take(&mut self, told: &Told) {
        if told.number() == self.roll {
            return;
        }
        self.roll = told.number();
        for seen in &mut self.seen {
            seen.take(told);
        }
        let came = self.answer.as_ref().map(|(came, _)| *came);
        self.closed |= came.is_some() && told.from() >= came;
    }

    /// Whether the round can be evaluated. The parent's reply needs snapshots from before and after
    /// it; a member's needs only earlier ones.
    pub(super) fn is_complete(&self) -> bool {
        self.answer.is_some() && (self.slot.is_some() || self.closed)
    }

    /// Evaluates the round, given the previous discrepancy `doubt`. `spec` returns a key's spec and
    /// the recent variation of this node's value.
    pub(super) fn judge<'s>(
        &self,
        doubt: Option<Doubt>,
        spec: impl Fn(KeyId) -> Option<(&'s KeySpec, f64)>,
    ) -> Verdict {
        let mut verdict = Verdict::Open;
        for row in self.rows() {
            let found = match (self.compare(row, doubt, &spec), verdict) {
                // A repeated discrepancy takes precedence over a new one.
                (Verdict::Wrong(found), _) if doubt == Some(found) => return Verdict::Wrong(found),
                (Verdict::Open, _) | (_, Verdict::Wrong(_)) => continue,
                (found, _) => found,
            };
            // A correct key does not clear a discrepancy in another key.
            let elsewhere = matches!(doubt, Some(Doubt::Parent(key, _)) if key != row.key);
            if found != Verdict::Honest || !elsewhere {
                verdict = found;
            }
        }
        verdict
    }

    fn rows(&self) -> &[Row] {
        self.answer.as_ref().map_or(&[], |(_, rows)| rows)
    }

    fn compare<'s>(
        &self,
        row: &Row,
        doubt: Option<Doubt>,
        spec: impl Fn(KeyId) -> Option<(&'s KeySpec, f64)>,
    ) -> Verdict {
        let (Some((asked, _)), Some((came, _))) = (self.asked, &self.answer) else {
            return Verdict::Open;
        };
        let Some((spec, moved)) = spec(row.key) else {
            return Verdict::Open;
        };
        let age = u64::try_from(row.age.as_micros()).unwrap_or(u64::MAX);
        let since = |at: Time| at.as_micros().saturating_sub(age);
        let from = self.from.as_micros();
        match self.slot {
            // The member's history must cover the snapshots.
            Some(slot) if since(*came) <= from => self.member(slot, row, spec, doubt),
            // The parent's record must be newer than a snapshot.
            None if since(asked) >= from => self.parent(row, spec, moved),
            Some(_) | None => Verdict::Open,
        }
    }

    fn seen(&self, key: KeyId) -> Option<&Seen> {
        self.seen.iter().find(|seen| seen.key == key)
    }

    fn parent(&self, row: &Row, spec: &KeySpec, moved: f64) -> Verdict {
        let off = match self.seen(row.key) {
            _ if row.key == KeyId::MEMBERS => refutes_count(row, self.members),
            Some(seen) if is_sum(spec) => refutes(row, &seen.between(spec), moved, spec),
            Some(_) | None => return Verdict::Open,
        };
        match off {
            Some(off) => Verdict::Wrong(Doubt::Parent(row.key, off)),
            None => Verdict::Honest,
        }
    }

    fn member(&self, slot: u8, row: &Row, spec: &KeySpec, doubt: Option<Doubt>) -> Verdict {
        let seen = self.seen(row.key);
        let Some(told) = seen.and_then(|seen| seen.of(slot, spec)) else {
            return Verdict::Open;
        };
        let before = match doubt {
            Some(Doubt::Members(seats)) => seats,
            Some(Doubt::Parent(..)) | None => 0,
        };
        if refutes_entries(row, told) {
            Verdict::Wrong(Doubt::Members(before | seat_bit(slot)))
        } else {
            Verdict::Honest
        }
    }
}

/// Returns the bitmap bit of a slot; slots are below 64.
pub(super) fn seat_bit(slot: u8) -> u64 {
    1_u64.checked_shl(u32::from(slot)).unwrap_or(0)
}
